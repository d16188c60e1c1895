//! Released functions that take or return a snapshot's metadata as `rdb::Aux`.
#![allow(deprecated)]
#![cfg_attr(clippy, deprecated = "kept for external programs only")]

pub(crate) mod aof;
pub(crate) mod replication;
pub(crate) mod save;
