//! Decides which steps must wait until a node has received the `spec.sites` directives. Performs no I/O.

use std::collections::BTreeSet;

use kv_plan::{Action, Observed};
use kv_types::id::NodeId;

/// Whether an action must wait because it would bootstrap a shard with, or elect, a master that has received
/// no directives since it started. `awaited` are the nodes that have neither applied nor rejected their
/// directives.
///
/// At a standby site, such a master would accept writes until the directives arrive. At an active-active
/// site, the first write would permanently turn an empty master into an ordinary one. At such sites, the directives
/// `are_required`: an empty master waits even if sending them failed.
pub(super) fn holds(
    are_required: bool,
    action: &Action,
    observed: &Observed,
    awaited: &BTreeSet<NodeId>,
) -> bool {
    let Action::Accept { config, .. } = action else { return false };
    let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
    nodes.filter_map(|node| node.report.as_ref()).any(|report| {
        report.id == config.master
            && report.config_digest.is_empty()
            && (awaited.contains(&report.id) || (are_required && report.keys == 0))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::next_pass::tests::shard;

    #[test]
    fn an_empty_master_waits_for_required_directives_even_after_they_have_failed() {
        for (are_required, keys, digest, has_failed, waits) in [
            (true, 0, "", true, true),
            (true, 0, "digest", false, false),
            (true, 1, "", false, true),
            (true, 1, "", true, false),
            (false, 0, "", false, true),
            (false, 0, "", true, false),
        ] {
            let (_, mut observed) = shard(1, 0);
            let report = observed.shards[0].nodes[0].report.as_mut().unwrap();
            (report.keys, report.config_digest) = (keys, digest.to_owned());
            let (first, config) = (report.id, Box::new(report.config.clone().unwrap()));
            let awaited = (!has_failed).then_some(first).into_iter().collect();
            let action = Action::Accept { config, first, then: Vec::new() };
            assert_eq!(
                holds(are_required, &action, &observed, &awaited),
                waits,
                "{are_required} {keys} {digest} {has_failed}"
            );
        }
    }
}
