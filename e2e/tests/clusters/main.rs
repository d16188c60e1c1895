//! Whole clusters of local processes, under faults and changes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod adoption;
mod applications;
mod backups;
mod changes;
mod dashboard;
mod databases;
mod differential;
mod example_type;
mod failovers;
mod faults;
mod found_groups;
mod frameworks;
mod history;
mod key_groups;
mod large_data;
mod migration;
mod moves;
mod one_server;
mod operator;
mod outage;
mod peer;
mod planned_stops;
mod proxy;
mod proxy_keys;
mod quorum;
mod restart;
mod sentinel;
mod sites;
mod split_transactions;
mod swarm;
mod switchover;
mod tls;
mod trust;
mod users;
