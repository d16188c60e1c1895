//! How the status shows slots that move.

use serde::{Deserialize, Serialize};

use crate::control::NodeReport;
use crate::plan::condition::{Condition, ConditionKind};
use crate::plan::observed::Observed;
use crate::plan::step::Plan;
use crate::progress::Progress;
use crate::rebalance::Move;
use crate::shard::ShardConfig;
use crate::slot::SlotSet;

/// Slots that move together, or did so a moment ago.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStatus {
    /// Which slots.
    pub slots: SlotSet,
    /// Index of the shard that had them.
    pub from: u16,
    /// Index of the shard that gets them.
    pub to: u16,
    /// The stage of the move.
    pub state: MoveState,
    /// How much of the data was sent.
    pub progress: Progress,
}

/// The stage of a move of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum MoveState {
    /// The old shard sends their keys, and serves them.
    Copying,
    /// They change their owner: requests for them wait for a moment.
    Switching,
    /// The new shard serves them, and the old one deletes its keys.
    Completing,
    /// The move is over.
    Done,
}

/// The moves that are under way.
pub(super) fn moves(observed: &Observed, plan: &Plan) -> Vec<MoveStatus> {
    plan.under_way.iter().map(|one| move_status(observed, plan, one)).collect()
}

fn move_status(observed: &Observed, plan: &Plan, one: &Move) -> MoveStatus {
    let Move { slots, from, to } = one.clone();
    let config = |index: u16| {
        let shard = plan.shards.iter().find(|shard| shard.index == index);
        shard.and_then(|shard| shard.config.as_ref())
    };
    let given = config(from).is_some_and(|config| config.given.iter().any(|given| given.slots == slots));
    let taken = config(to).is_some_and(|config| config.taken.iter().any(|taken| taken.slots == slots));
    let source = config(from).and_then(|config| master_report(observed, config));
    let export = source.and_then(|report| report.export.as_ref()).filter(|export| export.slots == slots);
    let state = match (taken, given) {
        (true, _) => MoveState::Completing,
        (false, true) => MoveState::Switching,
        _ if export.is_some_and(|export| export.held.is_some()) => MoveState::Switching,
        _ => MoveState::Copying,
    };
    // The export ends a little earlier than the move.
    let moved = source.and_then(|report| report.moved.as_ref()).filter(|moved| moved.slots == slots);
    let progress = export.map(|export| export.progress).or(moved.map(|moved| moved.progress));
    let progress = progress.unwrap_or_default();
    MoveStatus { slots, from, to, state, progress }
}

fn master_report<'a>(observed: &'a Observed, config: &ShardConfig) -> Option<&'a NodeReport> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter_map(|node| node.report.as_ref()).find(|report| report.id == config.master)
}

/// The condition `Rebalancing`; `None` if no slot is to move.
pub(super) fn rebalancing(plan: &Plan, moves: &[MoveStatus]) -> Option<Condition> {
    const SHOWN: usize = 3;
    let slots: usize = plan.moves.iter().map(|one| one.slots.len()).sum();
    if slots == 0 && moves.is_empty() {
        return None;
    }
    let shown: Vec<_> = moves.iter().take(SHOWN).map(describe).collect();
    let more = match moves.len().saturating_sub(SHOWN) {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    let (reason, now) = match &plan.hindrance {
        Some(hindrance) if moves.is_empty() => (hindrance.code(), hindrance.to_string()),
        _ => ("MovingSlots", format!("now {}{more}", shown.join("; "))),
    };
    let status = plan.hindrance.is_none() || !moves.is_empty();
    let message = format!("{slots} slots are still to move: {now}");
    Some(Condition { kind: ConditionKind::Rebalancing, status, reason: reason.to_owned(), message })
}

fn describe(one: &MoveStatus) -> String {
    let MoveStatus { slots, from, to, state, progress } = one;
    let far = match progress.done_bytes.saturating_mul(100).checked_div(progress.total_bytes) {
        Some(percent) if *state == MoveState::Copying => format!(", {} % of them sent", percent.min(100)),
        _ => String::new(),
    };
    format!("{} from shard {from} to shard {to}{far}", slots.len())
}
