//! Detects condition transitions between reconciliation passes and builds the corresponding events.

use std::collections::BTreeMap;

use kv_api::RESTARTING;
use kv_plan::condition::{Condition, ConditionType};

use crate::provider::RESIZE_NEEDS_RESTART;

/// Reason of UpToDate during a rolling update, and of the event that announces one.
const OUTDATED_NODES: &str = "OutdatedNodes";

/// Reason of UpToDate while nodes get new storage.
pub(super) const REPLACING_VOLUMES: &str = "ReplacingVolumes";

/// The status of each condition in the last pass.
#[derive(Debug, Default)]
pub(super) struct Transitions(BTreeMap<ConditionType, bool>);

/// The event for a condition that changed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Transition {
    pub warning: bool,
    pub reason: String,
    pub message: String,
}

impl Transitions {
    /// Returns events for the conditions that changed since the last pass. `serves` is true if all shards are
    /// serving with all of their nodes. Otherwise a cluster that is no longer Degraded is not reported as
    /// recovered, because its pods may be crash-looping.
    pub fn observe(&mut self, conditions: &[Condition], serves: bool) -> Vec<Transition> {
        let mut transitions = Vec::new();
        for condition in conditions {
            let (kind, status) = (condition.kind, condition.status);
            let before = self.0.get(&kind).copied();
            if kind == ConditionType::Degraded && !status && !serves && before == Some(true) {
                continue;
            }
            self.0.insert(kind, status);
            if before.is_some_and(|before| before != status)
                && let Some((warning, reason)) = event(condition)
            {
                transitions.push(Transition {
                    warning,
                    reason: reason.to_owned(),
                    message: condition.message.clone(),
                });
            }
        }
        let is_reported = |kind| conditions.iter().any(|condition| condition.kind == kind);
        if !is_reported(ConditionType::Rebalancing)
            && self.0.insert(ConditionType::Rebalancing, false) == Some(true)
        {
            let message = "all slots are on their target shards".to_owned();
            transitions.push(Transition { warning: false, reason: "Rebalanced".to_owned(), message });
        }
        transitions
    }
}

/// Filters out conditions that are transient effects of a planned change: Ready between the steps of a
/// rolling update or slot migration, and Durable during a bootstrap or switchover. `is_weakened` is true if a
/// master is acknowledging writes with too few copies.
pub(super) fn settled(conditions: &[Condition], is_weakened: bool) -> Vec<Condition> {
    let is = |kind, status| conditions.iter().any(|one| (one.kind, one.status) == (kind, status));
    // An update can be deferred for days by a maintenance window or a pause.
    let is_updated = conditions.iter().any(|one| {
        one.kind == ConditionType::UpToDate
            && [OUTDATED_NODES, RESTARTING, REPLACING_VOLUMES, RESIZE_NEEDS_RESTART]
                .contains(&one.reason.as_str())
    });
    let passes = |condition: &&Condition| match (condition.kind, condition.status) {
        (ConditionType::Ready, true) => is_updated || is(ConditionType::Rebalancing, true),
        (ConditionType::Durable, false) => !is_weakened && !is(ConditionType::Degraded, true),
        _ => false,
    };
    conditions.iter().filter(|condition| !passes(condition)).cloned().collect()
}

