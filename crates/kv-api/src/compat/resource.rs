//! The backward-compatible KvCluster type.

use kv_plan::spec::ClusterSpec;

use super::convert::delegate;
use super::entries;
use crate::annotations::force::Force;
use crate::compat::spec::{KvClusterSpec, Volume};
use crate::object::ObjectMeta;
use crate::released_struct;
use crate::{Access, InvalidField, KvClusterStatus, ReadError};

released_struct! {
    /// A replicated, sharded key-value cluster that speaks the Redis protocol.
    #[derive(Clone, Debug, PartialEq)]
    pub struct KvCluster for crate::KvCluster {
        /// Name and other metadata.
        pub metadata: ObjectMeta,
        /// Desired state of the cluster.
        pub spec: KvClusterSpec => Into::into,
        /// The last known state.
        pub status: Option<KvClusterStatus>,
    }
    newer {
        #[cfg(not(feature = "kubernetes"))]
        api_version: "kvcluster.io/v1alpha1".to_owned(),
        #[cfg(not(feature = "kubernetes"))]
        kind: "KvCluster".to_owned(),
    }
}

delegate!(serde: KvCluster);

/// Parses the KvCluster in a YAML or JSON manifest, which may also contain objects of other kinds.
///
/// # Errors
/// If the manifest does not contain exactly one KvCluster, or the KvCluster is invalid.
pub fn read(text: &str) -> Result<KvCluster, ReadError> {
    crate::read(text).map(Into::into)
}

impl KvCluster {
    /// Returns the cluster's users. `generated` is the Secret for the `default` user's password if the spec
    /// does not name a Secret. Without either Secret, the `default` user needs no password.
    #[must_use]
    pub fn access(&self, generated: Option<String>) -> Access {
        crate::KvCluster::from(self.clone()).access(generated)
    }

    /// The per-node volume, or `None` for an in-memory cluster.
    #[must_use]
    pub fn volume(&self) -> Option<&Volume> {
        self.spec.storage.as_ref().and_then(|storage| storage.volume.as_ref())
    }

    /// Checks the spec, and returns it in the form that the planner needs.
    ///
    /// # Errors
    /// Returns all invalid fields, in the order in which they appear in the spec.
    pub fn to_core(&self) -> Result<ClusterSpec, Vec<InvalidField>> {
        let cluster = crate::KvCluster::from(self.clone());
        Ok(entries::released_spec(&cluster, cluster.validate()?))
    }
}

impl Force {
    /// Reads from a KvCluster whether a failover without a quorum is permitted.
    #[must_use]
    pub fn of(object: &KvCluster) -> Self {
        Self::requested_by(&object.clone().into())
    }
}
