//! Tests that only `make test-long` runs.

mod adoption;
pub mod backup;
mod balancers;
pub mod chart;
mod chores;
mod exclusive;
mod large_replies;
mod outages;
mod repairs;
mod reshard;
mod secrets;
mod semisync;
mod state;
mod storage;
mod tenants;
pub mod tiering;
mod tls;
pub mod volumes;
