//! Ranks the candidates in an election, so that the voter with the newest data becomes master.

use std::cmp::Reverse;

use kv_protocol::backup::orders::is_restore;
use kv_protocol::continuity::{has_complete_copy, lacks_data};
use kv_protocol::control::{DataState, NodeReport};
use kv_types::id::Epoch;

use crate::exposure::{is_exposed, is_reached};
use crate::observed::Template;
use crate::view::Seen;
use crate::voters::Voters;
use crate::{health, proxies};

/// The voter that should become master, or `None` if no responsive voter is known to have every acknowledged
/// write.
///
/// Data loaded from disk after a restart may be missing the last writes, so such a node is eligible only if
/// all voters respond. Its data then ranks equally with live data, since a long-partitioned replica has less
/// than a restarted master. A master that returns from a shutdown also competes with any live node, which would
/// otherwise be elected without the writes that the master could not hand over.
pub(super) fn best<'v, 'a>(voters: &Voters<'v, 'a>) -> Option<(&'v Seen<'a>, &'a NodeReport)> {
    let may_lead = |report: &NodeReport| match report.data {
        DataState::Live => true,
        // The node can get the rest from the source. If the source has lost its data, however, a node without a
        // copy would overwrite the copy of a master that is down.
        _ if voters.follows && history_epoch(voters, report) == Epoch(0) => {
            !lacks_data(report) || !may_master_have_only_copy(voters)
        }
        _ if has_saved_data(voters, report) => voters.all_answer() || best_data(voters) == DataState::Live,
        DataState::Restored => voters.all_answer(),
        data => voters.all_answer() && data == best_data(voters),
    };
    // This includes former members: one of them may be the node with the newest acknowledged write.
    let eligible = voters.answering.iter().filter(|(_, report)| may_lead(report));
    eligible.max_by_key(|(seen, report)| rank(voters, seen, report)).copied()
}

/// Whether the master of a migration is down, and may have completed its copy of the source's data.
fn may_master_have_only_copy(voters: &Voters<'_, '_>) -> bool {
    let (view, Some(config)) = (voters.view, voters.view.config) else { return false };
    let master = view.node(config.master);
    let is_down = !master.is_some_and(|seen| seen.answers) && !view.gone(config, config.master);
    let may_have_copy = master.and_then(|seen| seen.report).is_none_or(has_complete_copy);
    is_down && may_have_copy && view.spec.durable && !config.source.as_ref().is_some_and(is_restore)
}

/// Whether this node is a master that was shut down, and has returned with all its data. It has no keys if its
/// last writes deleted them.
fn has_saved_data(voters: &Voters<'_, '_>, report: &NodeReport) -> bool {
    let stop = voters.view.config.and_then(|config| voters.view.stop(config));
    report.data != DataState::Syncing
        && stop.is_some_and(|stop| stop.master == report.id && stop.is_reached_by(report))
}

/// The responsive voters, from worst to best.
pub(super) fn ranked<'v, 'a>(voters: &Voters<'v, 'a>) -> Vec<(&'v Seen<'a>, &'a NodeReport)> {
    let mut answering = voters.answering.clone();
    answering.sort_by_key(|(seen, report)| rank(voters, seen, report));
    answering
}

/// The most trustworthy data state among the responsive voters.
pub(super) fn best_data(voters: &Voters<'_, '_>) -> DataState {
    voters.answering.iter().map(|(_, report)| report.data).max().unwrap_or(DataState::Empty)
}

/// The newest barrier in any copy of the node's history. Copies of one history are compared by their offsets alone: a
/// replica may get the barrier a moment after its master.
pub(super) fn history_epoch(voters: &Voters<'_, '_>, report: &NodeReport) -> Epoch {
    let same = voters.answering.iter().filter(|(_, other)| other.replid == report.replid);
    same.map(|(_, other)| other.write_epoch).max().unwrap_or(report.write_epoch)
}

/// The sort key for candidates. Data recency comes first; everything else only breaks ties.
fn rank(voters: &Voters<'_, '_>, seen: &Seen<'_>, report: &NodeReport) -> impl Ord + use<> {
    let ordinal = seen.node.ordinal;
    let has_data = report.data >= DataState::Restored || has_saved_data(voters, report);
    let (epoch, offset) = (history_epoch(voters, report), report.offset);
    let healthy = report.disk_error.is_none()
        && health::probes(voters.view, report.id).is_none()
        && proxies::finding(voters.view, report.id).is_none();
    let stays = !seen.leaving() && !report.asked_to_yield && seen.has_stable_host();
    let current = seen.node.template == Template::Current;
    let wanted = voters.view.wants(ordinal);
    let is_requested = voters.view.is_requested_master(seen);
    let external = (is_exposed(seen), is_reached(seen));
    let preferred = voters.view.prefers(seen);
    // Any node can get the rest of the source's stream, so its offset does not matter much.
    let first = if voters.follows && epoch == Epoch(0) { 0 } else { offset };
    let data = (has_data, epoch, first, report.data);
    // Between otherwise equal candidates, prefer the one whose election has already started.
    let begun = voters.view.known_epoch().is_for(ordinal);
    (
        data,
        healthy,
        stays,
        wanted,
        is_requested,
        current,
        external,
        preferred,
        offset,
        begun,
        Reverse(ordinal),
    )
}
