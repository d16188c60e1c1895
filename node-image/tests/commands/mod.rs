//! Shared by the differential tests and the fuzzers: a random command generator, an in-process command
//! executor, and comparisons of the results.
#![allow(dead_code, missing_docs, reason = "each user takes a part of it")]

pub mod content;
pub mod generate;
pub mod known;
pub mod node;
pub mod reply;
