//! When the nodes of a cluster that hibernates may stop. Pure.
//!
//! First the steps that are under way end. Then the masters hold writes until every node has the same offset on its disk. So no
//! acknowledged write is lost, and each replica later goes on from its own files. A new engine begins anew, unless the provider has
//! stopped the nodes already.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_core::control::{NodeReport, NodeState};
use kv_core::id::ClusterUid;
use kv_core::plan::{NodeObserved, Observed, Plan, Presence, ShardObserved, Step};
use kv_core::spec::ClusterSpec;
use tokio::time::Instant;

/// For how long steps that are under way are waited for, and then replicas. A cluster that is not well can hibernate, too.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// For how long the last writes may take to reach the store of `spec.backup`. The volumes have them in any case.
const ARCHIVING: Duration = Duration::from_secs(10);

/// A node whose last report is older than this many milliseconds may have more data by now.
const FRESH_MS: u64 = 2000;

/// The answer of a node that was asked to put all its data on its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Save {
    /// The data up to this offset is there.
    At(u64),
    /// It is not there yet, or the node did not answer.
    Pending,
    /// The node is of a release that cannot be asked. It syncs its append-only file when it stops.
    Unsupported,
    /// The disk refuses, with this error.
    Failed(String),
    /// The node has heard that the cluster does not hibernate.
    Cancelled,
}

/// The last answer of each node, by its run id.
pub type Saves = BTreeMap<String, Save>;

/// How far a hibernation is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// Steps and moves of slots are under way.
    Settling,
    /// Writes are held. The text says what is waited for.
    Saving(String),
    /// Stopping would lose data, for this reason.
    Blocked(String),
    /// The nodes may stop.
    Stopping,
    /// No node and no proxy is left.
    Stopped,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Awake,
    Settling(Instant),
    Saving(Instant),
    Stopping,
    /// The nodes hold writes and have saved their data in vain, and are yet to hear that.
    Cancelled,
}

/// What the engine remembers of a hibernation.
#[derive(Debug, Default)]
pub(in crate::engine) struct Hibernation {
    stage: Stage,
    pub(super) saves: Saves,
    /// Until when the store of `spec.backup` has all writes; `None` unless the stream is archived.
    pub(super) archived: Option<Instant>,
    /// Since when the nodes have had all data on their disks.
    saved_since: Option<Instant>,
    /// Since when no hibernation has been under way, and no workload stopped.
    awake_since: Option<Instant>,
}

impl Hibernation {
    /// Takes in a pass in which the cluster is not to hibernate. Returns whether the nodes must be told that; the caller then calls
    /// [`Hibernation::told`]. Nodes that were allowed to stop are not told: they may need their snapshots.
    pub(super) fn cancel(&mut self, has_stopped: bool) -> bool {
        let is_due = !has_stopped && matches!(self.stage, Stage::Saving(_) | Stage::Cancelled);
        self.stage = if is_due { Stage::Cancelled } else { Stage::Awake };
        self.saves.retain(|_, save| *save == Save::Cancelled);
        self.saved_since = None;
        self.awake_since.take_if(|_| has_stopped);
        is_due
    }

    /// Notes that the nodes are being told of the cancellation.
    pub(super) fn told(&mut self) {
        self.stage = Stage::Awake;
    }

    /// Whether a node may keep a snapshot that nothing renews: it has missed the cancellation, or an earlier engine has had it save.
    /// This is false until the cluster has been awake for a while. A node that was allowed to stop may still be about to.
    pub(super) fn may_keep_snapshot(
        &mut self,
        spec: &ClusterSpec,
        observed: &Observed,
        now: Instant,
    ) -> bool {
        let is_told = |report: &NodeReport| self.saves.get(&report.run_id) == Some(&Save::Cancelled);
        let is_untold = !has_aof(spec) && !staying(observed).all(is_told);
        now - *self.awake_since.get_or_insert(now) >= PATIENCE && is_untold
    }

