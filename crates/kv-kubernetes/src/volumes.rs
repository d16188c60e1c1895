//! Pure functions that compare node volumes with the size in the spec.
//!
//! This module expands volumes, and reverts failed expansion requests. `storage` replaces those that cannot reach
//! the size.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kv_api::{Metadata, Volume, bytes, quantity};
use kv_engine::provider::{EXPANDING_VOLUMES, VOLUME_TOO_SMALL, list_nodes};
use kv_plan::{Problem, Workload};
use kv_types::digest::digest;
use serde_json::json;

use super::apply::Change;
use super::build::DesiredCluster;
use super::names;
use super::storage::NOT_EXPANDABLE;

/// How long a file system resize may be pending before that is reported. Most are resized online within a
/// minute.
const PENDING_SECONDS: i64 = 120;

/// How long an expansion may take without an error before the delay is reported.
const EXPANSION_SECONDS: i64 = 300;

/// Maximum number of PVCs listed in messages.
const SHOWN: usize = 3;

/// Maximum number of characters quoted from a storage driver's error.
const LONGEST: usize = 300;

/// Returns the size that a PVC requests.
#[must_use]
pub fn requested(claim: &PersistentVolumeClaim) -> Option<&str> {
    let resources = claim.spec.as_ref()?.resources.as_ref()?;
    resources.requests.as_ref()?.get("storage").map(|quantity| quantity.0.as_str())
}

/// Returns a PVC's actual capacity, or `None` if it has no volume yet.
pub(super) fn capacity(claim: &PersistentVolumeClaim) -> Option<&str> {
    let capacity = claim.status.as_ref()?.capacity.as_ref()?;
    capacity.get("storage").map(|quantity| quantity.0.as_str())
}

/// Returns the changes to a cluster's PVCs. Only the PVCs of desired nodes are resized, not those of removed
/// nodes or those that users created.
pub(super) fn changes<'a>(
    cluster: &'a DesiredCluster,
    workloads: &'a [Workload],
    claims: &'a [Arc<PersistentVolumeClaim>],
) -> impl Iterator<Item = Change> + 'a {
    let alive = claims.iter().filter(|claim| claim.metadata.deletion_timestamp.is_none());
    alive.flat_map(move |claim| {
        let node = names::node_of_claim(&cluster.name, &claim.name_any());
        let is_wanted = |(shard, ordinal)| {
            workloads.iter().any(|workload| workload.shard == shard && ordinal < workload.nodes)
        };
        let size =
            cluster.volume().filter(|_| node.is_some_and(is_wanted)).map(|volume| volume.size.as_str());
        let endangered = node.is_some() && claim.labels().contains_key(names::INSTANCE);
        let spare = endangered.then(|| Change::Spare { name: claim.name_any() });
        let described =
            cluster.volume().filter(|_| node.is_some()).and_then(|volume| describe(claim, volume));
        size.and_then(|size| resize(claim, size)).into_iter().chain(spare).chain(described)
    })
}

/// Returns the change that applies the spec's labels and annotations to a PVC. Their digest is stored so that
/// later removals are detected.
fn describe(claim: &PersistentVolumeClaim, volume: &Volume) -> Option<Change> {
    let Metadata { labels, mut annotations } = volume.metadata.clone();
    let before = claim.annotations().get(names::APPLIED);
    if labels.is_empty() && annotations.is_empty() {
        before?;
    } else {
        let stamp = digest(json!([labels, annotations]).to_string().as_bytes());
        annotations.insert(names::APPLIED.to_owned(), stamp);
    }
    let has = |live: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>| {
        wanted.iter().all(|(name, value)| live.get(name) == Some(value))
    };
    let is_done =
        !annotations.is_empty() && has(claim.labels(), &labels) && has(claim.annotations(), &annotations);
    let name = claim.name_any();
    (!is_done).then(|| {
        // Including the UID prevents creating a PVC, or modifying a recreated one with the same name.
        let metadata =
            json!({ "name": name, "uid": claim.uid(), "labels": labels, "annotations": annotations });
        Change::Describe { name, metadata }
    })
}

fn resize(claim: &PersistentVolumeClaim, size: &str) -> Option<Change> {
    let name = claim.name_any();
    // A PVC cannot be resized until it is bound.
    let has = quantity(capacity(claim)?)?;
    let (wanted, request) = (quantity(size)?, quantity(requested(claim)?)?);
    if request < wanted {
        let is_refused = claim.annotations().get(NOT_EXPANDABLE).is_some_and(|refused| refused == size);
        return (!is_refused).then(|| Change::Grow { name, size: size.to_owned() });
    }
    // Leave the request alone if someone raised it manually and the expansion may still be in progress.
    let in_vain =
        claim.annotations().get(names::GROWS_TO).map(String::as_str) == requested(claim) || is_refused(claim);
    if request <= wanted || request <= has || !in_vain {
        return None;
    }
    // Kubernetes only accepts a reduced request if it still exceeds the current capacity.
    let least = has + 1.0;
    let size = if wanted >= least { size.to_owned() } else { format!("{least:.0}") };
    (request > least).then_some(Change::TakeBack { name, size })
}

