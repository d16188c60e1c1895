//! Tests that only `make test-long` runs.

pub mod archive;
mod disaster;
mod rdb_files;
mod stores;
