//! Monitors the other nodes in the shard and publishes Sentinel events.

use std::collections::BTreeSet;

use kv_core::id::NodeId;
use kv_core::opinion;

use super::Sentinel;
use super::state::{Known, Shown};
use super::view::{Instance, View, serves};
use crate::config::Tunables;
use crate::heartbeat::Heartbeats;
use crate::peers::clock_ms;
use crate::server::shard::Shard;
use crate::server::{Routing, Server, Side};

/// The events that Sentinel publishes during a failover, in order. The flag is true if the event refers to
/// the promoted replica, and false for the old master. Our nodes perform these steps together, so the
/// promoted node publishes all the events at the end.
const FAILOVER: [(&str, bool); 8] = [
    ("+elected-leader", false),
    ("+failover-state-select-slave", false),
    ("+selected-slave", true),
    ("+failover-state-send-slaveof-noone", true),
    ("+failover-state-wait-promotion", true),
    ("+promoted-slave", true),
    ("+failover-state-reconf-slaves", false),
    ("+failover-end", false),
];

/// A channel and a message.
type Event = (&'static str, String);

/// The subject of an event. It is formatted differently for internal and external clients.
#[derive(Clone, Copy)]
enum Subject {
    Master,
    /// The master, with the number of nodes that consider it down.
    Agreed(usize),
    Node(NodeId),
    /// A node in its role as a Sentinel.
    Sentinel(NodeId),
}

impl Subject {
    /// Formats the event message. Returns `None` if the node is not in the view.
    fn text(self, view: &View<'_>) -> Option<String> {
        Some(match self {
            Self::Master => view.event(view.master()?),
            Self::Agreed(count) => {
                format!("{} #quorum {count}/{}", view.event(view.master()?), view.quorum())
            }
            Self::Node(id) => view.event(view.instance(id)?),
            Self::Sentinel(id) => view.sentinel_event(view.instance(id)?),
        })
    }
}

impl Sentinel {
    fn note_members(
        &mut self,
        routing: &Routing,
        shard: &Shard,
        heartbeats: &Heartbeats,
        tunables: &Tunables,
    ) {
        let (now, me) = (clock_ms(), routing.id());
        // Time during which this node itself was stalled does not count towards its peers' downtime.
        let slept = now.saturating_sub(std::mem::replace(&mut self.looked, now));
        if slept > 3000 / tunables.hz.max(1) {
            for known in self.members.values_mut() {
                (known.heard, known.answered) = (known.heard + slept, known.answered + slept);
            }
        }
        let serving = serves(routing.state(), shard.isolated());
        let Some(config) = routing.newest_own().cloned() else { return };
        self.members.retain(|id, _| config.member(*id).is_some());
        for id in config.members.iter().map(|member| member.id) {
            let address = routing.client_address(id, Side::Internal);
            let news = match shard.lease.report_of(id) {
                _ if id == me => Some((self.port, now, serving)),
                Some((report, asked)) => {
                    let answered = heartbeats.heard(id).alive.max(*asked);
                    Some((report.sentinel_port, answered, serves(report.state, report.isolated)))
                }
                None => None,
            };
            let known = self.members.entry(id).or_insert_with(|| Known::new(now));
            known.address = address.or(known.address.take());
            let Some((port, answered, serves)) = news else { continue };
            known.sentinel_port = port;
            known.answered = known.answered.max(answered);
            if id != config.master || serves {
                known.heard = known.heard.max(answered);
            }
        }
    }
}

impl Server {
    /// Checks the shard and publishes any changes. The current state is compared with the last published
    /// state, so no change can be missed.
    pub(crate) fn tend_sentinel(&mut self) {
        self.sentinel.note_members(&self.routing, &self.shard, &self.shared.heartbeats, &self.tunables);
        Side::ALL.into_iter().for_each(|side| self.tell_changes(side));
        self.tell_opinions();
    }

    /// Called when this node begins an election.
    pub(crate) fn tell_election(&mut self) {
        self.tell_of_master("+try-failover");
    }

    /// Called when an election that this node began cannot continue.
    pub(crate) fn tell_no_election(&mut self) {
        self.tell_of_master("-failover-abort-not-elected");
    }

    pub(super) fn tell_of_master(&mut self, channel: &str) {
        self.tell_of(channel, Subject::Master);
    }

    fn tell_of(&mut self, channel: &str, subject: Subject) {
        for side in Side::ALL {
            let view = self.sentinel.shard_view(&self.routing, &self.shard.lease, side, None);
            let texts: Vec<_> =
                view.iter().flat_map(View::per_name).filter_map(|view| subject.text(&view)).collect();
            texts.iter().for_each(|text| self.announce(side, channel, text));
        }
    }

    /// Publishes the differences between the current configuration and the last published one.
    fn tell_changes(&mut self, side: Side) {
        let Some(view) = self.sentinel.shard_view(&self.routing, &self.shard.lease, side, None) else {
            return;
        };
        let shown = Shown {
            master: view.config.master,
            address: view.address.clone(),
            epoch: view.config.epoch,
            replicas: view.replicas().map(|instance| instance.id).collect(),
            sentinels: view.other_sentinels().map(|instance| instance.id).collect(),
        };
        let before = self.sentinel.shown.get(&side).cloned();
        if before.as_ref() == Some(&shown) {
            return;
        }
        let mut events = Vec::new();
        if before.as_ref().is_some_and(|before| before.epoch != shown.epoch) {
            events.push(("+new-epoch", shown.epoch.to_string()));
        }
        for view in view.per_name() {
            tell_change(&view, before.as_ref(), &shown, self.routing.id(), &mut events);
        }
        events.iter().for_each(|(channel, message)| self.announce(side, channel, message));
        if side == Side::Internal && before.is_none_or(|before| before.master != shown.master) {
            self.sentinel.since = clock_ms();
            self.sentinel.odown_since = None;
            for known in self.sentinel.members.values_mut() {
                known.down_since = None;
            }
            if let Some(master) = self.sentinel.members.get_mut(&shown.master) {
                master.heard = clock_ms();
            }
        }
        self.sentinel.shown.insert(side, shown);
    }

    /// Publishes changes in which nodes are considered down by this node (SDOWN) and by a quorum (ODOWN).
    fn tell_opinions(&mut self) {
        let Some(view) = self.sentinel.shard_view(&self.routing, &self.shard.lease, Side::Internal, None)
        else {
            return;
        };
        let (now, limit) = (view.now, view.config.failover.down_after_ms);
        let (mut opinions, mut events) = (Vec::new(), Vec::new());
        let mut turn = |since: Option<u64>, last: u64, subject: Subject| {
            let down = now.saturating_sub(last) > limit;
            if down != since.is_some() {
                events.push((if down { "+sdown" } else { "-sdown" }, subject));
            }
            down.then(|| since.unwrap_or(now))
        };
        for instance in &view.instances {
            let known = &instance.known;
            let down = turn(known.down_since, known.heard, Subject::Node(instance.id));
            let silent = match instance.known.sentinel_port {
                0 => None,
                _ => turn(known.silent_since, known.answered, Subject::Sentinel(instance.id)),
            };
            let agreeing = down.map_or(0, |_| 1 + agreeing(&view, instance.id));
            opinions.push((instance.id, down, silent, agreeing));
        }
        let of_master = opinions.iter().find(|(id, ..)| *id == view.config.master);
        let agreeing = of_master.map_or(0, |(.., agreeing)| *agreeing);
        let quorum = view.quorum();
        let odown = agreeing >= quorum;
        if odown != view.odown_since.is_some() {
            events.push(match odown {
                true => ("+odown", Subject::Agreed(agreeing)),
                false => ("-odown", Subject::Master),
            });
        }
        let odown_since = odown.then(|| view.odown_since.unwrap_or(now));
        self.sentinel.odown_since = odown_since;
        for (id, down, silent, agreeing) in opinions {
            if let Some(known) = self.sentinel.members.get_mut(&id) {
                (known.down_since, known.silent_since, known.failed) = (down, silent, agreeing >= quorum);
            }
        }
        events.into_iter().for_each(|(channel, subject)| self.tell_of(channel, subject));
    }
}

/// Counts the other nodes that have recently reported `id` as down, under the same configuration.
fn agreeing(view: &View<'_>, id: NodeId) -> usize {
    let agrees = |other: &&Instance<'_>| {
        let fresh = view.now.saturating_sub(other.known.answered) <= view.config.failover.down_after_ms;
        let report = other
            .report
            .as_deref()
            .filter(|report| report.config.as_ref().is_some_and(|config| config.epoch == view.config.epoch));
        let opinion = report.and_then(|report| opinion::of(report, id));
        fresh && !other.me && other.id != id && opinion.is_some_and(|opinion| opinion.down)
    };
    view.instances.iter().filter(agrees).count()
}

