//! The node of kvcluster.
//!
//! One data thread owns the keyspace, and runs an event loop with epoll. It reads from all ready sockets, parses
//! requests without copying them, runs them, and writes once per tick to each connection. Slow work, such as syncs,
//! handshakes with a parent, and HTTP, happens on other threads, which send their results over channels.

pub mod acl;
pub mod bus;
mod cgroups;
pub mod command;
pub mod config;
pub mod courier;
pub mod daemon;
pub mod health;
mod heartbeat;
pub mod log;
pub mod memory;
pub mod names;
pub mod outside;
pub mod peers;
pub mod persist;
pub mod propose;
pub mod replication;
pub mod script;
pub mod sentinel;
pub mod server;
mod sockets;
pub mod source;
pub mod tls;
mod unmanaged;

#[cfg(test)]
#[path = "../../data/src/testing/mod.rs"]
mod testing;

pub use kv_data::{keyspace, resp};
pub use unmanaged::{exchange, roster};
