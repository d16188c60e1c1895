//! Detects condition transitions ("turns") between reconciliation passes and builds the corresponding events.

use std::collections::BTreeMap;

use kv_core::plan::{Condition, ConditionKind};

use crate::crd::RESTARTING;

/// Reason of UpToDate during a rolling update, and of the event that announces one.
const OUTDATED_NODES: &str = "OutdatedNodes";

/// The status of each condition in the last pass.
#[derive(Debug, Default)]
pub(super) struct Turns(BTreeMap<ConditionKind, bool>);

/// The event for a condition that changed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Turn {
    pub warning: bool,
    pub reason: String,
    pub message: String,
}

impl Turns {
    /// Returns events for the conditions that changed since the last pass. `serves` is true if all shards are
    /// serving with all of their nodes. Otherwise a cluster that is no longer Degraded is not reported as
    /// recovered, because its pods may be crash-looping.
    pub fn look(&mut self, conditions: &[Condition], serves: bool) -> Vec<Turn> {
        let mut turns = Vec::new();
        for condition in conditions.iter().filter(|condition| condition.kind != ConditionKind::Progressing) {
            let (kind, status) = (condition.kind, condition.status);
            let before = self.0.get(&kind).copied();
            if kind == ConditionKind::Degraded && !status && !serves && before == Some(true) {
                continue;
            }
            self.0.insert(kind, status);
            if before.is_some_and(|before| before != status)
                && let Some((warning, reason)) = words(condition)
            {
                turns.push(Turn { warning, reason: reason.to_owned(), message: condition.message.clone() });
            }
        }
        let is_told = |kind| conditions.iter().any(|condition| condition.kind == kind);
        if !is_told(ConditionKind::Rebalancing)
            && self.0.insert(ConditionKind::Rebalancing, false) == Some(true)
        {
            let message = "all slots are on their target shards".to_owned();
            turns.push(Turn { warning: false, reason: "Rebalanced".to_owned(), message });
        }
        turns
    }
}

/// Filters out conditions that are transient effects of a planned change: Ready between the steps of a
/// rolling update or slot migration, and Durable during a bootstrap or switchover. `is_weakened` is true if a
/// master is acknowledging writes with too few copies.
pub(super) fn settled(conditions: &[Condition], is_weakened: bool) -> Vec<Condition> {
    let is = |kind, status| conditions.iter().any(|one| (one.kind, one.status) == (kind, status));
    // An update can be deferred for days by a maintenance window or a pause.
    let is_updated = conditions.iter().any(|one| {
        one.kind == ConditionKind::UpToDate && [OUTDATED_NODES, RESTARTING].contains(&one.reason.as_str())
    });
    let passes = |condition: &&Condition| match (condition.kind, condition.status) {
        (ConditionKind::Ready, true) => is_updated || is(ConditionKind::Rebalancing, true),
        (ConditionKind::Durable, false) => !is_weakened && !is(ConditionKind::Degraded, true),
        _ => false,
    };
    conditions.iter().filter(|condition| !passes(condition)).cloned().collect()
}

