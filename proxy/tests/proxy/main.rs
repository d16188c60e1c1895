//! Tests `kv-proxy` against Debian's Redis, both as a cluster and as a master with replicas.
//! `e2e/tests/clusters/proxy.rs` tests it against a KvCluster.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod caching;
mod commands;
mod databases;
mod keys;
mod logins;
mod long;
mod messages;
mod pops;
mod process;
mod reports;
mod scripts;
mod slow;
mod split_transactions;
mod subscribers;
mod support;
mod transactions;
mod trust;
