//! The Secret `NAME-recovery`: a copy of the generated passwords and of the TLS state. Pure.
//!
//! An operator that has never seen a deleted Secret restores it from this copy. The claims that outlive the KvCluster
//! own the copy, too. So it stays as long as they do, and a cluster that is made again on them finds it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource, ResourceExt};

use super::build::Cluster;
use super::names;
use super::secrets::Passwords;
use crate::provider::SecretValues;

/// Keys of the passwords. The TLS state has the keys of its own Secret.
pub(super) const CONTROL: &str = "control-password";
pub(super) const AUTH: &str = "password";
pub(super) const PROXY: &str = "proxy-password";

/// The most claims that own the Secret.
const MOST_CLAIMS: usize = 64;

/// The values of the Secret. What the cluster does not use at present stays as it was `before`.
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

/// The claims that are to own the Secret: those that stay when the KvCluster is deleted, first one of each shard.
pub(super) fn claims(cluster: &Cluster, claims: &[Arc<PersistentVolumeClaim>]) -> Vec<OwnerReference> {
    let mut staying: Vec<_> = claims
        .iter()
        .filter(|claim| stays(claim))
        .filter_map(|claim| {
            Some((names::node_of_claim(&cluster.name, claim.metadata.name.as_deref()?)?, claim))
        })
        .collect();
    staying.sort_by_key(|((shard, ordinal), _)| (*ordinal, *shard));
    staying.into_iter().take(MOST_CLAIMS).filter_map(|(_, claim)| claim.owner_ref(&())).collect()
}

/// Whether one of these claims keeps the Secret from being collected.
pub(super) fn is_retained(secret: &Secret, claims: &[Arc<PersistentVolumeClaim>]) -> bool {
    let owns = |claim: &Arc<PersistentVolumeClaim>| {
        secret.owner_references().iter().any(|owner| Some(&owner.uid) == claim.metadata.uid.as_ref())
    };
    claims.iter().any(|claim| stays(claim) && owns(claim))
}

/// With the retention `Delete`, a StatefulSet or a pod owns the claim.
fn stays(claim: &PersistentVolumeClaim) -> bool {
    let goes_with = |owner: &OwnerReference| ["StatefulSet", "Pod"].contains(&owner.kind.as_str());
    claim.metadata.deletion_timestamp.is_none() && !claim.owner_references().iter().any(goes_with)
}
