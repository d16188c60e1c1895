//! `kv-operator local status`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use kv_api::{KvCluster, RESTORED};
use kv_engine::dialer::Dialer;
use kv_engine::provider::Inventory;
use kv_engine::quote::quoted_path;
use kv_engine::{Identity, StatusReport, build_status, observe_once, observe_proxies};
use kv_local::layout::{Layout, LayoutError};
use kv_local::ports::DEFAULT_BASE;
use kv_local::{admit, observe_processes, proxy, tls};
use kv_plan::{Diagnostics, Memory, Observed, Plan, Presence, Problem, Step, assess};
use kv_protocol::opinion::Trouble;
use kv_types::id::ClusterUid;

use super::Failure;
use super::output::all_processes;
use super::processes::{node_columns, proxy_process};
use crate::overview::{Watched, overview};
use crate::show::Format;
use crate::{note, print};

/// Prints the cluster's status.
///
/// # Errors
/// Fails if the directory contains no cluster.
pub async fn status(layout: &Layout, format: Format, all: bool) -> Result<ExitCode, Failure> {
    let (cluster, base_port) = observe_cluster(layout).await?;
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

/// Returns the cluster with its status, and its base port. Uses the status written by `up` if it is running,
/// and queries the nodes otherwise. Fails if the directory contains no cluster.
pub(crate) async fn observe_cluster(layout: &Layout) -> Result<(KvCluster, u16), Failure> {
    let seen = observe_silently(layout).await?;
    if layout.lock_holder().is_none() {
        note(&format!(
            "note: `kv-operator local up` is not running in {}; the cluster is not being managed",
            layout.dir().display()
        ));
    }
    Ok(seen)
}

/// Like [`observe_cluster`], but does not print a note if `up` is not running.
pub(super) async fn observe_silently(layout: &Layout) -> Result<(KvCluster, u16), Failure> {
    let (mut cluster, spec) =
        admit::load_cluster(layout)?.ok_or_else(|| LayoutError::NoCluster(layout.dir().to_owned()))?;
    let spec = cluster.sized().validate().unwrap_or(spec);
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
        let inventory = observe_processes(layout, &identity.uid.0, &identity.name, &settings);
        let dialer = Dialer::of(tls::state(layout, &identity.name)?.as_ref());
        let mut proxy = None;
        if cluster.spec.local_proxy().is_some() {
            // Other users can read the status but not the password.
            let password = proxy::password(layout).ok().flatten().unwrap_or_default();
            proxy = Some(
                observe_proxies(&proxy::sight(layout, &identity.name, base_port), &password, &dialer).await,
            );
        }
        let mut observed = observe_once(dialer, &identity, &inventory).await;
        if holder.is_none() {
            give_up_on_silent(&mut observed, spec.failover.down_after_ms);
        }
        let known =
            written.iter().flat_map(|file| &file.status.shards).filter(|shard| shard.master.is_some());
        let founded = known.map(|shard| shard.index).filter(|_| holder.is_none()).collect();
        let memory = Memory { founded, ..Memory::default() };
        let plan = kv_plan::plan_cluster(&spec, &observed);
        let problem = not_running(layout, &inventory);
        let mut diagnostics = Diagnostics { problems: problem.as_slice().to_vec(), ..Diagnostics::default() };
        if holder.is_some() && is_full(layout) {
            diagnostics.step_errors = vote_errors(layout, &plan);
        }
        diagnostics.unattended =
            problem.map(|problem| problem.message).or_else(|| holder.is_none().then(|| unattended(layout)));
        let mut nodes = assess(&spec, &observed, &plan, &memory, &diagnostics);
        // Only the engine knows the progress of a restore. The planner would mistake the restore for a
        // migration from `spec.source`.
        let restored =
            written.iter().flat_map(|file| &file.status.conditions).find(|one| one.type_ == RESTORED);
        nodes.adopting.take_if(|_| restored.is_some());
        let generation = cluster.metadata.generation.unwrap_or_default();
        let failovers = layout.load_failovers()?;
        let before = written.as_ref().and_then(|file| file.status.target_shards);
        let shards = before.unwrap_or(spec.shards);
        let update = StatusReport {
            generation,
            conditions: nodes.conditions(),
            overview: nodes.overview,
            shards,
            failovers,
            proxy,
            ..StatusReport::default()
        };
        let before = written.as_ref().map(|file| &file.status);
        let mut status = build_status(&cluster, before, &update, admit::now());
        status.conditions.extend(restored.cloned());
        Some(status)
    };
    Ok((cluster, base_port))
}

/// Whether the stored status was written by the running `up`, which cannot write it if the disk is full.
fn is_reported(layout: &Layout) -> bool {
    layout.load_status().ok().flatten().is_some_and(|file| Some(file.pid) == layout.lock_holder())
}

/// Whether the disk holding the cluster directory is too full for `up` to write its files.
fn is_full(layout: &Layout) -> bool {
    const NEEDED: u64 = 64 * 1024;
    rustix::fs::statvfs(layout.dir()).is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < NEEDED)
}

/// Returns an error for each shard whose next step needs the operator's vote, which cannot be persisted while
/// the disk is full.
fn vote_errors(layout: &Layout, plan: &Plan) -> BTreeMap<u16, String> {
    let error = format!(
        "the operator cannot store its vote; free space on the disk that holds {}",
        quoted_path(layout.dir())
    );
    let blocked = plan.shards.iter().filter(|shard| shard.needs_vote && matches!(shard.step, Step::Do(..)));
    blocked.map(|shard| (shard.index, error.clone())).collect()
}

/// Treats unresponsive nodes as down. A single probe cannot tell how long they have been unresponsive, but
/// without `up` they cannot have just been started.
fn give_up_on_silent(observed: &mut Observed, down_after_ms: u64) {
    let nodes = observed.shards.iter_mut().flat_map(|shard| &mut shard.nodes);
    for node in nodes.filter(|node| node.report.is_none()) {
        node.silent_ms = node.silent_ms.max(down_after_ms);
        // The probe and the observation time out together, so the probe may not have recorded a cause.
        node.site.trouble.get_or_insert(Trouble::Stuck);
    }
}

/// Returns advice for the user when no `up` process is managing the cluster.
fn unattended(layout: &Layout) -> String {
    format!(
        "the cluster will not be repaired or updated until you run `kv-operator local up --dir {}`",
        quoted_path(layout.dir())
    )
}

/// Returns a problem if none of the cluster's nodes are running.
fn not_running(layout: &Layout, inventory: &Inventory) -> Option<Problem> {
    let runs = inventory.nodes.iter().any(|node| node.presence != Presence::Exited);
    let message = format!(
        "no nodes are running; start them with `kv-operator local up --dir {}`",
        quoted_path(layout.dir())
    );
    (!runs).then(|| Problem { reason: "NotRunning".to_owned(), message })
}
