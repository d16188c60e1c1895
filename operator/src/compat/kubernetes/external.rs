//! The backward-compatible API for a cluster's external addresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kv_api::ExternalStatus;
use kv_kubernetes::build::DesiredCluster;
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::external::ExternalAccess;
use kv_kubernetes::stores::Stores;

use crate::compat::sighting::Sighting;

/// A cluster's external addresses.
pub struct Exposure<'a> {
    cluster: DesiredCluster,
    stores: &'a Stores,
}

impl<'a> Exposure<'a> {
    /// Returns `None` if the spec asks for no external access.
    #[must_use]
    pub fn of(cluster: &'a Cluster, stores: &'a Stores) -> Option<Self> {
        cluster.spec.external().map(|_| Self { cluster: cluster.clone().into(), stores })
    }

    /// Adds the nodes' external addresses and the `Exposed` condition to `sighting`. `hidden` lists pods that
    /// are missing from the watches.
    pub fn add_to(&self, sighting: &mut Sighting, hidden: &[Arc<Pod>]) {
        if let Some(access) = self.current() {
            let mut inventory = std::mem::take(sighting).into();
            access.add_to(&mut inventory, hidden);
            *sighting = inventory.into();
        }
    }

    /// Returns the seed address for external clients, or `None` if it is not known yet.
    #[must_use]
    pub fn status(&self) -> Option<ExternalStatus> {
        self.current()?.status()
    }

    /// Returns all DNS names and IP addresses that clients may connect to, including those of nodes in the
    /// spec that do not exist yet.
    #[must_use]
    pub fn hosts(&self) -> BTreeSet<String> {
        self.current().map(|access| access.hosts()).unwrap_or_default()
    }

    fn current(&self) -> Option<ExternalAccess<'_>> {
        ExternalAccess::of(&self.cluster, self.stores)
    }
}
