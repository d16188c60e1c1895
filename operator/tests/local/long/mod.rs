//! Tests that only `make test-long` runs.

pub mod restore;
mod restore_limits;
mod tiering;
