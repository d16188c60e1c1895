//! Sends the current configuration to nodes that have an older one.

use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;

use crate::reason::Reason;
use crate::step::{Action, Step};
use crate::view::{View, epoch_of};

/// Sends the current configuration to responsive voters and former members that have an older one. Returns
/// `None` if there are none.
pub(super) fn inform(view: &View<'_>, config: &ShardConfig) -> Option<Step> {
    let votes = |id: NodeId| config.electorates().any(|electorate| electorate.voters.contains(&id));
    let behind: Vec<_> = view
        .answering()
        .filter(|(_, report)| votes(report.id) || report.config.is_some())
        .filter(|(_, report)| epoch_of(report) < config.epoch && report.promised <= config.epoch)
        .collect();
    // The other nodes are contacted only after the first has accepted, so start with one that can write to
    // its disk.
    let first =
        behind.iter().min_by_key(|(_, report)| (report.id != config.master, report.disk_error.is_some()));
    let first = first?.1.id;
    let then = behind.iter().map(|(_, report)| report.id).filter(|&id| id != first).collect();
    // If no node can persist the configuration, this step repeats in every pass, so report the disk errors
    // instead.
    let reason = if behind.iter().all(|(_, report)| report.disk_error.is_some()) {
        Reason::DiskFull { nodes: view.disk_errors() }
    } else {
        Reason::Informing { nodes: behind.iter().map(|(seen, _)| seen.node.name.clone()).collect() }
    };
    Some(Step::Do(Action::Accept { config: Box::new(config.clone()), first, then }, reason))
}

/// Like [`inform`], but only if at least one of the nodes can persist the configuration.
pub(super) fn inform_able(view: &View<'_>, config: &ShardConfig) -> Option<Step> {
    inform(view, config).filter(|step| !matches!(step, Step::Do(_, Reason::DiskFull { .. })))
}
