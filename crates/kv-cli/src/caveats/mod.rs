//! Detects reasons why a KvCluster's status may be stale ("caveats"). `kubectl kv` prints them before any
//! output that is based on the status.
//!
//! The operator only writes the status when it changes, so its age does not indicate staleness. The
//! operator's Lease and the pods are checked instead.

mod attendance;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use kv_api::{KvCluster, KvClusterStatus, NodeHealth};
use kv_kubernetes::controller::CANNOT_START;
use kv_kubernetes::controller::unattended::NO_OPERATOR;
use kv_kubernetes::names;
use serde::Serialize;

pub(super) use self::attendance::Attendance;

use super::note;
use super::show::age;

/// Maximum number of pods listed in a message.
const SHOWN: usize = 3;

/// Hint that tells the user how to find the operator pods.
const FIND: &str = "list the operators with `kubectl get pods -A -l app.kubernetes.io/name=kv-operator`";

/// The kinds of caveats, in the order in which they are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Reason {
    NoStatus,
    NoOperator,
    OperatorUnknown,
    NodesUnknown,
    PodsMissing,
    PodsNotReady,
    OlderGeneration,
}

/// A reason why a status may be stale.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Caveat {
    pub reason: Reason,
    pub message: String,
    /// When an operator was last active.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The pods that contradict the status.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<String>,
}

impl Caveat {
    fn new(reason: Reason, message: String) -> Self {
        Self { reason, message, since: None, pods: Vec::new() }
    }
}

/// Namespace and name of a cluster.
pub(super) type Key = (String, String);

/// The Leases and pods against which cluster statuses are checked.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// Operator liveness, keyed by Lease name.
    operators: BTreeMap<String, Attendance>,
    /// Node and proxy pods, or `None` if they cannot be listed.
    pods: Option<BTreeMap<Key, Vec<Pod>>>,
    /// Why the pods cannot be listed.
    pub pods_error: Option<kube::Error>,
}

impl Evidence {
    /// Wraps data that the caller has already fetched.
    pub fn new(operators: BTreeMap<String, Attendance>, pods: Option<BTreeMap<Key, Vec<Pod>>>) -> Self {
        Self { operators, pods, pods_error: None }
    }

    /// Fetches the Leases and pods for `clusters`. If `namespace` is given, all clusters must be in it.
    pub async fn of(client: &Client, namespace: Option<&str>, clusters: &[KvCluster]) -> Self {
        let mut evidence = Self::default();
        let leases = clusters.iter().filter_map(|cluster| cluster.annotations().get(names::OPERATOR));
        for lease in leases.collect::<BTreeSet<_>>() {
            evidence.operators.insert(lease.clone(), Attendance::of(client, lease).await);
        }
        match list_pods(client, namespace, clusters).await {
            Ok(pods) => evidence.pods = Some(pods),
            Err(error) => evidence.pods_error = Some(error),
        }
        evidence
    }

    /// Returns a cluster's node and proxy pods, or `None` if they are unknown.
    pub fn pods(&self, cluster: &KvCluster) -> Option<&[Pod]> {
        let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
        Some(self.pods.as_ref()?.get(&key).map(Vec::as_slice).unwrap_or_default())
    }

    /// Returns the reasons why a cluster's status may be stale, most serious first.
    pub fn caveats(&self, cluster: &KvCluster) -> Vec<Caveat> {
        let Some(status) = cluster.status.as_ref().filter(|status| !status.conditions.is_empty()) else {
            let message = format!("no operator has reconciled this cluster yet; {FIND}");
            return vec![Caveat::new(Reason::NoStatus, message)];
        };
        let mut caveats = Vec::from_iter(self.of_operator(cluster, status));
        if status.conditions.iter().any(|condition| condition.reason == CANNOT_START)
            && !status.shards.is_empty()
        {
            let message =
                "the operator cannot query the nodes, so their states are stale; see the Degraded condition";
            caveats.push(Caveat::new(Reason::NodesUnknown, message.to_owned()));
        }
        if let Some(pods) = self.pods(cluster).filter(|_| !status.is_hibernated()) {
            let is_attended = caveats.is_empty();
            caveats.extend(contradicted(status, pods, Reason::PodsMissing, |pod| pod.is_none()));
            // An active operator sees a node become ready before the kubelet does.
            let is_down = |pod: Option<&Pod>| !is_attended && pod.is_some_and(|pod| !is_ready(pod));
            caveats.extend(contradicted(status, pods, Reason::PodsNotReady, is_down));
        }
        let generations = status.observed_generation.zip(cluster.metadata.generation);
        if let Some((_, requested)) = generations.filter(|(observed, requested)| observed < requested) {
            let message = format!("the status does not reflect generation {requested} of the spec yet");
            caveats.push(Caveat::new(Reason::OlderGeneration, message));
        }
        caveats
    }

