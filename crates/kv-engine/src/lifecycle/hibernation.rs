//! Decides when the nodes of a hibernating cluster may stop. Performs no I/O.
//!
//! First, steps in progress are allowed to finish. Then the masters pause writes until every node has
//! persisted the same offset. As a result, no acknowledged write is lost, and each replica can later resume
//! from its own files. A new engine starts over, unless the provider has already stopped the nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_plan::spec::PlannerSpec;
use kv_plan::{NodeObserved, Observed, Plan, Presence, ShardObserved, Step};
use kv_protocol::control::{NodeReport, NodeState};
use kv_types::id::ClusterUid;
use tokio::time::Instant;

/// How long to wait for steps in progress, and then again for replicas. The timeout allows an unhealthy
/// cluster to hibernate.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for the last writes to reach the backup store. After a timeout, those writes are still safe
/// on the nodes' volumes.
const ARCHIVING: Duration = Duration::from_secs(10);

/// A node whose last report is older than this many milliseconds may have more data by now.
const FRESH_MS: u64 = 2000;

/// A node's reply to a request to persist all of its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Save {
    /// Data is persisted up to this offset.
    At(u64),
    /// The data is not persisted yet, or the node did not reply.
    Pending,
    /// The node's release does not support the request. It syncs its AOF at shutdown.
    Unsupported,
    /// Writing to disk failed with this error.
    Failed(String),
    /// The node has been told that hibernation was cancelled.
    Cancelled,
}

/// Each node's last reply, keyed by run ID.
pub type Saves = BTreeMap<String, Save>;

/// The progress of hibernation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Steps or slot migrations are still in progress.
    Settling,
    /// Writes are paused. The string describes what is pending.
    Saving(String),
    /// Stopping would lose data, for this reason.
    Blocked(String),
    /// The nodes may stop.
    Stopping,
    /// All nodes and proxies have stopped.
    Stopped,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Awake,
    Settling(Instant),
    Saving(Instant),
    Stopping,
    /// Hibernation was cancelled after the nodes paused writes and saved their data. They have not been told
    /// yet.
    Cancelled,
}

/// Hibernation state carried over between reconciliation passes.
#[derive(Debug, Default)]
pub(crate) struct Hibernation {
    stage: Stage,
    pub(super) saves: Saves,
    /// The time up to which all writes are archived, or `None` if the stream is not being archived.
    pub(super) archived: Option<Instant>,
    /// When the nodes finished persisting their data.
    saved_since: Option<Instant>,
    /// Start of the current period with no hibernation in progress and no stopped workloads.
    awake_since: Option<Instant>,
}

impl Hibernation {
    /// Called in each pass in which the cluster should not hibernate. Returns whether the nodes must be told
    /// of a cancellation, after which the caller calls [`Hibernation::mark_notified`]. Nodes that were allowed to stop
    /// are not told, because they may need their snapshots.
    pub(super) fn cancel(&mut self, has_stopped: bool) -> bool {
        let is_due = !has_stopped && matches!(self.stage, Stage::Saving(_) | Stage::Cancelled);
        self.stage = if is_due { Stage::Cancelled } else { Stage::Awake };
        self.saves.retain(|_, save| *save == Save::Cancelled);
        self.saved_since = None;
        self.awake_since.take_if(|_| has_stopped);
        is_due
    }

    /// Notes that the nodes are being told of the cancellation.
    pub(super) fn mark_notified(&mut self) {
        self.stage = Stage::Awake;
    }

    /// Whether a node might still have a hibernation snapshot that will go stale, because it missed the
    /// cancellation or an earlier engine requested the save. Returns false until the cluster has been awake
    /// for a while, because a node that was allowed to stop may still be about to do so.
    pub(super) fn may_keep_snapshot(
        &mut self,
        spec: &PlannerSpec,
        observed: &Observed,
        now: Instant,
    ) -> bool {
        let is_notified = |report: &NodeReport| self.saves.get(&report.run_id) == Some(&Save::Cancelled);
        let is_untold = !has_aof(spec) && !staying(observed).all(is_notified);
        now - *self.awake_since.get_or_insert(now) >= TIMEOUT && is_untold
    }

    /// Advances hibernation by one pass. `has_stopped` is true if this or an earlier engine has told the
    /// provider to stop the nodes.
    pub(super) fn observe(
        &mut self,
        spec: &PlannerSpec,
        has_stopped: bool,
        observed: &Observed,
        plan: &Plan,
        now: Instant,
    ) -> Progress {
        self.awake_since = None;
        self.stage = match self.stage {
            _ if has_stopped => Stage::Stopping,
            Stage::Awake | Stage::Cancelled if is_busy(plan) => Stage::Settling(now),
            Stage::Settling(since) if is_busy(plan) && now - since < TIMEOUT => self.stage,
            Stage::Awake | Stage::Cancelled | Stage::Settling(_) => Stage::Saving(now),
            Stage::Saving(_) | Stage::Stopping => self.stage,
        };
        let since = match self.stage {
            Stage::Awake | Stage::Cancelled | Stage::Settling(_) => return Progress::Settling,
            Stage::Saving(since) => since,
            Stage::Stopping => return Progress::Stopping,
        };
        let check = Check { uid: &observed.uid, saves: &self.saves, has_aof: has_aof(spec) };
        // A shard that replicates from a source can recover all of its data from there.
        let follows = |index| plan.shards.iter().any(|shard| shard.index == index && shard.follows);
        let shards = observed.shards.iter().filter(|shard| !follows(shard.index));
        let waits = shards.filter_map(|shard| match now - since < TIMEOUT {
            true => check.all_nodes(shard).map(Progress::Saving),
            false => check.newest_data(shard),
        });
        let wait = waits.min_by_key(|wait| !matches!(wait, Progress::Blocked(_)));
        self.saved_since.take_if(|_| matches!(wait, Some(Progress::Blocked(_))));
        let wait = wait.or_else(|| self.wait_for_store(now));
        if wait.is_none() {
            self.stage = Stage::Stopping;
        }
        wait.unwrap_or(Progress::Stopping)
    }

