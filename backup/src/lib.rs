//! Backs up a cluster to an object store, with point-in-time recovery to any second.
//!
//! This crate must not know Kubernetes or the planner, and must keep working while the operator is down.
//!
//! [`kv_protocol::backup`] decides what makes up a recovery point (a "moment" in identifiers). This crate does
//! the I/O:
//!
//! | module | contents |
//! |---|---|
//! | `store`, `envelope`, `archive` | the object store; compression, checksums and encryption; the layout of a cluster's objects |
//! | `identity` | the record of an archive's namespace, site and predecessor |
//! | `record` | turning streams, marks and snapshots into segments and backups |
//! | `restore`, `drill` | turning a recovery point into RDB files for nodes to load |
//! | `budget` | buffer sizes, derived from the container's memory limit |
//! | `service`, `port`, `state` | `kv-backup run`, its listener and its shared state |
//!
//! `kv-backup run` also hosts the cross-site replicator, [`kv_sites`], and the migrator, [`kv_migrate`]. All reach
//! nodes through [`kv_client`].
//!
//! This library exists for the binary and its fuzzer, and has no stable API.

#![doc(hidden)]

mod archive;
mod budget;
mod cli;
mod drill;
mod envelope;
mod error;
#[cfg(any(test, fuzzing))]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // a fuzzer reports by panicking
pub mod fuzz;
mod identity;
mod lookup;
mod port;
mod record;
mod restore;
mod service;
mod state;
mod store;
mod time;

pub use cli::main;
