//! A local single-shard cluster in a sandbox, accessed through its Sentinel ports.

use serde_json::{Value, json};

use super::World;
use super::writer::MASTER;
use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Result, manifest};
use crate::sandbox::{Host, Sandbox};
use crate::scenario::{self, Size};

/// The cluster, stopped on drop.
pub struct Ours {
    /// The operator and the nodes.
    pub local: Local,
    size: Size,
    /// The nodes' Sentinel addresses.
    pub sentinels: Vec<String>,
}

impl Ours {
    /// Starts the cluster, with the extra spec fields in `more`. If `KV_TEST_TLS` is set, all connections except those of
    /// clients use TLS.
    ///
    /// # Errors
    /// If the cluster does not become ready.
    pub async fn start(sandbox: &Sandbox, replicas: usize, more: &Value) -> Result<Self> {
        let mut more = more.clone();
        if let Some(spec) = more.as_object_mut().filter(|_| std::env::var_os("KV_TEST_TLS").is_some()) {
            spec.insert("tls".into(), json!({"plaintext": "Allow"}));
        }
        let local = Local::up_sandboxed(&manifest(MASTER, 1, replicas, &more), sandbox)?;
        let size = Size { shards: 1, nodes: replicas + 1 };
        scenario::settled(&local, size).await?;
        let processes = local.processes().await?;
        let sentinels = processes.iter().map(|one| format!("127.0.0.1:{}", one.sentinel_port)).collect();
        Ok(Self { local, size, sentinels })
    }

    /// Waits until the cluster has converged. Returns the nodes' names and hosts with the master first, and a direct
    /// replica second.
    ///
    /// # Errors
    /// On timeout.
    pub async fn nodes(&self) -> Result<Vec<(String, Host)>> {
        let view = scenario::settled(&self.local, self.size).await?;
        let (master, parents) = (view.master(0), view.parents());
        let mut processes = self.local.processes().await?;
        processes.sort_by_key(|one| (Some(&*one.node) != master, parents.get(&*one.node).copied() != master));
        Ok(processes.iter().map(|one| (one.node.clone(), one.host())).collect())
    }
}

impl World for Ours {
    fn sentinels(&self) -> Vec<String> {
        self.sentinels.clone()
    }

    async fn settled(&mut self) -> Result<Vec<Host>> {
        Ok(self.nodes().await?.into_iter().map(|(_, host)| host).collect())
    }

    /// The operator does this.
    fn restart_exited(&mut self) -> Result<()> {
        Ok(())
    }

    async fn complaint(&self, _: &Host) -> String {
        super::poll(async || complaint(&self.local.view().await.ok()?)).await
    }
}

impl Drop for Ours {
    fn drop(&mut self) {
        // A graceful stop could wait for a node that a fault has broken.
        self.local.kill_all();
    }
}

/// The condition, node state or failover record that shows a problem in a cluster that has had no earlier failover.
fn complaint(view: &View) -> Option<String> {
    let mut conditions = [("Ready", "False"), ("Degraded", "True")]
        .into_iter()
        .filter_map(|(kind, status)| view.condition(kind).filter(|condition| condition.status == status));
    let condition =
        conditions.next().map(|it| format!("{}={} {}: {}", it.kind, it.status, it.reason, it.message));
    let node =
        || view.nodes().find(|node| node.state != "Ready").map(|it| format!("{} is {}", it.name, it.state));
    condition
        .or_else(node)
        .or_else(|| view.status.failovers.first().map(|it| format!("failover: {}", it.reason)))
}