/// Adds the events for a new config or for new addresses. `me` is this node.
fn tell_change(view: &View<'_>, before: Option<&Shown>, now: &Shown, me: NodeId, events: &mut Vec<Event>) {
    let name = view.name;
    let (host, port) = &now.address;
    match before {
        None => {
            events.push(("+monitor", format!("master {name} {host} {port} quorum {}", view.quorum())));
        }
        Some(before) => {
            let (old_host, old_port) = &before.address;
            if before.master != now.master && now.master == me {
                let master = format!("master {name} {old_host} {old_port}");
                let promoted = format!(
                    "slave {} {host} {port} @ {name} {old_host} {old_port}",
                    super::view::joined(&now.address)
                );
                events.extend(FAILOVER.map(|(channel, of_replica)| {
                    (channel, if of_replica { promoted.clone() } else { master.clone() })
                }));
            }
            // From a client's perspective, a new master address means a new master.
            if before.master != now.master || before.address != now.address {
                events.push(("+switch-master", format!("{name} {old_host} {old_port} {host} {port}")));
            }
        }
    }
    let switched = before.is_none_or(|before| before.master != now.master);
    let old = |known: fn(&Shown) -> &BTreeSet<NodeId>, id: &NodeId| {
        before.is_some_and(|before| known(before).contains(id))
    };
    for replica in view.replicas() {
        if switched || !old(|shown| &shown.replicas, &replica.id) {
            events.push(("+slave", view.event(replica)));
        }
        if replica.me && before.is_some_and(|before| before.master == me) {
            events.push(("+convert-to-slave", view.event(replica)));
        }
    }
    for sentinel in view.other_sentinels() {
        if !old(|shown| &shown.sentinels, &sentinel.id) {
            events.push(("+sentinel", view.sentinel_event(sentinel)));
        }
    }
}
