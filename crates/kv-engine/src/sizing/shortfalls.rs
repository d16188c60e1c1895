//! Finds the sizes that the platform has refused, or has not provided in time.

use std::collections::BTreeMap;

use kv_api::sizing::Sizing;
use kv_plan::{Observed, Plan};
use kv_sizing::Dimension;
use kv_sizing::withdrawal::Shortfall;
use kv_types::slot::SLOT_COUNT;

use crate::provider::{
    Inventory, QUOTA_EXCEEDED, StuckNode, TEMPLATE_REFUSED, TEMPORARY_NODE_REFUSED, UNSCHEDULABLE,
    VOLUME_NOT_BOUND, VOLUME_TOO_SMALL,
};

/// A step that is merely slow is left alone. `volumes` returns the size of each node's volume.
pub(super) fn find(
    sizing: &Sizing,
    inventory: &Inventory,
    (observed, plan): (&Observed, &Plan),
    volumes: impl Fn() -> BTreeMap<String, u64>,
) -> Vec<Shortfall> {
    let refused = inventory.refusals.iter().flat_map(|refusal| {
        let (why, is_too_large) = (&refusal.problem.message, refusal.problem.reason != TEMPLATE_REFUSED);
        refusal.kept.iter().map(move |&(dimension, reached)| Shortfall {
            dimension,
            reached,
            why: why.clone(),
            is_too_large,
        })
    });
    let problem = |reasons: &[&str]| {
        inventory.problems.iter().find(|problem| reasons.contains(&problem.reason.as_str()))
    };
    let stuck = |belongs_to_step: &dyn Fn(&StuckNode) -> bool| {
        problem(&[UNSCHEDULABLE, VOLUME_NOT_BOUND]).filter(|_| inventory.stuck.iter().any(belongs_to_step))
    };
    let overdue = Dimension::ALL.into_iter().filter_map(|dimension| {
        let before = sizing.record.unfinished_since(dimension)?;
        let (reached, problem) = match dimension {
            Dimension::Shards => {
                let reached = shards_with_slots(plan)?.max(before);
                // A second shard gets no slots without its proxies.
                let lacks_proxies = || problem(&[QUOTA_EXCEEDED]).filter(|_| reached == 1);
                (reached, stuck(&|node| u64::from(node.shard) >= reached).or_else(lacks_proxies)?)
            }
            Dimension::ReplicasPerShard => (before, stuck(&|node| u64::from(node.ordinal) > before)?),
            Dimension::Memory => {
                // Creation times are rounded down to seconds.
                let step_ms = sizing.record.grew_at(dimension)?.saturating_sub(1000);
                (before, stuck(&|node| node.lacks_memory && node.created_ms >= step_ms)?)
            }
            Dimension::Volume => {
                let is_temporary =
                    |node: &StuckNode| u64::from(node.ordinal) > sizing.size().replicas_per_shard;
                let of_replacement = problem(&[TEMPORARY_NODE_REFUSED]).or_else(|| stuck(&is_temporary));
                let of_replacement = of_replacement.filter(|_| !inventory.replacements.outdated.is_empty());
                let of_expansion = problem(&[VOLUME_TOO_SMALL]).filter(|_| !inventory.has_expanded_disk);
                let problem = of_expansion.or(of_replacement)?;
                (largest_volume(observed, &volumes())?.max(before), problem)
            }
        };
        Some(Shortfall { dimension, reached, why: problem.message.clone(), is_too_large: false })
    });
    refused.chain(overdue).collect()
}

/// The number of shards up to the last one with slots. `None` while slots are being migrated, or their owner is unknown.
fn shards_with_slots(plan: &Plan) -> Option<u64> {
    let slots =
        || plan.shards.iter().filter_map(|shard| Some((shard.index, shard.config.as_ref()?.slots.len())));
    let is_complete = slots().map(|(_, count)| count).sum::<usize>() >= usize::from(SLOT_COUNT);
    let last = slots().filter(|(_, count)| *count > 0).map(|(index, _)| index).max()?;
    (is_complete && plan.under_way.is_empty()).then(|| u64::from(last) + 1)
}

/// Withdrawing a size that some volumes in use have reached would replace those volumes.
fn largest_volume(observed: &Observed, sizes: &BTreeMap<String, u64>) -> Option<u64> {
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes).filter(|node| node.report.is_some());
    nodes.filter_map(|node| sizes.get(&node.name).copied()).max()
}

#[cfg(test)]
mod tests {
    use kv_plan::{Problem, plan_cluster};
    use kv_sizing::Size;

    use super::*;
    use crate::next_pass::tests::shard;

    const GI: u64 = 1 << 30;

    #[test]
    fn only_the_step_that_a_stuck_node_belongs_to_falls_short() {
        let manifest = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}, spec: {shards: 1, \
                        replicasPerShard: 1, resources: {limits: {memory: 1Gi}}, storage: {volume: {size: 1Gi, maxSize: 9Gi}}}}";
        let mut sizing = kv_api::read(manifest).unwrap().sized().spec.sizing.unwrap();
        let to = Size { shards: 2, replicas_per_shard: 2, memory: 2 * GI, volume: 2 * GI };
        sizing.record = sizing.record.after_step(&sizing.requested, &to, 9000);
        let (mut spec, observed) = shard(2, 0);
        (spec.shards, spec.replicas_per_shard) = (2, 2);
        let plan = plan_cluster(&spec, &observed);
        let node =
            |shard, ordinal, lacks_memory| Some(StuckNode { shard, ordinal, created_ms: 9000, lacks_memory });
        let older = node(0, 1, true).map(|node| StuckNode { created_ms: 0, ..node });
        for (reason, stuck, largest, expected) in [
            (UNSCHEDULABLE, None, GI, None),
            (UNSCHEDULABLE, older, GI, None),
            (TEMPORARY_NODE_REFUSED, None, GI, None),
            (UNSCHEDULABLE, node(0, 1, false), GI, None),
            (UNSCHEDULABLE, node(0, 1, true), GI, Some((Dimension::Memory, GI))),
            (UNSCHEDULABLE, node(1, 0, false), GI, Some((Dimension::Shards, 1))),
            (QUOTA_EXCEEDED, None, GI, Some((Dimension::Shards, 1))),
            (VOLUME_NOT_BOUND, node(0, 2, false), GI, Some((Dimension::ReplicasPerShard, 1))),
            (VOLUME_TOO_SMALL, None, GI, Some((Dimension::Volume, GI))),
            (VOLUME_TOO_SMALL, None, 2 * GI, Some((Dimension::Volume, 2 * GI))),
        ] {
            let problems = vec![Problem { reason: reason.to_owned(), message: String::new() }];
            let inventory = Inventory { problems, stuck: Vec::from_iter(stuck), ..Inventory::default() };
            let sizes = || ["a-0-0", "a-0-1"].map(str::to_owned).into_iter().zip([GI, largest]).collect();
            let found = find(&sizing, &inventory, (&observed, &plan), sizes);
            let found: Vec<_> = found.iter().map(|one| (one.dimension, one.reached)).collect();
            assert_eq!(found, Vec::from_iter(expected), "{reason} {stuck:?}");

            let mut finished = sizing.clone();
            finished.record = sizing.record.after_completion(u64::MAX);
            assert_eq!(find(&finished, &inventory, (&observed, &plan), sizes), []);
        }
    }
}