    fn of_operator(&self, cluster: &KvCluster, status: &KvClusterStatus) -> Option<Caveat> {
        let absent = |since: Timestamp, now: Timestamp| {
            let (time, ago) =
                (since.strftime("%Y-%m-%d %H:%M:%S UTC"), age(now.as_second() - since.as_second()));
            let message = format!(
                "no operator has been active since {time} ({ago} ago), so the status is stale; {FIND}"
            );
            Caveat { since: Some(since), ..Caveat::new(Reason::NoOperator, message) }
        };
        let unknown = |why: &str| {
            let message =
                format!("the status may be stale: cannot tell whether an operator is running, because {why}");
            Caveat::new(Reason::OperatorUnknown, message)
        };
        let lease = cluster.annotations().get(names::OPERATOR);
        let stopped = status.conditions.iter().find(|condition| condition.reason == NO_OPERATOR);
        Some(match (lease.and_then(|lease| self.operators.get(lease)), stopped) {
            (Some(Attendance::Absent { since, now }), _) => absent(*since, *now),
            (_, Some(stopped)) => absent(stopped.last_transition_time.0, Timestamp::now()),
            (Some(Attendance::Present), None) => return None,
            (Some(Attendance::Gone), None) => {
                let message = format!(
                    "this cluster's operator and its Lease no longer exist, so the status is stale; {FIND}"
                );
                Caveat::new(Reason::NoOperator, message)
            }
            (Some(Attendance::Unknown(why)), None) => unknown(why),
            (None, None) => unknown(&format!("the annotation {} does not name a Lease", names::OPERATOR)),
        })
    }
}

/// Prints the reasons why a cluster's status may be stale to stderr.
pub(super) async fn warn(client: &Client, cluster: &KvCluster) {
    let evidence =
        Evidence::of(client, cluster.metadata.namespace.as_deref(), std::slice::from_ref(cluster)).await;
    evidence.caveats(cluster).iter().for_each(|caveat| note(&format!("Warning: {}", caveat.message)));
}

/// Returns a copy of the cluster without the status fields that may be stale.
pub(super) fn as_far_as_known(cluster: &KvCluster, caveats: &[Caveat]) -> KvCluster {
    let mut cluster = cluster.clone();
    let refutes =
        |caveat: &Caveat| !matches!(caveat.reason, Reason::OperatorUnknown | Reason::OlderGeneration);
    let Some(status) = cluster.status.as_mut().filter(|_| caveats.iter().any(refutes)) else {
        return cluster;
    };
    let is_down = |name: &String| caveats.iter().any(|caveat| caveat.pods.contains(name));
    let unknown = |count: &str| count.split_once('/').map(|(_, all)| format!("?/{all}")).unwrap_or_default();
    (status.state, status.ready, status.masters) = (None, unknown(&status.ready), unknown(&status.masters));
    for node in status.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
        (node.lag_bytes, node.lag) = (None, None);
        if is_down(&node.name) {
            node.state = NodeHealth::Down;
        }
    }
    if let Some(proxies) = &mut status.proxy {
        proxies.ready = unknown(&proxies.ready);
        for proxy in &mut proxies.instances {
            proxy.clients = None;
            if is_down(&proxy.name) {
                proxy.problem = Some("its pod is missing or not ready".to_owned());
            }
        }
    }
    cluster
}

async fn list_pods(
    client: &Client,
    namespace: Option<&str>,
    clusters: &[KvCluster],
) -> Result<BTreeMap<Key, Vec<Pod>>, kube::Error> {
    let api: Api<Pod> = match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };
    let has_proxies =
        |cluster: &KvCluster| cluster.status.as_ref().is_some_and(|status| status.proxy.is_some());
    let proxies = clusters.iter().any(has_proxies).then_some(names::PROXY_OF);
    let mut pods = BTreeMap::<Key, Vec<Pod>>::new();
    for label in std::iter::once(names::CLUSTER).chain(proxies) {
        let selector = match clusters {
            [only] => format!("{label}={}", only.name_any()),
            _ => label.to_owned(),
        };
        for pod in api.list(&ListParams::default().labels(&selector)).await? {
            if let Some(key) = pod.namespace().zip(pod.labels().get(label).cloned()) {
                pods.entry(key).or_default().push(pod);
            }
        }
    }
    Ok(pods)
}

/// Returns a caveat for nodes and proxies that the status reports as ready although their pod is missing or
/// not ready.
fn contradicted(
    status: &KvClusterStatus,
    pods: &[Pod],
    reason: Reason,
    objects: impl Fn(Option<&Pod>) -> bool,
) -> Option<Caveat> {
    let by_name: BTreeMap<_, _> = pods.iter().map(|pod| (pod.name_any(), pod)).collect();
    let nodes =
        status.shards.iter().flat_map(|shard| &shard.nodes).filter(|node| node.state == NodeHealth::Ready);
    // In large clusters, the status omits the nodes of healthy shards.
    let masters =
        status.shards.iter().filter(|shard| shard.nodes.is_empty()).filter_map(|shard| shard.master.as_ref());
    let proxies = status.proxy.iter().flat_map(|proxies| &proxies.instances).filter(|proxy| proxy.ready);
    let ready = nodes.map(|node| &node.name).chain(masters).chain(proxies.map(|proxy| &proxy.name));
    let pods: Vec<_> = ready.filter(|name| objects(by_name.get(*name).copied())).cloned().collect();
    let shown = pods.get(..SHOWN).unwrap_or(&pods).join(", ");
    let what = if reason == Reason::PodsMissing { "missing" } else { "not ready" };
    let message = match pods.len() {
        0 => return None,
        1 => format!("pod {shown} is {what}, but the status reports it as ready"),
        2..=SHOWN => format!("pods {shown} are {what}, but the status reports them as ready"),
        all => {
            format!("pods {shown} and {} more are {what}, but the status reports them as ready", all - SHOWN)
        }
    };
    Some(Caveat { pods, ..Caveat::new(reason, message) })
}

pub(super) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
