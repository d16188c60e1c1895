//! The values that every component shares: IDs, slots, key groups, replication topologies, policies and
//! directives, and the arithmetic of slot rebalancing.
//!
//! This crate must not know shard configurations, elections or the planner. Nearly every crate depends on it, so
//! put a type here only if the keyspace or a client needs it. It does no I/O, reads no clock and generates no
//! random numbers.
//!
//! This crate is internal. Its released items are stable only at their paths in `kv-core`.

#![doc(hidden)]
#![warn(missing_docs)]

#[doc(hidden)]
pub mod capacity;
pub mod commit;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
pub mod compat;
pub mod digest;
pub mod directive;
pub mod host;
pub mod id;
pub mod key_groups;
pub mod load;
pub mod policy;
pub mod progress;
pub mod rebalance;
pub mod sites;
pub mod slot;
pub mod source;
pub mod stream;
pub mod topology;

/// The version that nodes and operator of this release report.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The newest Redis version whose commands this release supports, reported as `redis_version` in `INFO`.
/// Client libraries check it before using hash field TTLs and client-side caching.
pub const REDIS_VERSION: &str = "7.4.0";