    /// Takes in a pass. `has_stopped` says whether the provider was told to stop the nodes, by this engine or an earlier one.
    pub(super) fn look(
        &mut self,
        spec: &ClusterSpec,
        has_stopped: bool,
        observed: &Observed,
        plan: &Plan,
        now: Instant,
    ) -> Progress {
        self.awake_since = None;
        self.stage = match self.stage {
            _ if has_stopped => Stage::Stopping,
            Stage::Awake | Stage::Cancelled if is_busy(plan) => Stage::Settling(now),
            Stage::Settling(since) if is_busy(plan) && now - since < PATIENCE => self.stage,
            Stage::Awake | Stage::Cancelled | Stage::Settling(_) => Stage::Saving(now),
            Stage::Saving(_) | Stage::Stopping => self.stage,
        };
        let since = match self.stage {
            Stage::Awake | Stage::Cancelled | Stage::Settling(_) => return Progress::Settling,
            Stage::Saving(since) => since,
            Stage::Stopping => return Progress::Stopping,
        };
        let check = Check { uid: &observed.uid, saves: &self.saves, has_aof: has_aof(spec) };
        // The source still has all data of a shard that follows it.
        let follows = |index| plan.shards.iter().any(|shard| shard.index == index && shard.follows);
        let shards = observed.shards.iter().filter(|shard| !follows(shard.index));
        let waits = shards.filter_map(|shard| match now - since < PATIENCE {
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

    /// Takes in that the nodes have saved their data. Returns what is waited for while the store lacks the last writes.
    fn wait_for_store(&mut self, now: Instant) -> Option<Progress> {
        let since = *self.saved_since.get_or_insert(now);
        let waits = self.archived.is_some_and(|archived| archived < since) && now - since < ARCHIVING;
        waits.then(|| Progress::Saving("waits for kv-backup to store the last writes".to_owned()))
    }
}

/// Whether the spec leaves nodes their append-only file.
fn has_aof(spec: &ClusterSpec) -> bool {
    !spec
        .config
        .iter()
        .any(|(name, value)| name.eq_ignore_ascii_case("appendonly") && value.eq_ignore_ascii_case("no"))
}

/// Whether a shard takes a step, or slots are on their way.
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

/// The reports of the nodes that answer, and are not about to end.
pub(super) fn staying(observed: &Observed) -> impl Iterator<Item = &NodeReport> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter(|node| node.presence == Presence::Running).filter_map(|node| report(node, &observed.uid))
}

/// The reports of the nodes that run and answer.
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
    /// Whether the spec gives nodes an append-only file.
    has_aof: bool,
}

impl Check<'_> {
    /// What is waited for until every node of a shard has all data on its disk.
    fn all_nodes(&self, shard: &ShardObserved) -> Option<String> {
        let mut reports = running(shard).filter_map(|node| report(node, self.uid));
        let master = reports.find(|report| report.state == NodeState::Master);
        running(shard).find_map(|node| {
            let what = match report(node, self.uid) {
                None => "answer",
                Some(own) if own.state == NodeState::Master && !own.paused => "hold writes",
                Some(own) if master.is_some_and(|master| master.offset != own.offset) => "catch up",
                Some(own) if !self.is_saved(own) => "save its data",
                Some(_) => return None,
            };
            Some(format!("waits for {} to {what}", node.name))
        })
    }

    /// What is waited for until the newest data of a shard is on one disk. The other nodes may then need a full copy.
    fn newest_data(&self, shard: &ShardObserved) -> Option<Progress> {
        let reports = running(shard).filter_map(|node| report(node, self.uid));
        let has_master = reports.clone().any(|report| report.state == NodeState::Master);
        let silent = running(shard).find(|node| report(node, self.uid).is_none());
        if let Some(NodeObserved { name, .. }) = silent.filter(|_| !self.has_aof && !has_master) {
            return Some(Progress::Blocked(format!(
                "{name} does not answer, and may have the newest data in memory only; bring it back, or stop it to give them up"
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
                "{name} has no append-only file, and its release cannot be asked to save; update it, or turn appendonly on"
            )),
            _ => Progress::Saving(format!("waits for {name} to save its data")),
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
