//! Finds, checks and stops the processes of a cluster's folder without supervising them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kv_core::plan::Presence;

use super::files::read_json;
use super::layout::{Layout, LayoutError, Settings};
use super::ports::Ports;
use super::process::{Process, Record};
use super::supervisor::{self, State};
use super::{LocalError, LocalProvider, backup, node_name, proxy, sighted};
use crate::provider::Sighting;

/// The nodes of a folder, without supervising them.
#[must_use]
pub fn sight_processes(layout: &Layout, uid: &str, cluster: &str, settings: &Settings) -> Sighting {
    let mut sighting = Sighting { workloads: settings.workloads.clone(), ..Sighting::default() };
    for workload in &settings.workloads {
        for seat in LocalProvider::seats(*workload) {
            let name = node_name(cluster, seat.shard, seat.ordinal);
            let ports = layout.index(&name).and_then(|index| Ports::of(settings.base_port, index).ok());
            let Some(ports) = ports else { continue };
            let record = running(layout, uid, &name);
            let presence = if record.is_some() { Presence::Running } else { Presence::Exited };
            let state = State { presence, record, problem: None, renewed: false };
            sighting.nodes.push(sighted(&name, seat, ports, &state));
        }
    }
    sighting
}

/// Stops all processes of a folder, without a supervisor. The caller must have locked the folder. Returns how many
/// nodes there were.
///
/// # Errors
/// If the folder cannot be read.
pub async fn stop_processes(layout: &Layout, uid: &str) -> Result<usize, LayoutError> {
    stop_proxy(layout).await;
    let names = layout.node_names()?;
    let running: Vec<_> =
        names.iter().filter_map(|name| Process::adopt(running(layout, uid, name)?)).collect();
    let count = running.len();
    futures::future::join_all(running.into_iter().map(supervisor::stop_at_once)).await;
    Ok(count)
}

/// Stops the proxy and the `kv-backup` of a folder, without a keeper, even if the folder was deleted.
pub async fn stop_proxy(layout: &Layout) {
    for process in
        [proxy::running(layout), backup::running(layout)].into_iter().flatten().filter_map(Process::adopt)
    {
        supervisor::stop_at_once(process).await;
    }
}

/// The running process of a node. If there is no record, because `up` was killed too early, searches all processes.
#[must_use]
pub fn running(layout: &Layout, uid: &str, node: &str) -> Option<Record> {
    let data = layout.data(node);
    let recorded: Option<Record> = read_json(&layout.process(node)).ok().flatten();
    // A copied folder has the record of the original's process. A folder that was moved has a record with the old path.
    let own = |record: &Record| record.dir().is_some_and(|dir| same_file(&dir, &data) || !dir.exists());
    let recorded = recorded.filter(|record| record.runs() && own(record));
    recorded
        .or_else(|| Record::all(uid).find(|record| record.dir().is_some_and(|dir| same_file(&dir, &data))))
}

/// Checks that no node of the same cluster runs in another folder, of which this one is a copy, or the reverse. The
/// nodes would have the same ids, and one node could vote twice.
///
/// # Errors
/// If such a node runs.
pub fn check_original(layout: &Layout, uid: &str) -> Result<(), LocalError> {
    let names = layout.node_names()?;
    let own = |dir: &Path| !dir.exists() || names.iter().any(|name| same_file(dir, &layout.data(name)));
    let mut strangers = Record::all(uid).filter_map(|record| Some((record.dir()?, record.pid)));
    match strangers.find(|(dir, _)| !own(dir)) {
        Some((other, pid)) => Err(LocalError::Copy { dir: layout.dir().to_owned(), other, pid }),
        None => Ok(()),
    }
}

/// The control password. Generates a new one if the file is gone, unless a node runs that uses the old one.
///
/// # Errors
/// If such a node runs, or the file cannot be read or written.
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
