//! Tells the present config to nodes that have an older one.

use crate::id::NodeId;
use crate::plan::reason::Reason;
use crate::plan::step::{Action, Step};
use crate::plan::view::{View, epoch_of};
use crate::shard::ShardConfig;

/// Sends the present config to the answering nodes that have an older one: voters, and nodes that were members before.
/// `None` if there are none.
pub(super) fn inform(view: &View<'_>, config: &ShardConfig) -> Option<Step> {
    let votes = |id: NodeId| config.electorates().any(|electorate| electorate.voters.contains(&id));
    let behind: Vec<_> = view
        .answering()
        .filter(|(_, report)| votes(report.id) || report.config.is_some())
        .filter(|(_, report)| epoch_of(report) < config.epoch && report.promised <= config.epoch)
        .collect();
    // The others are told only after the first node has accepted. So a node that can write to its disk comes first.
    let first =
        behind.iter().min_by_key(|(_, report)| (report.id != config.master, report.disk_error.is_some()));
    let first = first?.1.id;
    let then = behind.iter().map(|(_, report)| report.id).filter(|&id| id != first).collect();
    // If no node can write the config to its disk, this step comes again in every pass. Then users should read about the
    // disks.
    let reason = if behind.iter().all(|(_, report)| report.disk_error.is_some()) {
        Reason::DiskFull { nodes: view.disk_errors() }
    } else {
        Reason::Informing { nodes: behind.iter().map(|(seen, _)| seen.node.name.clone()).collect() }
    };
    Some(Step::Do(Action::Accept { config: Box::new(config.clone()), first, then }, reason))
}

/// Like [`inform`], if one of the nodes can write the config to its disk.
pub(super) fn inform_able(view: &View<'_>, config: &ShardConfig) -> Option<Step> {
    inform(view, config).filter(|step| !matches!(step, Step::Do(_, Reason::DiskFull { .. })))
}
