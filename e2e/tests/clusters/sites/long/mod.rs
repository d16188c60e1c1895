//! Tests that only `make test-long` runs.

mod certificates;
mod changes;
mod key_groups;
mod large;
pub mod refusals;
