//! Tests of the autoscaler against simulated loads.

// Helper functions may panic too, since any unexpected result should fail the test.
#![allow(clippy::panic)]

mod comparison;
mod rules;
mod world;
