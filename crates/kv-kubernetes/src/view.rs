//! Pure functions that derive node state from pods and StatefulSets, without contacting the nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerStatus, PersistentVolumeClaim, Pod, PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use kv_engine::provider::{Inventory, SightedNode};
use kv_plan::{Presence, Template, Workload};
use kv_protocol::shard::NodeAddress;

use super::machines::{Machines, ZONE};
use super::names;
use super::stores::Stores;

/// The pod label that holds its StatefulSet revision.
pub(super) const REVISION: &str = "controller-revision-hash";

/// The kubelet reports a new pod as unready within this many seconds of its start. Kubernetes timestamps have
/// one-second resolution.
const START_SECONDS: i64 = 1;

/// How long a pod is still considered to be starting after it becomes ready.
const SETTLES: SignedDuration = SignedDuration::from_secs(15);

/// How long to wait for all nodes of new shards, so that the shards are bootstrapped together.
const TIMEOUT: SignedDuration = SignedDuration::from_secs(20);

/// Returns a StatefulSet's workload. The shard is parsed from the name, because labels can be removed. A
/// hibernated StatefulSet reports the node count that it will resume with.
#[must_use]
pub fn workload(cluster: &str, set: &StatefulSet) -> Option<Workload> {
    if set.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let replicas = super::lifecycle::hibernated_nodes(set).or(set.spec.as_ref()?.replicas).unwrap_or(1);
    Some(Workload {
        shard: names::shard_of_set(cluster, &set.name_any())?,
        nodes: u16::try_from(replicas).ok()?,
    })
}

/// Finds a shard's StatefulSet. `sets` must be sorted by name.
fn set_of<'a>(cluster: &str, shard: u16, sets: &'a [Arc<StatefulSet>]) -> Option<&'a Arc<StatefulSet>> {
    let name = names::shard(cluster, shard);
    let at = sets.binary_search_by(|set| set.metadata.name.as_deref().cmp(&Some(&name)));
    at.ok().and_then(|at| sets.get(at))
}

/// Returns the node for a pod that belongs to the cluster. Membership is determined by name, because labels
/// can be removed. `sets` must be sorted by name.
#[must_use]
pub fn node(cluster: &str, namespace: &str, pod: &Pod, sets: &[Arc<StatefulSet>]) -> Option<SightedNode> {
    let name = pod.name_any();
    let (shard, ordinal) = names::node_of(cluster, &name)?;
    let status = pod.status.as_ref();
    let container = status
        .and_then(|status| status.container_statuses.as_ref())
        .and_then(|containers| containers.iter().find(|container| container.name == "node"));
    let ip = status.and_then(|status| status.pod_ip.clone()).filter(|ip| !ip.is_empty());
    Some(SightedNode {
        shard,
        ordinal,
        presence: presence(pod, container),
        incarnation: format!(
            "{}/{}",
            pod.uid().unwrap_or_default(),
            container.map_or(0, |container| container.restart_count)
        ),
        address: ip.map(|ip| NodeAddress {
            ip,
            hostname: names::hostname(cluster, namespace, &name),
            port: names::CLIENT_PORT,
            bus_port: names::BUS_PORT,
            external: None,
        }),
        template: template(pod, set_of(cluster, shard, sets)),
        machine: None,
        renewed: is_renewed(pod, Timestamp::now()),
        // Newer releases of Kubernetes add this label to pods.
        zone: pod.labels().get(ZONE).cloned(),
        draining: false,
        machine_silent: false,
        sidecar_down: is_sidecar_down(pod),
        name,
    })
}

fn shard_of(cluster: &str, set: &StatefulSet) -> Option<u16> {
    names::shard_of_set(cluster, &set.name_any())
}

/// Whether a StatefulSet's status reflects its current spec.
pub(super) fn is_observed(set: &StatefulSet) -> bool {
    set.status.as_ref().is_some_and(|status| status.observed_generation >= set.metadata.generation)
}

/// Determines whether a pod was created from its StatefulSet's current spec.
#[must_use]
pub fn template(pod: &Pod, set: Option<&Arc<StatefulSet>>) -> Template {
    let wanted = set.and_then(|set| {
        let status = set.status.as_ref()?;
        let is_current = status.observed_generation >= set.metadata.generation;
        status.update_revision.as_ref().filter(|_| is_current)
    });
    match (wanted, pod.labels().get(REVISION)) {
        (Some(wanted), Some(own)) if wanted != own => outdated(pod),
        _ => Template::Current,
    }
}

/// The state of a pod that was created from another template than its StatefulSet's.
pub(super) fn outdated(pod: &Pod) -> Template {
    if is_stuck(pod) { Template::Stuck } else { Template::Outdated }
}

