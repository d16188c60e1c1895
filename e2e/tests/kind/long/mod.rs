//! Tests that only `make test-long` runs.

mod addresses;
mod adoption;
mod advice;
pub mod backup;
pub mod chart;
mod chores;
mod delegation;
mod exclusive;
mod families;
mod outages;
mod platform;
pub mod quotas;
mod repairs;
mod reshard;
mod secrets;
mod state;
mod storage;
mod tenants;
pub mod tiering;
mod tls;
pub mod volumes;
mod zones;
