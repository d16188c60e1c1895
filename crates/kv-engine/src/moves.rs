//! Tracks the total number of slots to migrate and the most recently finished migrations.
//!
//! Both are also stored in the status, so that another operator can resume from it.

use std::collections::BTreeMap;

use kv_api::{KvClusterStatus, MoveStatus};
use kv_plan::spec::PlannerSpec;
use kv_plan::{self as plan, MoveState, Observed, Plan};
use kv_types::id::NodeId;
use kv_types::progress::Moved;

/// Number of finished migrations to keep.
const KEPT: usize = 5;

/// Slot migration progress and history.
#[derive(Debug, Default)]
pub struct Moves {
    /// Finished migrations, most recent first.
    over: Vec<MoveStatus>,
    /// The last finished migration in each node's previous report.
    reported: BTreeMap<NodeId, Option<Moved>>,
    /// Number of slots to migrate at the start of the current rebalance.
    total: usize,
    /// Target shard count of the current rebalance. `None` before the first pass, because another operator
    /// may have started the rebalance.
    shards: Option<u16>,
}

impl Moves {
    /// Resumes from a previous status, if any.
    pub(crate) fn of(status: Option<&KvClusterStatus>) -> Self {
        let Some(status) = status else { return Self::default() };
        let over = status.moves.iter().filter(|one| one.state == MoveState::Done).cloned().collect();
        let total = status.moved.as_ref().and_then(|moved| moved.split_once('/')?.1.parse().ok());
        Self { over, total: total.unwrap_or(0), ..Self::default() }
    }

    /// Recently finished migrations, most recent first.
    pub(crate) fn over(&self) -> &[MoveStatus] {
        &self.over
    }

    /// Updates the state after a pass. Returns the progress in slots, such as `1024/6553`, or `None` if there
    /// is nothing to migrate.
    pub fn observe(&mut self, spec: &PlannerSpec, observed: &Observed, plan: &Plan) -> Option<String> {
        for node in observed.shards.iter().flat_map(|shard| &shard.nodes) {
            let Some(report) = &node.report else { continue };
            let before = self.reported.insert(report.id, report.moved.clone());
            // A node's first report may describe a migration that finished long ago.
            let news = before.filter(|before| *before != report.moved).and(report.moved.clone());
            if let Some(Moved { slots, to, progress }) = news {
                let state = MoveState::Done;
                let over = plan::MoveStatus { slots, from: report.shard, to, state, progress };
                self.over.insert(0, MoveStatus::from(&over));
                self.over.truncate(KEPT);
            }
        }
        let left: usize = plan.moves.iter().map(|one| one.slots.len()).sum();
        if self.shards.replace(spec.shards).is_some_and(|before| before != spec.shards) {
            self.total = 0;
        }
        self.total = if left == 0 && plan.under_way.is_empty() { 0 } else { self.total.max(left) };
        (self.total > 0).then(|| format!("{}/{}", self.total - left, self.total))
    }
}
