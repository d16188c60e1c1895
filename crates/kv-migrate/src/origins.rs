//! Keeps a complete copy from being replaced by a source that has lost its data.

use std::sync::atomic::Ordering;

use kv_protocol::continuity::{CopyOrigin, Decision, SourceState, copy_id, has_complete_copy};
use kv_protocol::control::NodeReport;
use kv_source::{Survey, Topology};

use crate::error::{Error, Result};
use crate::{Context, target};

/// The servers that the nodes' data was copied from. `None` until this process has copied or watched any.
pub(crate) type Origins = Option<Vec<CopyOrigin>>;

/// Whether any node has a complete copy that the user has not given up. Fails if a master cannot be asked.
pub(crate) fn has_copy_to_keep(context: &Context) -> Result<bool> {
    let decision = context.order().decision.clone();
    let must_keep = |node: &NodeReport| {
        has_complete_copy(node) && !Decision::Recopy.is_in(&decision, &copy_id(&node.replid))
    };
    for (shard, _) in target::routed_shards(context) {
        let config = context.nodes.config(shard)?;
        // A master that has restarted empty is about to be replaced by a replica.
        let replicas = config.members.iter().filter(|member| member.id != config.master);
        if must_keep(&target::report(context, config.master)?)
            || replicas
                .filter_map(|replica| target::report(context, replica.id).ok())
                .any(|node| must_keep(&node))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The origins according to the operator. Without a record, the masters have replicated from the source directly, or
/// their origins are unknown and no source continues them.
fn recall(context: &Context) -> Result<Vec<CopyOrigin>> {
    let mut origins = context.order().origins.clone();
    if origins.is_empty() {
        for (shard, _) in target::routed_shards(context) {
            let master = target::report(context, context.nodes.config(shard)?.master)?;
            let (offset, keys) = (Some(master.offset), Some(master.keys));
            origins.push(CopyOrigin { replid: master.replid, offset, keys, ..CopyOrigin::default() });
        }
    }
    Ok(origins)
}

/// Fails if a new copy from these servers would replace data that they may not have.
pub(crate) fn check(
    context: &Context,
    known: &Origins,
    topology: &Topology,
    surveys: &[Survey],
) -> Result<()> {
    let origins = known.clone().map_or_else(|| recall(context), Ok)?;
    let states: Vec<_> = surveys.iter().map(|survey| survey.info.source_state()).collect();
    let is_lost = |origin: &&CopyOrigin| states.iter().all(|state| origin.check(state).is_err());
    let Some(lost) = origins.iter().find(is_lost) else {
        for origin in &origins {
            states.iter().for_each(|state| count_discarded(context, origin, state));
        }
        return Ok(());
    };
    // Name a server that continues no origin, if there is one.
    let is_known = |state: &SourceState| origins.iter().any(|origin| origin.check(state).is_ok());
    let suspect = topology.masters.iter().zip(&states).min_by_key(|(_, state)| is_known(state));
    match suspect.map(|(master, state)| (master, lost.check(state))) {
        Some((master, Err(cause))) if has_copy_to_keep(context)? => {
            Err(Error::CopyKept { server: master.address.clone(), cause })
        }
        _ => Ok(()),
    }
}

/// Counts the copied bytes that are discarded by following `source` after its failover.
pub(crate) fn count_discarded(context: &Context, origin: &CopyOrigin, source: &SourceState) {
    context.discarded_bytes.fetch_add(origin.missing_bytes(source), Ordering::Relaxed);
}

/// The warning about writes that failovers of the source have lost. `by_masters` is what the masters have discarded.
pub(crate) fn discarded_warning(context: &Context, by_masters: u64) -> Option<String> {
    let bytes = by_masters + context.discarded_bytes.load(Ordering::Relaxed);
    (bytes > 0).then(|| {
        format!("the source lost {bytes} bytes of its replication stream in a failover, and the copy has discarded them too")
    })
}
