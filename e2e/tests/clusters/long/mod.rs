//! Tests that only `make test-long` runs.

mod applications;
mod dashboard;
mod databases;
mod exclusive;
pub mod found_groups;
mod frameworks;
mod large_data;
mod outage;
mod peer;
mod released_data;
