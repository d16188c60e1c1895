//! Whole clusters of local processes, under faults and changes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod addresses;
mod adoption;
mod audit;
mod backups;
mod changes;
mod differential;
mod example_type;
mod exclusive;
mod faults;
mod handovers;
mod history;
mod key_groups;
mod long;
mod migration;
mod moves;
mod notifications;
mod one_server;
mod operator;
mod partial_failures;
mod planned_stops;
mod proxy;
mod proxy_keys;
mod restart;
mod sites;
mod split_transactions;
mod swarm;
mod switchover;
mod tls;
mod trust;
mod users;
