//! Pure decision logic shared by the operator and the nodes.
//!
//! This crate contains everything that they must agree on: slots, topology, shard configurations and their
//! epochs, node directives, and the planner, which derives the next steps from a spec and an observed state.
//!
//! Nothing in this crate does I/O, reads a clock, starts a thread, generates random numbers or iterates over
//! a hash map. Times and random values are passed in, so that every decision can be replayed.

pub mod backup;
#[doc(hidden)]
pub mod capacity;
pub mod commit;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
mod compat;
#[doc(hidden)]
pub mod condition;
#[doc(hidden)]
pub mod continuity;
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
#[doc(hidden)]
pub mod sizing;
pub mod slot;
pub mod source;
pub mod spec;
pub mod standing;
#[doc(hidden)]
pub mod stop;
#[doc(hidden)]
pub mod terms;
pub mod topology;
pub mod users;

/// The version that nodes and operator of this release report.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The newest Redis version whose commands this release supports, reported as `redis_version` in `INFO`.
/// Client libraries check it before using hash field TTLs and client-side caching.
pub const REDIS_VERSION: &str = "7.4.0";
