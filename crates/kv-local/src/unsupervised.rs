//! Finds, checks and stops a local cluster's processes without supervising them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kv_engine::provider::Inventory;
use kv_plan::Presence;

use super::files::read_json;
use super::layout::{Layout, LayoutError, Settings};
use super::ports::Ports;
use super::process::{Process, Record};
use super::supervisor::{self, State};
use super::{LocalError, LocalProvider, backup, node_name, proxy, sighted};

/// Observes a cluster's nodes without supervising them.
#[must_use]
pub fn observe_processes(layout: &Layout, uid: &str, cluster: &str, settings: &Settings) -> Inventory {
    let mut inventory = Inventory { workloads: settings.workloads.clone(), ..Inventory::default() };
    for workload in &settings.workloads {
        for seat in LocalProvider::seats(*workload) {
            let name = node_name(cluster, seat.shard, seat.ordinal);
            let ports = layout.index(&name).and_then(|index| Ports::of(settings.base_port, index).ok());
            let Some(ports) = ports else { continue };
            let record = running(layout, uid, &name);
            let presence = if record.is_some() { Presence::Running } else { Presence::Exited };
            let state = State { presence, record, problem: None, renewed: false, discards_files: false };
            inventory.nodes.push(sighted(&name, seat, ports, &state));
        }
    }
    inventory
}

/// Stops all of an unsupervised cluster's processes, and returns the number of nodes stopped. The caller must
/// hold the directory lock.
///
/// # Errors
/// Fails if the directory cannot be read.
pub async fn stop_processes(layout: &Layout, uid: &str) -> Result<usize, LayoutError> {
    stop_proxy(layout).await;
    let names = layout.node_names()?;
    let running: Vec<_> =
        names.iter().filter_map(|name| Process::adopt(running(layout, uid, name)?)).collect();
    let count = running.len();
    futures::future::join_all(running.into_iter().map(supervisor::stop_at_once)).await;
    Ok(count)
}

/// Stops an unsupervised cluster's proxy and `kv-backup`, even if its directory was deleted.
pub async fn stop_proxy(layout: &Layout) {
    for process in
        [proxy::running(layout), backup::running(layout)].into_iter().flatten().filter_map(Process::adopt)
    {
        supervisor::stop_at_once(process).await;
    }
}

/// Returns a node's running process. Searches all processes if there is no record, which happens if `up` was
/// killed before writing it.
#[must_use]
pub fn running(layout: &Layout, uid: &str, node: &str) -> Option<Record> {
    let data = layout.data(node);
    let recorded: Option<Record> = read_json(&layout.process(node)).ok().flatten();
    // Ignore the record in a copied directory, which refers to the original's process. Accept it in a moved
    // directory, where the recorded path no longer exists.
    let own = |record: &Record| record.dir().is_some_and(|dir| same_file(&dir, &data) || !dir.exists());
    let recorded = recorded.filter(|record| record.runs() && own(record));
    recorded
        .or_else(|| Record::all(uid).find(|record| record.dir().is_some_and(|dir| same_file(&dir, &data))))
}

/// Checks that no node of this cluster is running from another copy of the directory. The copies would have
/// the same node IDs, so a node could vote twice.
///
/// # Errors
/// Fails if such a node is running.
pub fn check_original(layout: &Layout, uid: &str) -> Result<(), LocalError> {
    let names = layout.node_names()?;
    let own = |dir: &Path| !dir.exists() || names.iter().any(|name| same_file(dir, &layout.data(name)));
    let mut strangers = Record::all(uid).filter_map(|record| Some((record.dir()?, record.pid)));
    match strangers.find(|(dir, _)| !own(dir)) {
        Some((other, pid)) => Err(LocalError::Copy { dir: layout.dir().to_owned(), other, pid }),
        None => Ok(()),
    }
}

/// Returns the control password. If the file is missing, generates a new password unless a running node still
/// uses the old one.
///
/// # Errors
/// Fails if such a node is running, or the file cannot be read or written.
pub fn control_password(layout: &Layout, uid: &str) -> Result<String, LocalError> {
    let path = layout.control_password();
    if !path.exists() {
        let mut running = layout.node_names()?.into_iter().filter_map(|node| {
            let record = running(layout, uid, &node)?;
            Some((node, record.pid))
        });
        if let Some((node, pid)) = running.next() {
            return Err(LocalError::NoControlPassword { path, node, pid });
        }
    }
    Ok(layout.make_control_password()?)
}

pub(super) fn same_file(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
    one == other || identity(one).is_some_and(|id| identity(other) == Some(id))
}
