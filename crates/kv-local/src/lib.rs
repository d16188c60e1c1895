//! The local provider, which runs a cluster's nodes as processes on this host.
//!
//! This crate must not know Kubernetes or the command line, and leaves decisions about shards to the engine.
//! It has no stable API: `kv-operator` re-exports the released items.

#![cfg(target_os = "linux")]
#![doc(hidden)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kv_plan::spec::Replacements;
use kv_plan::{Presence, Template, Vote, Workload};
use kv_protocol::shard::NodeAddress;
use rustix::process::Signal;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

pub mod admit;
mod backoff;
pub mod backup;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
#[allow(deprecated)]
pub mod compat;
pub mod delegated;
mod error;
pub mod files;
mod keeper;
pub mod launch;
pub mod layout;
pub mod lifecycle;
mod object;
pub mod ports;
pub mod preview;
pub mod process;
mod provider;
pub mod proxy;
pub mod secrets;
mod supervisor;
pub mod tls;
mod unsupervised;

use kv_api::KvCluster;
use kv_engine::provider::SightedNode;

use backup::BackupProgram;
pub use error::LocalError;
use files::read_json;
use keeper::ProgramSupervisor;
use launch::LaunchConfig;
use layout::{Layout, LayoutError, Seat, Settings};
use object::Object;
use ports::{Ports, ProxyPorts};
use process::{Process, Record};
use proxy::ProxyProgram;
pub use supervisor::{Incident, stop_at_once};
use supervisor::{Order, State, Supervisor};
pub use unsupervised::{
    check_original, control_password, observe_processes, running, stop_processes, stop_proxy,
};

/// Delay before retrying a failed write.
const RETRY: Duration = Duration::from_secs(1);

