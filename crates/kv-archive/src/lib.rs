//! The protocol between the operator and `kv-backup`, and decisions about archives. This crate performs no I/O.
//!
//! `kv-backup` reads its [`Settings`] from a file. Once it has been assigned an archive, it archives the cluster
//! whether or not an operator is running.
//!
//! The control user sends `KV BACKUP orders` ([`Orders`]) to the port of `kv-backup`, or just `KV BACKUP` to poll.
//! The reply is a [`Report`]. Orders describe the desired state, so they are idempotent. All three types are
//! encoded as JSON. The operator and `kv-backup` can be of different releases, so every new field needs a default.
//!
//! This crate is internal, and has no stable API.

#![doc(hidden)]

mod contents;
mod exclude;
mod inventory;
mod lineage;
mod messages;
mod migration;
mod partial;
mod restore;
mod settings;
mod store;
mod upkeep;

pub use contents::*;
pub use exclude::*;
pub use inventory::*;
pub use kv_protocol::backup::orders::{Problem, Progress, RESTORE_SECRET, is_name, is_restore, restore_user};
pub use lineage::*;
pub use messages::*;
pub use migration::*;
pub use partial::*;
pub use restore::*;
pub use settings::*;
pub use store::*;
pub use upkeep::*;
