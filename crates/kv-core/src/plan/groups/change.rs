//! Chooses the next step of a key group change.

use std::collections::BTreeMap;

use super::GroupsDelay;
use super::nodes::{Node, Nodes};
use crate::control::LinkState;
use crate::id::NodeId;
use crate::key_groups::KeyGroups;
use crate::key_groups::protocol::{Count, Stage, State};
use crate::plan::{Plan, ShardPlan};
use crate::shard::{Member, ShardConfig};
use crate::slot::SlotSet;

/// The next step.
#[derive(Default)]
pub(super) struct Next {
    /// The next key group state to send to the nodes.
    pub state: Option<State>,
    /// The masters that should count conflicting keys, and the groups to check against.
    pub counts: BTreeMap<NodeId, KeyGroups>,
    pub delay: Option<GroupsDelay>,
}

impl Next {
    fn wait(delay: GroupsDelay) -> Self {
        Self { delay: Some(delay), ..Self::default() }
    }

    fn go(state: State) -> Self {
        Self { state: Some(state), ..Self::wait(GroupsDelay::Agreeing) }
    }
}

/// The step that leads from the newest state towards the `wanted` groups.
pub(super) fn next(state: &State, wanted: &KeyGroups, nodes: &Nodes<'_>, plan: &Plan) -> Next {
    let change = Change { state, nodes, plan };
    match &state.stage {
        Stage::Open => change.begin(wanted),
        Stage::Checking(next) => change.decide(next, wanted),
        Stage::Closing(_) => change.end(),
    }
}

struct Change<'a> {
    state: &'a State,
    nodes: &'a Nodes<'a>,
    plan: &'a Plan,
}

impl<'a> Change<'a> {
    /// Counts conflicting keys without blocking any, so that a rejected change does not affect clients.
    fn begin(&self, wanted: &KeyGroups) -> Next {
        let (state, old) = (self.state, self.nodes.names(Node::is_old));
        if self.is_split() {
            return Next::go(state.then(state.groups.clone(), Stage::Open));
        }
        if !old.is_empty() && !wanted.is_empty() {
            return Next::wait(GroupsDelay::OldRelease(old));
        }
        let regrouping = self.nodes.regrouping();
        if !regrouping.is_empty() {
            return Next::wait(GroupsDelay::Regrouping(regrouping));
        }
        if state.groups == *wanted {
            let lags =
                |node: &Node<'_>| node.report.config.is_some() && node.state().is_some_and(|it| it != state);
            return if self.nodes.names(lags).is_empty() {
                Next::default()
            } else {
                Next::wait(GroupsDelay::Agreeing)
            };
        }
        if let Some(delay) =
            self.obstacle().or_else(|| (!self.is_everywhere()).then_some(GroupsDelay::Agreeing))
        {
            return Next::wait(delay);
        }
        match self.in_the_way(wanted) {
            None => self.count(wanted, GroupsDelay::Counting),
            Some(keys) if !keys.is_empty() => self.count(wanted, GroupsDelay::KeysInTheWay(keys)),
            Some(_) => Next::go(state.then(state.groups.clone(), Stage::Checking(wanted.clone()))),
        }
    }

    /// Counts again while no conflicting keys can be created. Clients may be blocked on such keys, so any
    /// problem aborts the check.
    fn decide(&self, next: &KeyGroups, wanted: &KeyGroups) -> Next {
        let state = self.state;
        let keys = self.in_the_way(next);
        let is_refused = keys.as_ref().is_some_and(|keys| !keys.is_empty());
        if next != wanted || is_refused || self.is_split() || self.obstacle().is_some() {
            Next::go(state.then(state.groups.clone(), Stage::Closing(next.clone())))
        } else if keys.is_some() && self.is_everywhere() && self.have_replicas_caught_up(next) {
            Next::go(state.then(next.clone(), Stage::Closing(state.groups.clone())))
        } else {
            self.count(next, GroupsDelay::Counting)
        }
    }

    fn end(&self) -> Next {
        let state = self.state;
        if !self.knows_all_slots() {
            return Next::wait(GroupsDelay::Masters);
        }
        let agreeing = self.members().filter(|member| self.state_of(member) == Some(state)).count();
        let has_voted = |member| self.state_of(member).is_some_and(|own| own.version == state.version);
        if 2 * agreeing > self.members().count() {
            Next::go(state.then(state.groups.clone(), Stage::Open))
        } else if self.members().all(has_voted) {
            // Two operators have decided differently, and neither has a majority.
            Next::go(state.then(state.groups.clone(), state.stage.clone()))
        } else {
            Next::wait(self.obstacle().unwrap_or(GroupsDelay::Agreeing))
        }
    }

