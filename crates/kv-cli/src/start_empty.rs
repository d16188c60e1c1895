//! Lets a shard that has lost its volumes, or a new cluster that has an earlier archive, start empty. Implements
//! `kubectl kv start-empty` and `kv-operator local start-empty`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kv_api::annotations::consent::{self, ARCHIVE_HAS_DATA, EmptyNodes};
use kv_api::annotations::partial_restore::{Action, Phase, Request, Subject};
use kv_api::archiving::PROGRAM;
use kv_api::{NodeHealth, ShardStatus};
use kv_archive::PartialTime;
use tokio::time::{Instant, sleep};

use super::annotated::{Annotated, shards, why};
use super::{Failure, restore};

/// The arguments of `start-empty`, with which a user confirms the data loss.
#[derive(Debug, Parser)]
#[group(skip)] // Otherwise clap would give the argument group the same name as the enclosing subcommand.
pub(super) struct StartEmpty {
    /// Index of the shard. Omit it for a new cluster that reports ArchiveHasData.
    #[arg(long)]
    shard: Option<u16>,
    /// Seconds to wait for a master. The confirmation stays in effect after a timeout.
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
        let Some(index) = self.shard else { return self.start_cluster(place).await };
        let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
        if let Some(outcome) = Self::after_restore(place, index).await? {
            return Ok(outcome);
        }
        let nodes = Self::empty_nodes(place, index).await?;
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

    /// Like [`Self::run`], for a new cluster that has an earlier archive.
    async fn start_cluster(&self, place: &impl Annotated) -> Result<ExitCode, Failure> {
        let (mut cluster, deadline) =
            (place.read().await?, Instant::now() + Duration::from_secs(self.timeout.into()));
        if !cluster
            .status
            .iter()
            .flat_map(|status| &status.conditions)
            .any(|it| it.reason == ARCHIVE_HAS_DATA)
        {
            return Err(format!(
                "the cluster was not changed, because it does not report {ARCHIVE_HAS_DATA}; for a shard that has \
                 lost its volumes, pass --shard"
            )
            .into());
        }
        place.annotate(consent::CLUSTER, cluster.metadata.uid.as_deref()).await?;
        while shards(&cluster).next().is_none() || !shards(&cluster).all(serves) {
            if Instant::now() > deadline {
                let (seconds, why) = (self.timeout, why(&cluster));
                return Err(format!(
                    "your confirmation is recorded, but the cluster has not started after {seconds} s: {why}"
                )
                .into());
            }
            sleep(PERIOD).await;
            cluster = place.read().await?;
        }
        super::print("the cluster has started empty")?;
        Ok(ExitCode::SUCCESS)
    }

    /// Handles a shard that still replicates from `kv-backup` because its restore did not finish. Such a shard starts
    /// empty by loading an empty snapshot. Returns `None` for other shards.
    async fn after_restore(place: &impl Annotated, index: u16) -> Result<Option<ExitCode>, Failure> {
        let cluster = place.read().await?;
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
    async fn empty_nodes(place: &impl Annotated, index: u16) -> Result<EmptyNodes, Failure> {
        let deadline = Instant::now() + STARTING;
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
