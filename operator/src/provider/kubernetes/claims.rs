//! Finds the claims of volumes that are being deleted while nodes use them, and those that no node uses any more. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kv_core::plan::Problem;

use super::build::Cluster;
use super::stores::Stores;
use super::{names, view};
use crate::crd::{KvClusterStatus, UNUSED_VOLUMES};
use crate::provider::VOLUME_BEING_DELETED;

/// The most claims that a message names.
const SHOWN: usize = 50;

/// The name of a node's claim.
pub(super) fn name(node: &str) -> String {
    format!("{}-{node}", names::VOLUME)
}

/// The claims of the cluster's nodes, each with its node's shard and ordinal.
fn of_nodes(
    cluster: &Cluster,
    stores: &Stores,
) -> impl Iterator<Item = (Arc<PersistentVolumeClaim>, u16, u16)> {
    let claims = stores.claims_of(&(cluster.namespace.clone(), cluster.name.clone()));
    claims.into_iter().filter_map(move |claim| {
        let (shard, ordinal) = names::node_of_claim(&cluster.name, &claim.name_any())?;
        Some((claim, shard, ordinal))
    })
}

fn node(cluster: &Cluster, shard: u16, ordinal: u16) -> String {
    format!("{}-{ordinal}", names::shard(&cluster.name, shard))
}

/// The first names, and a text on the others.
fn shown(mut names: Vec<String>) -> (Vec<String>, String) {
    let more = names.len().saturating_sub(SHOWN);
    names.truncate(SHOWN);
    (names, if more > 0 { format!(" and {more} more") } else { String::new() })
}

/// Whether a node's volume goes when its pod stops.
pub(super) fn is_deleted(cluster: &Cluster, stores: &Stores, node: &str) -> bool {
    stores
        .claims
        .get(&cluster.namespace, &name(node))
        .is_some_and(|claim| claim.metadata.deletion_timestamp.is_some())
}

/// The problem of claims that are being deleted, and that only their running pods still hold.
pub(super) fn deleted_in_use(cluster: &Cluster, stores: &Stores) -> Option<Problem> {
    let doomed = of_nodes(cluster, stores).filter(|(claim, shard, ordinal)| {
        let pod = || stores.pods.get(&cluster.namespace, &node(cluster, *shard, *ordinal));
        claim.metadata.deletion_timestamp.is_some()
            && pod().is_some_and(|pod| pod.metadata.deletion_timestamp.is_none())
    });
    let (claims, more) = shown(doomed.map(|(claim, ..)| claim.name_any()).collect());
    let first = claims.first()?.strip_prefix(&name(""))?;
    let before = if cluster.spec.replicas_per_shard == 0 {
        "Raise spec.replicasPerShard, and then give"
    } else {
        "Give"
    };
    let message = format!(
        "claims in use are being deleted, and each loses its data when its pod stops: {}{more}. {before} their nodes new volumes, one \
         at a time: `kubectl kv rebuild -n {} {first}`",
        claims.join(", "),
        cluster.namespace
    );
    Some(Problem { reason: VOLUME_BEING_DELETED.into(), message })
}

/// Names the claims of nodes that the spec and the StatefulSets no longer have. Those with an owner are deleted by Kubernetes.
fn unused(cluster: &Cluster, stores: &Stores) -> Option<String> {
    let unused = of_nodes(cluster, stores).filter(|(claim, shard, ordinal)| {
        let is_specified = *shard < cluster.spec.shards && *ordinal <= cluster.spec.replicas_per_shard;
        let is_held = || {
            let set = stores.set(&cluster.namespace, &names::shard(&cluster.name, *shard));
            let nodes =
                set.and_then(|set| view::workload(&cluster.name, &set)).map(|workload| workload.nodes);
            // A StatefulSet without pods may get them back.
            nodes.is_some_and(|nodes| *ordinal < nodes || (nodes == 0 && *shard >= cluster.spec.shards))
                || stores.pods.get(&cluster.namespace, &node(cluster, *shard, *ordinal)).is_some()
        };
        !is_specified
            && claim.metadata.deletion_timestamp.is_none()
            && claim.owner_references().is_empty()
            && !is_held()
    });
    let (claims, more) = shown(unused.map(|(claim, ..)| claim.name_any()).collect());
    (!claims.is_empty()).then(|| {
        let (namespace, claims) = (&cluster.namespace, claims.join(" "));
        format!("removed nodes have left claims that the cluster does not need; delete them with `kubectl delete pvc -n {namespace} {claims}`{more}")
    })
}

/// Adds the condition on unused claims to a status. Returns its message if that is new.
///
/// Claims are first named while the cluster is Ready. Otherwise they may hold slots that no shard serves.
pub(crate) fn note_unused(
    status: &mut KvClusterStatus,
    before: Option<&KvClusterStatus>,
    cluster: &Cluster,
    stores: &Stores,
) -> Option<String> {
    let message = unused(cluster, stores)?;
    let old = before.and_then(|before| before.conditions.iter().find(|one| one.type_ == UNUSED_VOLUMES));
    let is_new = old.is_none_or(|old| old.message != message);
    if is_new && !status.conditions.iter().any(|one| one.type_ == "Ready" && one.status == "True") {
        return None;
    }
    status.conditions.push(Condition {
        type_: UNUSED_VOLUMES.to_owned(),
        status: "True".to_owned(),
        reason: "NodesRemoved".to_owned(),
        message: message.clone(),
        last_transition_time: old
            .map_or_else(|| Time(Timestamp::now()), |old| old.last_transition_time.clone()),
        observed_generation: status.observed_generation,
    });
    is_new.then_some(message)
}
