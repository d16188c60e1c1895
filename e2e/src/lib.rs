//! Real clusters under test: local processes and Kubernetes, the faults they must survive, and the ledger that tells
//! whether they did. Nothing here ships; it may use all other crates, and none may use it.

pub mod browser;
pub mod clients;
pub mod cluster;
pub mod detection;
pub mod failovers;
pub mod fanout;
pub mod fleet;
pub mod history;
pub mod ledger;
pub mod measure;
pub mod peer;
pub mod plain;
pub mod reshard;
pub mod rotation;
pub mod scenario;
pub mod sentinel;
pub mod stock;
pub mod store;
pub mod turnover;
