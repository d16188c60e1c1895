//! The local backend for `dashboard`, which shows the clusters on this host.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kv_engine::quote::quoted_path;
use kv_local::layout::{Layout, LayoutError};
use kv_local::{admit, proxy};
use kv_types::digest::digest;
use rustix::fs::{Access, access};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep};

use super::backup::LocalArchive;
use super::output::all_processes;
use super::processes::proxy_process;
use super::reach::Folder;
use super::status::observe_silently;
use super::{desired, list, needs_up};
use crate::Failure;
use crate::backup::Archive;
use crate::dashboard::{Backend, Board, Change, Denials, Process, Seen};
use crate::reach::{Node, Reach};

/// Interval for checking a cluster directory for a new status or spec.
const PERIOD: Duration = Duration::from_millis(100);

/// Interval for discovering other clusters, and for refreshing a cluster whose files have not changed.
const SELDOM: Duration = Duration::from_secs(2);

/// The directories of all discovered clusters, keyed by ID.
pub(super) struct Machine {
    folders: RefCell<BTreeMap<String, Layout>>,
}

fn id(layout: &Layout) -> String {
    let folder = layout.dir().canonicalize().unwrap_or_else(|_| layout.dir().to_owned());
    digest(folder.as_os_str().as_bytes())
}

impl Machine {
    /// Creates the backend. Also returns the ID of the cluster in `layout`, if there is one.
    pub(super) fn of(layout: Layout) -> Result<(Self, Option<String>), Failure> {
        let own = admit::load_cluster(&layout)?.map(|_| id(&layout));
        let folders = own.iter().map(|id| (id.clone(), layout.clone())).collect();
        Ok((Self { folders: RefCell::new(folders) }, own))
    }

    fn layout(&self, seen: &Seen) -> Layout {
        let folders = self.folders.borrow();
        let known = folders.values().find(|layout| layout.dir().to_string_lossy() == seen.place);
        known.cloned().unwrap_or_else(|| Layout::new(seen.place.as_ref()))
    }
}

/// Keeps a cluster's dashboard entry up to date until the cluster is removed from its directory.
async fn follow(id: String, layout: Layout, board: &watch::Sender<Board>) -> String {
    let stamps = || {
        [layout.cluster(), layout.status()].map(|file| file.metadata().and_then(|file| file.modified()).ok())
    };
    loop {
        let before = stamps();
        let seen = match observe(&layout).await {
            Ok(seen) => Some(seen),
            Err(_) if !layout.cluster().exists() => None,
            Err(why) => last(board, &id).map(|mut last| {
                last.cluster.status.iter_mut().for_each(|status| status.state = None);
                Seen { caveats: vec![format!("the status is stale: {why}")], ..last }
            }),
        };
        board.send_if_modified(|board| {
            let is_first = board.clusters.is_none();
            let clusters = board.clusters.get_or_insert_default();
            let old = match &seen {
                Some(seen) => clusters.insert(id.clone(), Arc::new(seen.clone())),
                None => clusters.remove(&id),
            };
            is_first || old.as_deref() != seen.as_ref()
        });
        if !layout.cluster().exists() && seen.is_none() {
            return id;
        }
        let observed_at = Instant::now();
        while stamps() == before && observed_at.elapsed() < SELDOM {
            sleep(PERIOD).await;
        }
        tokio::task::yield_now().await;
    }
}

fn last(board: &watch::Sender<Board>, id: &str) -> Option<Seen> {
    board.borrow().clusters.as_ref()?.get(id).map(|seen| Seen::clone(seen))
}

async fn observe(layout: &Layout) -> Result<Seen, Failure> {
    let (mut cluster, base_port) = observe_silently(layout).await?;
    let process = |name, port, pid: Option<i32>, is_proxy| Process {
        node: Node { name, ips: Vec::new(), port },
        is_proxy,
        details: json!({ "port": port, "pid": pid }),
    };
    let nodes = all_processes(layout, &cluster, base_port).into_iter().filter(|row| row.port != 0);
    let mut processes: Vec<_> = nodes.map(|row| process(row.node, row.port, row.pid, false)).collect();
    let name = proxy::name(cluster.metadata.name.as_deref().unwrap_or_default());
    processes
        .extend(proxy_process(layout, base_port).map(|row| process(name, row.port, Some(row.pid), true)));
    let caveat = match layout.lock_holder() {
        None => Some(format!(
            "no operator is running, so the cluster is not being repaired or updated; start one with \
             `kv-operator local up --dir {}`",
            quoted_path(layout.dir())
        )),
        Some(pid) if is_stopped(pid) => {
            cluster.status.iter_mut().for_each(|status| status.state = None);
            Some(format!(
                "the operator's process is stopped, so the status is stale; resume it with `kill -CONT \
                 {pid}`"
            ))
        }
        Some(_) => None,
    };
    let place = layout.dir().to_string_lossy().into_owned();
    Ok(Seen { place, cluster, caveats: Vec::from_iter(caveat), hidden: Vec::new(), processes })
}