/// Whether a pod has never been ready, or keeps crashing.
fn is_stuck(pod: &Pod) -> bool {
    let Some(status) = pod.status.as_ref().filter(|_| pod.metadata.deletion_timestamp.is_none()) else {
        return false;
    };
    let containers = status.container_statuses.iter().flatten();
    let waiting =
        containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    let loops = waiting.into_iter().any(|reason| reason == "CrashLoopBackOff");
    never_ready(status) || (loops && !is_ready(pod))
}

/// Whether a container other than the node is keeping the pod unready. A completed init container counts as
/// ready.
fn is_sidecar_down(pod: &Pod) -> bool {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten().any(|container| container.name != "node" && !container.ready)
}

pub(super) fn ready_condition(status: &PodStatus) -> Option<&PodCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready")
}

pub(super) fn is_ready(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(ready_condition).is_some_and(|ready| ready.status == "True")
}

fn never_ready(status: &PodStatus) -> bool {
    let Some(ready) = ready_condition(status) else { return true };
    let since = ready.last_transition_time.as_ref().map(|time| time.0.as_second());
    let started = status.start_time.as_ref().map(|time| time.0.as_second());
    // If the condition has changed again since the pod started, the pod was ready at some point.
    ready.status != "True"
        && since.zip(started).is_none_or(|(since, started)| since - started <= START_SECONDS)
}

/// Whether a pod is still starting after a deliberate replacement: it has not crashed, and became ready only
/// recently or not yet.
fn is_renewed(pod: &Pod, now: Timestamp) -> bool {
    let Some(status) = &pod.status else { return true };
    let containers = status.container_statuses.iter().flatten();
    let ended = |container: &ContainerStatus| {
        let last = container.last_state.as_ref().and_then(|last| last.terminated.as_ref());
        container.restart_count > 0 || last.is_some()
    };
    // Unless it is being deleted, a pod only turns unready if it or its Kubernetes node has failed.
    let is_meant =
        |ready: &&PodCondition| ready.status == "True" || pod.metadata.deletion_timestamp.is_some();
    let ready = ready_condition(status).filter(is_meant);
    let since = ready.and_then(|ready| Some(ready.last_transition_time.as_ref()?.0));
    // A node that the kubelet reports as ready may need a moment to get in sync.
    let just_ready = since.is_some_and(|since| now.duration_since(since) < SETTLES);
    (never_ready(status) || just_ready) && !containers.into_iter().any(ended)
}

/// Returns the shards that cannot hold pre-existing data: their StatefulSet has existed for a while, and none
/// of their PVCs predates it. An older PVC was retained or restored from a backup.
fn new_shards(
    cluster: &str,
    sets: &[Arc<StatefulSet>],
    claims: &[Arc<PersistentVolumeClaim>],
    now: Timestamp,
) -> BTreeSet<u16> {
    let made = |meta: &ObjectMeta| meta.creation_timestamp.as_ref().map(|time| time.0);
    let is_new = |set: &&Arc<StatefulSet>| {
        let Some(since) = made(&set.metadata) else { return false };
        let claims = claims.iter().filter(|claim| {
            let node = names::node_of_claim(cluster, &claim.name_any());
            node.map(|(shard, _)| shard) == names::shard_of_set(cluster, &set.name_any())
        });
        now.duration_since(since) >= TIMEOUT
            && claims.into_iter().all(|claim| made(&claim.metadata).is_some_and(|made| made >= since))
    };
    let sets = sets.iter().filter(is_new);
    sets.filter_map(|set| names::shard_of_set(cluster, &set.name_any())).collect()
}

/// Whether a pod was garbage collected because its Kubernetes node is unresponsive. The process may still be
/// running there.
fn is_given_up(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|condition| condition.reason.as_deref() == Some("DeletionByPodGC"))
}

pub fn presence(pod: &Pod, container: Option<&ContainerStatus>) -> Presence {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let state = container.and_then(|container| container.state.as_ref());
    let ended = state.is_some_and(|state| state.terminated.is_some());
    let ended_before = container
        .and_then(|container| container.last_state.as_ref())
        .is_some_and(|last| last.terminated.is_some());
    let waiting = state.is_some_and(|state| state.waiting.is_some());
    let is_over = phase == "Succeeded" || (phase == "Failed" && !is_given_up(pod));
    if ended || (waiting && ended_before) || is_over {
        Presence::Exited
    } else if pod.metadata.deletion_timestamp.is_some() {
        Presence::Leaving
    } else if state.is_some_and(|state| state.running.is_some()) {
        Presence::Running
    } else {
        Presence::Starting
    }
}

