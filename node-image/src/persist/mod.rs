//! The node's own files: its state file, settings, users and terms. The files that contain keys are in kv-persist.
//!
//! This module makes no decisions about the shard. Writing the state file blocks the data thread.

pub(crate) mod aside;
pub(crate) mod directives;
pub(crate) mod settings;
pub(crate) mod site_role;
pub mod state;
pub(crate) mod terms;
pub(crate) mod tiering;
mod twin;
pub mod users;

pub use kv_data::rdb;
pub(crate) use kv_data::rdb::pace;
pub(crate) use kv_persist::{Blank, checksum, fs, warn_of_modules, watched};
pub use kv_persist::{aof, save, snapshot};
pub use state::{NodeStateFile, PersistedState, StateError, random_node_id};
