//! Decides whether the spec's key groups also match hash tags, which the groups of release 0.2.0 do not.

use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::{Stage, State};

use super::GroupsAnswers;
use super::nodes::{Node, Nodes};
use crate::Observed;

/// Returns the groups to plan for, given the spec's list.
///
/// An unchanged list keeps its rule, so that an upgrade moves no keys and can be rolled back. The rule of
/// `preferred` takes precedence if it has the same list.
#[must_use]
#[doc(hidden)]
pub fn resolve_key_groups(
    list: &KeyGroups,
    preferred: Option<&KeyGroups>,
    observed: &Observed,
    answers: &GroupsAnswers,
) -> KeyGroups {
    let nodes = Nodes::of(observed, answers);
    let state = nodes.newest(State::default).unwrap_or_default();
    let proposed = if let Stage::Checking(next) = &state.stage { Some(next.after_migration()) } else { None };
    let present = [state.groups.after_migration(), state.groups.before_migration()];
    let mut known = preferred.cloned().into_iter().chain(proposed).chain(present);
    known.find(|groups| groups.iter().eq(list.iter())).unwrap_or_else(|| {
        let stays_old = |node: &Node<'_>| node.cannot_migrate_keys() && !node.is_outdated;
        if nodes.names(stays_old).is_empty() { list.with_tag_matching() } else { list.clone() }
    })
}
