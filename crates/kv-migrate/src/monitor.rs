//! Flow control for one shard. A node applies whatever its source sends, so the stream is released only as far as the
//! master has memory, and only as fast as the replicas follow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_client::{Connection, Nodes, TIMEOUT};
use kv_protocol::control::{DataState, LinkState, NodeReport};
use kv_protocol::pulse::ReportExtension;
use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;
use kv_wire::Command;
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::feed::{Feed, Position};
use crate::session::Session;

/// The interval between polls while data is flowing, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// A generous estimate of the memory needed per byte of commands.
const EXPANSION: u64 = 4;

/// Part of a node's error message when it rejects a command in the stream.
const REJECTION: &str = "cannot be applied";

#[derive(Default)]
struct Probe {
    connection: Option<Connection>,
    retry_at: Option<Instant>,
}

impl Probe {
    /// Returns the node's report, and its free capacity in bytes.
    async fn query(&mut self, nodes: &Nodes, config: &ShardConfig, id: NodeId) -> Option<(NodeReport, u64)> {
        if id != config.master && self.retry_at.is_some_and(|at| Instant::now() < at) {
            return None;
        }
        let began = Instant::now();
        let outcome = self.request(nodes, config, id).await;
        // Waiting for an unresponsive replica must not take up most of the time.
        self.retry_at = outcome.is_err().then(|| Instant::now() + IDLE_INTERVAL + 4 * began.elapsed());
        outcome.ok()
    }

    async fn request(
        &mut self,
        nodes: &Nodes,
        config: &ShardConfig,
        id: NodeId,
    ) -> kv_client::Result<(NodeReport, u64)> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => nodes.connect(config, id).await?,
        };
        let reply = connection.call(&Command::new("KV REPORT"), TIMEOUT).await?;
        let json = reply.value().bytes();
        let report: NodeReport = connection.parse(json)?;
        self.connection = Some(connection);
        let free = |limit: u64, used| if limit == 0 { u64::MAX } else { limit.saturating_sub(used) };
        let for_keys = ReportExtension::read(json)
            .pinned
            .map_or(u64::MAX, |pinned| free(pinned.limit, pinned.slots.total()));
        let for_data = free(report.usage.max_bytes, report.usage.used_bytes);
        Ok((report, for_keys.min(for_data)))
    }
}

fn position(feed: &Feed, (master, free): &(NodeReport, u64), all: &[(NodeReport, u64)]) -> Position {
    let offset = |node: &NodeReport| {
        let streams = node.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming);
        (streams && node.data == DataState::Live && feed.has_id(node.replid.as_bytes()))
            .then_some(node.offset)
    };
    let Some(applied) = offset(master) else { return Position { replicated: 0, ..feed.position() } };
    let offsets = || all.iter().filter(|(node, _)| node.disk_error.is_none()).map(|(node, _)| offset(node));
    let slowest = offsets().flatten().fold(applied, u64::min);
    let replicated = if offsets().all(|offset| offset.is_some()) { slowest } else { 0 };
    if *free == 0 {
        let problem = format!(
            "{} has no space for more data: raise the memory limit, or the volume size if tiering is enabled",
            master.name
        );
        return Position { applied, replicated, limit: 0, problem: Some(problem) };
    }
    Position {
        applied,
        replicated,
        limit: (slowest + feed.window).min(applied + free / EXPANSION),
        problem: None,
    }
}

/// Keeps the feed's [`Position`] up to date until the feed is closed.
pub(crate) async fn run(session: Arc<Session>, feed: Arc<Feed>) {
    let (nodes, mut probes) = (&*session.context.nodes, BTreeMap::<NodeId, Probe>::new());
    let mut progress = Instant::now();
    while !feed.is_closed() {
        if let Ok(config) = nodes.config(feed.shard) {
            probes.retain(|id, _| config.member(*id).is_some());
            config.members.iter().for_each(|member| _ = probes.entry(member.id).or_default());
            let replies =
                join_all(probes.iter_mut().map(|(id, probe)| probe.query(nodes, &config, *id))).await;
            let reports: Vec<_> = replies.into_iter().flatten().collect();
            if let Some(master) = reports.iter().find(|(node, _)| node.id == config.master) {
                let problem = master.0.source.as_ref().and_then(|source| source.problem.clone());
                if let Some(problem) =
                    problem.filter(|problem| problem.contains(REJECTION) && feed.position().applied > 0)
                {
                    return session.fail(Error::Rejected { node: master.0.name.clone(), problem });
                }
                let position = position(&feed, master, &reports);
                if position != feed.position() {
                    progress = Instant::now();
                    feed.note(position);
                }
            }
        }
        sleep(if progress.elapsed() < TIMEOUT { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        let _ = timeout(IDLE_INTERVAL, feed.has_backlog()).await;
    }
    session.fail(Error::ShardLostData(feed.shard));
}
