//! Released functions that take or return a snapshot's metadata as `rdb::Aux`.
#![allow(deprecated)]

pub(crate) mod aof;
pub(crate) mod save;
