//! The cluster client that backups and cross-site replication share. It finds the masters by asking the
//! nodes, so it keeps working while the operator is down.
//!
//! It must not know the keyspace, archives in storage or Kubernetes.
//!
//! This crate is internal to `kv-backup`, and has no stable API.

#![doc(hidden)]

mod connection;
mod error;
mod nodes;

pub use connection::{Connection, TIMEOUT, bundle, control_password};
pub use error::{Error, Result};
pub use nodes::{Master, Nodes};
