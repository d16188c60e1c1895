//! Shared by the differential tests and the fuzzers: an in-process command executor, and comparisons of its results.

pub mod content;
pub mod known;
pub mod node;
