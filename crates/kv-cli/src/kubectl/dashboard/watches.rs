//! Keeps the dashboard's cluster state up to date by watching KvClusters and pods, and by polling the
//! operators' Leases.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kube::api::{Api, ApiResource, DynamicObject, ObjectMeta};
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Client, ResourceExt};
use kv_api::KvCluster;
use kv_engine::lock;
use kv_kubernetes::controller::{size, unknown};
use kv_kubernetes::machines::ZONE;
use kv_kubernetes::stores::watch_config;
use kv_kubernetes::{explain, names};
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{UNREADABLE, answer, id, probe};
use crate::caveats::{Attendance, Evidence, Key, Reason, as_far_as_known, is_ready};
use crate::dashboard::{Board, Process, Seen};
use crate::reach::Node;
use crate::status::{PodRow, machine_zones};

/// Interval and timeout for checking the API server and the Leases.
const PERIOD: Duration = Duration::from_secs(5);

/// Interval for refreshing the zones of Kubernetes nodes, and for retrying a forbidden watch.
const SELDOM: Duration = Duration::from_mins(1);

/// Delay before retrying a failed watch.
const AGAIN: Duration = Duration::from_secs(1);

/// Minimum interval between updates of the displayed cluster state.
const CALM: Duration = Duration::from_millis(50);

/// State that is tracked in addition to the reflector stores.
#[derive(Default)]
struct Known {
    operators: BTreeMap<String, Attendance>,
    zones: BTreeMap<String, String>,
    zones_error: Option<String>,
    /// For each resource kind, the error from starting its watch and the time when that error expires.
    errors: BTreeMap<&'static str, (String, Instant)>,
    /// The error from the last API server check, if it failed.
    problem: Option<String>,
}

#[derive(Default)]
struct Shared {
    known: Mutex<Known>,
    changed: Notify,
}

impl Shared {
    fn update(&self, change: impl FnOnce(&mut Known)) {
        change(&mut lock(&self.known));
        self.changed.notify_one();
    }
}

