//! Backs up a cluster to an object store, with point-in-time recovery to any second.
//!
//! [`kv_core::backup`] decides what makes up a recovery point (a "moment" in identifiers). This binary does
//! the I/O:
//!
//! | module | contents |
//! |---|---|
//! | `store`, `envelope`, `archive` | the object store; compression, checksums and encryption; the layout of a cluster's objects |
//! | `record` | turning streams, marks and snapshots into segments and backups |
//! | `restore`, `drill` | turning a recovery point into RDB files for nodes to load |
//! | `service`, `port`, `state` | `kv-backup run`, its listener and its shared state |
//!
//! `kv-backup run` also hosts the cross-site replicator, [`kv_sites`]. Both reach nodes through [`kv_client`].

mod archive;
mod cli;
mod drill;
mod envelope;
mod error;
mod port;
mod record;
mod restore;
mod service;
mod state;
mod store;
mod time;

fn main() -> std::process::ExitCode {
    kv_core::commit::set(option_env!("KV_COMMIT"));
    cli::main()
}