/// Finds a PVC condition of one of these types whose status is True.
fn condition<'a>(
    claim: &'a PersistentVolumeClaim,
    types: &[&str],
) -> Option<&'a PersistentVolumeClaimCondition> {
    let mut conditions = claim.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|one| one.status == "True" && types.contains(&one.type_.as_str()))
}

fn failure(claim: &PersistentVolumeClaim) -> Option<&PersistentVolumeClaimCondition> {
    condition(claim, &["ControllerResizeError", "NodeResizeError"])
}

/// Whether volume expansion failed in the driver or on the Kubernetes node.
fn is_refused(claim: &PersistentVolumeClaim) -> bool {
    let statuses = claim.status.iter().flat_map(|status| status.allocated_resource_statuses.iter().flatten());
    failure(claim).is_some() || statuses.into_iter().any(|(_, status)| status.ends_with("Infeasible"))
}

/// Describes the expansions that have not finished.
pub(super) fn expansion(
    cluster: &DesiredCluster,
    workloads: &[Workload],
    claims: &[Arc<PersistentVolumeClaim>],
) -> Option<Problem> {
    let size = &cluster.volume()?.size;
    let is_short = |claim: &&Arc<PersistentVolumeClaim>| {
        let is_used =
            |(shard, ordinal)| workloads.iter().any(|one| one.shard == shard && ordinal < one.nodes);
        capacity(claim).and_then(quantity).zip(quantity(size)).is_some_and(|(has, wanted)| has < wanted)
            && names::node_of_claim(&cluster.name, &claim.name_any()).is_some_and(is_used)
    };
    let names: Vec<_> = claims.iter().filter(is_short).map(|claim| claim.name_any()).collect();
    (!names.is_empty()).then(|| Problem {
        reason: EXPANDING_VOLUMES.to_owned(),
        message: format!("expanding {} to {size}", list_nodes(names.iter().map(String::as_str))),
    })
}

/// Reports volumes that do not reach the size in the spec.
pub(super) fn problems(
    cluster: &DesiredCluster,
    claims: &[Arc<PersistentVolumeClaim>],
    now: Timestamp,
) -> Vec<Problem> {
    let Some(volume) = cluster.volume() else { return Vec::new() };
    let nodes =
        claims.iter().filter(|claim| names::node_of_claim(&cluster.name, &claim.name_any()).is_some());
    let mut messages: Vec<_> = nodes.filter_map(|claim| trouble(claim, &volume.size, now)).collect();
    let more = messages.len().saturating_sub(SHOWN);
    messages.truncate(SHOWN);
    if more > 0 {
        messages.push(format!("{more} more volumes have not been expanded"));
    }
    messages.into_iter().map(|message| Problem { reason: VOLUME_TOO_SMALL.into(), message }).collect()
}

/// Whether a volume has grown, and only its file system has yet to follow.
pub(super) fn awaits_file_system(claim: &PersistentVolumeClaim) -> bool {
    condition(claim, &["FileSystemResizePending"]).is_some()
}

fn trouble(claim: &PersistentVolumeClaim, size: &str, now: Timestamp) -> Option<String> {
    let (name, wanted) = (claim.name_any(), quantity(size)?);
    let has = capacity(claim)?;
    if quantity(has)? >= wanted {
        return None;
    }
    if let Some(failure) = failure(claim) {
        let why: String = failure.message.iter().flat_map(|text| text.chars()).take(LONGEST).collect();
        return Some(format!(
            "PersistentVolumeClaim {name} cannot be expanded from {has} to {size}: {why}; set \
             spec.storage.volume.size to a size that is available"
        ));
    }
    let since = |kind| Some(condition(claim, &[kind])?.last_transition_time.as_ref()?.0);
    let age = |since: Timestamp| now.as_second() - since.as_second();
    if let Some(since) = since("FileSystemResizePending") {
        return (age(since) >= PENDING_SECONDS).then(|| {
            format!(
                "PersistentVolumeClaim {name} will be expanded from {has} to {size} when its pod is recreated: \
                 delete the shard's pods one by one, replicas first"
            )
        });
    }
    // Many errors of a storage driver appear only in events, and a driver that is not running emits no events.
    let annotation = |name| claim.annotations().get(name).map(String::as_str);
    let is_own_request = annotation(names::GROWS_TO) == requested(claim);
    let asked = annotation(names::GROWS_SINCE).filter(|_| is_own_request).and_then(|time| time.parse().ok());
    let is_requested = requested(claim).and_then(quantity).is_some_and(|request| request >= wanted);
    let since = asked.or_else(|| since("Resizing")).filter(|_| is_requested)?;
    (age(since) >= EXPANSION_SECONDS).then(|| {
        format!(
            "PersistentVolumeClaim {name} has not been expanded from {has} to {size} within {} minutes: check \
             its events with `kubectl describe pvc {name}`, and that the storage driver's resizer is running, or lower \
             spec.storage.volume.size again",
            EXPANSION_SECONDS / 60
        )
    })
}

