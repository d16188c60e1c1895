//! The output of `up`: a line for each event, and a live table below them on a terminal.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kv_api::{KvCluster, KvClusterStatus, ProxyStatus, State};
use kv_engine::certificates::{CA, ca_secret};
use kv_engine::quote::quoted_path;
use kv_engine::{Event, StatusReport, StatusSink, build_status, lock};
use kv_local::admit::now;
use kv_local::layout::{Layout, LayoutError, Settings, StatusFile};
use kv_local::{node_name, proxy};
use tokio::sync::watch;
use tokio::time::Instant;

use super::processes::{ProcessRow, node_columns, processes};
use crate::hook::Hook;
use crate::overview::{Watched, overview};
use crate::screen::Screen;

/// Minimum interval between status writes during a slot migration, whose progress changes in every pass.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Publishes the status and events of a local cluster.
pub struct LocalPublisher {
    layout: Layout,
    base_port: u16,
    bind: Option<IpAddr>,
    cluster: watch::Receiver<KvCluster>,
    screen: Arc<Screen>,
    said_ready: AtomicBool,
    hook: Option<Hook>,
    pace: Mutex<Pace>,
}

/// Spaces out the status writes during a slot migration.
#[derive(Default)]
struct Pace {
    /// The earliest time of the next write, if the last one showed a slot migration.
    next: Option<Instant>,
    is_deferred: bool,
}

impl Pace {
    /// Whether to write a status now. The first and the last status of a slot migration are never deferred.
    fn admits(&mut self, is_migrating: bool, now: Instant) -> bool {
        self.is_deferred = is_migrating && self.next.is_some_and(|next| now < next);
        if !self.is_deferred {
            self.next = is_migrating.then(|| now + PROGRESS_INTERVAL);
        }
        !self.is_deferred
    }

    fn due(&self) -> Option<Instant> {
        self.next.filter(|_| self.is_deferred)
    }
}

impl LocalPublisher {
    /// Creates a publisher that writes to the cluster directory and the screen.
    pub(crate) fn new(
        layout: &Layout,
        settings: &Settings,
        cluster: watch::Receiver<KvCluster>,
        screen: &Arc<Screen>,
        hook: Option<Hook>,
    ) -> Self {
        Self {
            layout: layout.clone(),
            base_port: settings.base_port,
            bind: settings.bind,
            cluster,
            screen: Arc::clone(screen),
            said_ready: AtomicBool::new(false),
            hook,
            pace: Mutex::default(),
        }
    }
}

impl LocalPublisher {
    /// Writes the files that have changed. A failure to write one does not prevent writing the others.
    fn save(&self, before: Option<&StatusFile>, status: &KvClusterStatus) -> Result<(), LayoutError> {
        let receipts = self.layout.save_failovers(&status.failovers);
        if before.is_none_or(|before| before.status != *status) {
            self.layout.save_status(status)?;
        }
        receipts
    }
}

impl StatusSink for LocalPublisher {
    type Error = LayoutError;

    fn due(&self) -> Option<Instant> {
        lock(&self.pace).due()
    }

    async fn status(&self, update: &StatusReport) -> Result<(), LayoutError> {
        if !lock(&self.pace).admits(update.moved.is_some(), Instant::now()) {
            return Ok(());
        }
        let mut cluster = self.cluster.borrow().clone();
        let before = self.layout.load_status().ok().flatten();
        let status = build_status(&cluster, before.as_ref().map(|file| &file.status), update, now());
        let saved = self.save(before.as_ref(), &status);
        let ready = status.state == Some(State::Ready);
        cluster.status = Some(status);
        let rows = || all_processes(&self.layout, &cluster, self.base_port);
        if self.screen.shows_tables() {
            self.screen.table(overview(&cluster, &node_columns(&rows()), false, Watched::Yes, now()));
        }
        if ready && !self.said_ready.swap(true, Ordering::Relaxed) {
            self.screen.line(&how_to_connect(&self.layout, &cluster, "is ready", &rows(), self.bind));
        }
        saved
    }

    async fn event(&self, event: Event) {
        let name = self.cluster.borrow().metadata.name.clone().unwrap_or_default();
        self.hook.iter().for_each(|hook| hook.tell("", &name, &event));
        let kind = if event.warning { "Warning" } else { "Normal" };
        let about = event.shard.map_or_else(String::new, |shard| format!("shard {shard}: "));
        self.screen.line(&format!("{} {kind:7} {}: {about}{}", now(), event.reason, event.message));
    }
}

