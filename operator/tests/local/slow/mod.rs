//! Tests that take several seconds. CI runs them.

mod busy;
mod capacity;
mod delegation;
mod max_lag;
mod policy;
mod sizing;
mod state;
mod usage;
mod volumes;
