//! The node's integration tests. They form one binary, so that they are linked once.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod active;
mod commands;
mod differential;
mod fuzz;
mod peers;
mod server;
mod shard;
mod slow;
