//! Lets a shard that has lost its volumes start empty, for `kubectl kv start-empty` and `kv-operator local start-empty`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kv_archive::PartialTime;
use tokio::time::{Instant, sleep};

use super::annotated::{Annotated, shards, why};
use super::{Failure, restore};
use crate::api::{NodeHealth, ShardStatus};
use crate::consent::{self, EmptyNodes};
use crate::partial_restore::{Action, Phase, Request, Subject};
use crate::provider::backup::PROGRAM;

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
        if let Some(outcome) = self.after_restore(place).await? {
            return Ok(outcome);
        }
        let nodes = self.empty_nodes(place).await?;
        place.annotate(&consent::annotation(index), Some(&nodes.consent())).await?;
        loop {
            let cluster = place.read().await?;
            // During a scale-in, the shard can start and be removed between two checks.
            let shard = shards(&cluster).find(|shard| shard.index == index);
            if shard.map_or(index >= cluster.counts().0, serves) {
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

    /// Handles a shard that still replicates from `kv-backup` because its restore did not finish. Such a shard starts
    /// empty by loading an empty snapshot. Returns `None` for other shards.
    async fn after_restore(&self, place: &impl Annotated) -> Result<Option<ExitCode>, Failure> {
        let (index, cluster) = (self.shard, place.read().await?);
        let running = cluster.metadata.annotations.as_ref().and_then(Request::under_way);
        if running.is_some_and(|request| request.subject == Subject::Shard(index)) {
            return Err(format!("shard {index} is being restored; run `restore --cancel` first").into());
        }
        let is_abandoned = |shard: &ShardStatus| {
            shard.index == index && shard.source.as_ref().is_some_and(|source| source.address == PROGRAM)
        };
        if !shards(&cluster).any(is_abandoned) {
            return Ok(None);
        }
        let request =
            restore::submit(place, Subject::EmptyShard(index), PartialTime::Latest, Action::Confirm).await?;
        let status = restore::outcome(place, &request).await?;
        if status.phase != Phase::Finished {
            return Err(status.message.into());
        }
        super::print(&format!("shard {index} has started empty"))?;
        Ok(Some(ExitCode::SUCCESS))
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
            if shard.is_none() && index >= cluster.counts().0 {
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
