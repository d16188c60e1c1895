//! Writes the keyspace to RDB snapshots and to the AOF, and loads it again.
//!
//! This crate must not know about clients, the shard or the command table: its caller decides when to save, and
//! runs the commands of an AOF. It has no stable API, except for the items that `kv-node` re-exports.
//!
//! The caller blocks on disk I/O only in `save_blocking`, under `appendfsync always`, and for a short final sync
//! before a rewrite.

#![doc(hidden)]

pub mod aof;
mod blank;
pub mod checksum;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
mod compat;
pub mod fs;
pub mod save;
pub mod snapshot;
pub mod watched;

pub use blank::Blank;
use kv_data::rdb;

/// Warns if a snapshot contained data that is not supported.
pub fn warn_of_modules(aux: &rdb::AuxFields) {
    if aux.left_out > 0 {
        kv_runtime::warning!(
            "Skipped the data of {} modules in the snapshot: modules are not supported",
            aux.left_out
        );
    }
}
