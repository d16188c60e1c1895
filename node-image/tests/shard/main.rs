//! Multi-node tests: replication, elections, leases and slot migration, and their effect on clients.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod acknowledged;
mod busy;
mod cluster_scan;
mod cluster_view;
mod damage;
mod databases;
mod election;
mod external;
mod groups;
mod histories;
mod lease;
mod managed;
mod migrate;
mod migrate_slots;
mod missing_data;
mod module_types;
mod moves;
mod newer;
mod offsets;
mod opinions;
mod partitions;
mod persistence_changes;
mod quorum;
mod reads;
mod replicas;
mod replication;
mod restarts;
mod sentinel;
#[path = "../peers/servers.rs"]
#[allow(dead_code, reason = "shared with the tests of replication")]
mod servers;
mod snapshots;
mod staleness;
mod stream;
#[path = "../support/mod.rs"]
mod support;
mod tiering;
mod under_sentinel;
mod unmanaged;
mod unmanaged_failures;
