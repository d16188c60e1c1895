//! Multi-node tests: replication, elections, leases and slot migration, and their effect on clients.

mod cluster_scan;
mod cluster_view;
mod databases;
mod exclusive;
mod external;
mod groups;
mod histories;
mod long;
mod managed;
mod max_lag;
mod migrate;
mod missing_data;
mod module_types;
mod moves;
mod newer;
mod offsets;
mod persistence_changes;
mod quorum;
mod replicas;
mod replication;
mod restarts;
mod slow;
mod stream;
mod tiering;
mod unmanaged;
mod unmanaged_failures;
