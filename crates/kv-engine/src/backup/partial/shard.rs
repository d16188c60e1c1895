//! Observes a shard that is restored from `kv-backup`, and adjusts its steps. Performs no I/O.
//!
//! The shard is bootstrapped with `kv-backup` as its source, so its nodes return errors until they have loaded all
//! data. The planner would cut the shard over as soon as the master has the data. That step is delayed until the
//! replicas have the data too.

use kv_plan::{Action, Observed, Plan, Reason, ShardPlan, Step};
use kv_protocol::backup::orders::is_shard_restore;
use kv_protocol::control::{DataState, LinkState, NodeReport};
use kv_protocol::shard::ShardConfig;
use kv_types::slot::SlotSet;
use kv_types::source::Source;

use super::super::restore::reword;
use super::progress::ShardState;
use crate::losses::Losses;

/// The cutover stops waiting for a replica that has been unresponsive for this many milliseconds.
const DOWN_MS: u64 = 5000;

/// Whether the shard's master replicates from `kv-backup`.
pub(super) fn is_loading(shard: &ShardPlan) -> bool {
    shard.config.as_ref().and_then(|config| config.source.as_ref()).is_some_and(is_shard_restore)
}

pub(super) fn state(index: u16, observed: &Observed, plan: &Plan, losses: &Losses) -> ShardState {
    let Some(shard) = plan.shards.iter().find(|shard| shard.index == index) else {
        return ShardState::Missing;
    };
    let nodes = observed.shards.iter().filter(|shard| shard.index == index).flat_map(|shard| &shard.nodes);
    let reports = nodes.filter(|node| node.silent_ms < DOWN_MS).filter_map(|node| node.report.as_ref());
    let reports: Vec<_> = reports.filter(|report| report.uid == observed.uid).collect();
    let limits = reports.iter().map(|report| report.usage.max_bytes);
    let capacity = limits.filter(|limit| *limit > 0).min().unwrap_or(0);
    let master = shard.config.as_ref().and_then(|config| reports.iter().find(|one| one.id == config.master));
    match (losses.lost_slots(index), &shard.config, master) {
        (Some(slots), ..) => ShardState::Lost { slots: slots.cloned(), capacity },
        (_, Some(config), _) if is_loading(shard) => {
            let is_loaded = shard.follows && is_loaded(config, &reports);
            ShardState::Loading { slots: config.slots.clone(), capacity, is_loaded }
        }
        (_, Some(config), Some(master)) if shard.serving => {
            ShardState::Serving { slots: config.slots.clone(), keys: master.keys }
        }
        _ => ShardState::Unavailable,
    }
}

fn is_loaded(config: &ShardConfig, reports: &[&NodeReport]) -> bool {
    let has_data = |report: &NodeReport| {
        report.data == DataState::Live
            && report.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming)
    };
    let mut members = reports.iter().filter(|report| config.member(report.id).is_some());
    members.all(|report| match report.id == config.master {
        true => has_data(report) && report.source.as_ref().is_some_and(|link| link.lag_bytes == Some(0)),
        false => has_data(report) || report.disk_error.is_some(),
    })
}

/// What the shard of a confirmed restore may do in this pass.
pub(super) struct Permit<'a> {
    pub shard: u16,
    pub slots: &'a SlotSet,
    /// The source to bootstrap the shard with, once it offers the data.
    pub source: Option<Source>,
    pub may_cut_over: bool,
}

/// Keeps a shard from starting without its data, and from being cut over early. This includes the shards of
/// cancelled restores.
pub(super) fn steer(plan: &mut Plan, permit: Option<&Permit<'_>>) {
    let wait = || Step::Wait(Reason::CopiesSource { of: "the backup".to_owned() });
    for shard in &mut plan.shards {
        let permit = permit.filter(|permit| permit.shard == shard.index);
        if permit.is_none() && !is_loading(shard) {
            continue;
        }
        let is_unconfigured = shard.config.is_none();
        match (&mut shard.step, permit) {
            (
                Step::Do(
                    Action::Accept { config, .. },
                    Reason::Founding { .. } | Reason::FoundingAnew { .. },
                ),
                Some(permit),
            ) => match permit.source.as_ref().filter(|_| is_unconfigured || config.slots == *permit.slots) {
                Some(source) => (config.source, config.slots) = (Some(source.clone()), permit.slots.clone()),
                None => (shard.step, shard.needs_vote) = (wait(), false),
            },
            (Step::Do(Action::CutOver { .. }, _), _) if !permit.is_some_and(|permit| permit.may_cut_over) => {
                shard.step = wait();
            }
            (Step::Do(_, reason) | Step::Wait(reason), _) => reword(reason),
            (Step::Nothing, _) => {}
        }
    }
}