/// Whether the event is a warning, and its reason; `None` for a change without an event.
fn event(condition: &Condition) -> Option<(bool, &str)> {
    Some(match (condition.kind, condition.status) {
        (ConditionType::Degraded, true) => (true, "Degraded"),
        (ConditionType::Degraded, false) => (false, "Recovered"),
        (ConditionType::UpToDate, true) => (false, "UpToDate"),
        (ConditionType::UpToDate, false) => (false, OUTDATED_NODES),
        (ConditionType::Spread, true) => (false, "OnSeveralMachines"),
        (ConditionType::Spread, false) => (true, condition.reason.as_str()),
        (ConditionType::Exposed, true) => (false, "Exposed"),
        (ConditionType::Exposed, false) => (false, condition.reason.as_str()),
        (ConditionType::Durable, true) => (false, "Durable"),
        (ConditionType::Durable, false) => (true, "NotDurable"),
        (ConditionType::Rebalancing, true) => (false, "Rebalancing"),
        (ConditionType::Rebalancing, false) => (false, condition.reason.as_str()),
        (ConditionType::Secure, true) => (false, "Secure"),
        (ConditionType::Secure, false) => (true, condition.reason.as_str()),
        (ConditionType::Ready, true) => (false, "Ready"),
        (ConditionType::Ready, false) => (false, "NotReady"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_recovers_that_never_worked() {
        let mut transitions = Transitions::default();
        let mut observe = |degraded: bool, serves: bool| -> Vec<String> {
            let kind = ConditionType::Degraded;
            let condition = Condition { kind, status: degraded, reason: "r".into(), message: "m".into() };
            transitions
                .observe(&[condition], serves)
                .into_iter()
                .map(|transition| transition.reason)
                .collect()
        };
        assert_eq!(observe(false, false), [""; 0], "it starts");
        assert_eq!(observe(true, false), ["Degraded"]);
        assert_eq!(observe(false, false), [""; 0], "between two crashes");
        assert_eq!(observe(true, false), [""; 0], "it was told");
        assert_eq!(observe(false, true), ["Recovered"]);
        assert_eq!(observe(true, true), ["Degraded"]);
        assert_eq!(observe(false, true), ["Recovered"]);
    }

    #[test]
    fn an_update_is_told_by_its_beginning_and_its_end() {
        use ConditionType::{Degraded, Durable, Ready, UpToDate};
        let mut transitions = Transitions::default();
        let mut observe = |statuses: [bool; 4], is_weakened: bool| -> Vec<String> {
            let condition = |(kind, status): (_, bool)| {
                let reason = if status { "r" } else { OUTDATED_NODES };
                Condition { kind, status, reason: reason.into(), message: "m".into() }
            };
            let conditions: Vec<_> =
                [Ready, Degraded, UpToDate, Durable].into_iter().zip(statuses).map(condition).collect();
            transitions
                .observe(&settled(&conditions, is_weakened), true)
                .into_iter()
                .map(|transition| transition.reason)
                .collect()
        };
        assert_eq!(observe([true, false, true, true], false), [""; 0]);
        assert_eq!(observe([false, false, false, true], false), ["NotReady", "OutdatedNodes"]);
        assert_eq!(observe([true, false, false, true], false), [""; 0], "between two restarts");
        assert_eq!(observe([false, false, false, false], false), [""; 0], "a switchover");
        assert_eq!(observe([true, false, true, true], false), ["Ready", "UpToDate"]);
        assert_eq!(observe([true, false, true, false], true), ["NotDurable"]);
    }

    #[test]
    fn ready_is_told_while_an_update_waits_for_its_window() {
        let mut transitions = Transitions::default();
        let mut observe = |is_ready: bool| -> Vec<String> {
            let conditions =
                [(ConditionType::Ready, is_ready, "r"), (ConditionType::UpToDate, false, "WaitingForWindow")]
                    .map(|(kind, status, reason)| Condition {
                        kind,
                        status,
                        reason: reason.into(),
                        message: "m".into(),
                    });
            transitions
                .observe(&settled(&conditions, false), true)
                .into_iter()
                .map(|transition| transition.reason)
                .collect()
        };
        assert_eq!(observe(true), [""; 0]);
        assert_eq!(observe(false), ["NotReady"]);
        assert_eq!(observe(true), ["Ready"]);
    }

    #[test]
    fn the_end_of_a_rebalance_is_told_once() {
        let moves = |status| Condition {
            kind: ConditionType::Rebalancing,
            status,
            reason: "Paused".into(),
            message: "m".into(),
        };
        let mut transitions = Transitions::default();
        let mut observe = |conditions: &[Condition]| -> Vec<String> {
            transitions.observe(conditions, true).into_iter().map(|transition| transition.reason).collect()
        };
        assert_eq!(observe(&[]), [""; 0]);
        assert_eq!(observe(&[moves(true)]), ["Rebalancing"]);
        assert_eq!(observe(&[moves(false)]), ["Paused"]);
        assert_eq!(observe(&[moves(true)]), ["Rebalancing"]);
        assert_eq!(observe(&[]), ["Rebalanced"]);
        assert_eq!(observe(&[]), [""; 0]);
    }
}
