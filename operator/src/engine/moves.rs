//! What the engine remembers of slot moves: the number of slots to move, and the last finished moves.
//!
//! Both also stand in the status, so that another operator can go on from there.

use std::collections::BTreeMap;

use kv_core::id::NodeId;
use kv_core::plan::{self, MoveState, Observed, Plan};
use kv_core::progress::Moved;
use kv_core::spec::ClusterSpec;

use crate::crd::{KvClusterStatus, MoveStatus};

/// How many finished moves are kept.
const KEPT: usize = 5;

/// What the engine remembers of slot moves.
#[derive(Debug, Default)]
pub struct Moves {
    /// The finished moves, the latest first.
    over: Vec<MoveStatus>,
    /// The last finished move in the previous report of each node.
    reported: BTreeMap<NodeId, Option<Moved>>,
    /// How many slots there were to move when the present moves began.
    total: usize,
    /// The number of shards for which the slots move. `None` until the first pass: the moves in the status may have
    /// begun under another operator.
    shards: Option<u16>,
}

impl Moves {
    /// Goes on from a status, if there is one.
    pub(crate) fn of(status: Option<&KvClusterStatus>) -> Self {
        let Some(status) = status else { return Self::default() };
        let over = status.moves.iter().filter(|one| one.state == MoveState::Done).cloned().collect();
        let total = status.moved.as_ref().and_then(|moved| moved.split_once('/')?.1.parse().ok());
        Self { over, total: total.unwrap_or(0), ..Self::default() }
    }

    /// The last finished moves, the latest first.
    pub(crate) fn over(&self) -> &[MoveStatus] {
        &self.over
    }

    /// Takes in a pass. Returns the progress, such as `1024/6553` slots; `None` if no slot is to move.
    pub fn look(&mut self, spec: &ClusterSpec, observed: &Observed, plan: &Plan) -> Option<String> {
        for node in observed.shards.iter().flat_map(|shard| &shard.nodes) {
            let Some(report) = &node.report else { continue };
            let before = self.reported.insert(report.id, report.moved.clone());
            // The first report of a node may name a move that ended long ago.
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