/// Returns the size of the smallest volume among the desired nodes.
#[must_use]
pub fn smallest_size(cluster: &DesiredCluster, claims: &[Arc<PersistentVolumeClaim>]) -> Option<String> {
    let is_wanted = |claim: &&Arc<PersistentVolumeClaim>| {
        let node = names::node_of_claim(&cluster.name, &claim.name_any());
        node.is_some_and(|(shard, ordinal)| {
            shard < cluster.spec.shards && ordinal <= cluster.spec.replicas_per_shard
        })
    };
    let sizes = claims.iter().filter(is_wanted).filter_map(|claim| capacity(claim));
    let sizes = sizes.filter_map(|size| Some((quantity(size)?, size)));
    sizes.min_by(|one, other| one.0.total_cmp(&other.0)).map(|(_, size)| size.to_owned())
}

/// Returns each node's volume size in bytes, keyed by node name. This is the spec's size, or less while
/// expansion is pending.
pub(super) fn sizes(
    cluster: &DesiredCluster,
    nodes: impl Iterator<Item = String>,
    claims: &[Arc<PersistentVolumeClaim>],
) -> BTreeMap<String, u64> {
    let Some(wanted) = cluster.volume().and_then(|volume| bytes(&volume.size)) else {
        return BTreeMap::new();
    };
    let present: BTreeMap<_, _> =
        claims.iter().filter_map(|claim| Some((claim.name_any(), bytes(capacity(claim)?)?))).collect();
    let sized = |node: String| {
        let size = present.get(&format!("{}-{node}", names::VOLUME)).map_or(wanted, |has| wanted.min(*has));
        (node, size)
    };
    nodes.map(sized).collect()
}

#[cfg(test)]
mod tests {
    use kv_api::testing;
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::shop;

    const WORKLOADS: [Workload; 1] = [Workload { shard: 0, nodes: 2 }];

    fn cluster(size: &str) -> DesiredCluster {
        shop(testing::cluster(&format!("storage: {{volume: {{size: {size}}}}}")))
    }

    /// A PVC with the given request and capacity. Its condition has been True since 1970.
    fn claim(
        name: &str,
        request: &str,
        has: Option<&str>,
        condition: Option<&str>,
    ) -> Arc<PersistentVolumeClaim> {
        let conditions: Vec<Value> = condition
            .iter()
            .map(|type_| json!({ "type": type_, "status": "True", "message": "no room", "lastTransitionTime": "1970-01-01T00:00:00Z" }))
            .collect();
        let claim = json!({
            "metadata": { "name": name },
            "spec": { "resources": { "requests": { "storage": request } } },
            "status": { "capacity": has.map(|has| json!({ "storage": has })), "conditions": conditions },
        });
        Arc::new(serde_json::from_value(claim).unwrap())
    }

    fn change(size: &str, claim: &Arc<PersistentVolumeClaim>) -> Option<String> {
        let (cluster, claims) = (cluster(size), [Arc::clone(claim)]);
        let mut changes = changes(&cluster, &WORKLOADS, &claims);
        let change = changes.next().map(|change| change.to_string());
        assert_eq!(changes.next(), None);
        change
    }

    #[test]
    fn growth_that_was_in_vain_is_taken_back() {
        let name = "data-shop-0-1";
        let grow = |size: &str| Some(format!("grow PersistentVolumeClaim {name} to {size}"));
        let back = |size: &str| Some(format!("reset the request of PersistentVolumeClaim {name} to {size}"));
        let failed = Some("ControllerResizeError");
        let cases = [
            ("20Gi", claim(name, "10Gi", Some("10Gi"), None), grow("20Gi")),
            ("20Gi", claim(name, "20Gi", Some("10Gi"), failed), None),
            ("15Gi", claim(name, "100Ti", Some("10Gi"), failed), back("15Gi")),
            // Kubernetes rejects a request for exactly the current capacity.
            ("10Gi", claim(name, "100Ti", Some("10Gi"), failed), back("10737418241")),
            ("10Gi", claim(name, "10737418241", Some("10Gi"), failed), None),
            ("10Gi", claim(name, "20Gi", Some("10Gi"), None), None), // manual expansion
            ("10Gi", claim(name, "20Gi", Some("20Gi"), failed), None),
            ("10Gi", claim(name, "20Gi", None, None), None),
            ("20Gi", claim(name, "10Gi", None, None), None),
            ("20Gi", claim("data-shop-3-1", "10Gi", Some("10Gi"), None), None),
            ("20Gi", claim("mine", "10Gi", Some("10Gi"), None), None),
        ];
        for (size, claim, expected) in cases {
            assert_eq!(change(size, &claim), expected, "{size} {claim:?}");
        }
        let mut own = (*claim(name, "100Ti", Some("10Gi"), None)).clone();
        own.annotations_mut().insert(names::GROWS_TO.into(), "100Ti".into());
        assert_eq!(change("15Gi", &Arc::new(own)), back("15Gi"), "it was this operator that asked for it");
    }