struct Stores {
    clusters: Store<KvCluster>,
    /// Pod stores, each paired with the label that holds the cluster name.
    pods: [(&'static str, Store<Pod>); 2],
}

/// Keeps the dashboard's cluster state up to date. Never returns.
pub(super) async fn keep(client: Client, namespace: Option<String>, board: watch::Sender<Board>) {
    loop {
        let (shared, mut tasks) = (Arc::new(Shared::default()), JoinSet::new());
        let stores = start(&client, namespace.as_deref(), &shared, &mut tasks);
        tokio::select! {
            () = publish(&client, &stores, &shared, &board) => {}
            // Restart the watches after an outage, because they may be stuck on dead connections.
            () = check_until_recovery(&client, namespace.as_deref(), &shared) => {}
        }
    }
}

fn start(client: &Client, namespace: Option<&str>, shared: &Arc<Shared>, tasks: &mut JoinSet<()>) -> Stores {
    let resource = ApiResource::erase::<KvCluster>(&());
    let (api, pods): (Api<DynamicObject>, Api<Pod>) = match namespace {
        Some(name) => {
            (Api::namespaced_with(client.clone(), name, &resource), Api::namespaced(client.clone(), name))
        }
        None => (Api::all_with(client.clone(), &resource), Api::all(client.clone())),
    };
    let (clusters, writer) = reflector::store();
    let events = watcher(api, watch_config())
        .modify(|object| object.metadata.managed_fields = None)
        .try_filter_map(|event| ready(Ok(unknown::event(event))))
        .reflect(writer);
    tasks.spawn(drive("kvclusters", events.map_ok(drop).boxed(), Arc::clone(shared)));
    let pods = [names::CLUSTER, names::PROXY_OF].map(|label| {
        let (store, writer) = reflector::store();
        let events = watcher(pods.clone(), watch_config().labels(label)).modify(trim).reflect(writer);
        tasks.spawn(drive("pods", events.map_ok(drop).boxed(), Arc::clone(shared)));
        (label, store)
    });
    tasks.spawn(read_zones(client.clone(), Arc::clone(shared)));
    Stores { clusters, pods }
}

/// Strips a pod down to the fields that the page and the staleness checks need.
fn trim(pod: &mut Pod) {
    let ObjectMeta { name, namespace, labels, .. } = std::mem::take(&mut pod.metadata);
    pod.metadata = ObjectMeta { name, namespace, labels, ..ObjectMeta::default() };
    pod.spec = pod.spec.take().map(|spec| PodSpec { node_name: spec.node_name, ..PodSpec::default() });
}

async fn drive(
    kind: &'static str,
    mut events: impl Stream<Item = watcher::Result<()>> + Unpin,
    shared: Arc<Shared>,
) {
    while let Some(event) = events.next().await {
        match event {
            Ok(()) => shared.changed.notify_one(),
            Err(watcher::Error::InitialListFailed(error) | watcher::Error::WatchStartFailed(error)) => {
                let is_forbidden = matches!(&error, kube::Error::Api(status) if status.code == 403);
                let pause = if is_forbidden { SELDOM } else { AGAIN };
                // A watch emits no event when it starts successfully, so the error expires once the next
                // attempt has had time to fail.
                shared.update(|known| {
                    _ = known.errors.insert(kind, (explain(&error), Instant::now() + pause + PERIOD))
                });
                sleep(pause).await;
            }
            Err(_) => sleep(AGAIN).await,
        }
    }
}

async fn read_zones(client: Client, shared: Arc<Shared>) {
    loop {
        let zones = answer(machine_zones(&client)).await.map_err(|why| why.to_string());
        shared.update(|known| match zones {
            Ok(zones) => (known.zones, known.zones_error) = (zones, None),
            Err(why) => known.zones_error = Some(why),
        });
        sleep(SELDOM).await;
    }
}

async fn attendance(client: &Client, lease: &str) -> Attendance {
    let late = |_| Attendance::Unknown("the API server is not responding".to_owned());
    timeout(PERIOD, Attendance::of(client, lease)).await.unwrap_or_else(late)
}

/// Checks the API server and the Leases. Returns when the API server answers again after a failure.
async fn check_until_recovery(client: &Client, namespace: Option<&str>, shared: &Shared) {
    loop {
        sleep(PERIOD).await;
        let problem = match timeout(PERIOD, probe(client, namespace)).await {
            Ok(answered) => answered.err().map(|why| format!("the KvClusters cannot be listed: {why}")),
            Err(_) => Some("the API server is not responding".to_owned()),
        };
        if problem.is_some() {
            shared.update(|known| known.problem = problem);
            continue;
        }
        if lock(&shared.known).problem.is_some() {
            return;
        }
        let leases: Vec<_> = lock(&shared.known).operators.keys().cloned().collect();
        for lease in leases {
            let now = attendance(client, &lease).await;
            shared.update(|known| _ = known.operators.insert(lease, now));
        }
        shared.changed.notify_one();
    }
}

fn is_listed<K: kube::Resource<DynamicType = ()> + Clone + 'static>(store: &Store<K>) -> bool {
    store.wait_until_ready().now_or_never().is_some()
}

async fn publish(client: &Client, stores: &Stores, shared: &Shared, board: &watch::Sender<Board>) {
    loop {
        shared.changed.notified().await;
        let clusters = is_listed(&stores.clusters).then(|| stores.clusters.state());
        let leases: BTreeSet<String> = clusters
            .iter()
            .flatten()
            .filter_map(|cluster| cluster.annotations().get(names::OPERATOR).cloned())
            .collect();
        lock(&shared.known).operators.retain(|lease, _| leases.contains(lease));
        for lease in leases {
            let is_known = lock(&shared.known).operators.contains_key(&lease);
            if !is_known {
                let now = attendance(client, &lease).await;
                lock(&shared.known).operators.insert(lease, now);
            }
        }
        let began = Instant::now();
        let before = board.borrow().clone();
        let now = next_board(&before, clusters, stores, &lock(&shared.known));
        if now != before {
            board.send_replace(now);
        }
        // Throttle to at most a third of a core, even with thousands of changing pods.
        sleep(CALM.max(began.elapsed() * 2)).await;
    }
}

fn next_board(
    before: &Board,
    clusters: Option<Vec<Arc<KvCluster>>>,
    stores: &Stores,
    known: &Known,
) -> Board {
    let error =
        |kind: &str| known.errors.get(kind).filter(|(_, until)| Instant::now() < *until).map(|(why, _)| why);
    let problem = known
        .problem
        .clone()
        .or_else(|| error("kvclusters").map(|why| format!("the KvClusters cannot be watched: {why}")));
    let Some(clusters) = clusters else {
        return Board { problem: problem.or(before.problem.clone()), ..before.clone() };
    };
    let has_pods = error("pods").is_none() && stores.pods.iter().all(|(_, store)| is_listed(store));
    let evidence = Evidence::new(known.operators.clone(), has_pods.then(|| by_cluster(stores)));
    let seen = |cluster: &Arc<KvCluster>| {
        let mut seen = see(cluster, &evidence, known);
        seen.hidden.extend(
            error("pods")
                .map(|why| format!("Kubernetes nodes, zones and live node data are not shown: {why}")),
        );
        (id(cluster), Arc::new(seen))
    };
    Board { clusters: Some(clusters.iter().map(seen).collect()), problem }
}

fn by_cluster(stores: &Stores) -> BTreeMap<Key, Vec<Pod>> {
    let mut pods = BTreeMap::<Key, Vec<Pod>>::new();
    for (label, store) in &stores.pods {
        for pod in store.state() {
            if let Some(key) = pod.namespace().zip(pod.labels().get(*label).cloned()) {
                pods.entry(key).or_default().push(Pod::clone(&pod));
            }
        }
    }
    pods.values_mut().for_each(|pods| pods.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name)));
    pods
}

