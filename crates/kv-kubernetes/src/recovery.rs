//! Pure functions that compute the Secret `NAME-recovery`, a copy of the generated passwords and the TLS
//! state.
//!
//! The copy lets an operator restore a deleted Secret that it has never seen. PVCs that outlive the KvCluster
//! are co-owners of the copy, so it exists as long as they do and is available to a cluster recreated on
//! them.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource, ResourceExt};
use kv_engine::provider::SecretValues;

use super::build::DesiredCluster;
use super::names;
use super::secrets::Passwords;

/// Secret keys for the passwords. The TLS state uses the same keys as in its own Secret.
pub(super) const CONTROL: &str = "control-password";
pub(super) const AUTH: &str = "password";
pub(super) const PROXY: &str = "proxy-password";

/// Maximum number of PVCs listed as owners of the Secret.
const MAX_CLAIMS: usize = 64;

/// Computes the Secret's data. Entries that the cluster does not currently use keep their values from
/// `before`.
pub(super) fn values(
    mut before: SecretValues,
    passwords: &Passwords,
    tls: Option<SecretValues>,
) -> SecretValues {
    let Passwords { control, auth, proxy } = passwords;
    for (key, password) in [(CONTROL, Some(control)), (AUTH, auth.as_ref()), (PROXY, proxy.as_ref())] {
        before.extend(password.map(|password| (key.to_owned(), password.clone().into_bytes())));
    }
    before.extend(tls.into_iter().flatten());
    before
}

/// Selects the PVCs that should own the Secret: those that survive deletion of the KvCluster, starting with
/// one per shard.
pub(super) fn claims(cluster: &DesiredCluster, claims: &[Arc<PersistentVolumeClaim>]) -> Vec<OwnerReference> {
    let mut staying: Vec<_> = claims
        .iter()
        .filter(|claim| stays(claim))
        .filter_map(|claim| {
            Some((names::node_of_claim(&cluster.name, claim.metadata.name.as_deref()?)?, claim))
        })
        .collect();
    staying.sort_by_key(|((shard, ordinal), _)| (*ordinal, *shard));
    staying.into_iter().take(MAX_CLAIMS).filter_map(|(_, claim)| claim.owner_ref(&())).collect()
}

/// Whether any of these PVCs protects the Secret from garbage collection.
pub(super) fn is_retained(secret: &Secret, claims: &[Arc<PersistentVolumeClaim>]) -> bool {
    let owns = |claim: &Arc<PersistentVolumeClaim>| {
        secret.owner_references().iter().any(|owner| Some(&owner.uid) == claim.metadata.uid.as_ref())
    };
    claims.iter().any(|claim| stays(claim) && owns(claim))
}

/// Whether a PVC outlives the cluster. With the `Delete` retention policy, it is owned by a StatefulSet or
/// pod.
fn stays(claim: &PersistentVolumeClaim) -> bool {
    let goes_with = |owner: &OwnerReference| ["StatefulSet", "Pod"].contains(&owner.kind.as_str());
    claim.metadata.deletion_timestamp.is_none() && !claim.owner_references().iter().any(goes_with)
}
