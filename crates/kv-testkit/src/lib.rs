//! Support code for the workspace's tests: polling, ports, binaries under test, server processes and generated input.
//!
//! It drives servers from outside, so it must not know the keyspace, the node, the proxy or the operator. Any crate's
//! tests can use it without compiling those.
//!
//! This crate is internal, and has no stable API.

#![doc(hidden)]
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::new_without_default,
    reason = "this is test code"
)]

pub mod audit;
pub mod binaries;
pub mod cgroup;
mod child;
pub mod commands;
pub mod content;
pub mod crowd;
mod environment;
mod mutate;
pub mod pair;
pub mod peers;
mod ports;
pub mod proxy;
mod server;
pub mod shard;
pub mod tiering;
pub mod tls;
pub mod volume;
mod wait;
pub mod wire;

pub use child::Child;
pub use environment::{short_or_long, skip, skip_outside_ci};
pub use mutate::check_seeds;
pub use ports::{free_port, reserve_cluster_ports};
pub use server::{CLOCK, CONF, FREE, Process, Run, SECRET, faketime};
pub use wait::{eventually, eventually_every, timeout, until};
