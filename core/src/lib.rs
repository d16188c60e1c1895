//! The decisions of the operator and the nodes, and nothing else.
//!
//! This crate has all that operator and nodes must agree on: slots, topology, a shard's config and its epochs, the node's
//! directives, and the planner. From a spec and an observed state, the planner finds the next steps.
//!
//! Nothing in this crate does I/O, reads a clock, starts a thread, draws a random number or iterates over a hash map. Times
//! and random values are arguments, so that every decision can be replayed.

pub mod backup;
pub mod commit;
pub mod control;
pub mod directive;
pub mod election;
pub mod heartbeat;
pub mod host;
pub mod id;
pub mod key_groups;
pub mod lease;
pub mod load;
pub mod opinion;
pub mod owners;
pub mod plan;
pub mod progress;
pub mod pulse;
pub mod quorum;
pub mod rebalance;
pub mod shard;
pub mod sites;
pub mod slot;
pub mod source;
pub mod spec;
pub mod standing;
#[doc(hidden)]
pub mod terms;
pub mod topology;
pub mod users;

/// The version that nodes and operator of this release report.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The highest version of Redis whose commands this release has; `redis_version` in `INFO`. Client libraries decide by it
/// whether they use expiring fields and client-side caching.
pub const REDIS_VERSION: &str = "7.4.0";
