//! Upgrades a cluster that an earlier release has created, so that rounds run with mixed versions.

use super::{Feature, LIMITS, Plan, Result, Round, Trial};
use crate::cluster::Programs;
use crate::swarm::client::{Client, Route};
use crate::swarm::failure::{Failure, eventually, pending};

/// Whether a round can run before all nodes are upgraded. Slots do not migrate between versions, and earlier
/// releases lack some operations or can be OOM-killed when they are full.
pub(super) fn allows_mixed_versions(plan: &Plan, round: Round) -> bool {
    use Feature::*;
    // A 0.2.0 master copies a whole slot in memory to send it to another active-active site.
    let copies_huge_key = round.change == Some(ActiveActive) && plan.features.contains(&HugeKey);
    !round.fills
        && !copies_huge_key
        && round.fault != Some(Flush)
        && !matches!(round.change, Some(Resharding | Autoscaling | Regrouping | StorageChange))
}

impl Trial<'_> {
    /// Upgrades the operator and one node of each shard. Any process that restarts later is also upgraded.
    pub(super) async fn begin_upgrade(&mut self) -> Result<()> {
        self.note("upgrading the operator and one node of each shard");
        let old = self.main.endpoint.status_writer()?;
        self.main.local.kill_operator().await?;
        self.containers.install(&Programs::find()?, LIMITS)?;
        self.main.start_operator(old).await?;
        for shard in self.main.settled().await?.status.shards {
            let index = (self.plan.seed as usize + usize::from(shard.index)) % shard.nodes.len();
            self.restart(shard.nodes.get(index).map(|node| node.name.as_str())).await?;
        }
        if self.old_nodes().await? == 0 {
            return Err(Failure::Condition("no node runs the earlier release".into()));
        }
        self.is_upgrading = true;
        Ok(())
    }

    /// Restarts all nodes and the proxy if an upgrade is in progress.
    pub(super) async fn finish_upgrade(&mut self) -> Result<()> {
        if !std::mem::take(&mut self.is_upgrading) {
            return Ok(());
        }
        self.note("finishing the upgrade");
        self.restart(None).await?;
        eventually("upgraded nodes", async || match self.old_nodes().await? {
            0 => Ok(()),
            count => Err(pending(format!("{count} nodes run the earlier release"))),
        })
        .await?;
        self.verify().await
    }

    async fn restart(&self, node: Option<&str>) -> Result<()> {
        let arguments: Vec<_> = ["restart", "--wait"].into_iter().chain(node).collect();
        let restart = async {
            self.main.local.cli(&arguments).await?;
            self.main.settled().await
        };
        self.workload.during(&self.endpoints(), self.peer.is_none(), restart).await.map(drop)
    }

    async fn old_nodes(&self) -> Result<usize> {
        let (mut client, mut count) = (Client::new(&self.main.endpoint, Route::Masters), 0);
        for node in self.main.settled().await?.nodes() {
            let port = self.main.endpoint.port(&node.name)?;
            let info: String =
                eventually("INFO", async || client.query(port, 0, &["INFO", "server"]).await).await?;
            count += usize::from(!info.contains(&format!("kv_version:{}\r", kv_types::VERSION)));
        }
        Ok(count)
    }
}
