//! Tests that only `make test-long` runs.

mod gameday;
pub mod restore;
mod restore_limits;
mod tiering;