    /// The shards that own slots. Other shards receive the key groups before they are assigned slots.
    fn shards(&self) -> impl Iterator<Item = (&'a ShardPlan, &'a ShardConfig)> {
        let founded = self.plan.shards.iter().filter_map(|shard| Some((shard, shard.config.as_ref()?)));
        founded.filter(|(_, config)| !config.slots.is_empty() || !config.given.is_empty())
    }

    fn members(&self) -> impl Iterator<Item = &'a Member> {
        self.shards().flat_map(|(_, config)| &config.members)
    }

    fn state_of(&self, member: &Member) -> Option<&'a State> {
        self.nodes.get(member.id)?.state()
    }

    fn knows_all_slots(&self) -> bool {
        let slots = self.shards().flat_map(|(_, config)| {
            std::iter::once(&config.slots).chain(config.given.iter().map(|given| &given.slots))
        });
        slots.fold(SlotSet::default(), SlotSet::union) == SlotSet::all()
    }

    fn is_everywhere(&self) -> bool {
        self.members().all(|member| self.state_of(member) == Some(self.state))
    }

    /// Whether two operators have sent different states with the newest version.
    fn is_split(&self) -> bool {
        self.nodes.states().any(|other| other.version == self.state.version && other != self.state)
    }

    /// Returns the reason why the nodes cannot check a key group change for conflicts, if any.
    fn obstacle(&self) -> Option<GroupsDelay> {
        // With several shards, a count is meaningless until the keys from their sources have arrived.
        let are_sources_several =
            self.shards().count() > 1 && self.shards().any(|(_, config)| config.source.is_some());
        let is_well = |member: &Member| {
            self.nodes.get(member.id).is_some_and(|node| {
                let streams =
                    node.report.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming);
                let has_own_data = member.parent.is_none() && !are_sources_several;
                node.answers && node.report.disk_error.is_none() && (has_own_data || streams)
            })
        };
        let unwell: Vec<_> = self.members().filter(|it| !is_well(it)).map(|it| it.name.clone()).collect();
        if !unwell.is_empty() {
            Some(GroupsDelay::Nodes(unwell))
        } else if !self.knows_all_slots() || self.shards().any(|(shard, _)| !shard.serving && !shard.follows)
        {
            Some(GroupsDelay::Masters)
        } else {
            (!self.plan.under_way.is_empty()).then_some(GroupsDelay::Moves)
        }
    }

    fn count(&self, groups: &KeyGroups, delay: GroupsDelay) -> Next {
        let counts = self.shards().map(|(_, config)| (config.master, groups.clone())).collect();
        Next { counts, ..Next::wait(delay) }
    }

    /// The count from a shard's master, if it matches the current state and configuration.
    fn counted(&self, config: &ShardConfig, groups: &KeyGroups) -> Option<&'a Count> {
        let count = self.nodes.get(config.master)?.groups?.count.as_ref();
        count.filter(|count| count.is_of(groups, self.state.version, config.epoch))
    }

    /// The number of conflicting keys per prefix, once all masters have finished counting.
    fn in_the_way(&self, groups: &KeyGroups) -> Option<BTreeMap<String, u64>> {
        let mut all = BTreeMap::<String, u64>::new();
        for (_, config) in self.shards() {
            for (prefix, keys) in &self.counted(config, groups)?.keys {
                *all.entry(prefix.clone()).or_default() += keys;
            }
        }
        Some(all)
    }

    /// Whether all replicas have applied the deletions that preceded their master's count. Otherwise a
    /// failover could bring back a conflicting key.
    fn have_replicas_caught_up(&self, groups: &KeyGroups) -> bool {
        self.shards().all(|(_, config)| {
            let report = |id| self.nodes.get(id).map(|node| node.report);
            let Some((count, master)) = self.counted(config, groups).zip(report(config.master)) else {
                return false;
            };
            config.members.iter().all(|member| {
                report(member.id).is_some_and(|it| it.replid == master.replid && it.offset >= count.offset)
            })
        })
    }
}