    /// Called once the nodes have saved their data. Returns the progress to report while the last writes are
    /// not archived yet.
    fn wait_for_store(&mut self, now: Instant) -> Option<Progress> {
        let since = *self.saved_since.get_or_insert(now);
        let waits = self.archived.is_some_and(|archived| archived < since) && now - since < ARCHIVING;
        waits.then(|| Progress::Saving("waiting for kv-backup to archive the last writes".to_owned()))
    }
}

/// Whether the spec leaves the AOF enabled.
fn has_aof(spec: &PlannerSpec) -> bool {
    !spec
        .config
        .iter()
        .any(|(name, value)| name.eq_ignore_ascii_case("appendonly") && value.eq_ignore_ascii_case("no"))
}

/// Whether any shard step or slot migration is in progress.
pub(super) fn is_busy(plan: &Plan) -> bool {
    !plan.under_way.is_empty() || plan.shards.iter().any(|shard| acts(&shard.step))
}

/// Whether a shard with this step is in the middle of a change.
pub(super) fn acts(step: &Step) -> bool {
    match step {
        Step::Nothing => false,
        Step::Wait(reason) => reason.is_pressing(),
        Step::Do(..) => true,
    }
}

/// Reports from responsive nodes that are not terminating.
pub(super) fn staying(observed: &Observed) -> impl Iterator<Item = &NodeReport> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter(|node| node.presence == Presence::Running).filter_map(|node| report(node, &observed.uid))
}

/// Reports from running, responsive nodes.
pub(super) fn answering(observed: &Observed) -> impl Iterator<Item = &NodeReport> {
    observed.shards.iter().flat_map(running).filter_map(|node| report(node, &observed.uid))
}

fn running(shard: &ShardObserved) -> impl Iterator<Item = &NodeObserved> + Clone {
    shard.nodes.iter().filter(|node| matches!(node.presence, Presence::Running | Presence::Leaving))
}

fn report<'a>(node: &'a NodeObserved, uid: &ClusterUid) -> Option<&'a NodeReport> {
    node.report.as_ref().filter(|report| report.uid == *uid && node.silent_ms < FRESH_MS)
}

struct Check<'a> {
    uid: &'a ClusterUid,
    saves: &'a Saves,
    /// Whether the AOF is enabled.
    has_aof: bool,
}

impl Check<'_> {
    /// Describes what is pending until every node of the shard has persisted all data.
    fn all_nodes(&self, shard: &ShardObserved) -> Option<String> {
        let mut reports = running(shard).filter_map(|node| report(node, self.uid));
        let master = reports.find(|report| report.state == NodeState::Master);
        running(shard).find_map(|node| {
            let what = match report(node, self.uid) {
                None => "respond",
                Some(own) if own.state == NodeState::Master && !own.paused => "pause writes",
                Some(own) if master.is_some_and(|master| master.offset != own.offset) => "catch up",
                Some(own) if !self.is_saved(own) => "save its data",
                Some(_) => return None,
            };
            Some(format!("waiting for {} to {what}", node.name))
        })
    }

    /// Describes what is pending until at least one node has persisted the shard's latest data. The other
    /// nodes may need a full resync later.
    fn newest_data(&self, shard: &ShardObserved) -> Option<Progress> {
        let reports = running(shard).filter_map(|node| report(node, self.uid));
        let has_master = reports.clone().any(|report| report.state == NodeState::Master);
        let silent = running(shard).find(|node| report(node, self.uid).is_none());
        if let Some(NodeObserved { name, .. }) = silent.filter(|_| !self.has_aof && !has_master) {
            return Some(Progress::Blocked(format!(
                "{name} is not responding, and may have the newest data in memory only; bring it back, or \
                 stop it to discard that data"
            )));
        }
        let place = |report: &NodeReport| (report.write_epoch, report.offset);
        let newest = reports.clone().map(place).max()?;
        let holders: Vec<_> = reports.filter(|report| place(report) == newest).collect();
        if holders.iter().any(|report| self.is_saved(report)) {
            return None;
        }
        let waits = holders.iter().map(|NodeReport { name, run_id, .. }| match self.saves.get(run_id) {
            Some(Save::Failed(why)) => Progress::Blocked(format!("{name} cannot save its data: {why}")),
            Some(Save::Unsupported) => Progress::Blocked(format!(
                "{name} has AOF disabled, and its release is too old to save on request; upgrade it, or \
                 enable appendonly"
            )),
            _ => Progress::Saving(format!("waiting for {name} to save its data")),
        });
        waits.min_by_key(|wait| matches!(wait, Progress::Blocked(_)))
    }

    fn is_saved(&self, report: &NodeReport) -> bool {
        match self.saves.get(&report.run_id) {
            Some(Save::At(offset)) => *offset == report.offset,
            Some(Save::Unsupported) => self.has_aof && report.disk_error.is_none(),
            Some(Save::Pending | Save::Failed(_) | Save::Cancelled) | None => false,
        }
    }
}