struct Node {
    seat: Seat,
    ports: Ports,
    state: Arc<Mutex<State>>,
    order: watch::Sender<Order>,
    wipe: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Node {
    fn state(&self) -> State {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn removed(&self) -> bool {
        *self.order.borrow() != Order::Run
    }
}

struct Inner {
    settings: Settings,
    nodes: BTreeMap<String, Node>,
    votes: BTreeMap<u16, Vote>,
    object: Object,
    /// Supervises the proxy. `None` until the first nodes have started.
    proxy: Option<ProgramSupervisor>,
    /// Supervises `kv-backup`. `None` until the first nodes have started.
    backup: Option<ProgramSupervisor>,
    /// Whether the engine lets the nodes of a hibernating cluster stop.
    stops_nodes: bool,
    /// Whether the engine routes standalone clients to the proxy. The nodes remember this across restarts.
    routes_to_proxy: bool,
    /// The shards whose nodes are being given volumes, or losing them.
    replacing: BTreeSet<u16>,
    /// The nodes that were added beyond the spec, for example to keep a quorum during a rolling update.
    extra_nodes: BTreeSet<Seat>,
}

impl Inner {
    /// Whether a node exists only for the replacement of its shard's storage.
    fn is_temporary(&self, seat: Seat) -> bool {
        self.replacing.contains(&seat.shard) && seat.ordinal == self.object.replicas_per_shard + 1
    }
}

/// Manages one cluster's processes. The provider writes to the cluster directory, so the caller must hold its
/// lock.
pub struct LocalProvider {
    name: String,
    layout: Layout,
    launch: watch::Sender<LaunchConfig>,
    /// Whether the directory of a removed node is retained.
    retain: watch::Sender<bool>,
    wake: Arc<Notify>,
    incidents: UnboundedSender<Incident>,
    inner: Mutex<Inner>,
}

impl LocalProvider {
    /// Adopts the running nodes and starts the missing ones.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or another process is using a node's port.
    #[doc(hidden)]
    pub fn new(
        name: String,
        layout: Layout,
        settings: Settings,
        launch: LaunchConfig,
        retain: bool,
        wake: Arc<Notify>,
        incidents: UnboundedSender<Incident>,
    ) -> Result<Self, LocalError> {
        let votes = read_json(&layout.votes())?.unwrap_or_default();
        let object = Object::load(&layout, &settings.workloads, &votes)?;
        let provider = Self {
            name,
            layout,
            launch: watch::Sender::new(launch),
            retain: watch::Sender::new(retain),
            wake,
            incidents,
            inner: Mutex::new(Inner {
                settings: settings.clone(),
                nodes: BTreeMap::new(),
                votes,
                object,
                proxy: None,
                backup: None,
                stops_nodes: false,
                routes_to_proxy: false,
                replacing: BTreeSet::new(),
                extra_nodes: BTreeSet::new(),
            }),
        };
        provider.check_ports(&settings.workloads)?;
        let mut inner = provider.inner();
        for seat in &settings.leaving {
            provider.supervise(&mut inner, *seat, Order::Remove)?;
        }
        if provider.layout.hibernated().exists() {
            // The last `up` may have been killed before all nodes had stopped.
            for seat in settings.workloads.iter().flat_map(|workload| Self::seats(*workload)) {
                provider.supervise(&mut inner, seat, Order::Stop)?;
            }
        } else {
            for workload in &settings.workloads {
                provider.start_missing(&mut inner, *workload)?;
            }
            provider.keep_programs(&mut inner);
        }
        drop(inner);
        Ok(provider)
    }

    /// Checks that each port of these workloads is free or used by its own node.
    ///
    /// # Errors
    /// Reports the first port that another process is using.
    pub fn check_ports(&self, workloads: &[Workload]) -> Result<(), LocalError> {
        let base = self.inner().settings.base_port;
        let uid = self.launch_config().uid;
        for node in workloads.iter().flat_map(|workload| Self::seats(*workload)).map(|seat| self.name(seat)) {
            let index = self.layout.claim_index(&node)?;
            let runs = running(&self.layout, &uid, &node).is_some();
            let free =
                Ports::of(base, index).and_then(|ports| if runs { Ok(()) } else { ports.check_free() });
            free.map_err(|source| LocalError::Port { node, source })?;
        }
        Ok(())
    }

    /// Updates the node startup settings, and whether the directories of removed nodes are retained.
    #[doc(hidden)]
    pub fn reconfigure(&self, launch: LaunchConfig, retain: bool) {
        self.launch.send_replace(launch);
        self.retain.send_replace(retain);
        self.wake.notify_one();
    }

    /// Records the KvCluster's annotations and memory limit.
    #[doc(hidden)]
    pub fn see(&self, cluster: &KvCluster) {
        self.inner().object.take(cluster);
        self.wake.notify_one();
    }

    /// The settings that nodes are started with.
    #[must_use]
    #[doc(hidden)]
    pub fn launch_config(&self) -> LaunchConfig {
        self.launch.borrow().clone()
    }

    /// Stops the proxy and `kv-backup`, then all nodes concurrently, and waits for them to exit.
    pub async fn stop(&self) {
        self.stop_programs().await;
        let nodes = std::mem::take(&mut self.inner().nodes);
        for node in nodes.values() {
            node.order.send_replace(Order::Stop);
        }
        for node in nodes.into_values() {
            // If the supervisor has panicked, there is nothing to wait for.
            let _ = node.task.await;
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn seats(workload: Workload) -> impl Iterator<Item = Seat> {
        (0..workload.nodes).map(move |ordinal| Seat { shard: workload.shard, ordinal })
    }

    fn name(&self, seat: Seat) -> String {
        node_name(&self.name, seat.shard, seat.ordinal)
    }

    /// Starts a supervisor for each node of a workload that lacks one.
    fn start_missing(&self, inner: &mut Inner, workload: Workload) -> Result<Vec<String>, LocalError> {
        let mut started = Vec::new();
        for seat in Self::seats(workload) {
            let name = self.name(seat);
            if !inner.nodes.contains_key(&name) {
                let ports = self.supervise(inner, seat, Order::Run)?;
                started.push(format!("node {name} on port {}", ports.data));
            }
        }
        Ok(started)
    }

    /// Starts supervising the proxy and `kv-backup` once there are nodes. By then the nodes' ports are known
    /// and their certificates exist.
    fn keep_programs(&self, inner: &mut Inner) {
        if inner.proxy.is_none() && !inner.nodes.is_empty() {
            let (cluster, layout, base_port) =
                (self.name.clone(), self.layout.clone(), inner.settings.base_port);
            let proxy = ProxyProgram {
                cluster: cluster.clone(),
                layout: layout.clone(),
                ports: ProxyPorts::of(base_port),
            };
            inner.proxy =
                Some(ProgramSupervisor::start(proxy, self.launch.subscribe(), &self.wake, &self.incidents));
            let backup = BackupProgram { cluster, layout, base_port };
            inner.backup =
                Some(ProgramSupervisor::start(backup, self.launch.subscribe(), &self.wake, &self.incidents));
        }
    }

    async fn stop_programs(&self) {
        let keepers = {
            let mut inner = self.inner();
            [inner.proxy.take(), inner.backup.take()]
        };
        futures::future::join_all(keepers.into_iter().flatten().map(ProgramSupervisor::stop)).await;
    }

    /// Starts the supervisor of a node.
    fn supervise(&self, inner: &mut Inner, seat: Seat, order: Order) -> Result<Ports, LocalError> {
        let name = self.name(seat);
        let index = self.layout.claim_index(&name)?;
        let ports = Ports::of(inner.settings.base_port, index)
            .map_err(|source| LocalError::Port { node: name.clone(), source })?;
        // Report an already running node as running right away, so that adopting it causes no state change.
        let record = running(&self.layout, &self.launch.borrow().uid, &name);
        let presence = match (&record, order) {
            (Some(_), _) => Presence::Running,
            (None, Order::Run) => Presence::Starting,
            (None, _) => Presence::Exited,
        };
        let state = Arc::new(Mutex::new(State {
            presence,
            record,
            problem: None,
            renewed: false,
            discards_files: false,
        }));
        let order = watch::Sender::new(order);
        let wipe = Arc::new(Notify::new());
        let supervisor = Supervisor {
            name: name.clone(),
            shard: seat.shard,
            ports,
            layout: self.layout.clone(),
            launch: self.launch.subscribe(),
            order: order.subscribe(),
            wipe: Arc::clone(&wipe),
            state: Arc::clone(&state),
            wake: Arc::clone(&self.wake),
            incidents: self.incidents.clone(),
        };
        let task = tokio::spawn(supervisor.run());
        inner.nodes.insert(name, Node { seat, ports, state, order, wipe, task });
        Ok(ports)
    }

    /// Tells surplus nodes to shut down, and forgets those that have exited.
    fn remove_surplus(&self, inner: &mut Inner) -> Result<Vec<String>, LocalError> {
        let mut changes = Vec::new();
        let leaving = |node: &Node| inner.settings.leaving.contains(&node.seat);
        for (name, node) in inner.nodes.iter().filter(|(_, node)| leaving(node) && !node.removed()) {
            node.order.send_replace(Order::Remove);
            changes.push(format!("node {name} is being removed"));
        }
        let has_left = |node: &Node| node.removed() && node.state().presence == Presence::Exited;
        let gone = inner.nodes.iter().filter(|(_, node)| has_left(node));
        let gone: Vec<_> = gone.map(|(name, node)| (name.clone(), node.seat)).collect();
        for (name, seat) in gone {
            if inner.extra_nodes.remove(&seat) || !*self.retain.borrow() || inner.is_temporary(seat) {
                let path = self.layout.node(&name);
                fs::remove_dir_all(&path).map_err(|source| LayoutError::Write { path, source })?;
            }
            let leaving = inner.settings.leaving.iter().filter(|other| **other != seat).copied().collect();
            self.remember(inner, Settings { leaving, ..inner.settings.clone() })?;
            inner.nodes.remove(&name);
            changes.push(format!("node {name} was removed"));
        }
        Ok(changes)
    }

    fn remember(&self, inner: &mut Inner, settings: Settings) -> Result<(), LocalError> {
        if inner.settings != settings {
            self.layout.save_settings(&settings)?;
            inner.settings = settings;
        }
        Ok(())
    }

    /// Signals the process once. A second signal would make a master stop without waiting for its successor.
    fn restart(&self, name: &str, seen: Template, discards_files: bool) {
        let (inner, launch) = (self.inner(), self.launch_config());
        let Some(node) = inner.nodes.get(name) else { return };
        let mut state = node.state.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due =
            seen != Template::Current && template(&self.layout, &launch, name, state.record.as_ref()) == seen;
        if is_due && !state.renewed && state.presence == Presence::Running {
            let process = state.record.clone().and_then(Process::adopt);
            state.renewed = process.is_some();
            state.discards_files = discards_files && state.renewed;
            process.iter().for_each(|process| process.signal(Signal::TERM));
        }
    }

    fn make(&self, wanted: &[Workload]) -> Result<Vec<String>, LocalError> {
        let mut inner = self.inner();
        let is_wanted = |seat: &Seat| wanted.iter().any(|w| w.shard == seat.shard && seat.ordinal < w.nodes);
        let leaving = inner.nodes.values().filter(|node| node.removed() || !is_wanted(&node.seat));
        let leaving = leaving.map(|node| node.seat).collect();
        let ordinal = inner.object.replicas_per_shard + 1;
        let was_as_specified = |shard| inner.settings.workloads.contains(&Workload { shard, nodes: ordinal });
        let grown = wanted.iter().filter(|one| one.nodes > ordinal && was_as_specified(one.shard));
        // An existing directory belongs to a former replica, so the retention policy applies to it.
        let is_new =
            |seat: &Seat| !self.layout.node(&node_name(&self.name, seat.shard, seat.ordinal)).exists();
        let added: Vec<_> = grown.map(|one| Seat { shard: one.shard, ordinal }).filter(is_new).collect();
        inner.extra_nodes.retain(|seat| seat.ordinal >= ordinal);
        inner.extra_nodes.extend(added);
        // Persist this before signalling the nodes, so that the next `up` knows about them if this process
        // exits.
        let settings = Settings { workloads: wanted.to_vec(), leaving, ..inner.settings };
        self.remember(&mut inner, settings)?;
        let mut changes = self.remove_surplus(&mut inner)?;
        for workload in wanted {
            changes.extend(self.start_missing(&mut inner, *workload)?);
        }
        self.keep_programs(&mut inner);
        Ok(changes)
    }
}

/// The name of a node.
#[must_use]
pub fn node_name(cluster: &str, shard: u16, ordinal: u16) -> String {
    format!("{cluster}-{shard}-{ordinal}")
}

/// Determines whether a node was started from the current spec and after its last restart request.
fn template(layout: &Layout, launch: &LaunchConfig, name: &str, record: Option<&Record>) -> Template {
    match lifecycle::is_restart_due(layout, launch, name) {
        true => Template::Outdated,
        false => launched_as(record, launch),
    }
}

/// Marks a node if it is outdated, and adds it to `replacements` if it must gain or lose its volume.
fn mark_update(
    layout: &Layout,
    launch: &LaunchConfig,
    record: Option<&Record>,
    node: &mut SightedNode,
    replacements: &mut Replacements,
) {
    node.template = template(layout, launch, &node.name, record);
    if node.template != Template::Current && record.and_then(Record::has_volume) == Some(!launch.durable) {
        replacements.outdated.insert(node.name.clone());
    }
}

/// Determines whether a process was started from the current spec. Records from older releases have no
/// template.
fn launched_as(record: Option<&Record>, launch: &LaunchConfig) -> Template {
    let Some(record) = record else { return Template::Current };
    let is_current = match &record.template {
        Some(template) => *template == launch.template(),
        None => launch.restarted.is_none(),
    };
    if is_current { Template::Current } else { Template::Outdated }
}

/// Local nodes have no DNS names, except in the tests of DNS failures.
fn host_name(ports: Ports) -> String {
    std::env::var("KV_TEST_HOST_NAME").unwrap_or_default().replace("{port}", &ports.data.to_string())
}

fn sighted(name: &str, seat: Seat, ports: Ports, state: &State) -> SightedNode {
    SightedNode {
        name: name.to_owned(),
        shard: seat.shard,
        ordinal: seat.ordinal,
        presence: if state.renewed && state.presence == Presence::Running {
            Presence::Leaving
        } else {
            state.presence
        },
        incarnation: state.record.as_ref().map_or_else(String::new, |r| format!("{}@{}", r.pid, r.started)),
        address: Some(NodeAddress {
            ip: "127.0.0.1".into(),
            hostname: host_name(ports),
            port: ports.data,
            bus_port: ports.bus,
            ..NodeAddress::default()
        }),
        template: Template::Current,
        machine: None,
        renewed: false,
        zone: None,
        draining: false,
        machine_silent: false,
        sidecar_down: false,
    }
}
