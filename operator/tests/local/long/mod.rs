//! Tests that only `make test-long` runs.

mod gameday;
mod preview;
pub mod restore;
mod restore_limits;
mod restore_preload;
mod tiering;
