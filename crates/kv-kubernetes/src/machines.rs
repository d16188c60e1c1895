//! Tracks Kubernetes nodes, called "machines" in identifiers to distinguish them from KV nodes: their zones
//! and addresses, and whether they are draining or unresponsive. The operator also works without permission
//! to watch them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, NodeSelector, Pod};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};
use kv_api::MachineAddress;
use kv_engine::lock;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::explain;
use super::external::family;
use super::fit::Host;
use super::stores::Wakers;

/// The zone label on Kubernetes nodes and pods.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// Taints that mark a Kubernetes node for removal. They are set by `kubectl cordon` and `drain`,
/// cluster-autoscaler, Karpenter, and Karpenter before 1.0.
const LEAVING: [&str; 5] = [
    "node.kubernetes.io/unschedulable",
    "node.kubernetes.io/out-of-service",
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
    "karpenter.sh/disruption",
];

/// How long the operator waits at startup for the list of Kubernetes nodes.
const LISTING: Duration = Duration::from_secs(10);

/// Minimum time between two listings if the watch keeps failing.
const RELIST_INTERVAL: Duration = Duration::from_secs(15);

/// How long the watch must keep failing before the status reports it. An API server that has just started refuses requests.
const LASTING: Duration = Duration::from_secs(10);

/// A Kubernetes node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The Kubernetes node's zone.
    pub zone: Option<String>,
    /// Whether the Kubernetes node is being drained.
    pub draining: bool,
    /// Whether the Kubernetes node is `NotReady`, or its kubelet has stopped reporting.
    pub silent: bool,
    /// The address on the internal network.
    pub internal_ip: Option<String>,
    /// The public address.
    pub external_ip: Option<String>,
}

impl Machine {
    /// Extracts the relevant fields from a Node object.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        let spec = node.spec.as_ref();
        let taints = spec.and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let silent = conditions.into_iter().any(|one| one.type_ == "Ready" && one.status != "True");
        let cordoned = spec.is_some_and(|spec| spec.unschedulable == Some(true));
        let address = |kind: &str| {
            let addresses = node.status.as_ref()?.addresses.as_ref()?;
            Some(addresses.iter().find(|address| address.type_ == kind)?.address.clone())
        };
        Self {
            zone: node.labels().get(ZONE).filter(|zone| !zone.is_empty()).cloned(),
            draining: cordoned || taints.iter().any(|taint| LEAVING.contains(&taint.key.as_str())),
            silent,
            internal_ip: address("InternalIP"),
            external_ip: address("ExternalIP"),
        }
    }
}

/// A Kubernetes node with its first address of each type and IP family.
#[derive(Clone, Debug, PartialEq)]
struct Entry {
    machine: Machine,
    host: Host,
    addresses: Vec<(MachineAddress, String)>,
}

impl Entry {
    fn of(node: &Node) -> Self {
        let mut addresses: Vec<(MachineAddress, String)> = Vec::new();
        for one in node.status.iter().flat_map(|status| status.addresses.iter().flatten()) {
            let kind = match one.type_.as_str() {
                "InternalIP" => MachineAddress::InternalIP,
                "ExternalIP" => MachineAddress::ExternalIP,
                _ => continue,
            };
            if !addresses.iter().any(|(had, address)| *had == kind && family(address) == family(&one.address))
            {
                addresses.push((kind, one.address.clone()));
            }
        }
        Self { machine: Machine::of(node), host: Host::of(node), addresses }
    }
}

/// All Kubernetes nodes, keyed by name.
#[derive(Clone, Debug, Default)]
pub struct Machines(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    machines: BTreeMap<String, Entry>,
    /// Buffer for a listing that is still in progress.
    listed: BTreeMap<String, Entry>,
    /// The error from the watch, if it is failing.
    error: Option<String>,
    /// When the watch started to fail. It has no meaning without an error.
    failing_since: Option<Instant>,
    /// Whether the error is lasting, and is a missing permission.
    is_forbidden: bool,
    /// Whether the initial listing is still pending.
    listing: watch::Sender<bool>,
}

impl Known {
    fn lasting_error(&self) -> Option<&String> {
        self.error.as_ref().filter(|_| self.failing_since.is_some_and(|since| since.elapsed() >= LASTING))
    }
}

