//! Persistence: the node's state file, RDB snapshots and the AOF.
//!
//! This module makes no decisions about the shard. The data thread blocks on disk I/O in only a few places:
//! in `save_blocking`, under `appendfsync always`, when writing the state file, and for a short final sync before
//! a rewrite.

pub mod aof;
pub(crate) mod aside;
mod blank;
pub(crate) mod checksum;
pub(crate) mod directives;
pub(crate) mod fs;
pub mod save;
pub(crate) mod settings;
pub(crate) mod site_role;
pub mod snapshot;
pub mod state;
pub(crate) mod terms;
pub(crate) mod tiering;
mod twin;
pub mod users;
pub(crate) mod watched;

pub(crate) use blank::Blank;
pub use kv_data::rdb;
pub(crate) use kv_data::rdb::pace;
pub use state::{NodeStateFile, PersistedState, StateError, random_node_id};

/// Warns if a snapshot contained data that is not supported.
pub(crate) fn warn_of_modules(aux: &rdb::AuxFields) {
    if aux.left_out > 0 {
        crate::warning!(
            "Skipped the data of {} modules in the snapshot: modules are not supported",
            aux.left_out
        );
    }
}
