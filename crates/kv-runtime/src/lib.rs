//! What the node needs from its process and the network: the clock, logging, the memory budget, TLS and outgoing
//! connections. The proxy uses the log for its audit lines.
//!
//! This crate must not know about clients, commands, replication or the shard. It has no stable API, except for the
//! items that `kv-node` re-exports.

#![doc(hidden)]

mod clock;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
mod compat;
pub mod log;
pub mod memory;
pub mod outside;
pub mod sockets;
pub mod tls;

pub use clock::Clock;