impl Machines {
    /// Starts the watch, which runs until `tasks` is dropped.
    pub fn watch(client: &Client, wakers: &Wakers, tasks: &mut JoinSet<()>) -> Self {
        let machines = Self::default();
        lock(&machines.0).listing.send_replace(true);
        let (seen, wakers) = (machines.clone(), wakers.clone());
        let api = Api::<Node>::all(client.clone());
        tasks.spawn(async move {
            // A resumed watch has no event that would end an error, so every error leads to a new listing.
            loop {
                let began = Instant::now();
                let mut events =
                    pin!(watcher::watcher(api.clone(), super::stores::watch_config()).default_backoff());
                while let Some(event) = events.next().await {
                    let is_listing_needed =
                        !matches!(event, Ok(_) | Err(watcher::Error::InitialListFailed(_)));
                    if seen.take(event) {
                        wakers.wake_all();
                    }
                    if is_listing_needed {
                        break;
                    }
                }
                tokio::time::sleep(
                    RELIST_INTERVAL.saturating_sub(began.elapsed()).max(Duration::from_secs(1)),
                )
                .await;
            }
        });
        machines
    }

    /// Waits until the initial listing completes or fails. Until then, external clients would be given wrong
    /// addresses.
    pub async fn ready(&self) {
        let mut listing = lock(&self.0).listing.subscribe();
        let _in_time = tokio::time::timeout(LISTING, listing.wait_for(|listing| !listing)).await.is_ok();
    }

    /// Returns the addresses of all Kubernetes nodes.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        let known = lock(&self.0);
        known.machines.values().flat_map(|one| &one.addresses).map(|(_, address)| address.clone()).collect()
    }

    /// Returns the addresses of a pod's Kubernetes node, with the preferred type first.
    pub(super) fn addresses_of(&self, pod: &Pod, preferred: MachineAddress) -> Vec<String> {
        let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let found = name.and_then(|name| Some(lock(&self.0).machines.get(name)?.addresses.clone()));
        let mut addresses = found.unwrap_or_default();
        addresses.sort_by_key(|(kind, _)| *kind != preferred);
        addresses.into_iter().map(|(_, address)| address).collect()
    }

    /// Applies `select` to the name and properties of each Kubernetes node that is ready and not being drained.
    /// Returns nothing if the Kubernetes nodes may not be listed.
    pub(super) fn schedulable<T>(&self, select: impl Fn(&str, &Host) -> Option<T>) -> Vec<T> {
        let known = lock(&self.0);
        let usable = known
            .machines
            .iter()
            .filter(|(_, one)| !known.is_forbidden && !one.machine.draining && !one.machine.silent);
        usable.filter_map(|(name, one)| select(name, &one.host)).collect()
    }

    /// Returns the Kubernetes nodes that a node affinity allows, whatever their state.
    pub(super) fn matching(&self, affinity: &NodeSelector) -> Vec<Machine> {
        let known = lock(&self.0);
        let allowed = known.machines.iter().filter(|(name, one)| one.host.matches(name, affinity));
        allowed.map(|(_, one)| one.machine.clone()).collect()
    }

    /// Returns the Kubernetes node that a pod runs on, if known.
    #[must_use]
    pub fn of_pod(&self, pod: &Pod) -> Option<Machine> {
        self.get(pod.spec.as_ref()?.node_name.as_ref()?)
    }

    /// Looks up a Kubernetes node by name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Machine> {
        lock(&self.0).machines.get(name).map(|entry| entry.machine.clone())
    }

    /// Returns the error if Kubernetes nodes cannot be watched.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        lock(&self.0).error.clone()
    }

    /// Like [`Self::error`], but ignores brief failures.
    pub(super) fn lasting_error(&self) -> Option<String> {
        lock(&self.0).lasting_error().cloned()
    }

    /// Whether the operator lacks the permission to list Kubernetes nodes.
    pub(super) fn is_forbidden(&self) -> bool {
        lock(&self.0).is_forbidden
    }

    /// Applies a watch event and returns whether anything relevant changed. Node objects are updated often,
    /// mostly in irrelevant ways.
    fn take(&self, event: Result<Event<Node>, watcher::Error>) -> bool {
        let mut known = lock(&self.0);
        let is_forbidden = matches!(&event, Err(watcher::Error::InitialListFailed(kube::Error::Api(status))) if status.code == 403);
        // Every retry of a failed listing starts with `Init`, and the old entries are used until it is complete.
        let is_retry = matches!(event, Ok(Event::Init | Event::InitApply(_)));
        known.is_forbidden =
            (is_forbidden && known.lasting_error().is_some()) || (is_retry && known.is_forbidden);
        if known.is_forbidden {
            // The end of a drain or an outage would go unnoticed.
            for entry in known.machines.values_mut() {
                (entry.machine.draining, entry.machine.silent) = (false, false);
            }
        }
        if is_forbidden || matches!(event, Ok(Event::InitDone)) {
            known.listing.send_replace(false);
        }
        match event {
            Ok(event) => {
                known.error.take_if(|_| !is_retry);
                match event {
                    Event::Apply(node) => {
                        let machine = Entry::of(&node);
                        known.machines.insert(node.name_any(), machine.clone()) != Some(machine)
                    }
                    Event::Delete(node) => known.machines.remove(&node.name_any()).is_some(),
                    Event::Init => {
                        known.listed.clear();
                        false
                    }
                    Event::InitApply(node) => {
                        known.listed.insert(node.name_any(), Entry::of(&node));
                        false
                    }
                    Event::InitDone => {
                        let listed = std::mem::take(&mut known.listed);
                        let changed = listed != known.machines;
                        known.machines = listed;
                        changed
                    }
                }
            }
            Err(error) => {
                let text = why(&error);
                if known.error.is_none() {
                    known.failing_since = Some(Instant::now());
                }
                let news = known.error.replace(text.clone()).as_ref() != Some(&text);
                if news {
                    tracing::warn!(error = %text, "cannot watch Kubernetes nodes; retrying");
                }
                news
            }
        }
    }
}

