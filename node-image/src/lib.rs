//! The kvcluster node.
//!
//! This crate must not know Kubernetes or the spec. Decisions about leases and elections belong in `kv-consensus`.
//!
//! A single data thread owns the keyspace and runs an epoll event loop. It reads from all ready sockets,
//! parses requests without copying them, executes them, and writes to each connection once per tick. Slow
//! work, such as syncs, handshakes with the upstream, and HTTP, runs on other threads that send their results
//! over channels.

pub mod acl;
pub mod bus;
pub mod command;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
mod compat;
pub mod config;
/// Sends keys to other servers for `MIGRATE`.
pub mod courier {
    #[expect(deprecated)]
    pub use crate::compat::deprecated::Login;
    pub use crate::migrate_sender::{MigrateSender as Courier, Parcel, Receipt};
}
pub mod daemon;
pub mod health;
mod heartbeat;
mod migrate_sender;
pub mod names;
pub mod peers;
pub mod persist;
pub mod propose;
pub mod replication;
/// Lua scripting for `EVAL` and `FCALL`.
pub mod script {
    pub use kv_script::{
        Call, Called, Digest, Functions, Given, Library, MOST_MEMORY, Policy, Purpose, ScriptFlags, Scripts,
        Terms, Text, forget_signals, heed_signals, unknown,
    };
}
pub mod sentinel;
pub mod server;
mod service;
pub mod source;
mod unmanaged;

pub use kv_data::{keyspace, resp};
#[doc(hidden)]
pub use kv_data::{types, value};
pub use kv_runtime::{log, memory, notice, outside, tls, verbose, warning};
pub use unmanaged::{exchange, roster};
