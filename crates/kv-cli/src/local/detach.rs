//! `kv-operator local up --detach`.

use std::process::{ExitCode, Stdio};
use std::time::Duration;

use kv_api::annotations::consent::VOLUMES_LOST;
use kv_api::archiving::PROGRAM;
use kv_api::{HAS_DATA, KvCluster, KvClusterStatus, NodeHealth, RESTORED, ShardStatus, State};
use kv_engine::quote::{quoted, quoted_path};
use kv_engine::{INITIAL_SYNC, RESTORE_FAILS};
use kv_local::files::create_dir;
use kv_local::layout::{Layout, LayoutError};
use kv_local::{admit, proxy};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use super::output::{all_processes, how_to_connect};
use super::{Failure, UpArgs};
use crate::{note, print};

/// How long to wait for the cluster to become ready.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// How long to wait for a running proxy to become ready once the cluster is ready.
const PROXY_WITHIN: Duration = Duration::from_secs(5);

/// How long a failing restore is tolerated, in case the spec or a Secret has just been corrected.
const RESTORE_FAILS_FOR: Duration = Duration::from_secs(8);

/// How often to check whether the cluster is ready.
const PERIOD: Duration = Duration::from_millis(100);

/// Starts `up` in the background and waits for the cluster to become ready. If it does not, the error
/// explains why.
pub(crate) async fn detach(layout: &Layout, args: &UpArgs) -> Result<ExitCode, Failure> {
    if let Some(pid) = layout.lock_holder() {
        return Err(locked(layout, pid));
    }
    create_dir(layout.dir())?;
    // Validate here so that manifest errors are reported immediately, not just in the log.
    args.admit_at_start(layout)?;
    layout.forget_status();
    let mut child = spawn(layout, args)?;
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    wait_for(layout, pid, || {
        let Some(status) = child.try_wait()? else { return Ok(()) };
        if let Some(pid) = layout.lock_holder() {
            // Another `up` won the race, so the last log lines belong to that process.
            return Err(locked(layout, pid));
        }
        let log = std::fs::read_to_string(layout.up_log()).unwrap_or_default();
        Err(format!("`up` exited ({status}): {}", log.lines().last().unwrap_or("no output")).into())
    })
    .await
}

/// Waits for the cluster managed by a running `up` to become ready. If it does not, the error explains why.
pub(crate) async fn wait(layout: &Layout) -> Result<ExitCode, Failure> {
    wait_for(layout, layout.lock_holder(), || match layout.lock_holder() {
        Some(_) => Ok(()),
        None => Err("`up` has exited".into()),
    })
    .await
}

/// Waits until the `up` with this PID reports that the cluster is ready. Gives up when `lives` returns an
/// error.
async fn wait_for(
    layout: &Layout,
    pid: Option<i32>,
    mut lives: impl FnMut() -> Result<(), Failure>,
) -> Result<ExitCode, Failure> {
    let mut deadline = Instant::now() + READY_WITHIN;
    let (mut proxy_deadline, mut restore) = (None, RestoreWatch::default());
    loop {
        lives()?;
        // Ignores the status of another `up` that was started at the same time.
        let status = layout.load_status()?.filter(|file| Some(file.pid) == pid).map(|file| file.status);
        let cluster = admit::load_cluster(layout)?.map(|(cluster, _)| cluster);
        let goal = cluster.as_ref().zip(status.as_ref());
        if let Some(text) = goal.and_then(|(cluster, status)| at_rest(cluster, status)) {
            print(&format!("{text}\nStop it with: {}", how_to_stop(layout)))?;
            return Ok(ExitCode::SUCCESS);
        }
        if let Some((cluster, is)) =
            goal.and_then(|(cluster, status)| Some((cluster, reached(cluster, status)?)))
        {
            let until = *proxy_deadline.get_or_insert_with(|| Instant::now() + PROXY_WITHIN);
            if status.as_ref().is_some_and(|status| awaits_proxy(layout, status)) && Instant::now() < until {
                sleep(PERIOD).await;
                continue;
            }
            let mut cluster = cluster.clone();
            cluster.status.clone_from(&status);
            let settings = layout.load_settings()?.unwrap_or_default();
            let rows = all_processes(layout, &cluster, settings.base_port);
            print(&how_to_connect(layout, &cluster, is, &rows, settings.bind))?;
            print(&format!("Stop it with: {}", how_to_stop(layout)))?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut conditions = status.iter().flat_map(|status| &status.conditions);
        if let Some(lost) = conditions.find(|condition| condition.reason == VOLUMES_LOST) {
            return Err(format!("{}; `up` is still running", lost.message).into());
        }
        if status.as_ref().map(|status| restore.goes_on(status)).transpose()? == Some(true) {
            deadline = Instant::now() + READY_WITHIN;
        }
        if Instant::now() > deadline {
            let why = status.map_or_else(|| "there is no status yet".into(), |status| why_not_ready(&status));
            let log = layout.up_log().display().to_string();
            return Err(
                format!("not ready after {READY_WITHIN:?}: {why}; `up` is still running, see {log}").into()
            );
        }
        sleep(PERIOD).await;
    }
}

/// Shows the progress of a restore, which may take longer than [`READY_WITHIN`].
#[derive(Default)]
struct RestoreWatch {
    reported: String,
    failing_since: Option<Instant>,
}

impl RestoreWatch {
    /// Whether a restore is in progress and healthy. Returns an error if the restore keeps failing.
    fn goes_on(&mut self, status: &KvClusterStatus) -> Result<bool, Failure> {
        let find = |kind: &str, value: &str| {
            status.conditions.iter().find(|one| one.type_ == kind && one.status == value)
        };
        let Some(restored) = find(RESTORED, "False") else { return Ok(false) };
        let degraded = find("Degraded", "True");
        let fails = degraded.is_some_and(|one| [RESTORE_FAILS, HAS_DATA].contains(&one.reason.as_str()));
        self.failing_since = fails.then_some(self.failing_since.unwrap_or_else(Instant::now));
        if self.failing_since.is_some_and(|since| since.elapsed() > RESTORE_FAILS_FOR) {
            return Err(format!("{}; `up` is still running", restored.message).into());
        }
        if !fails && self.reported != restored.message {
            note(&restored.message);
            self.reported.clone_from(&restored.message);
        }
        Ok(degraded.is_none())
    }
}

/// Whether the proxy is running but not ready yet.
fn awaits_proxy(layout: &Layout, status: &KvClusterStatus) -> bool {
    let mut proxies = status.proxy.iter().flat_map(|proxy| &proxy.instances);
    proxies.any(|proxy| !proxy.ready) && proxy::recorded(layout).is_some()
}

fn locked(layout: &Layout, pid: i32) -> Failure {
    LayoutError::Locked { dir: layout.dir().to_owned(), pid: pid.to_string() }.into()
}

/// Starts `up` in its own process group, so that Ctrl-C in the terminal does not reach it.
fn spawn(layout: &Layout, args: &UpArgs) -> Result<Child, Failure> {
    // Do not truncate the log: another `up` started at the same time may have written to it.
    let log = std::fs::File::options().create(true).append(true).open(layout.up_log())?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["local", "up", "--dir"]).arg(layout.dir());
    if let Some(port) = args.base_port {
        command.arg("--base-port").arg(port.to_string());
    }
    if let Some(bind) = args.bind {
        command.arg("--bind").arg(bind.to_string());
    }
    if let Some(binary) = &args.node_binary {
        command.arg("--node-binary").arg(std::path::absolute(binary)?);
    }
    if let Some(url) = &args.notify_url {
        // The URL may contain a secret, so keep it out of the arguments, which other users can see.
        command.env("KV_NOTIFY_URL", url);
    }
    command.env_remove("KV_PASSWORD"); // already stored in the cluster directory
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
    Ok(command.spawn()?)
}