fn why(error: &watcher::Error) -> String {
    match error {
        watcher::Error::InitialListFailed(error) | watcher::Error::WatchStartFailed(error) => explain(error),
        error => error.to_string(),
    }
}

#[cfg(test)]
impl Machines {
    /// Builds a set of fake Kubernetes nodes for tests.
    pub fn made_up(nodes: &[serde_json::Value]) -> Self {
        let machines = Self::default();
        for node in nodes {
            machines.take(Ok(Event::Apply(serde_json::from_value(node.clone()).unwrap())));
        }
        machines
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, spec: &Value) -> Node {
        let labels = json!({ ZONE: "eu-1a" });
        serde_json::from_value(json!({ "metadata": { "name": name, "labels": labels }, "spec": spec }))
            .unwrap()
    }

    #[test]
    fn a_machine_that_is_to_be_emptied_is_told_by_cordon_or_taint() {
        let taint = |key: &str| json!({ "taints": [{ "key": key, "effect": "NoSchedule" }] });
        for (spec, draining) in [
            (json!({}), false),
            (json!({ "unschedulable": true }), true),
            (taint("karpenter.sh/disrupted"), true),
            (taint("karpenter.sh/disruption"), true),
            (taint("dedicated"), false),
        ] {
            let machine = Machine::of(&node("m", &spec));
            assert_eq!(
                machine,
                Machine { zone: Some("eu-1a".into()), draining, ..Machine::default() },
                "{spec}"
            );
        }
    }

    #[test]
    fn only_what_matters_wakes_the_engines() {
        let machines = Machines::default();
        let apply = |spec: Value| machines.take(Ok(Event::Apply(node("m", &spec))));
        assert!(apply(json!({})));
        assert!(!apply(json!({ "podCIDR": "10.0.0.0/24" })));
        assert!(apply(json!({ "unschedulable": true })));
        let status = |ready: &str| json!({ "conditions": [{ "type": "Ready", "status": ready }] });
        let report = |ready: &str| {
            let node = json!({ "metadata": { "name": "n" }, "status": status(ready) });
            machines.take(Ok(Event::Apply(serde_json::from_value(node).unwrap())))
        };
        assert!(report("True") && !report("True") && report("Unknown") && !report("False"));
        assert!(machines.get("n").unwrap().silent);
        assert!(machines.get("m").unwrap().draining);
        assert!(!machines.take(Ok(Event::Init)));
        assert!(machines.get("m").is_some(), "what was known holds until the new list is there");
        assert!(machines.take(Ok(Event::InitDone)));
        assert_eq!(machines.get("m"), None);
    }

    #[test]
    fn only_a_lasting_refusal_counts_as_a_missing_permission() {
        let machines = Machines::default();
        machines.take(Ok(Event::Apply(node("m", &json!({ "unschedulable": true })))));
        let refuse = || {
            let status =
                serde_json::from_value(json!({ "code": 403, "message": "no", "reason": "Forbidden" }))
                    .unwrap();
            machines.take(Ok(Event::Init));
            machines.take(Err(watcher::Error::InitialListFailed(kube::Error::Api(status))));
        };
        let state = || {
            (
                machines.is_forbidden(),
                machines.lasting_error().is_some(),
                machines.get("m").is_some_and(|one| one.draining),
            )
        };
        refuse();
        refuse();
        assert_eq!(state(), (false, false, true));
        lock(&machines.0).failing_since = Instant::now().checked_sub(LASTING);
        refuse();
        assert_eq!(state(), (true, true, false));
        machines.take(Ok(Event::InitDone));
        refuse();
        assert_eq!(state(), (false, false, false));
    }
}
