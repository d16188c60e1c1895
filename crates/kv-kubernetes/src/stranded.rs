//! Finds the pods that `onHostLoss: Rebuild` applies to. A pod is *stranded* if it cannot be scheduled, and its volume is
//! accessible only from hosts that were deleted or are being drained.
//!
//! A host that is merely `NotReady` strands nothing, because it may return with its volumes. The engine decides whether a
//! shard can spare a stranded node.
//!
//! The volumes' node affinity also tells `trouble` which pods a manual rebuild would help.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt};
use kv_api::WantedState;
use kv_engine::lock;
use kv_engine::provider::{Inventory, list_nodes};
use kv_plan::Problem;
use tokio::time::timeout;

use super::build::DesiredCluster;
use super::placement::{self, Placement};
use super::storage::Operation;
use super::stores::Stores;
use super::{claims, explain, names};

/// Annotation on a PVC: the zone of its node's host.
const ZONE: &str = "kvcluster.io/zone";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay before a failed request is repeated.
const RETRY: Duration = Duration::from_secs(30);

/// Maximum number of PersistentVolumes that are read per reconciliation pass.
const MAX_REQUESTS: usize = 16;

/// A pod that has a volume and cannot be scheduled.
struct Unschedulable {
    pod: String,
    shard: u16,
    /// The name of the PersistentVolume.
    volume: String,
    /// The zone in which the pod last ran.
    zone: Option<String>,
    /// Whether the spec asks for rebuilds, and `rebuildAfter` has passed.
    is_overdue: bool,
}

fn rebuild_delay(cluster: &DesiredCluster) -> Option<Duration> {
    cluster.volume().and_then(kv_api::Volume::rebuild_delay)
}

fn unschedulable(cluster: &DesiredCluster, stores: &Stores, now: Timestamp) -> Vec<Unschedulable> {
    let delay = rebuild_delay(cluster);
    let describe = |pod: &Arc<Pod>| {
        let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
        let condition = conditions
            .find(|one| one.type_ == "PodScheduled" && one.reason.as_deref() == Some("Unschedulable"))?;
        let waited = Duration::try_from(now.duration_since(condition.last_transition_time.as_ref()?.0));
        let claim = stores.claims.get(&cluster.namespace, &claims::name(&pod.name_any()))?;
        let volume = claim.spec.as_ref()?.volume_name.clone()?;
        let (shard, _) = names::node_of(&cluster.name, &pod.name_any())?;
        let is_deleted =
            claim.metadata.deletion_timestamp.is_some() || pod.metadata.deletion_timestamp.is_some();
        let is_overdue = waited.ok().zip(delay).is_some_and(|(waited, delay)| waited >= delay);
        let zone = claim.annotations().get(ZONE).cloned();
        (!is_deleted).then(|| Unschedulable { pod: pod.name_any(), shard, volume, zone, is_overdue })
    };
    stores.pods_of(&(cluster.namespace.clone(), cluster.name.clone())).iter().filter_map(describe).collect()
}

#[derive(Debug)]
enum Affinity {
    /// `None` for a volume that is accessible from everywhere.
    Known(Option<NodeSelector>),
    Unreadable {
        error: String,
        at: Instant,
    },
}

/// The node affinity of the unschedulable pods' PersistentVolumes, keyed by name.
#[derive(Debug, Default)]
pub(super) struct Affinities(Mutex<BTreeMap<String, Affinity>>);

impl Affinities {
    /// Reads the PersistentVolumes that are not known yet.
    pub async fn refresh(&self, client: &Client, cluster: &DesiredCluster, stores: &Stores) {
        let mut pods = unschedulable(cluster, stores, Timestamp::now());
        // An affinity is useless without the Kubernetes nodes, and one chart value permits reading both.
        pods.retain(|_| !stores.machines.is_forbidden());
        let needed: BTreeSet<_> = pods.into_iter().map(|pod| pod.volume).collect();
        let due: Vec<_> = {
            let mut known = lock(&self.0);
            known.retain(|name, _| needed.contains(name));
            let is_due = |name: &&String| match known.get(*name) {
                Some(Affinity::Known(_)) => false,
                Some(Affinity::Unreadable { at, .. }) => at.elapsed() >= RETRY,
                None => true,
            };
            needed.iter().filter(is_due).take(MAX_REQUESTS).cloned().collect()
        };
        let api = Api::<PersistentVolume>::all(client.clone());
        let volumes = join_all(due.iter().map(|name| timeout(REQUEST_TIMEOUT, api.get(name)))).await;
        let affinities = due.into_iter().zip(volumes).filter_map(|(name, volume)| {
            let affinity = match volume.ok()? {
                Ok(volume) => Affinity::Known(volume.spec.and_then(|spec| spec.node_affinity?.required)),
                Err(error) => Affinity::Unreadable { error: explain(&error), at: Instant::now() },
            };
            Some((name, affinity))
        });
        lock(&self.0).extend(affinities);
    }