/// Builds a cluster's observed state from the watches, plus the `hidden` pods that they miss.
#[must_use]
pub fn inventory(stores: &Stores, namespace: &str, cluster: &str, hidden: &[Arc<Pod>]) -> Inventory {
    let key = (namespace.to_owned(), cluster.to_owned());
    let pods = crate::hidden::merge(stores.pods_of(&key), hidden);
    let sets = stores.sets_of(&key);
    Inventory {
        workloads: sets.iter().filter_map(|set| workload(cluster, set)).collect(),
        nodes: pods
            .iter()
            .filter_map(|pod| Some(on_machine(node(cluster, namespace, pod, &sets)?, pod, &stores.machines)))
            .collect(),
        settling: sets
            .iter()
            .filter(|set| !is_observed(set))
            .filter_map(|set| shard_of(cluster, set))
            .collect(),
        new_shards: new_shards(cluster, &sets, &stores.claims_of(&key), Timestamp::now()),
        ..Inventory::default()
    }
}

fn on_machine(node: SightedNode, pod: &Pod, machines: &Machines) -> SightedNode {
    let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    let machine = name.and_then(|name| machines.get(name)).unwrap_or_default();
    SightedNode {
        machine: name.map(str::to_owned),
        zone: machine.zone.or(node.zone),
        draining: machine.draining,
        machine_silent: machine.silent,
        renewed: node.renewed && !machine.silent,
        ..node
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn seen(deleted: bool, phase: &str, state: Value, last: Value) -> SightedNode {
        let mut metadata = json!({
            "name": "shop-1-2",
            "uid": "u",
            "labels": { "kvcluster.io/cluster": "shop", "kvcluster.io/shard": "1" },
        });
        if deleted {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        let pod = json!({
            "metadata": metadata,
            "status": { "phase": phase, "podIP": "10.0.0.7", "containerStatuses": [{
                "name": "node", "image": "", "imageID": "", "ready": false, "restartCount": 3,
                "state": state, "lastState": last,
            }] },
        });
        node("shop", "market", &serde_json::from_value(pod).unwrap(), &[]).unwrap()
    }

    #[test]
    fn presence_follows_the_container() {
        let running = json!({ "running": {} });
        let waiting = json!({ "waiting": { "reason": "x" } });
        let ended = json!({ "terminated": { "exitCode": 137 } });
        let none = json!({});
        let cases = [
            (false, "Running", &running, &none, Presence::Running),
            (false, "Running", &running, &ended, Presence::Running),
            (true, "Running", &running, &none, Presence::Leaving),
            (true, "Running", &ended, &none, Presence::Exited),
            (false, "Pending", &waiting, &none, Presence::Starting),
            (false, "Pending", &none, &none, Presence::Starting),
            (false, "Running", &ended, &none, Presence::Exited),
            (false, "Running", &waiting, &ended, Presence::Exited),
            (false, "Failed", &none, &none, Presence::Exited),
        ];
        for (deleted, phase, state, last, expected) in cases {
            let node = seen(deleted, phase, state.clone(), last.clone());
            assert_eq!(node.presence, expected, "{deleted} {phase} {state} {last}");
        }
    }

    #[test]
    fn a_pod_whose_machine_was_deleted_may_still_run() {
        let condition = json!({ "type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC" });
        let pod = json!({
            "metadata": { "name": "shop-1-0" },
            "status": {
                "phase": "Failed", "conditions": [condition],
                "containerStatuses": [{
                    "name": "node", "image": "", "imageID": "", "ready": true, "restartCount": 0, "state": { "running": {} },
                }],
            },
        });
        let node = node("shop", "market", &serde_json::from_value(pod).unwrap(), &[]).unwrap();
        assert_eq!(node.presence, Presence::Running);
    }

    #[test]
    fn pods_of_an_older_template_are_told_and_stuck_ones_apart() {
        let set = |observed: i64| {
            let set = json!({
                "metadata": { "name": "shop-1", "generation": 4 }, "spec": { "selector": {}, "template": {} },
                "status": { "replicas": 1, "observedGeneration": observed, "updateRevision": "new" },
            });
            Arc::new(serde_json::from_value::<StatefulSet>(set).unwrap())
        };
        let pod = |revision: &str, conditions: Value, reason: &str, deleted: bool| {
            let mut pod = json!({
                "metadata": { "name": "shop-1-0", "labels": { "controller-revision-hash": revision } },
                "status": {
                    "startTime": "2026-01-01T00:00:00Z", "conditions": conditions,
                    "containerStatuses": [{
                        "name": "node", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": { "waiting": { "reason": reason } },
                    }],
                },
            });
            if deleted {
                pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            }
            serde_json::from_value::<Pod>(pod).unwrap()
        };
        let ready = |status: &str, time: &str| json!([{ "type": "Ready", "status": status, "lastTransitionTime": format!("2026-01-01T00:{time}Z") }]);
        let unscheduled = json!([{ "type": "PodScheduled", "status": "False" }]);
        let cases = [
            ("new", unscheduled.clone(), "", false, Template::Current),
            ("old", unscheduled, "", false, Template::Stuck),
            ("old", ready("False", "00:01"), "ImagePullBackOff", false, Template::Stuck),
            ("old", ready("False", "00:01"), "ImagePullBackOff", true, Template::Outdated),
            ("old", ready("True", "00:05"), "", false, Template::Outdated),
            ("old", ready("False", "10:00"), "", false, Template::Outdated),
            ("old", ready("False", "10:00"), "CrashLoopBackOff", false, Template::Stuck),
        ];
        for (revision, conditions, reason, deleted, expected) in cases {
            let pod = pod(revision, conditions, reason, deleted);
            assert_eq!(template(&pod, Some(&set(4))), expected, "{pod:?}");
            assert_eq!(template(&pod, Some(&set(3))), Template::Current, "the status is of an older spec");
            assert_eq!(template(&pod, None), Template::Current);
        }
    }

    #[test]
    fn a_pod_that_was_made_anew_is_told_from_one_that_failed() {
        let pod = |ready: Value, restarts: u8| {
            let pod = json!({
                "metadata": { "name": "shop-1-0" },
                "status": {
                    "startTime": "2026-01-01T00:00:00Z", "conditions": ready,
                    "containerStatuses": [{ "name": "node", "image": "", "imageID": "", "ready": false, "restartCount": restarts }],
                },
            });
            let now = "2026-01-01T00:00:20Z".parse().unwrap();
            is_renewed(&serde_json::from_value(pod).unwrap(), now)
        };
        let ready = |status: &str, time: &str| json!([{ "type": "Ready", "status": status, "lastTransitionTime": format!("2026-01-01T00:{time}Z") }]);
        assert!(pod(json!([]), 0), "it has no machine yet");
        assert!(pod(ready("False", "00:01"), 0));
        assert!(!pod(ready("False", "00:01"), 1), "it has ended since");
        assert!(pod(ready("True", "00:06"), 0), "a moment ago");
        assert!(!pod(ready("True", "00:05"), 0));
        assert!(!pod(ready("False", "00:04"), 0), "it was ready before");
        assert!(!pod(ready("False", "00:19"), 0), "its machine has just been given up");
    }

    #[test]
    fn a_shard_with_an_older_volume_is_not_new() {
        let at = |minute: i64| format!("2026-01-01T00:{minute:02}:00Z");
        let now: Timestamp = at(30).parse().unwrap();
        let shards = |set: i64, claim: Option<i64>| {
            let set = json!({
                "metadata": { "name": "shop-1", "creationTimestamp": at(set) }, "spec": { "selector": {}, "template": {} },
            });
            let claim = claim.map(|minute| {
                let claim =
                    json!({ "metadata": { "name": "data-shop-1-2", "creationTimestamp": at(minute) } });
                Arc::new(serde_json::from_value(claim).unwrap())
            });
            let claims: Vec<_> = claim.into_iter().collect();
            new_shards("shop", &[Arc::new(serde_json::from_value(set).unwrap())], &claims, now)
        };
        assert_eq!(shards(20, None), [1].into());
        assert_eq!(shards(20, Some(20)), [1].into());
        assert_eq!(shards(20, Some(19)), [].into(), "it was retained");
        assert_eq!(shards(30, None), [].into(), "its nodes are about to come");
    }

    #[test]
    fn a_node_is_where_its_pods_machine_is() {
        let machines = Machines::made_up(&[
            json!({ "metadata": { "name": "m", "labels": { ZONE: "eu" } }, "spec": { "unschedulable": true } }),
            json!({ "metadata": { "name": "n" } }),
        ]);
        for (machine, zone, draining) in
            [("m", "eu", true), ("n", "of-pod", false), ("unknown", "of-pod", false)]
        {
            let pod = json!({
                "metadata": { "name": "shop-1-2", "labels": { ZONE: "of-pod" } },
                "spec": { "nodeName": machine, "containers": [] },
            });
            let pod = serde_json::from_value(pod).unwrap();
            let node = on_machine(node("shop", "market", &pod, &[]).unwrap(), &pod, &machines);
            assert_eq!((node.zone.as_deref(), node.draining), (Some(zone), draining), "{machine}");
        }
    }

    #[test]
    fn a_pod_tells_who_and_where_its_node_is() {
        let node = seen(false, "Running", json!({ "running": {} }), json!({}));
        assert_eq!((node.name.as_str(), node.shard, node.ordinal), ("shop-1-2", 1, 2));
        assert_eq!(node.incarnation, "u/3");
        let address = node.address.unwrap();
        assert_eq!(address.ip, "10.0.0.7");
        assert_eq!(address.hostname, "shop-1-2.shop-nodes.market.svc");
    }
}
