//! Adds information that the planner lacks to a status: the commands that keep nodes busy, failed steps, and
//! rolling updates that are between steps.

use std::collections::BTreeMap;

use kv_core::plan::{ClusterStatus, Condition, ConditionKind, Plan, Reason, Step};

use super::jobs::Job;

/// Replaces the problem inferred from a node's unresponsiveness with the actual cause. `busy` is keyed by
/// node name.
pub(super) fn name_commands(status: &mut ClusterStatus, busy: &BTreeMap<String, String>) {
    for node in status.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
        let Some(problem) = busy.get(&node.name) else { continue };
        let Some(guessed) = node.problem.replace(problem.clone()) else { continue };
        let (guessed, known) = (format!("{} {guessed}", node.name), format!("{} {problem}", node.name));
        status.conditions.iter_mut().for_each(|one| one.message = one.message.replace(&guessed, &known));
    }
}

/// Adds the error of each failed step to the conditions. `failures` holds the last error of each job.
pub(super) fn name_failures(status: &mut ClusterStatus, plan: &Plan, failures: &BTreeMap<Job, String>) {
    for shard in &plan.shards {
        let failed = failures.get(&Job::Shard(shard.index));
        // A failure with a different reason belongs to an earlier step.
        if let Step::Do(_, reason) = &shard.step
            && let Some(error) = failed.and_then(|failure| failure.strip_prefix(&format!("{reason}: ")))
        {
            name_failure(status, shard.index, reason, error);
        }
    }
}

/// Rewrites the condition messages to say that the shard's step with this reason failed, and why.
pub(crate) fn name_failure(status: &mut ClusterStatus, shard: u16, reason: &Reason, error: &str) {
    let told = match reason {
        Reason::Promoting { loss, master } | Reason::Electing { loss, candidate: master } => {
            format!("shard {shard}: {loss}; cannot promote {master}: {error}")
        }
        _ => format!("shard {shard}: {reason}, which failed: {error}"),
    };
    let planned = format!("shard {shard}: {reason}");
    status.conditions.iter_mut().for_each(|one| one.message = one.message.replace(&planned, &told));
}

/// Keeps Progressing true while nodes are outdated. The planner has no step while a terminating replica still
/// responds, so Helm and Flux would otherwise report success too early.
pub(super) fn name_update(status: &mut ClusterStatus) {
    let outdated = status.conditions.iter().find(|one| one.kind == ConditionKind::UpToDate && !one.status);
    let Some(outdated) = outdated.cloned() else { return };
    let is_done = |one: &&mut Condition| {
        one.kind == ConditionKind::Progressing && !one.status && one.reason == "AsSpecified"
    };
    if let Some(progressing) = status.conditions.iter_mut().find(is_done) {
        *progressing = Condition { kind: ConditionKind::Progressing, status: true, ..outdated };
    }
}

#[cfg(test)]
mod tests {
    use kv_core::id::ClusterUid;
    use kv_core::plan::{Action, Loss, Memory, Observed, Template, plan, status};

    use super::*;

    #[test]
    fn an_update_is_progress_between_its_steps() {
        for (is_up_to_date, before, expected) in [
            (false, (false, "AsSpecified"), (true, "OutdatedNodes")),
            (true, (false, "AsSpecified"), (false, "AsSpecified")),
            (false, (true, "RenewingNode"), (true, "RenewingNode")),
            (false, (false, "InvalidSpec"), (false, "InvalidSpec")),
        ] {
            let condition = |kind, (status, reason): (bool, &str)| Condition {
                kind,
                status,
                reason: reason.to_owned(),
                message: String::new(),
            };
            let conditions = vec![
                condition(ConditionKind::Progressing, before),
                condition(ConditionKind::UpToDate, (is_up_to_date, "OutdatedNodes")),
            ];
            let mut status = ClusterStatus { conditions, ..ClusterStatus::default() };
            name_update(&mut status);
            let progressing = &status.conditions[0];
            assert_eq!((progressing.status, progressing.reason.as_str()), expected);
        }
    }

    #[test]
    fn a_promotion_that_fails_is_not_announced() {
        let spec = crate::testing::spec();
        let observed = Observed { uid: ClusterUid("u".into()), name: "a".into(), shards: Vec::new() };
        let mut plan = plan(&spec, &observed);
        let reason =
            Reason::Promoting { loss: Loss::Exited { master: "a-0-1".into() }, master: "a-0-0".into() };
        let failures = [(Job::Shard(0), format!("{reason}: no space left"))].into();
        plan.shards[0].step =
            Step::Do(Action::Replace { node: "a-0-0".into(), template: Template::Stuck }, reason);
        let mut status = status(&spec, &observed, &plan, &Memory::default(), &[]);
        name_failures(&mut status, &plan, &failures);
        let told = &status.conditions[0].message;
        assert!(
            told.starts_with("shard 0: the master a-0-1 has exited; cannot promote a-0-0: no space left"),
            "{told}"
        );
    }
}
