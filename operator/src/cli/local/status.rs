//! `kv-operator local status`.

use std::process::ExitCode;

use kv_core::id::ClusterUid;
use kv_core::opinion::Trouble;
use kv_core::plan::{ClusterStatus, Memory, Observed, Plan, Presence, Problem, Step};

use super::super::overview::{Watched, overview};
use super::super::show::Format;
use super::super::{note, print};
use super::Failure;
use super::output::all_processes;
use super::processes::{node_columns, proxy_process};
use crate::crd::{KvCluster, KvClusterStatus, RESTORED};
use crate::engine::dialer::Dialer;
use crate::engine::{Identity, StatusUpdate, look_at_proxies, look_by, name_failure, resource_status};
use crate::provider::Sighting;
use crate::provider::local::layout::{Layout, LayoutError};
use crate::provider::local::ports::DEFAULT_BASE;
use crate::provider::local::tls;
use crate::provider::local::{admit, proxy, sight_processes};
use crate::quote::quoted_path;

/// Shows the cluster.
///
/// # Errors
/// If the folder holds no cluster.
pub async fn status(layout: &Layout, format: Format, all: bool) -> Result<ExitCode, Failure> {
    let (cluster, base_port) = look_at(layout).await?;
    let rows = all_processes(layout, &cluster, base_port);
    match format {
        Format::Table => {
            let watched = if is_reported(layout) { Watched::Yes } else { Watched::No };
            print(&overview(&cluster, &node_columns(&rows), all, watched, admit::now()).join("\n"))?;
        }
        Format::Json | Format::Yaml => {
            let running: Vec<_> = rows.into_iter().filter(|row| row.pid.is_some()).collect();
            let proxy = proxy_process(layout, base_port);
            format.print(&serde_json::json!({ "cluster": cluster, "processes": running, "proxy": proxy }))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The cluster with its status, and the port of its first node. While `up` runs, its status is the newest. Otherwise
/// this asks the nodes.
/// Fails if there is no cluster in the folder.
pub(crate) async fn look_at(layout: &Layout) -> Result<(KvCluster, u16), Failure> {
    let seen = look_silently(layout).await?;
    if layout.lock_holder().is_none() {
        note(&format!(
            "note: no `kv-operator local up` runs on {}; nothing is looked after",
            layout.dir().display()
        ));
    }
    Ok(seen)
}

/// As [`look_at`], without the note that no `up` runs.
pub(super) async fn look_silently(layout: &Layout) -> Result<(KvCluster, u16), Failure> {
    let (mut cluster, spec) =
        admit::load(layout)?.ok_or_else(|| LayoutError::NoCluster(layout.dir().to_owned()))?;
    let settings = layout.load_settings()?.unwrap_or_default();
    let base_port = if settings.base_port == 0 { DEFAULT_BASE } else { settings.base_port };
    let holder = layout.lock_holder();
    let written = layout.load_status()?;
    let current = written.as_ref().filter(|file| Some(file.pid) == holder);
    cluster.status = if let Some(file) = current {
        Some(file.status.clone())
    } else {
        let identity = Identity {
            uid: ClusterUid(cluster.metadata.uid.clone().unwrap_or_default()),
            name: cluster.metadata.name.clone().unwrap_or_default(),
            control_password: layout.load_control_password()?.unwrap_or_default(),
        };
        let sighting = sight_processes(layout, &identity.uid.0, &identity.name, &settings);
        let dialer = Dialer::of(tls::state(layout, &identity.name)?.as_ref());
        let mut proxy = None;
        if cluster.spec.local_proxy().is_some() {
            // Another user can read the status, and not the password.
            let password = proxy::password(layout).ok().flatten().unwrap_or_default();
            proxy = Some(
                look_at_proxies(&proxy::sight(layout, &identity.name, base_port), &password, &dialer).await,
            );
        }
        let mut observed = look_by(dialer, &identity, &sighting).await;
        if holder.is_none() {
            give_up_on_silent(&mut observed, spec.failover.down_after_ms);
        }
        let known =
            written.iter().flat_map(|file| &file.status.shards).filter(|shard| shard.master.is_some());
        let founded = known.map(|shard| shard.index).filter(|_| holder.is_none()).collect();
        let memory = Memory { founded, ..Memory::default() };
        let plan = kv_core::plan::plan(&spec, &observed);
        let problem = not_running(layout, &sighting);
        let mut status = kv_core::plan::status(&spec, &observed, &plan, &memory, problem.as_slice());
        if holder.is_some() && is_full(layout) {
            without_votes(layout, &plan, &mut status);
        }
        let generation = cluster.metadata.generation.unwrap_or_default();
        let failovers = layout.load_failovers()?;
        let before = written.as_ref().and_then(|file| file.status.target_shards);
        let shards = before.unwrap_or(spec.shards);
        let update =
            StatusUpdate { generation, status, shards, failovers, moved: None, moves: Vec::new(), proxy };
        let before = written.as_ref().map(|file| &file.status);
        let mut status = resource_status(&cluster, before, &update, admit::now());
        // Only an engine can tell how far a restore is, and the planner would take it for an adoption.
        if let Some(restored) =
            before.into_iter().flat_map(|old| &old.conditions).find(|one| one.type_ == RESTORED)
        {
            status.conditions.retain(|one| one.type_ != "Adopting");
            status.conditions.push(restored.clone());
        }
        if let Some(problem) = problem {
            // This message explains more than that no node answers.
            let waits =
                status.conditions.iter_mut().filter(|one| ["Ready", "Progressing"].contains(&&*one.type_));
            waits.for_each(|condition| condition.message.clone_from(&problem.message));
        } else if holder.is_none() {
            unattended(layout, &mut status);
        }
        Some(status)
    };
    Ok((cluster, base_port))
}

/// Whether the status is that of an `up` that runs. One whose disk is full writes none.
fn is_reported(layout: &Layout) -> bool {
    layout.load_status().ok().flatten().is_some_and(|file| Some(file.pid) == layout.lock_holder())
}

/// Whether the disk of the cluster's folder has no room for the files of `up`.
fn is_full(layout: &Layout) -> bool {
    const NEEDED: u64 = 64 * 1024;
    rustix::fs::statvfs(layout.dir()).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < NEEDED)
}

/// Says of the steps that need the operator's vote that they cannot be taken on a full disk.
fn without_votes(layout: &Layout, plan: &Plan, status: &mut ClusterStatus) {
    let error = format!(
        "the operator cannot store its vote; free space on the disk of {}",
        quoted_path(layout.dir())
    );
    for shard in plan.shards.iter().filter(|shard| shard.needs_vote) {
        if let Step::Do(_, reason) = &shard.step {
            name_failure(status, shard.index, reason, &error);
        }
    }
}

/// Lets nodes that have not answered count as down. One look cannot tell for how long they have been silent, and without an
/// `up` nobody has just started them.
fn give_up_on_silent(observed: &mut Observed, down_after_ms: u64) {
    let nodes = observed.shards.iter_mut().flat_map(|shard| &mut shard.nodes);
    for node in nodes.filter(|node| node.report.is_none()) {
        node.silent_ms = node.silent_ms.max(down_after_ms);
        // The time for the question and the time for the look end together.
        node.site.trouble.get_or_insert(Trouble::Stuck);
    }
}

/// Replaces the planned steps in the conditions, since no `up` runs that would take them.
fn unattended(layout: &Layout, status: &mut KvClusterStatus) {
    let planned = status.conditions.iter().find(|one| one.type_ == "Progressing" && one.status == "True");
    let Some(planned) = planned.map(|condition| condition.message.clone()) else { return };
    let instead = format!(
        "nothing repairs or changes the cluster until `kv-operator local up --dir {}` runs",
        quoted_path(layout.dir())
    );
    for condition in status.conditions.iter_mut().filter(|one| one.reason != "AllWell") {
        condition.message = condition.message.replace(&planned, &instead);
    }
}

/// Explains why a cluster does not run, if it does not.
fn not_running(layout: &Layout, sighting: &Sighting) -> Option<Problem> {
    let runs = sighting.nodes.iter().any(|node| node.presence != Presence::Exited);
    let message = format!(
        "none of its nodes runs; start them with `kv-operator local up --dir {}`",
        quoted_path(layout.dir())
    );
    (!runs).then(|| Problem { reason: "NotRunning".to_owned(), message })
}
