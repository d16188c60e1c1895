//! A local cluster with tiering. Each node is moved into a cgroup as soon as the operator reports its PID.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::load::Target;
use crate::cluster::local::Local;
use crate::cluster::{Cluster, Error, POLL, Result, patient_manifest};
use crate::peer::container::Container;
use crate::peer::process;
use crate::scenario::Size;

/// The node that gets the data.
pub(super) const FIRST: &str = "bench-0-0";
pub(super) const ONE_NODE: Size = Size { shards: 1, nodes: 1 };

/// How long a step may take.
pub(super) const WITHIN: Duration = Duration::from_secs(1800);

pub(super) struct Tiered {
    pub local: Local,
    /// Each node's `maxmemory`, in bytes.
    pub memory: usize,
    containers: BTreeMap<String, (u32, Container)>,
}

fn spec(memory: usize, size: Size) -> Value {
    let storage =
        json!({"volume": {"size": (40 * memory).to_string(), "retention": "Delete"}, "tiering": {}});
    let rest = json!({"storage": storage, "config": {"maxmemory": memory.to_string()}});
    patient_manifest("bench", size.shards, size.nodes - 1, &rest)
}

impl Tiered {
    pub(super) async fn start(memory: usize) -> Result<Self> {
        let local = Local::up(&spec(memory, ONE_NODE)).await?;
        let mut tiered = Self { local, memory, containers: BTreeMap::new() };
        tiered.settle(ONE_NODE).await?;
        Ok(tiered)
    }

    /// Resizes the cluster and waits for it to converge.
    pub(super) async fn resize(&mut self, size: Size) -> Result<()> {
        self.local.apply(&spec(self.memory, size)).await?;
        self.settle(size).await
    }

    async fn settle(&mut self, size: Size) -> Result<()> {
        let began = Instant::now();
        loop {
            // The operator may not have started yet.
            if let Ok(view) = self.local.view().await {
                self.contain().await?;
                if view.settled(size.shards, size.nodes) {
                    return Ok(());
                }
            }
            if began.elapsed() > WITHIN {
                let (what, last) = (format!("a cluster of {size:?}"), self.local.log());
                return Err(Error::TooLate { what, waited_s: WITHIN.as_secs(), last });
            }
            tokio::time::sleep(5 * POLL).await;
        }
    }

    /// Moves newly started node processes into their cgroups.
    pub(super) async fn contain(&mut self) -> Result<()> {
        for found in self.local.processes().await?.into_iter().filter(|found| found.pid > 1) {
            let pid = found.pid.unsigned_abs();
            match self.containers.get_mut(&found.node) {
                Some((known, _)) if *known == pid => {}
                Some((known, container)) => {
                    container.add(pid)?;
                    *known = pid;
                }
                None => {
                    let container = Container::around(pid, self.memory + self.memory / 4)?;
                    self.containers.insert(found.node, (pid, container));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn target(&self) -> Result<Target> {
        let found = self.local.process(FIRST).await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, found.port));
        Ok(Target { address, pid: found.pid.unsigned_abs() })
    }

    /// Each node's peak RSS since the last call, relative to `maxmemory`.
    pub(super) async fn take_peaks(&self) -> Result<Vec<f64>> {
        let peak = |pid: i32| Ok(process::take_peak_rss(pid.unsigned_abs())? / self.memory as f64);
        self.local.processes().await?.iter().map(|found| peak(found.pid)).collect()
    }
}
