//! Lets a shard that has lost its volumes start empty, for `kubectl kv start-empty` and `kv-operator local start-empty`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tokio::time::{Instant, sleep};

use super::Failure;
use super::annotated::{Annotated, shards, why};
use crate::api::{NodeHealth, ShardStatus};
use crate::consent::{self, EmptyNodes};

/// The arguments of `start-empty`, with which a user confirms the data loss.
#[derive(Debug, Parser)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct StartEmpty {
    /// Index of the shard.
    #[arg(long)]
    shard: u16,
    /// Seconds to wait for the shard to get a master. The confirmation stays in effect after a timeout.
    #[arg(long, default_value_t = 60)]
    timeout: u32,
}

/// How often to check whether the shard has started.
const PERIOD: Duration = Duration::from_millis(200);

/// How long to wait for nodes that have just started.
const STARTING: Duration = Duration::from_secs(5);

impl StartEmpty {
    /// Records the confirmation and waits until the shard has a master. Fails if the shard is not waiting for
    /// confirmation.
    pub(super) async fn run(&self, place: &impl Annotated) -> Result<ExitCode, Failure> {
        let index = self.shard;
        let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
        let nodes = self.empty_nodes(place).await?;
        place.annotate(&consent::annotation(index), Some(&nodes.consent())).await?;
        loop {
            let cluster = place.read().await?;
            if shards(&cluster).any(|shard| shard.index == index && serves(shard)) {
                super::print(&format!("shard {index} has started empty"))?;
                return Ok(ExitCode::SUCCESS);
            }
            if Instant::now() > deadline {
                let (seconds, why) = (self.timeout, why(&cluster));
                return Err(format!(
                    "your confirmation is recorded, but shard {index} has no master after {seconds} s: \
                     {why}"
                )
                .into());
            }
            sleep(PERIOD).await;
        }
    }

    /// Returns the nodes that are waiting for confirmation. Retries briefly while the shard has no master,
    /// because they may still be starting.
    async fn empty_nodes(&self, place: &impl Annotated) -> Result<EmptyNodes, Failure> {
        let (index, deadline) = (self.shard, Instant::now() + STARTING);
        loop {
            let cluster = place.read().await?;
            let shard = shards(&cluster).find(|shard| shard.index == index);
            if let Some(nodes) = shard.and_then(EmptyNodes::of) {
                return Ok(nodes);
            }
            if shard.is_none() && index >= cluster.spec.shards {
                return Err(format!("there is no shard {index}").into());
            }
            if shard.is_some_and(serves) || Instant::now() > deadline {
                let only = "a shard can only start empty if all of its nodes respond and none has its data";
                return Err(format!("shard {index} was not changed: {only}").into());
            }
            sleep(PERIOD).await;
        }
    }
}

fn serves(shard: &ShardStatus) -> bool {
    shard
        .nodes
        .iter()
        .any(|node| node.state == NodeHealth::Ready && Some(&node.name) == shard.master.as_ref())
}
