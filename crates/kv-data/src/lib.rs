//! A node's keyspace, its RDB format, and the commands that operate only on data.
//!
//! This crate must not know clients, replication or the cluster. It opens no sockets and only temporary files.
//! Commands receive the time, random numbers and directives as arguments, and run on the caller's thread.
//! Background threads free large values (`keyspace::LazyFree`), load snapshots, and read and compact cold values.
//!
//! The modules form layers. `keyspace` arranges the pages and values of `kv-value` into databases, `rdb`
//! serializes them, and `command`, `active` and `transfer` are at the top. `types` adds module types such as
//! Bloom filters. `compat` adapts released interfaces to the current ones. Items hidden from this documentation
//! are not a stable API.

pub mod active;
pub mod command;
#[cfg_attr(clippy, deprecated = "kept for external programs only")]
#[allow(deprecated)]
mod compat;
pub mod keyspace;
pub mod rdb;
#[doc(hidden)]
pub mod transfer;
pub mod types;

pub use kv_value::{resp, value};

#[cfg(any(test, feature = "test-type"))]
#[doc(hidden)]
pub mod testing;
