//! The `KvCluster` resource: the spec that users write, and the status that they read.

pub use super::resource::{KvCluster, read};
pub use super::spec::{
    Auth, External, Failover, KvClusterSpec, Proxy, Service, Source, Storage, Tls, Volume,
};
pub use crate::api::*;
