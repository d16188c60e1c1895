//! The checks that the fuzzers run. The node's regular tests run the same checks on different inputs.

#[path = "../tests/fuzz/checks/mod.rs"]
pub mod checks;
#[path = "../tests/commands/mod.rs"]
pub mod commands;
