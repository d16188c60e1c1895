//! The end-to-end test harness: real clusters on local processes and Kubernetes, fault injection, and the
//! ledger that verifies their data. This crate is not shipped. It may depend on any other crate, but none may
//! depend on it.

pub mod browser;
pub mod clients;
pub mod cluster;
pub mod detection;
pub mod failovers;
pub mod fanout;
pub mod fleet;
pub mod history;
pub mod large_data;
pub mod ledger;
pub mod measure;
pub mod peer;
pub mod plain;
pub mod reshard;
pub mod rotation;
pub mod sandbox;
pub mod scenario;
pub mod sentinel;
pub mod stock;
pub mod store;
pub mod swarm;
pub mod turnover;
