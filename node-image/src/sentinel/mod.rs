//! The Sentinel protocol on `sentinel-port` of nodes in a cluster. Clients for Redis Sentinel can ask there for the
//! master of the shard, and are told when another node becomes the master.
//!
//! This module only translates into the language of Sentinel: its commands (`command.rs`), its view of masters,
//! replicas and other Sentinels (`view.rs`), and its events (`watch.rs`). It decides nothing. The config of the shard
//! names the master, the other nodes of the shard appear as the other Sentinels, and whether a node is down follows
//! from the reports of the nodes. These exist without this port, too. Each node only describes its own shard.

mod command;
mod view;
mod watch;

pub(crate) use command::COMMANDS as ROWS;
use kv_data::command::row;
pub use view::info;
pub use watch::Sentinel;

pub use crate::command::table::SENTINEL as TABLE;
use crate::server::ServerCommand;

/// The commands that only `sentinel-port` has.
pub const COMMANDS: &[ServerCommand] = &row::specs::<_, { ROWS.len() }>(&[ROWS]);
