//! Tests that take several seconds. CI runs them.

mod bounded;
mod crash;
