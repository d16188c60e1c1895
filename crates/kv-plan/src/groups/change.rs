//! Chooses the next step of a key group change.

use std::collections::BTreeMap;

use kv_protocol::control::{LinkState, NodeReport};
use kv_protocol::shard::{Member, ShardConfig};
use kv_types::capacity::SlotBytes;
use kv_types::id::NodeId;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::migration::Ownership;
use kv_types::key_groups::protocol::{Count, Stage, State};
use kv_types::slot::SlotSet;

use super::GroupsDelay;
use super::nodes::{Node, Nodes};
use crate::{Plan, Reason, ShardPlan};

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

pub(super) struct Change<'a> {
    /// The newest state.
    pub state: &'a State,
    pub nodes: &'a Nodes<'a>,
    pub plan: &'a Plan,
    /// The proxies that would misroute migrating keys, and keys that belong to a group by their hash tag.
    pub old_proxies: &'a [String],
    /// Whether the user has paused slot migration.
    pub is_paused: bool,
}

impl<'a> Change<'a> {
    /// The step that leads towards the `wanted` groups.
    pub fn next(&self, wanted: &KeyGroups) -> Next {
        match &self.state.stage {
            Stage::Open => self.begin(wanted),
            Stage::Checking(next) => self.decide(next, wanted),
            // Only `Closing` remains, but the enum is non-exhaustive.
            _ => self.end(),
        }
    }

    /// Counts conflicting keys without blocking any, so that a rejected change does not affect clients.
    fn begin(&self, wanted: &KeyGroups) -> Next {
        let state = self.state;
        let old =
            self.nodes.names(|node| node.is_old() || (wanted.matches_tags() && node.cannot_migrate_keys()));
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
        let is_migrating = state.groups.migration().is_some();
        if !is_migrating && wanted.matches_tags() && !self.old_proxies.is_empty() {
            return Next::wait(GroupsDelay::OldProxies(self.old_proxies.to_vec()));
        }
        if is_migrating && !(self.plan.moves.is_empty() && self.plan.under_way.is_empty()) {
            let lacks_room = matches!(self.plan.hindrance, Some(Reason::NoRoom { .. }));
            return Next::wait(if lacks_room {
                GroupsDelay::MigrationLacksRoom
            } else {
                GroupsDelay::Migrating
            });
        }
        if let Some(delay) =
            self.obstacle().or_else(|| (!self.is_everywhere()).then_some(GroupsDelay::Agreeing))
        {
            return Next::wait(delay);
        }
        match self.in_the_way(wanted) {
            None => self.count(wanted, GroupsDelay::Counting),
            Some(_) if self.has_leftovers(wanted) => self.count(wanted, GroupsDelay::Moves),
            Some(keys) if keys.is_empty() => self.propose(wanted.clone()),
            Some(_) if is_migrating => self.count(wanted, GroupsDelay::Migrating),
            Some(keys) => self.stage(wanted, keys),
        }
    }

    fn propose(&self, groups: KeyGroups) -> Next {
        Next::go(self.state.then(self.state.groups.clone(), Stage::Checking(groups)))
    }

    /// Starts migrating the conflicting `keys`, if that is possible.
    fn stage(&self, wanted: &KeyGroups, keys: BTreeMap<String, u64>) -> Next {
        let is_supported = self.nodes.names(Node::cannot_migrate_keys).is_empty()
            && self.shards().all(|(_, config)| config.source.is_none());
        let mut sizes = SlotBytes::default();
        for (config, master) in self.masters() {
            master.loads.iter().for_each(|loads| sizes.add_report(loads, &config.slots));
        }
        let staged = self.state.groups.staged_for(wanted, &self.ownership(), &sizes);
        let Some(staged) = staged.filter(|_| is_supported) else {
            return self.count(wanted, GroupsDelay::KeysInTheWay(keys));
        };
        if !self.old_proxies.is_empty() {
            return self.count(wanted, GroupsDelay::OldProxies(self.old_proxies.to_vec()));
        }
        if let Some(shortfall) = self.shortfall(wanted) {
            return self.count(wanted, shortfall);
        }
        if self.is_paused {
            return Next::wait(GroupsDelay::Paused);
        }
        let bytes = self.counts(wanted).map(|count| count.leaving.total()).sum();
        Next {
            delay: Some(GroupsDelay::Staging { keys: keys.values().sum(), bytes }),
            ..self.propose(staged)
        }
    }

    /// Finds a shard that cannot hold the keys that it would receive. Shards that may evict any key are exempt.
    fn shortfall(&self, wanted: &KeyGroups) -> Option<GroupsDelay> {
        let arriving = Count::arriving(self.counts(wanted));
        self.masters().find_map(|(config, master)| {
            let usage = Some(&master.usage).filter(|usage| usage.max_bytes > 0 && !usage.evicts)?;
            let bytes = arriving.sum(&config.slots);
            let (needed, limit) = (usage.used_bytes.saturating_add(bytes), usage.max_bytes);
            (bytes > 0 && needed > limit).then_some(GroupsDelay::NoRoom {
                shard: config.shard,
                needed,
                limit,
            })
        })
    }

    /// Counts again while no conflicting keys can be created. Clients may be blocked on such keys, so any
    /// problem aborts the check.
    fn decide(&self, next: &KeyGroups, wanted: &KeyGroups) -> Next {
        let state = self.state;
        let keys = self.in_the_way(next);
        let is_refused = keys.as_ref().is_some_and(|keys| !keys.is_empty()) || self.has_leftovers(next);
        let is_outdated = next.after_migration() != *wanted
            || next.migration().is_some_and(|migration| migration.ownership_before() != self.ownership());
        if is_outdated || is_refused || self.is_split() || self.obstacle().is_some() {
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

    fn ownership(&self) -> Ownership {
        self.shards().map(|(shard, config)| (shard.index, config.slots.clone())).collect()
    }

    fn masters(&self) -> impl Iterator<Item = (&'a ShardConfig, &'a NodeReport)> {
        self.shards().filter_map(|(_, config)| Some((config, self.nodes.get(config.master)?.report)))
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

    fn counts(&self, groups: &KeyGroups) -> impl Iterator<Item = &'a Count> {
        self.shards().filter_map(move |(_, config)| self.counted(config, groups))
    }

    fn has_leftovers(&self, groups: &KeyGroups) -> bool {
        self.counts(groups).any(|count| count.has_leftovers)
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
