//! Released functions and types that only external programs still use, through `kv-core`.

pub mod plan;
pub mod status;
