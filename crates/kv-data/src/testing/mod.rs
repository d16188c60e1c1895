//! Helpers for the unit tests of this crate, kv-persist and kv-node.
#![allow(clippy::unwrap_used)]

pub mod content;
