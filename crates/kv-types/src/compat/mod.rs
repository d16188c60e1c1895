//! Released functions and types that only external programs still use, through `kv-core`.

pub(crate) mod advice;
pub mod spec;