fn see(cluster: &KvCluster, evidence: &Evidence, known: &Known) -> Seen {
    let (caveats, pods) = (evidence.caveats(cluster), evidence.pods(cluster).unwrap_or_default());
    let process = |pod: &Pod| {
        let ips =
            pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten()).map(|ip| ip.ip.clone());
        let mut ips: Vec<_> = ips.collect();
        // A node with an empty address list would match every host.
        ips.extend(ips.is_empty().then(|| pod.name_any()));
        Process {
            node: Node { name: pod.name_any(), ips, port: names::CLIENT_PORT },
            is_proxy: pod.labels().contains_key(names::PROXY_OF),
            details: json!(PodRow::of(pod, &known.zones)),
        }
    };
    let processes: Vec<_> = pods.iter().map(process).collect();
    let (mut whole, name) = (cluster.clone(), cluster.name_any());
    if let Some(status) = &mut whole.status {
        let nodes = pods.iter().filter(|pod| is_ready(pod)).filter_map(|pod| pod.metadata.name.as_deref());
        size::fill(status, nodes.filter_map(|node| Some((names::node_of(&name, node)?.0, node))));
    }
    let lacks_zones = pods.iter().any(|pod| !pod.labels().contains_key(ZONE));
    let mut hidden = Vec::from_iter(
        known.zones_error.as_ref().filter(|_| lacks_zones).map(|why| format!("zones are not shown: {why}")),
    );
    let cluster = as_far_as_known(&whole, &caveats);
    let mut doubts = Vec::from_iter((!unknown::is_read(&whole)).then(|| UNREADABLE.to_owned()));
    for caveat in caveats {
        match caveat.reason {
            Reason::OperatorUnknown => hidden.push(caveat.message),
            // The page shows this as a change in progress.
            Reason::OlderGeneration => {}
            _ => doubts.push(caveat.message),
        }
    }
    Seen { place: cluster.namespace().unwrap_or_default(), cluster, caveats: doubts, hidden, processes }
}
