//! Released types that only external programs still use, through `kv-data`.

pub mod entry;
pub mod value;