/// Describes the steady state that the cluster has reached, or returns `None` while it is still converging.
pub(super) fn reached(cluster: &KvCluster, status: &KvClusterStatus) -> Option<&'static str> {
    if status.observed_generation != cluster.metadata.generation {
        return None;
    }
    let follows = |shard: &ShardStatus| {
        let follows =
            shard.source.as_ref().is_some_and(|source| source.following && source.address != PROGRAM);
        follows && shard.nodes.iter().all(|node| node.state == NodeHealth::Ready)
    };
    match status.state {
        Some(State::Ready) => Some("is ready"),
        // The primary site may be started next.
        _ if status.conditions.iter().any(|one| one.type_ == "Ready" && one.reason == INITIAL_SYNC) => {
            Some("is a standby, and will serve reads after its initial sync")
        }
        _ if status.shards.len() == usize::from(cluster.spec.shards) && status.shards.iter().all(follows) => {
            Some("is replicating from its source, and will accept writes once spec.source is removed")
        }
        _ => None,
    }
}

/// Explains why the cluster will not become ready, if it is hibernated or a pause is blocking changes.
pub(super) fn at_rest(cluster: &KvCluster, status: &KvClusterStatus) -> Option<String> {
    let phase = status.phase().filter(|_| status.observed_generation == cluster.metadata.generation)?;
    let find = |kind: &str| status.conditions.iter().find(|one| one.type_ == kind);
    // A pause does not stop existing nodes from becoming ready, but a cluster that was created paused has no
    // nodes.
    let has_nodes =
        status.shards.iter().flat_map(|shard| &shard.nodes).any(|node| node.state != NodeHealth::Down);
    let stays = find("Ready")?.reason == phase || !has_nodes;
    let name = cluster.metadata.name.as_deref().unwrap_or_default();
    find(phase).filter(|_| stays).map(|condition| format!("{name} is {phase}: {}", condition.message))
}

/// The command that stops the cluster.
fn how_to_stop(layout: &Layout) -> String {
    let program = std::env::args().next().unwrap_or_else(|| "kv-operator".to_owned());
    format!("{} local down --dir {}", quoted(&program), quoted_path(layout.dir()))
}

pub(super) fn why_not_ready(status: &KvClusterStatus) -> String {
    let is_notable =
        |kind: &str, status: &str| matches!((kind, status), ("Ready", "False") | ("Degraded", "True"));
    let conditions = status.conditions.iter().filter(|one| is_notable(&one.type_, &one.status));
    let texts: Vec<_> = conditions.map(|one| format!("{}: {}", one.type_, one.message)).collect();
    texts.join("; ")
}
