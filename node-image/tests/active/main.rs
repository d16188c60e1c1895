//! Active-active sites: as keyspaces in this process, and as nodes between which the test is the link.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "../commands/mod.rs"]
mod commands;
mod eviction;
mod link;
mod nodes;
mod random;
mod rules;
mod site;
#[path = "../support/mod.rs"]
mod support;
