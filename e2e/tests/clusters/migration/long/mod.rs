//! Tests that only `make test-long` runs.

mod fence;
mod sentinel;
