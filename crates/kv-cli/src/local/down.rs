//! `kv-operator local down`.

use std::process::ExitCode;
use std::time::Duration;

use futures::future::join_all;
use kv_local::layout::{Layout, LayoutError};
use kv_local::process::{Process, Record};
use kv_local::{admit, stop_at_once, stop_processes, stop_proxy};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::Failure;
use super::output::loses_data;
use crate::print;

/// How long `up` may take to stop its nodes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Stops the cluster through `up` if it is running, otherwise by stopping each node.
///
/// # Errors
/// Fails if the cluster does not stop.
pub async fn down(layout: &Layout, purge: bool) -> Result<ExitCode, Failure> {
    if runs_without_folder(layout) || !layout.cluster().exists() && layout.node_names()?.is_empty() {
        deleted(layout).await?;
        if !purge {
            return Ok(ExitCode::SUCCESS);
        }
    }
    // Processes are recorded separately, so a cluster can be stopped even if its manifest is corrupt or
    // missing.
    let cluster = admit::load_cluster(layout).ok().flatten().map(|(cluster, _)| cluster);
    let runs = layout.lock_holder().is_some();
    end(|| layout.lock_holder()).await?;
    let lock = layout.lock()?;
    let uid = cluster.as_ref().and_then(|cluster| cluster.metadata.uid.clone()).unwrap_or_default();
    let stopped = stop_processes(layout, &uid).await?;
    if stopped > 0 {
        print(&format!("stopped {stopped} nodes that were running without `up`"))?;
    }
    if runs {
        let name = cluster.as_ref().and_then(|cluster| cluster.metadata.name.as_deref());
        print(&format!("{} is stopped", name.unwrap_or("the cluster")))?;
    }
    if let Some(text) = cluster.as_ref().and_then(loses_data).filter(|_| runs || stopped > 0) {
        print(&text)?;
    }
    if purge {
        layout.purge()?;
        print(&format!("removed the cluster's data from {}", layout.dir().display()))?;
    }
    drop(lock);
    Ok(ExitCode::SUCCESS)
}

/// Stops the processes of a cluster whose directory was deleted.
async fn deleted(layout: &Layout) -> Result<(), Failure> {
    let (found, runs) = (strays(layout).count(), runs_without_folder(layout));
    end(|| Record::operators(layout.dir()).next().map(|record| record.pid)).await?;
    stop_proxy(layout).await;
    let left: Vec<_> = strays(layout).filter_map(Process::adopt).collect();
    join_all(left.into_iter().map(stop_at_once)).await;
    if found == 0 && !runs {
        return Err(LayoutError::NoCluster(layout.dir().to_owned()).into());
    }
    Ok(print(&format!("stopped {found} nodes whose directory was deleted"))?)
}

/// Whether a cluster is still running although its directory was deleted. The directory's contents are no
/// indication, because `up` recreates some of them.
pub(super) fn runs_without_folder(layout: &Layout) -> bool {
    let is_on_record = |node: Record| {
        let name = node.dir().and_then(|data| Some(data.parent()?.file_name()?.to_str()?.to_owned()));
        name.is_some_and(|name| layout.process(&name).exists())
    };
    Record::operators(layout.dir()).any(|up| up.has_lost_its_lock())
        || !layout.cluster().exists() && !strays(layout).all(is_on_record)
}

/// Returns the running nodes that were started from this directory, even if it has been deleted.
fn strays(layout: &Layout) -> impl Iterator<Item = Record> {
    let folder = layout.dir().join("nodes");
    Record::nodes().filter(move |record| record.dir().is_some_and(|dir| dir.starts_with(&folder)))
}

/// Signals `up` to stop its nodes, and waits for it to exit.
async fn end(running: impl Fn() -> Option<i32>) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    while let Some(pid) = running() {
        // The process is still running, so its PID cannot have been reused.
        if Pid::from_raw(pid).map(|pid| kill_process(pid, Signal::TERM)) == Some(Err(Errno::PERM)) {
            let text = format!("`up` (process {pid}) belongs to another user; stop it as that user");
            return Err(text.into());
        }
        if Instant::now() > deadline {
            return Err(format!("`up` (process {pid}) did not stop within {TIMEOUT:?}").into());
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