    /// Returns the unschedulable pods for which there are eligible hosts, none of which has access to the pod's volume.
    pub fn without_volume_access(&self, cluster: &DesiredCluster, stores: &Stores) -> BTreeSet<String> {
        let known = lock(&self.0);
        let spec = (!known.is_empty()).then(|| cluster.pod_spec()).flatten();
        let Some(spec) = spec else { return BTreeSet::new() };
        let lacks_access = |pod: &Unschedulable| {
            let Some(Affinity::Known(Some(affinity))) = known.get(&pod.volume) else { return false };
            let access = stores.machines.schedulable(|name, host| {
                host.is_eligible(name, &spec).then(|| host.matches(name, affinity))
            });
            !access.is_empty() && !access.contains(&true)
        };
        let pods = unschedulable(cluster, stores, Timestamp::now());
        pods.into_iter().filter(lacks_access).map(|pod| pod.pod).collect()
    }

    /// Adds the stranded nodes that are due for a rebuild, and the reasons why others have to wait.
    pub fn add_to(
        &self,
        inventory: &mut Inventory,
        cluster: &DesiredCluster,
        stores: &Stores,
        now: Timestamp,
    ) {
        if rebuild_delay(cluster).is_none() {
            return;
        }
        let mut pods = unschedulable(cluster, stores, now);
        pods.retain(|_| cluster.spec.state == WantedState::Running);
        if stores.machines.error().is_some() {
            // Errors other than a missing permission matter only while a pod is waiting.
            let error = stores
                .machines
                .lasting_error()
                .filter(|_| stores.machines.is_forbidden() || !pods.is_empty());
            inventory.problems.extend(error.as_deref().map(not_detected));
            return;
        }
        let known = lock(&self.0);
        inventory.problems.extend(known.values().find_map(|affinity| match affinity {
            Affinity::Unreadable { error, .. } => Some(not_detected(error)),
            Affinity::Known(_) => None,
        }));
        let with_hosts = |pod: Unschedulable| {
            let Affinity::Known(Some(affinity)) = known.get(&pod.volume)? else { return None };
            let hosts = stores.machines.matching(affinity);
            (!is_zonal(affinity) && hosts.iter().all(|host| host.draining)).then_some((pod, hosts))
        };
        let has_lost_host = |host: &str| stores.machines.get(host).is_none_or(|host| host.silent);
        let hosts = inventory.nodes.iter().filter_map(|node| node.machine.as_deref());
        let lost = pods.len() + hosts.filter(|host| has_lost_host(host)).count();
        let stranded: Vec<_> = pods.into_iter().filter(|pod| pod.is_overdue).filter_map(with_hosts).collect();
        drop(known);
        let is_majority = lost * 2 > inventory.nodes.len();
        let obstacle = match is_majority {
            true => "most of the cluster's pods have lost their hosts, which may be a control plane failure",
            false => {
                "no eligible Kubernetes node would keep the shard's spread over hosts and zones; add one"
            }
        };
        let eligible = std::cell::LazyCell::new(|| placement::eligible_hosts(cluster, stores));
        let (due, postponed): (Vec<_>, Vec<_>) = stranded.into_iter().partition(|(pod, hosts)| {
            let placement = Placement::of(cluster, &inventory.nodes, pod.shard);
            let zones = hosts.iter().map(|host| host.zone.as_deref()).chain(pod.zone.as_deref().map(Some));
            let most = zones.map(|zone| placement.in_zone(zone)).max().unwrap_or(usize::MAX);
            !is_majority && placement.has_free_host(&eligible, most)
        });
        inventory.stranded = due.into_iter().map(|(pod, _)| pod.pod).collect();
        if !postponed.is_empty() {
            let pods = list_nodes(postponed.iter().map(|(pod, _)| pod.pod.as_str()));
            let message = format!("the automatic rebuild of {pods} is postponed, because {obstacle}");
            inventory.advice.push(Problem { reason: "RebuildPostponed".into(), message });
        }
    }
}

/// Whether a volume can be attached to any host of a zone or region. Such a volume survives the loss of all present hosts.
fn is_zonal(affinity: &NodeSelector) -> bool {
    affinity.node_selector_terms.iter().any(|term| {
        let mut rules = term.match_expressions.iter().chain(&term.match_fields).flatten();
        rules.all(|rule| ["zone", "region", "location"].iter().any(|name| rule.key.ends_with(name)))
    })
}

fn not_detected(error: &str) -> Problem {
    let message = format!(
        "spec.storage.volume.onHostLoss has no effect: {error}; allow the operator to watch Kubernetes nodes and to get \
         PersistentVolumes (chart value watchNodes)"
    );
    Problem { reason: "HostLossNotDetected".into(), message }
}

/// Records the zone of each node's volume, which cannot be looked up once its Kubernetes node has been deleted.
pub(super) fn zone_records(cluster: &DesiredCluster, stores: &Stores) -> Vec<Operation> {
    if rebuild_delay(cluster).is_none() {
        return Vec::new();
    }
    let record = |pod: &Arc<Pod>| {
        let claim = stores.claims.get(&cluster.namespace, &claims::name(&pod.name_any()))?;
        let zone = stores.machines.of_pod(pod)?.zone?;
        let is_alive =
            pod.metadata.deletion_timestamp.is_none() && claim.metadata.deletion_timestamp.is_none();
        (is_alive && claim.annotations().get(ZONE) != Some(&zone)).then(|| Operation::AnnotateClaim {
            name: claim.name_any(),
            uid: claim.uid(),
            annotation: (ZONE, zone),
        })
    };
    stores.pods_of(&(cluster.namespace.clone(), cluster.name.clone())).iter().filter_map(record).collect()
}
