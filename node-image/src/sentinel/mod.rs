//! Serves the Sentinel protocol on a cluster node's `sentinel-port`. Sentinel-aware clients use it to
//! discover the shard's master and to be notified when the master changes.
//!
//! This module makes no decisions. It only translates existing state into Sentinel's commands (`command.rs`),
//! its view of masters, replicas and other Sentinels (`view.rs`), and its events (`watch.rs`). The master
//! comes from the shard configuration, and the shard's other nodes appear as the other Sentinels. Whether a
//! node is down is derived from node reports, which are exchanged whether or not this port is enabled. Each
//! node describes only its own shard.

mod command;
mod view;
mod watch;

pub(crate) use command::COMMANDS as ROWS;
use kv_data::command::row;
pub use view::info;
pub use watch::Sentinel;

pub use crate::command::table::SENTINEL as TABLE;
use crate::server::ServerCommand;

/// Commands available only on `sentinel-port`.
pub const COMMANDS: &[ServerCommand] = &row::specs::<_, { ROWS.len() }>(&[ROWS]);
