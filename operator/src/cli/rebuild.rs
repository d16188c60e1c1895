//! Gives one node an empty volume, for `kubectl kv rebuild` and `kv-operator local rebuild`: has a master switch over, asks the
//! operator, and waits until the node is in sync.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::time::{Instant, sleep};

use super::annotated::{Annotated, shards, value, why};
use super::switchover::{Place, Switchover};
use super::{Failure, print};
use crate::crd::{self, KvCluster, NodeHealth, NodeStatus, ShardStatus};
use crate::rebuild::{self, REFUSED, Refusal};

/// A node that is to get an empty volume.
#[derive(Debug, Parser)]
#[group(skip)] // clap would name the group as the subcommand that these are part of.
pub(super) struct Rebuild {
    /// Name of the node, such as shop-0-1.
    pub node: String,
    /// Seconds to wait until the node is in sync. It goes on copying after that.
    #[arg(long, default_value_t = 600)]
    timeout: u32,
}

/// How often to look at the status.
const PERIOD: Duration = Duration::from_millis(200);

/// How long a switchover may take, and the operator to take the request.
const PROMPT: Duration = Duration::from_secs(30);

impl Rebuild {
    /// Fails if the shard cannot do without the node, or if it takes too long.
    pub(super) async fn run(&self, place: &(impl Annotated + Place)) -> Result<ExitCode, Failure> {
        let mut cluster = place.read().await?;
        let (index, old_id) = {
            let (shard, node) = self.check(&cluster)?;
            (shard.index, node.id.clone())
        };
        let name = rebuild::annotation(index);
        if let Some(other) =
            value(&cluster, &name).filter(|other| !other.starts_with(REFUSED) && *other != self.node)
        {
            return Err(self.refused(&format!("{other} of the same shard is to be rebuilt first")));
        }
        if shards(&cluster).any(|shard| shard.master.as_ref() == Some(&self.node)) {
            Switchover::to_any(index, PROMPT).run(place).await?;
            // The other replicas need a moment to follow the new master.
            let deadline = Instant::now() + PROMPT;
            cluster = place.read().await?;
            while self.check(&cluster).is_err() && Instant::now() < deadline {
                sleep(PERIOD).await;
                cluster = place.read().await?;
            }
        }
        place.annotate(&name, Some(&self.node)).await?;
        self.wait(place, &name, old_id).await
    }

    fn find<'a>(&self, cluster: &'a KvCluster) -> Option<(&'a ShardStatus, &'a NodeStatus)> {
        shards(cluster)
            .find_map(|shard| Some((shard, shard.nodes.iter().find(|node| node.name == self.node)?)))
    }

    /// Checks by the status what the operator checks again by the nodes' reports.
    fn check<'a>(&self, cluster: &'a KvCluster) -> Result<(&'a ShardStatus, &'a NodeStatus), Failure> {
        if cluster.status.as_ref().is_some_and(crd::KvClusterStatus::is_hibernated) {
            return Err(self.refused(&super::IS_HIBERNATED));
        }
        let (shard, node) = self.find(cluster).ok_or_else(|| self.refused(&Refusal::NoNode))?;
        let spec = cluster.to_core().map_err(|fields| self.refused(&crd::describe(&fields)))?;
        rebuild::check(shard, spec.acknowledge, &self.node).map_err(|refusal| self.refused(&refusal))?;
        Ok((shard, node))
    }

    fn refused(&self, why: &impl std::fmt::Display) -> Failure {
        format!("{} is not rebuilt: {why}", self.node).into()
    }

    /// Waits until the request in the annotation `name` is carried out: a node with another id is in sync.
    async fn wait(
        &self,
        place: &impl Annotated,
        name: &str,
        old_id: Option<String>,
    ) -> Result<ExitCode, Failure> {
        let (began, node, mut is_taken) = (Instant::now(), &self.node, false);
        let timeout = Duration::from_secs(self.timeout.into());
        loop {
            let cluster = place.read().await?;
            let request = value(&cluster, name);
            if let Some(why) = request.and_then(|value| value.strip_prefix(REFUSED)) {
                place.annotate(name, None).await?;
                return Err(self.refused(&why));
            }
            if request == Some(node.as_str()) {
                if began.elapsed() > PROMPT {
                    place.annotate(name, None).await?;
                    return Err(
                        self.refused(&format!("the request was not taken in time: {}", why(&cluster)))
                    );
                }
            } else if self
                .find(&cluster)
                .is_some_and(|(_, now)| now.id != old_id && now.state == NodeHealth::Ready)
            {
                print(&format!("{node} is rebuilt, and in sync"))?;
                return Ok(ExitCode::SUCCESS);
            } else if began.elapsed() > timeout {
                return Err(
                    format!("{node} is not in sync after {} s: {}", self.timeout, why(&cluster)).into()
                );
            } else if !std::mem::replace(&mut is_taken, true) {
                print(&format!("{node} gets an empty volume, and copies its master"))?;
            }
            sleep(PERIOD).await;
        }
    }
}
