//! Which voter should become the master: the one with the newest data.

use std::cmp::Reverse;

use crate::control::{DataState, NodeReport};
use crate::id::Epoch;
use crate::plan::exposure::{is_exposed, is_reached};
use crate::plan::observed::Template;
use crate::plan::view::Seen;
use crate::plan::voters::Voters;

/// The voter that should lead; `None` if no answering voter is known to have every acknowledged write.
///
/// Data that were loaded from disk after a restart may lack the last writes. So such a node may lead only if all voters
/// answer. Then its data count as much as live data: a replica that was cut off for long has less than a restarted master.
pub(super) fn best<'v, 'a>(voters: &Voters<'v, 'a>) -> Option<(&'v Seen<'a>, &'a NodeReport)> {
    let may_lead = |report: &NodeReport| match report.data {
        DataState::Live => true,
        // The source still has all data.
        _ if voters.follows && history_epoch(voters, report) == Epoch(0) => true,
        DataState::Restored => voters.all_answer(),
        data => voters.all_answer() && data == best_data(voters),
    };
    // This includes former members: one of them may be the node with the newest acknowledged write.
    let eligible = voters.answering.iter().filter(|(_, report)| may_lead(report));
    eligible.max_by_key(|(seen, report)| rank(voters, seen, report)).copied()
}

/// The answering voters, the best one last.
pub(super) fn ranked<'v, 'a>(voters: &Voters<'v, 'a>) -> Vec<(&'v Seen<'a>, &'a NodeReport)> {
    let mut answering = voters.answering.clone();
    answering.sort_by_key(|(seen, report)| rank(voters, seen, report));
    answering
}

/// The most trustworthy data that an answering voter has.
pub(super) fn best_data(voters: &Voters<'_, '_>) -> DataState {
    voters.answering.iter().map(|(_, report)| report.data).max().unwrap_or(DataState::Empty)
}

/// The newest barrier in any copy of the node's history. Copies of one history are compared by their offsets alone: a
/// replica may get the barrier a moment after its master.
pub(super) fn history_epoch(voters: &Voters<'_, '_>, report: &NodeReport) -> Epoch {
    let same = voters.answering.iter().filter(|(_, other)| other.replid == report.replid);
    same.map(|(_, other)| other.write_epoch).max().unwrap_or(report.write_epoch)
}

/// The order of candidates: the data decide first, and everything else only between equal copies.
fn rank(voters: &Voters<'_, '_>, seen: &Seen<'_>, report: &NodeReport) -> impl Ord + use<> {
    let ordinal = seen.node.ordinal;
    let has_data = report.data >= DataState::Restored;
    let (epoch, offset) = (history_epoch(voters, report), report.offset);
    let healthy = report.disk_error.is_none();
    let stays = !seen.leaving() && !report.asked_to_yield && !seen.node.site.draining;
    let current = seen.node.template == Template::Current;
    let wanted = voters.view.wants(ordinal);
    let asked = voters.view.is_asked(seen);
    let external = (is_exposed(seen), is_reached(seen));
    let preferred = voters.view.prefers(seen);
    // Any node can get the rest of the source's stream, so its offset does not matter much.
    let first = if voters.follows && epoch == Epoch(0) { 0 } else { offset };
    let data = (has_data, epoch, first, report.data);
    // If an election has begun for one of two equal candidates, it goes on with this one.
    let begun = voters.view.known_epoch().is_for(ordinal);
    (data, healthy, stays, wanted, asked, current, external, preferred, offset, begun, Reverse(ordinal))
}
