//! Status reporting for slot migrations.

use kv_protocol::control::NodeReport;
use kv_protocol::shard::ShardConfig;
use kv_types::progress::Progress;
use kv_types::rebalance::Move;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::condition::{Condition, ConditionType};
use crate::observed::Observed;
use crate::step::Plan;

/// A running or recently finished slot migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStatus {
    /// The slots being migrated.
    pub slots: SlotSet,
    /// Index of the source shard.
    pub from: u16,
    /// Index of the target shard.
    pub to: u16,
    /// The stage of the migration.
    pub state: MoveState,
    /// How much of the data was sent.
    pub progress: Progress,
}

/// The stage of a slot migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum MoveState {
    /// The source shard is copying the keys to the target and still serves the slots.
    Copying,
    /// Ownership is being transferred. Requests for the slots are briefly delayed.
    Switching,
    /// The target shard serves the slots, and the source is deleting its copy of the keys.
    Completing,
    /// The migration is complete.
    Done,
}

/// The migrations in progress.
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
    // The export finishes slightly before the migration does.
    let moved = source.and_then(|report| report.moved.as_ref()).filter(|moved| moved.slots == slots);
    let progress = export.map(|export| export.progress).or(moved.map(|moved| moved.progress));
    let progress = progress.unwrap_or_default();
    MoveStatus { slots, from, to, state, progress }
}

fn master_report<'a>(observed: &'a Observed, config: &ShardConfig) -> Option<&'a NodeReport> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter_map(|node| node.report.as_ref()).find(|report| report.id == config.master)
}

/// The `Rebalancing` condition, or `None` if no slots need to migrate. `hindrance` is the reason and message
/// for [`Plan::hindrance`].
pub(super) fn rebalancing(
    plan: &Plan,
    moves: &[MoveStatus],
    hindrance: Option<(&str, String)>,
) -> Option<Condition> {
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
    let (reason, now) = match hindrance {
        Some(hindrance) if moves.is_empty() => hindrance,
        None if moves.is_empty() => ("MovingSlots", "waiting for the next migration to start".to_owned()),
        _ => ("MovingSlots", format!("now migrating {}{more}", shown.join("; "))),
    };
    let status = plan.hindrance.is_none() || !moves.is_empty();
    let message = format!("{slots} slots left to migrate: {now}");
    Some(Condition { kind: ConditionType::Rebalancing, status, reason: reason.to_owned(), message })
}

fn describe(one: &MoveStatus) -> String {
    let MoveStatus { slots, from, to, state, progress } = one;
    let far = match progress.done_bytes.saturating_mul(100).checked_div(progress.total_bytes) {
        Some(percent) if *state == MoveState::Copying => format!(", {}% sent", percent.min(100)),
        _ => String::new(),
    };
    format!("{} from shard {from} to shard {to}{far}", slots.len())
}
