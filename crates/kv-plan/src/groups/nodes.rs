//! The observed key group state of the nodes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kv_protocol::control::NodeReport;
use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::{Order, Report, State};

use super::GroupsAnswers;
use crate::{NodeObserved, Observed, ShardObserved, Template};

/// A node that has been unresponsive for this long is sent no requests and blocks any change.
const SILENT_MS: u64 = 1000;

/// A node of the cluster that has sent a report.
pub(super) struct Node<'a> {
    pub name: &'a str,
    pub report: &'a NodeReport,
    pub answers: bool,
    /// Whether a rolling update is due to replace the node.
    pub is_outdated: bool,
    /// Whether the node has been queried for its key groups.
    is_queried: bool,
    /// `None` if the node has not been queried yet or does not support groups.
    pub groups: Option<&'a Report>,
}

impl Node<'_> {
    pub fn is_old(&self) -> bool {
        self.is_queried && self.groups.is_none()
    }

    pub fn cannot_migrate_keys(&self) -> bool {
        self.groups.is_some_and(|groups| !groups.migrates_keys)
    }

    pub fn state(&self) -> Option<&State> {
        self.groups.map(|groups| &groups.state)
    }

    /// Whether the node may map keys to different slots than `state` does. True if `state` is unknown.
    fn lacks(&self, state: Option<&State>) -> bool {
        state.is_none_or(|state| match self.state() {
            Some(own) => own != state,
            None => !state.is_plain(),
        })
    }
}

/// All nodes that have sent a report.
pub(super) struct Nodes<'a> {
    observed: &'a Observed,
    all: BTreeMap<NodeId, Node<'a>>,
}

impl<'a> Nodes<'a> {
    pub fn of(observed: &'a Observed, answers: &'a GroupsAnswers) -> Self {
        let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes).filter_map(|node| {
            let report = node.report.as_ref().filter(|report| report.uid == observed.uid)?;
            let answer = answers.get(&report.id);
            let (is_queried, groups) = (answer.is_some(), answer.and_then(Option::as_ref));
            let answers = node.silent_ms < SILENT_MS;
            Some((
                report.id,
                Node {
                    name: &node.name,
                    report,
                    answers,
                    is_outdated: node.template != Template::Current,
                    is_queried,
                    groups,
                },
            ))
        });
        Self { observed, all: nodes.collect() }
    }

    pub fn get(&self, id: NodeId) -> Option<&Node<'a>> {
        self.all.get(&id)
    }

    /// Names of the responsive nodes that satisfy `is`.
    pub fn names(&self, is: impl Fn(&Node<'a>) -> bool) -> Vec<String> {
        let found = self.all.values().filter(|node| node.answers && is(node));
        let mut names: Vec<_> = found.map(|node| node.name.to_owned()).collect();
        names.sort();
        names
    }

    pub fn regrouping(&self) -> Vec<String> {
        self.names(|node| node.groups.is_some_and(|groups| groups.regrouping))
    }

    pub fn lacking(&self, state: Option<&State>) -> Vec<String> {
        self.names(|node| node.lacks(state))
    }

    /// The states of nodes that have a shard configuration. Other nodes' states are not binding.
    pub fn states(&self) -> impl Iterator<Item = &State> {
        self.all.values().filter(|node| node.report.config.is_some()).filter_map(Node::state)
    }

    /// The state with the highest version, preferring the most common one in a tie. Returns `first` for a new
    /// cluster.
    pub fn newest(&self, first: impl FnOnce() -> State) -> Option<State> {
        let has_slots = |node: &&Node<'_>| node.report.config.as_ref().is_some_and(|it| !it.slots.is_empty());
        let mut with_slots = self.all.values().filter(has_slots).peekable();
        if with_slots.peek().is_some() && !with_slots.any(|node| node.is_queried) {
            return None;
        }
        let Some(version) = self.states().map(|state| state.version).max() else {
            let is_new = self.all.values().all(|node| node.report.config.is_none());
            return Some(if is_new { first() } else { State::default() });
        };
        let mut tally: Vec<(&State, usize)> = Vec::new();
        for state in self.states().filter(|state| state.version == version) {
            match tally.iter_mut().find(|(known, _)| *known == state) {
                Some((_, count)) => *count += 1,
                None => tally.push((state, 1)),
            }
        }
        tally.into_iter().max_by_key(|(_, count)| *count).map(|(state, _)| state.clone())
    }

    /// The observed state with reports hidden for nodes that have not joined a shard and do not yet have the
    /// cluster's groups.
    pub fn without_newcomers(&self, state: Option<&State>) -> Cow<'a, Observed> {
        let is_hidden = |shard: &ShardObserved, node: &NodeObserved| {
            let known = node.report.as_ref().and_then(|report| self.get(report.id));
            known.is_some_and(|node| node.lacks(state) && is_newcomer(shard, node.report))
        };
        let mut observed = Cow::Borrowed(self.observed);
        for (index, shard) in self.observed.shards.iter().enumerate() {
            for (place, _) in shard.nodes.iter().enumerate().filter(|(_, node)| is_hidden(shard, node)) {
                let shard = observed.to_mut().shards.get_mut(index);
                if let Some(node) = shard.and_then(|shard| shard.nodes.get_mut(place)) {
                    node.silent_ms = node.report.take().map_or(0, |report| report.uptime_ms);
                }
            }
        }
        observed
    }

    /// Builds requests that send `state` to nodes without it, ask the masters in `counts` to count, and poll
    /// nodes whose state is unknown or changing.
    pub fn orders(
        &self,
        state: Option<&State>,
        counts: &BTreeMap<NodeId, KeyGroups>,
    ) -> BTreeMap<NodeId, Order> {
        let order = |(id, node): (&NodeId, &Node<'_>)| {
            let takes = |next: &&State| {
                node.state().is_some_and(|own| own.gives_way_to(next, node.report.config.is_some()))
            };
            let order = Order::new(state.filter(takes).cloned(), counts.get(id).cloned());
            let is_due = !node.is_queried || node.groups.is_some_and(|groups| groups.regrouping);
            (is_due || order != Order::default()).then_some((*id, order))
        };
        self.all.iter().filter(|(_, node)| node.answers).filter_map(order).collect()
    }
}

/// Whether a node has no vote in the newest config of its shard, and does not hold that config either.
fn is_newcomer(shard: &ShardObserved, report: &NodeReport) -> bool {
    let configs = shard.nodes.iter().filter_map(|node| node.report.as_ref()?.config.as_ref());
    let is_outside = |newest: &ShardConfig| {
        report.config.as_ref() != Some(newest) && newest.voters().all(|voter| voter.id != report.id)
    };
    configs.filter(|config| config.uid == report.uid).max_by_key(|config| config.epoch).is_none_or(is_outside)
}
