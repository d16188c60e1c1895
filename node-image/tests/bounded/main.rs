//! No request gets a master, replica or proxy OOM-killed. Each process runs in its own memory-limited cgroup.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod client;
mod concurrent;
mod every_command;
mod huge_elements;
mod shard;
#[path = "../support/mod.rs"]
mod support;
mod tiered;
