//! End-to-end tests on the Kubernetes cluster that `e2e/kind/cluster` creates.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod adoption;
mod backup;
mod balancers;
mod changes;
mod chart;
mod chores;
mod dashboard;
mod data_loss;
mod drain;
mod elections;
mod faults;
mod gameday;
mod hosts;
mod large_replies;
mod monitoring;
mod operator;
mod outages;
mod outside;
mod plain;
mod production;
mod proxy;
mod repairs;
mod reshard;
mod resize;
mod rollout;
mod secrets;
mod semisync;
mod sites;
mod stalls;
mod state;
mod storage;
mod tenants;
mod tiering;
mod tls;
mod volumes;
