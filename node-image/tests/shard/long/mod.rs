//! Tests that only `make test-long` runs.

mod exclusive;
mod under_sentinel;
