//! Creates and deletes pods for a StatefulSet that has just been given volumes.
//!
//! The StatefulSet controller tries to add the volume to each running pod, which the API server rejects. It then
//! skips the pods with higher ordinals and does not scale down. Until no pod lacks a volume, the operator does that
//! work in the same way.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{MAX_NODES, Operation, Storage, replicas_of, request_of};
use crate::stores::{is_in_memory, unfolded};
use crate::view::{self, REVISION};
use crate::{claims, names};

pub(super) fn operations(storage: &Storage<'_>, set: &StatefulSet) -> Vec<Operation> {
    let node = |ordinal: u16| format!("{}-{ordinal}", set.name_any());
    let is_blocking = |ordinal: &u16| storage.pod(&node(*ordinal)).is_some_and(|pod| is_in_memory(&pod));
    let has_template = request_of(set).is_some() && view::is_observed(set);
    let Some(first) = has_template.then(|| (0..replicas_of(set)).find(is_blocking)).flatten() else {
        return Vec::new();
    };
    let operation = |ordinal: u16| {
        let (name, is_wanted) = (node(ordinal), ordinal < replicas_of(set));
        match (storage.pod(&name), storage.claim(&name)) {
            (Some(pod), _) if pod.metadata.deletion_timestamp.is_some() => None,
            (Some(pod), _) if !is_wanted || has_finished(&pod) => {
                Some(Operation::DeletePod { name, uid: pod.uid() })
            }
            (Some(pod), _) if is_in_memory(&pod) => None,
            (_, None) if is_wanted => Some(Operation::CreateClaim(Box::new(new_claim(set, &name)?))),
            (None, Some(claim)) if is_wanted && claim.metadata.deletion_timestamp.is_none() => {
                Some(Operation::CreatePod(Box::new(new_pod(set, ordinal)?)))
            }
            _ => None,
        }
    };
    (first + 1..MAX_NODES).filter_map(operation).collect()
}

fn has_finished(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Failed" | "Succeeded"))
}

fn new_claim(set: &StatefulSet, node: &str) -> Option<PersistentVolumeClaim> {
    let spec = set.spec.as_ref()?;
    let mut claim = spec.volume_claim_templates.as_ref()?.first()?.clone();
    (claim.metadata.name, claim.status) = (Some(claims::name(node)), None);
    claim.labels_mut().extend(spec.selector.match_labels.clone().unwrap_or_default());
    Some(claim)
}

/// The pod that the StatefulSet controller would create.
pub(crate) fn new_pod(set: &StatefulSet, ordinal: u16) -> Option<Pod> {
    let node = &format!("{}-{ordinal}", set.name_any());
    let (revision, spec) = (set.status.as_ref()?.update_revision.as_ref()?, unfolded(set).spec?);
    let mut pod = json!(spec.template);
    let labels = json!({
        REVISION: revision, "statefulset.kubernetes.io/pod-name": node, "apps.kubernetes.io/pod-index": ordinal.to_string(),
    });
    let owner = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": set.name_any(), "uid": set.uid(), "controller": true });
    names::merge(pod.pointer_mut("/metadata/labels")?, labels);
    names::merge(pod.get_mut("metadata")?, json!({ "name": node, "ownerReferences": [owner] }));
    names::merge(pod.get_mut("spec")?, json!({ "hostname": node, "subdomain": spec.service_name }));
    let volume =
        json!({ "name": names::VOLUME, "persistentVolumeClaim": { "claimName": claims::name(node) } });
    if spec.volume_claim_templates.is_some_and(|templates| !templates.is_empty()) {
        pod.pointer_mut("/spec/volumes").and_then(Value::as_array_mut)?.insert(0, volume);
    }
    serde_json::from_value(pod).ok()
}
