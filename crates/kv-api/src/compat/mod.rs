//! The released form of the KvCluster types, which `kv-operator` re-exports. No other code may use them.

pub mod convert;
pub mod entries;
#[cfg(feature = "kubernetes")]
mod kubernetes;
pub mod resource;
pub mod spec;