/// Whether a process is suspended, for example by Ctrl-Z. A suspended process still holds its lock.
fn is_stopped(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(['T', 't']))
}

impl Backend for Machine {
    fn title(&self) -> String {
        "This machine".to_owned()
    }

    async fn watch(&self, board: watch::Sender<Board>) {
        let own = self.folders.borrow().clone();
        let mut followed: FuturesUnordered<_> =
            own.into_iter().map(|(id, layout)| follow(id, layout, &board)).collect();
        let mut search = interval(SELDOM);
        loop {
            tokio::select! {
                Some(gone) = followed.next() => drop(self.folders.borrow_mut().remove(&gone)),
                _ = search.tick() => {
                    for layout in list::running().keys().map(|folder| Layout::new(folder)) {
                        let id = id(&layout);
                        if !self.folders.borrow().contains_key(&id) {
                            self.folders.borrow_mut().insert(id.clone(), layout.clone());
                            followed.push(follow(id, layout, &board));
                        }
                    }
                    if followed.is_empty() {
                        board.send_if_modified(|board| board.clusters.replace(BTreeMap::new()).is_none());
                    }
                }
            }
        }
    }

    async fn denials(&self, seen: &Seen) -> Denials {
        let layout = self.layout(seen);
        let change = access(layout.dir(), Access::WRITE_OK)
            .err()
            .map(|_| format!("you are not allowed to write to {}", seen.place));
        Denials { backup: change.clone(), change, nodes: None }
    }

    fn reach(&self, seen: &Seen) -> Result<impl Reach, Failure> {
        Folder::of(self.layout(seen))
    }

    async fn archive(&self, seen: &Seen) -> Result<impl Archive, Failure> {
        LocalArchive::of(&self.layout(seen))
    }

    fn command(&self, seen: &Seen, change: &Change) -> String {
        let local = format!("kv-operator local --dir {}", quoted_path(self.layout(seen).dir()));
        let option = |name: &str, value: Option<u16>| {
            value.map_or_else(String::new, |value| format!(" --{name} {value}"))
        };
        match change {
            Change::Scale { shards, replicas } => {
                format!("{local} scale{}{}", option("shards", *shards), option("replicas", *replicas))
            }
            Change::PauseMoves { paused } => {
                format!("{local} apply -f FILE  # with spec.rebalance.paused: {paused}")
            }
            Change::Switchover { shard, to } => {
                format!("{local} switchover --shard {shard} --to {}", to.as_deref().unwrap_or_default())
            }
            Change::CancelSwitchover { shard } => {
                format!(
                    "# remove the annotation {} from {}",
                    kv_api::annotations::switchover_request::annotation(*shard),
                    self.layout(seen).cluster().display()
                )
            }
            Change::Backup { name } => format!("{local} backup {}", name.as_deref().unwrap_or_default()),
        }
    }

    async fn check(&self, seen: &Seen, change: &Change) -> Result<(), Failure> {
        if let Some(why) = self.denials(seen).await.change {
            return Err(why.into());
        }
        if matches!(change, Change::Switchover { .. }) { needs_up(&self.layout(seen)) } else { Ok(()) }
    }

    async fn apply(&self, seen: &Seen, change: &Change) -> Result<(), Failure> {
        self.check(seen, change).await?;
        let layout = self.layout(seen);
        let (cluster, _) =
            admit::load_cluster(&layout)?.ok_or_else(|| LayoutError::NoCluster(layout.dir().to_owned()))?;
        change.check_same(&seen.cluster.metadata, &cluster.metadata)?;
        match change {
            Change::Switchover { shard, to } => {
                Ok(admit::request_switchover(&layout, *shard, to.as_deref())?)
            }
            Change::CancelSwitchover { shard } => Ok(admit::request_switchover(&layout, *shard, None)?),
            change => desired::admit_changed(&layout, change.applied_to(cluster)),
        }
    }
}
