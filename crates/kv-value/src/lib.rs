//! The memory layout of values, the pages that store keys and hash fields, and the RESP encoding.
//!
//! `value` and `page` depend on each other, because pages hold values and large hashes consist of pages.
//!
//! This crate must not know databases, expiration policy, commands or clients.
//!
//! This crate is internal. Its released items are stable only at their paths in `kv-data`.

#![doc(hidden)]
#![warn(missing_docs)]
#![expect(clippy::len_without_is_empty, reason = "internal types have only the methods that kv-data calls")]

pub mod bloom;
#[cfg_attr(clippy, deprecated = "kept for external programs only")]
pub mod compat;
pub mod disk_tags;
#[doc(hidden)]
pub mod module_format;
pub mod murmur;
#[doc(hidden)]
pub mod page;
pub mod prefetch;
pub mod resp;
pub mod value;

/// Configuration for slow property tests. They run the full number of cases only if `KV_TEST_LONG` is set.
#[cfg(test)]
fn slow_cases() -> proptest::test_runner::Config {
    proptest::test_runner::Config::with_cases(if std::env::var_os("KV_TEST_LONG").is_some() {
        256
    } else {
        48
    })
}
