//! Adds to a status what the planner cannot know: which commands keep nodes busy, which steps fail, and that an update
//! goes on between its steps.

use std::collections::BTreeMap;

use kv_core::plan::{ClusterStatus, Condition, ConditionKind, Plan, Reason, Step};

use super::jobs::Job;

/// Sets the problems of busy nodes, by their names. They replace what was concluded from the nodes' silence.
pub(super) fn name_commands(status: &mut ClusterStatus, busy: &BTreeMap<String, String>) {
    for node in status.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
        let Some(problem) = busy.get(&node.name) else { continue };
        let Some(guessed) = node.problem.replace(problem.clone()) else { continue };
        let (guessed, known) = (format!("{} {guessed}", node.name), format!("{} {problem}", node.name));
        status.conditions.iter_mut().for_each(|one| one.message = one.message.replace(&guessed, &known));
    }
}

/// Says of each step that has failed that it cannot be taken. `failures` are the last errors of jobs.
pub(super) fn name_failures(status: &mut ClusterStatus, plan: &Plan, failures: &BTreeMap<Job, String>) {
    for shard in &plan.shards {
        let failed = failures.get(&Job::Shard(shard.index));
        // A failure with another reason is that of an earlier step.
        if let Step::Do(_, reason) = &shard.step
            && let Some(error) = failed.and_then(|failure| failure.strip_prefix(&format!("{reason}: ")))
        {
            name_failure(status, shard.index, reason, error);
        }
    }
}

/// Says that the step of a shard, which has this reason, cannot be taken, and why.
pub(crate) fn name_failure(status: &mut ClusterStatus, shard: u16, reason: &Reason, error: &str) {
    let told = match reason {
        Reason::Promoting { loss, master } | Reason::Electing { loss, candidate: master } => {
            format!("shard {shard}: {loss}; cannot promote {master}: {error}")
        }
        _ => format!("shard {shard}: {reason}, which fails: {error}"),
    };
    let planned = format!("shard {shard}: {reason}");
    status.conditions.iter_mut().for_each(|one| one.message = one.message.replace(&planned, &told));
}

/// Keeps Progressing true while nodes are outdated. The planner has no step while a replica that is about to stop still answers,
/// and Helm and Flux would report success then.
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
