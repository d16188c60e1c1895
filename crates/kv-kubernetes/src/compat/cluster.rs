//! The backward-compatible input type for building Kubernetes objects.

use kv_api::Placeholders;
use kv_api::compat::resource::KvCluster;
use kv_api::compat::spec::{KvClusterSpec, Volume};
use kv_api::released_struct;
use kv_plan::Workload;
use serde_json::Value;

use crate::build::{Built, ClaimTemplate, DesiredCluster};

released_struct! {
    /// The inputs for building a cluster's objects.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Cluster for DesiredCluster {
        /// Name of the KvCluster.
        pub name: String,
        /// Namespace of the KvCluster.
        pub namespace: String,
        /// UID of the KvCluster.
        pub uid: String,
        /// The last valid spec.
        pub spec: KvClusterSpec => Into::into,
        /// The node image from the spec, or the operator's default.
        pub image: String,
        /// Whether shard 0 serves all slots, so that clients may use the cluster as a single server; `None` if that is not
        /// known.
        pub is_whole: Option<bool>,
        /// Whether a LimitRange in the namespace sets defaults for containers without requests and limits.
        pub is_limited: bool,
        /// Whether nodes start with TLS. Follows `spec.tls` as soon as new nodes would be able to talk to the
        /// running ones.
        pub has_tls: bool,
    }
    newer { route: kv_engine::provider::ClientRoute::Nodes, pod_ids: crate::pod_ids::PodIds::Fixed }
}

impl Cluster {
    /// The owner reference that makes Kubernetes delete an object with the cluster.
    #[must_use]
    pub fn owner_reference(&self) -> Value {
        DesiredCluster::from(self.clone()).owner_reference()
    }

    /// Builds all objects except Secrets and the `kv-backup` objects, in creation order. `claims` returns a
    /// shard's PVC template if its StatefulSet exists. The NetworkPolicies allow operators from any
    /// namespace.
    #[must_use]
    pub fn objects(
        &self,
        workloads: &[Workload],
        claims: impl Fn(u16) -> Option<ClaimTemplate>,
    ) -> Vec<Built> {
        DesiredCluster::from(self.clone()).objects(workloads, claims)
    }

    /// Returns the desired cluster for a KvCluster, or `None` if the object did not come from an API server.
    #[must_use]
    pub fn of(object: &KvCluster, default_image: &str) -> Option<Self> {
        DesiredCluster::of(&object.clone().into(), default_image).map(Into::into)
    }

    /// Records whether the namespace sets defaults for containers without requests and limits.
    #[must_use]
    pub fn limited(self, is_limited: bool) -> Self {
        Self { is_limited, ..self }
    }

    /// Returns the template placeholders for the node with this shard and ordinal, or for the seed Service if
    /// `node` is `None`.
    #[must_use]
    pub fn placeholders(&self, node: Option<(u16, u16)>) -> Placeholders<'_> {
        Placeholders { cluster: &self.name, namespace: &self.namespace, node }
    }

    /// Returns the volume spec for each node, or `None` for an in-memory cluster.
    #[must_use]
    pub fn volume(&self) -> Option<&Volume> {
        self.spec.storage.as_ref().and_then(|storage| storage.volume.as_ref())
    }
}
