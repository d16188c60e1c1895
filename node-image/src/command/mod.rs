//! Server commands. A single table describes every command (see `kv_data::command::row`) and is used
//! throughout the node. Each submodule contains a group of server commands and their table entries. Data
//! commands are in kv-data.

mod acl;
pub(crate) mod admin;
mod clients;
mod cluster;
mod cluster_scan;
mod cluster_view;
mod connection;
mod control;
mod debug;
pub mod events;
mod fault;
mod functions;
mod handler;
pub(crate) mod help;
mod info;
mod introspect;
mod migrate;
mod observe;
mod pubsub;
#[cfg(test)]
mod reference;
pub(crate) mod registry;
mod replication;
mod scripts;
mod sites;
mod slot_migrations;
mod slot_stats;
mod stream;
pub mod table;
mod tracking;
mod transactions;
mod zone;

use kv_data::command::digest;
pub(crate) use kv_data::command::glob;
pub use kv_data::command::{
    Args, CommandError, CommandResult, Ctx, DataHandler, Effects, Flags, Group, KeySpec, Settings, Wait,
};

pub(crate) use admin::shared::restore as restore_shared_directives;
pub(crate) use control::requested_pause;
pub use functions::change as change_libraries;
pub use handler::{CommandSpec, Handler};
pub use registry::complete_tables;
pub use table::{as_asked, may_run_in_scripts};