/// Returns the processes of all desired nodes, plus surplus nodes that are still running.
pub(crate) fn all_processes(layout: &Layout, cluster: &KvCluster, base_port: u16) -> Vec<ProcessRow> {
    let name = cluster.metadata.name.clone().unwrap_or_default();
    let uid = cluster.metadata.uid.as_deref().unwrap_or_default();
    let (shards, replicas) = cluster.counts();
    let nodes = (0..shards).flat_map(|shard| (0..=replicas).map(move |ordinal| (shard, ordinal)));
    let mut names: Vec<_> = nodes.map(|(shard, ordinal)| node_name(&name, shard, ordinal)).collect();
    let shown = cluster.status.iter().flat_map(|status| &status.shards).flat_map(|shard| &shard.nodes);
    let beyond: Vec<_> = shown.map(|node| node.name.clone()).filter(|node| !names.contains(node)).collect();
    names.extend(beyond);
    processes(layout, uid, base_port, names)
}

/// Returns a data loss warning if the cluster has no persistence.
pub(crate) fn loses_data(cluster: &KvCluster) -> Option<String> {
    let name = cluster.metadata.name.as_deref().unwrap_or_default();
    let text = format!(
        "{name} keeps its data in memory only and loses it when stopped (set spec.storage.volume to \
         persist it)"
    );
    cluster.volume().is_none().then_some(text)
}

/// Returns connection instructions for clients. `is` describes the cluster's state, and `bind` is its address
/// for other hosts.
pub(crate) fn how_to_connect(
    layout: &Layout,
    cluster: &KvCluster,
    is: &str,
    rows: &[ProcessRow],
    bind: Option<IpAddr>,
) -> String {
    let name = cluster.metadata.name.as_deref().unwrap_or_default();
    let port = rows.first().map_or(0, |row| row.port);
    let nodes: Vec<_> = rows.iter().map(|row| format!("127.0.0.1:{}", row.port)).collect();
    let elsewhere = match bind {
        None => String::new(),
        Some(all) if all.is_unspecified() => {
            "\nFrom other hosts: the same ports on any of this host's addresses".to_owned()
        }
        Some(ip) => format!("\nFrom other hosts: the same ports on {ip}"),
    };
    let login = if cluster.spec.password_secret().is_some() { " --askpass" } else { "" };
    let ca = layout.secret(&ca_secret(name), CA);
    let tls = match cluster.spec.tls {
        Some(_) if ca.metadata().is_ok_and(|file| file.len() > 0) => {
            format!(" --tls --cacert {}", quoted_path(&ca))
        }
        Some(_) => " --tls".to_owned(),
        None => String::new(),
    };
    let proxy = cluster.status.as_ref().and_then(|status| status.proxy.as_ref());
    let proxy =
        proxy.map_or_else(String::new, |proxy| how_to_use_proxy(layout, proxy, &format!("{tls}{login}")));
    // With several shards, clients must support Redis Cluster, or use the proxy.
    let plain =
        rows.first().filter(|_| cluster.counts().0 == 1 && rows.len() > 1).map_or_else(String::new, |row| {
            let name = cluster.spec.master_names().first().map_or(name, String::as_str);
            format!("\nSentinel clients: port {}, name {name}", row.sentinel_port)
        });
    let fleeting = loses_data(cluster).map_or_else(String::new, |text| format!("\n{text}"));
    format!(
        "{name} {is}. Connect with: redis-cli -c -p {port}{tls}{login}{proxy}\nNodes: {}{elsewhere}{plain}{fleeting}\n\
         Dashboard: kv-operator local dashboard --dir {}",
        nodes.join(" "),
        quoted_path(layout.dir())
    )
}

/// Returns a line that explains how to connect to the proxy, or why it is unavailable. `options` are
/// redis-cli options.
fn how_to_use_proxy(layout: &Layout, status: &ProxyStatus, options: &str) -> String {
    let port = status.address.rsplit(':').next().unwrap_or_default();
    let problem = status.instances.iter().find_map(|proxy| proxy.problem.as_ref());
    // A proxy that is running but not ready yet queues requests, so it is already usable.
    match problem.filter(|_| proxy::recorded(layout).is_none()) {
        None => format!("\nNon-cluster-aware clients use the proxy: redis-cli -p {port}{options}"),
        Some(problem) => format!("\nThere is no proxy on port {port}: {problem}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_progress_of_a_slot_migration_is_deferred() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert!(pace.admits(false, now) && pace.admits(true, now));
        assert_eq!(pace.due(), None);
        assert!(!pace.admits(true, now + PROGRESS_INTERVAL / 2));
        let due = pace.due().unwrap();
        assert!(pace.admits(true, due) && !pace.admits(true, due));
        assert!(pace.admits(false, due) && pace.admits(false, due));
        assert_eq!(pace.due(), None);
    }
}
