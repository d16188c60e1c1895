//! Adds a temporary second node to a single-node shard that keeps its data only in memory.
//!
//! Such a node would lose its data if it restarted or moved to another host. A second node therefore takes
//! over first, and hands back once the first node is ready again.

use crate::plan::observed::Template;
use crate::plan::reason::Reason;
use crate::plan::view::{Seen, View, ordinal_of};
use crate::shard::ShardConfig;

/// Number of extra nodes that the shard currently needs: 0 or 1.
pub(super) fn nodes(view: &View<'_>) -> u16 {
    let alone = view.spec.nodes_per_shard() == 1 && !view.spec.durable && view.index < view.spec.shards;
    // A shard that replicates from an external source can recover its data with a full resync.
    let config = view.config.filter(|config| alone && config.source.is_none());
    // Right after a workload change, it is unknown whether the first node is outdated, so keep an existing
    // second node.
    let stays = || view.is_settling && view.workload_nodes.is_some_and(|nodes| nodes > 1);
    config.is_some_and(|config| stays() || is_needed(view, config)).into()
}

fn is_needed(view: &View<'_>, config: &ShardConfig) -> bool {
    let Some(home) = view.nodes.iter().find(|seen| seen.node.ordinal == 0) else {
        return leads_elsewhere(config);
    };
    let stays = !home.node.site.draining && home.node.template == Template::Current;
    if !leads_elsewhere(config) {
        return home.answers && !home.leaving() && !stays;
    }
    // If the second node has paused writes, the first is about to take over.
    let held = view.node(config.master).and_then(|master| master.report).is_some_and(|report| report.paused);
    let member = home.id().and_then(|id| config.member(id));
    let in_sync = member.is_some_and(|member| view.in_place(config, member));
    !(stays && home.answers && !home.leaving() && (held || in_sync))
}

/// Whether the second node is the master.
fn leads_elsewhere(config: &ShardConfig) -> bool {
    let master = config.member(config.master).and_then(|master| ordinal_of(&master.name));
    master.is_some_and(|ordinal| ordinal > 0)
}

/// The reason to show while the second node is not in sync yet; `None` if no second node is awaited.
pub(super) fn awaited(view: &View<'_>) -> Option<Reason> {
    let spare = view.wanted_names().nth(usize::from(view.spec.nodes_per_shard()))?;
    let master = view.node(view.config?.master).filter(|seen| seen.node.ordinal == 0)?;
    let is_in_sync = |seen: &Seen<'_>| {
        let member = seen.id().and_then(|id| view.config?.member(id));
        member.is_some_and(|member| view.config.is_some_and(|config| view.in_place(config, member)))
    };
    let waits = !view.named(&spare).is_some_and(is_in_sync);
    waits.then(|| Reason::Sparing { node: master.node.name.clone(), spare })
}
