//! Active-active and standby tests, using both in-process keyspaces and real nodes with the test acting as the
//! cross-site replicator.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "../commands/mod.rs"]
mod commands;
mod conversion;
mod eviction;
mod expiry;
mod flush;
mod large;
mod link;
mod nodes;
mod random;
mod retirement;
mod rules;
mod site;
mod standby;
#[path = "../support/mod.rs"]
mod support;
