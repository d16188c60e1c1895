//! Tests that only `make test-long` runs.

mod caches;
mod changes;
mod imports;
mod libraries;
mod refusals;
mod traffic;
mod upgrade;