/// Whether the event is a warning, and its reason; `None` for a change without an event.
fn words(condition: &Condition) -> Option<(bool, &str)> {
    Some(match (condition.kind, condition.status) {
        (ConditionKind::Degraded, true) => (true, "Degraded"),
        (ConditionKind::Degraded, false) => (false, "Recovered"),
        (ConditionKind::UpToDate, true) => (false, "UpToDate"),
        (ConditionKind::UpToDate, false) => (false, OUTDATED_NODES),
        (ConditionKind::Adopting, _) => return None,
        (ConditionKind::Spread, true) => (false, "OnSeveralMachines"),
        (ConditionKind::Spread, false) => (true, "SharedMachine"),
        (ConditionKind::Exposed, true) => (false, "Exposed"),
        (ConditionKind::Exposed, false) => (false, condition.reason.as_str()),
        (ConditionKind::Durable, true) => (false, "Durable"),
        (ConditionKind::Durable, false) => (true, "NotDurable"),
        (ConditionKind::Rebalancing, true) => (false, "Rebalancing"),
        (ConditionKind::Rebalancing, false) => (false, condition.reason.as_str()),
        (ConditionKind::Secure, true) => (false, "Secure"),
        (ConditionKind::Secure, false) => (true, condition.reason.as_str()),
        (_, true) => (false, "Ready"),
        (_, false) => (false, "NotReady"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_recovers_that_never_worked() {
        let mut turns = Turns::default();
        let mut look = |degraded: bool, serves: bool| -> Vec<String> {
            let kind = ConditionKind::Degraded;
            let condition = Condition { kind, status: degraded, reason: "r".into(), message: "m".into() };
            turns.look(&[condition], serves).into_iter().map(|turn| turn.reason).collect()
        };
        assert_eq!(look(false, false), [""; 0], "it starts");
        assert_eq!(look(true, false), ["Degraded"]);
        assert_eq!(look(false, false), [""; 0], "between two crashes");
        assert_eq!(look(true, false), [""; 0], "it was told");
        assert_eq!(look(false, true), ["Recovered"]);
        assert_eq!(look(true, true), ["Degraded"]);
        assert_eq!(look(false, true), ["Recovered"]);
    }

    #[test]
    fn an_update_is_told_by_its_beginning_and_its_end() {
        use ConditionKind::{Degraded, Durable, Ready, UpToDate};
        let mut turns = Turns::default();
        let mut look = |statuses: [bool; 4], is_weakened: bool| -> Vec<String> {
            let condition = |(kind, status): (_, bool)| {
                let reason = if status { "r" } else { OUTDATED_NODES };
                Condition { kind, status, reason: reason.into(), message: "m".into() }
            };
            let conditions: Vec<_> =
                [Ready, Degraded, UpToDate, Durable].into_iter().zip(statuses).map(condition).collect();
            turns.look(&settled(&conditions, is_weakened), true).into_iter().map(|turn| turn.reason).collect()
        };
        assert_eq!(look([true, false, true, true], false), [""; 0]);
        assert_eq!(look([false, false, false, true], false), ["NotReady", "OutdatedNodes"]);
        assert_eq!(look([true, false, false, true], false), [""; 0], "between two restarts");
        assert_eq!(look([false, false, false, false], false), [""; 0], "a switchover");
        assert_eq!(look([true, false, true, true], false), ["Ready", "UpToDate"]);
        assert_eq!(look([true, false, true, false], true), ["NotDurable"]);
    }

    #[test]
    fn ready_is_told_while_an_update_waits_for_its_window() {
        let mut turns = Turns::default();
        let mut look = |is_ready: bool| -> Vec<String> {
            let conditions =
                [(ConditionKind::Ready, is_ready, "r"), (ConditionKind::UpToDate, false, "WaitingForWindow")]
                    .map(|(kind, status, reason)| Condition {
                        kind,
                        status,
                        reason: reason.into(),
                        message: "m".into(),
                    });
            turns.look(&settled(&conditions, false), true).into_iter().map(|turn| turn.reason).collect()
        };
        assert_eq!(look(true), [""; 0]);
        assert_eq!(look(false), ["NotReady"]);
        assert_eq!(look(true), ["Ready"]);
    }

    #[test]
    fn the_end_of_a_rebalance_is_told_once() {
        let moves = |status| Condition {
            kind: ConditionKind::Rebalancing,
            status,
            reason: "Paused".into(),
            message: "m".into(),
        };
        let mut turns = Turns::default();
        let mut look = |conditions: &[Condition]| -> Vec<String> {
            turns.look(conditions, true).into_iter().map(|turn| turn.reason).collect()
        };
        assert_eq!(look(&[]), [""; 0]);
        assert_eq!(look(&[moves(true)]), ["Rebalancing"]);
        assert_eq!(look(&[moves(false)]), ["Paused"]);
        assert_eq!(look(&[moves(true)]), ["Rebalancing"]);
        assert_eq!(look(&[]), ["Rebalanced"]);
        assert_eq!(look(&[]), [""; 0]);
    }
}
