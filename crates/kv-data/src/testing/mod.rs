//! Helpers for the unit tests of this crate and of kv-node.

pub(crate) mod content;
pub(crate) mod redis;