    #[test]
    fn a_volume_that_does_not_grow_tells_why() {
        let reported = |claim, seconds| {
            let now = Timestamp::from_second(seconds).unwrap();
            problems(&cluster("20Gi"), &[claim], now).pop().map(|problem| problem.message)
        };
        let claim = |request, has, condition| claim("data-shop-0-1", request, has, condition);
        let text = reported(claim("20Gi", Some("10Gi"), Some("ControllerResizeError")), 0).unwrap();
        assert!(
            text.contains("data-shop-0-1 cannot be expanded from 10Gi to 20Gi: no room; set spec."),
            "{text}"
        );
        let pending = Some("FileSystemResizePending");
        assert_eq!(reported(claim("20Gi", Some("10Gi"), pending), 119), None, "it may be growing");
        let text = reported(claim("20Gi", Some("10Gi"), pending), 120).unwrap();
        assert!(text.contains("when its pod is recreated"), "{text}");
        assert_eq!(reported(claim("20Gi", Some("20Gi"), pending), 999), None);
        assert_eq!(reported(claim("20Gi", Some("10Gi"), None), 999), None);
        assert_eq!(reported(claim("20Gi", None, None), 999), None, "the pod tells what it waits for");
    }

    #[test]
    fn an_expansion_that_never_finishes_is_reported() {
        let is_reported = |claim: &Arc<PersistentVolumeClaim>, size, seconds| {
            let now = Timestamp::from_second(seconds).unwrap();
            !problems(&cluster(size), &[Arc::clone(claim)], now).is_empty()
        };
        let mut ignored = (*claim("data-shop-0-1", "20Gi", Some("10Gi"), None)).clone();
        ignored.annotations_mut().insert(names::GROWS_SINCE.into(), "1970-01-01T00:00:00Z".into());
        ignored.annotations_mut().insert(names::GROWS_TO.into(), "15Gi".into());
        assert!(
            !is_reported(&Arc::new(ignored.clone()), "20Gi", 300),
            "the time belongs to an earlier request"
        );
        ignored.annotations_mut().insert(names::GROWS_TO.into(), "20Gi".into());
        for claim in [Arc::new(ignored), claim("data-shop-0-1", "20Gi", Some("10Gi"), Some("Resizing"))] {
            assert!(!is_reported(&claim, "20Gi", 299) && is_reported(&claim, "20Gi", 300));
            assert!(!is_reported(&claim, "30Gi", 300), "that size has not been requested yet");
            assert!(!is_reported(&claim, "10Gi", 300), "the size was lowered again");
            let is_pending = |size| expansion(&cluster(size), &WORKLOADS, &[Arc::clone(&claim)]).is_some();
            assert!(is_pending("20Gi") && !is_pending("10Gi"));
        }
    }

    #[test]
    fn a_node_may_fill_a_larger_volume_only_when_it_has_grown() {
        let claims = [("data-shop-0-0", "1Gi"), ("data-shop-0-1", "3Gi")];
        let claims = claims.map(|(name, has)| claim(name, "2Gi", Some(has), None));
        let nodes = (0..3).map(|ordinal| format!("shop-0-{ordinal}"));
        let sizes: Vec<_> = sizes(&cluster("2Gi"), nodes, &claims).into_values().collect();
        assert_eq!(sizes, [1 << 30, 2 << 30, 2 << 30]);
    }

    #[test]
    fn the_smallest_volume_is_that_of_a_wanted_node() {
        let claims =
            [("data-shop-0-0", "20Gi"), ("data-shop-0-1", "3000Mi"), ("data-shop-0-2", "1Gi"), ("mine", "1")];
        let claims = claims.map(|(name, has)| claim(name, "20Gi", Some(has), None));
        assert_eq!(smallest_size(&cluster("20Gi"), &claims).as_deref(), Some("3000Mi"));
        assert_eq!(smallest_size(&cluster("20Gi"), &claims[3..]), None);
    }
}
