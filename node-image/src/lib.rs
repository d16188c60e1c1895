//! The kvcluster node.
//!
//! A single data thread owns the keyspace and runs an epoll event loop. It reads from all ready sockets,
//! parses requests without copying them, executes them, and writes to each connection once per tick. Slow
//! work, such as syncs, handshakes with the upstream, and HTTP, runs on other threads that send their results
//! over channels.

pub mod acl;
pub mod bus;
mod clock;
pub mod command;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
mod compat;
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
#[path = "../../crates/kv-data/src/testing/mod.rs"]
mod testing;

pub use kv_data::{keyspace, resp};
#[doc(hidden)]
pub use kv_data::{types, value};
pub use unmanaged::{exchange, roster};
