//! The master's lease, from both the master's and the voters' side: which peers this node has heard from, and
//! which master it is bound to. See [`kv_core::lease`].

use std::collections::BTreeMap;
use std::time::Duration;

use kv_core::control::{self, DataState, NodeReport, NodeState};
use kv_core::election::Election;
use kv_core::id::{Epoch, NodeId};
use kv_core::lease;
use kv_core::opinion::Trouble;
use kv_core::shard::{Role, ShardConfig};

use crate::command::CommandError;
use crate::heartbeat::{Heartbeats, Membership};
use crate::outside::{Address, Login};
use crate::peers::{Answer, Peers, Target, clock_ms};
use crate::propose::{self, Proposal, Proposed, Stored};
use crate::replication::ParentLink;
use crate::server::replication::Replication;
use crate::server::write_log::Log;
use crate::server::{Clients, Event, Routing, Server};
use crate::{notice, warning};

/// Stagger between the election timeouts of consecutive nodes, in milliseconds.
const TURN_MS: u64 = 500;

/// How long a node waits for the operator before acting on its own, in milliseconds.
const ALONE_MS: u64 = 1000;

/// How long a manual failover request stays valid, in milliseconds. Same as in Redis.
const WISH_STANDS_MS: u64 = 5000;

/// Lease state and this node's view of its shard peers. Timestamps come from [`clock_ms`].
#[derive(Debug, Default)]
pub struct Lease {
    peers: Peers,
    /// For each voter in the current configuration, the send time of the last request that it answered.
    granted: BTreeMap<NodeId, u64>,
    /// Start time of the operator's latest lease grant.
    witness: Option<u64>,
    /// Lease expiry: the master may acknowledge writes until this time.
    until: u64,
    /// When the lease lapsed, or `None` if this node may acknowledge writes.
    lapsed_since: Option<u64>,
    /// When the current master last polled this node, or when this node was last the master itself. The time
    /// is unknown after a restart, so the node assumes that it has just been polled.
    heard_master: u64,
    /// Set after this node has stalled: when it last heard from its master before the stall, and the time
    /// until which it refuses to vote.
    overslept: Option<(u64, u64)>,
    /// Each peer's latest report and the time it was requested.
    reports: BTreeMap<NodeId, (NodeReport, u64)>,
    /// Why each unresponsive peer failed its last poll. Peers that replied have no entry.
    troubles: BTreeMap<NodeId, Trouble>,
    /// When this node started catching up with a master that may have data which this node lost in its
    /// restart.
    catching_up: Option<u64>,
    /// Whether an election started by this node is in progress.
    proposing: bool,
    /// Earliest time at which this node may start another election.
    propose_at: u64,
    /// Why the last election could not proceed.
    waited_for: String,
    /// The node's role and the time when a manual failover was requested, either on a replica
    /// (`CLUSTER FAILOVER`) or on a master (`SENTINEL FAILOVER`). A role change clears the request.
    asked: Option<(Role, u64)>,
    /// When the master first reported that it is shutting down or has been asked to switch over.
    leaving_since: Option<u64>,
    /// The epoch in which this node replicates directly from its master, regardless of the topology.
    direct_in: Option<Epoch>,
    /// When this node accepted a config with a new master.
    changed: Option<u64>,
    /// When this node first accepted writes in its current term as master, in Unix milliseconds.
    serving_since: Option<u64>,
    /// The last failover or switchover that this node proposed.
    election: Option<Box<Election>>,
}

impl Lease {
    /// Creates the initial state, with no grants.
    pub(crate) fn new() -> Self {
        Self { heard_master: clock_ms(), ..Self::default() }
    }

    /// When this node last heard from its master, through a poll, a heartbeat or the replication stream.
    fn heard_master(&self, upstream: Option<&ParentLink>, routing: &Routing, heartbeats: &Heartbeats) -> u64 {
        let master = routing.config().map(|config| config.master);
        let link = upstream.filter(|link| link.parent == master && link.client().is_some());
        let ago_ms = link.and_then(|link| u64::try_from(link.heard.elapsed().as_millis()).ok());
        let streamed = ago_ms.map_or(0, |ago_ms| clock_ms().saturating_sub(ago_ms));
        self.granted_ms(heartbeats).max(streamed)
    }

    /// When this node last granted its master a lease, or must assume that it did.
    fn granted_ms(&self, heartbeats: &Heartbeats) -> u64 {
        self.heard_master.max(heartbeats.granted_ms())
    }

    /// When the master was last known to be serving, either from contact with this node or from its own
    /// report.
    fn master_seen(
        &self,
        upstream: Option<&ParentLink>,
        routing: &Routing,
        heartbeats: &Heartbeats,
        master: NodeId,
    ) -> u64 {
        let said = self.report_of(master).filter(|(report, _)| report.state == NodeState::Master);
        self.heard_master(upstream, routing, heartbeats).max(said.map_or(0, |(_, asked)| *asked))
    }

    /// Called when a tick starts late. A stalled voter may have missed its master's messages, or may have
    /// been suspended along with the master, so it waits two more polling rounds before voting. This happens
    /// only once per loss of contact; otherwise a slow node would never vote.
    pub(in crate::server) fn note_lateness(
        &mut self,
        routing: &Routing,
        heartbeats: &Heartbeats,
        late_ms: u64,
    ) {
        let Some(round_ms) = routing.config().map(|config| config.failover.ask_every_ms()) else {
            return;
        };
        if late_ms > round_ms {
            let heard = self.granted_ms(heartbeats);
            if self.overslept.is_none_or(|(before, _)| before != heard) {
                self.overslept = Some((heard, clock_ms() + 2 * round_ms));
            }
        }
    }

    /// A peer's latest report and the time it was requested.
    pub(crate) fn report_of(&self, id: NodeId) -> Option<&(NodeReport, u64)> {
        self.reports.get(&id)
    }

    /// The node that this replica should replicate from. Once a stopping master accepts no more writes, every
    /// replica that can reach it connects directly, because a replica in between may be what delays the handover.
    pub(in crate::server) fn upstream(&self, routing: &Routing) -> Option<NodeId> {
        let config = routing.config()?;
        let parent = config.member(routing.id())?.parent?;
        Some(if self.direct_in == Some(config.epoch) { config.master } else { parent })
    }

    /// Why the last poll of a peer failed, or `None` if it succeeded.
    pub(in crate::server) fn trouble(&self, id: NodeId) -> Option<Trouble> {
        self.troubles.get(&id).copied()
    }

    /// `CLUSTER FAILOVER`: requests a switchover to this replica. The operator performs it, or the nodes do
    /// if no operator is running. Fails if this node is not a replica, or if its replication link is down and
    /// `force` is not set.
    pub(crate) fn ask_to_lead(
        &mut self,
        upstream: Option<&ParentLink>,
        routing: &Routing,
        force: bool,
    ) -> Result<(), CommandError> {
        if routing.state() != NodeState::Replica {
            return Err(CommandError::text("ERR You should send CLUSTER FAILOVER to a replica"));
        }
        let streams = upstream.is_some_and(|link| link.client().is_some());
        if !streams && !force {
            return Err(CommandError::text(
                "ERR Master is down or failed, please use CLUSTER FAILOVER FORCE",
            ));
        }
        notice!("Received a request to take over as master.");
        self.asked = Some((Role::Replica, clock_ms()));
        Ok(())
    }

    /// `SENTINEL FAILOVER`: requests a new master. A replica nominates itself. Fails if no suitable replica
    /// is known, or if the master changed too recently.
    pub(crate) fn ask_for_another_master(
        &mut self,
        clients: &Clients,
        upstream: Option<&ParentLink>,
        routing: &Routing,
    ) -> Result<(), CommandError> {
        // Clients have to follow every switchover, so allow only one at a time, and no more often than a
        // failed master would be replaced.
        let patience = routing.config().map_or(0, |config| config.failover.down_after_ms);
        let just_changed = self.changed.is_some_and(|at| clock_ms().saturating_sub(at) < patience);
        if just_changed || self.asked_to_lead(routing) || self.asked_to_yield(routing) {
            return Err(CommandError::text("INPROG Failover already in progress"));
        }
        if routing.state() != NodeState::Master {
            return self.ask_to_lead(upstream, routing, true);
        }
        if clients.feeds().all(|(_, feed)| !feed.online()) {
            return Err(CommandError::text("NOGOODSLAVE No suitable replica to promote"));
        }
        notice!("Received a request to switch over to a replica.");
        self.asked = Some((Role::Master, clock_ms()));
        Ok(())
    }

    /// Whether this replica has a recent, pending request to become master.
    pub(super) fn asked_to_lead(&self, routing: &Routing) -> bool {
        self.asked_as(routing, Role::Replica).is_some()
    }

    /// Whether this master was recently asked to switch over, and has not done so yet.
    pub(super) fn asked_to_yield(&self, routing: &Routing) -> bool {
        self.asked_as(routing, Role::Master).is_some()
    }

    /// When this node was asked to give up `role`. `None` if that was too long ago, or if its role has changed since.
    fn asked_as(&self, routing: &Routing, role: Role) -> Option<u64> {
        let (asked, since) = self.asked?;
        let stands = asked == role && routing.role() == Some(role);
        (stands && clock_ms().saturating_sub(since) < WISH_STANDS_MS).then_some(since)
    }

    /// Whether a switchover is needed and the operator has not performed it in time.
    fn is_left_alone(&self, routing: &Routing, now: u64, rank: usize) -> bool {
        let after = |since: u64, wait: u64| now.saturating_sub(since) >= ALONE_MS + wait;
        let asked = self.asked_as(routing, Role::Replica);
        let turn = TURN_MS * rank as u64;
        asked.is_some_and(|since| after(since, 0))
            || self.leaving_since.is_some_and(|since| after(since, turn))
    }

    /// Records that there is a new master.
    pub(crate) fn note_new_master(&mut self) {
        self.changed = Some(clock_ms());
    }

    /// Called when this node starts receiving the stream. It may have lost acknowledged data in a restart, so
    /// its data remains `Restored` until it has everything that the master had at some point after that.
    pub(in crate::server) fn begin_catching_up(&mut self, routing: &mut Routing, replication: &Replication) {
        // This does not apply to an external source, because the restored data is simply an earlier state of
        // the source's data.
        let of_node = routing.is_managed() && replication.adoption().is_none();
        if of_node && routing.data() == DataState::Restored {
            self.catching_up = Some(clock_ms());
        } else {
            routing.set_data(DataState::Live);
        }
    }

    /// Milliseconds since a client last made a cross-slot request, according to the previous master.
    pub(in crate::server) fn reported_across_slots_ms(&self) -> Option<u64> {
        let told = self.reports.values().filter_map(|(report, asked_ms)| {
            let ago_ms = report.single_server?.across_slots_ms?;
            Some(ago_ms.saturating_add(clock_ms().saturating_sub(*asked_ms)))
        });
        told.min()
    }

    fn note_caught_up(
        &mut self,
        routing: &mut Routing,
        log: &Log,
        replication: &Replication,
        report: &NodeReport,
    ) {
        let Some(since) = self.catching_up else { return };
        if routing.data() != DataState::Restored {
            self.catching_up = None;
            return;
        }
        let of_master = routing.config().is_some_and(|config| {
            config.master == report.id
                && report.state == NodeState::Master
                && config.epoch == report_epoch(report)
        });
        let streams = replication.link().is_some_and(|link| link.client().is_some());
        // Under continuous writes this node never has the very latest offset, so it only needs to reach one
        // that the master reported after `since`.
        let has_all = replication.freshness().as_of(log.offset()) >= since;
        if of_master && streams && has_all {
            self.catching_up = None;
            routing.set_data(DataState::Live);
        }
    }

    /// Records a failed poll. A peer that has contacted this node is running even if its host refuses
    /// connections, and that status is kept until the peer replies.
    fn note_trouble(&mut self, id: NodeId, trouble: Trouble) {
        let known = self.troubles.entry(id).or_insert(trouble);
        if (*known, trouble) != (Trouble::Rejected, Trouble::Ended) {
            *known = trouble;
        }
    }

    /// `KV PING`: records that a peer is running. A ping from the current master also counts as contact with
    /// the master.
    pub(crate) fn hear_peer(&mut self, routing: &Routing, from: NodeId, epoch: Epoch) {
        if let Some(trouble) = self.troubles.get_mut(&from).filter(|known| **known == Trouble::Ended) {
            *trouble = Trouble::Rejected;
        }
        let bound = routing.may_grant(epoch);
        let config = routing.config();
        if bound && config.is_some_and(|config| config.master == from && config.epoch == epoch) {
            self.heard_master = clock_ms();
        }
    }

    /// Time since this node last heard from its master, if it is still bound by that master's lease. A
    /// promise to another candidate does not end the lease, because the master relies on it.
    pub(crate) fn bound_to_master(
        &self,
        upstream: Option<&ParentLink>,
        routing: &Routing,
        heartbeats: &Heartbeats,
    ) -> Option<u64> {
        let config = routing.config()?;
        let silent = match routing.state() {
            NodeState::Master => self.is_held(routing, heartbeats).then_some(0)?,
            NodeState::Fenced if routing.role() != Some(Role::Replica) => return None,
            NodeState::Replica | NodeState::Fenced => {
                clock_ms().saturating_sub(self.heard_master(upstream, routing, heartbeats))
            }
            NodeState::Joining | NodeState::Blank => return None,
        };
        let listens = self.overslept.is_some_and(|(_, until)| clock_ms() < until);
        (silent < config.failover.lease_ms || listens).then_some(silent)
    }

    /// Computes the lease expiry from all poll and heartbeat replies so far. `None` unless this node is the
    /// master.
    #[cold]
    fn valid_until(&self, routing: &Routing, heartbeats: &Heartbeats) -> Option<u64> {
        let config = routing.config().filter(|_| routing.state() == NodeState::Master)?;
        let granted = |id: NodeId| {
            let by_heartbeat = heartbeats.heard(id).granted.filter(|(epoch, _)| *epoch == config.epoch);
            self.granted.get(&id).copied().max(by_heartbeat.map(|(_, asked)| asked))
        };
        Some(lease::until(config, routing.id(), granted, self.witness))
    }

    /// Whether this master may acknowledge writes now.
    pub(super) fn is_held(&self, routing: &Routing, heartbeats: &Heartbeats) -> bool {
        let lasts = |until: u64| until == u64::MAX || clock_ms() < until;
        // Heartbeats may have renewed the lease since its expiry was last computed.
        lasts(self.until) || self.valid_until(routing, heartbeats).is_some_and(lasts)
    }

    /// Whether this master held a lease in the current epoch that has since expired.
    pub(crate) fn has_expired(&self, routing: &Routing, heartbeats: &Heartbeats) -> bool {
        self.until > 0 && !self.is_held(routing, heartbeats)
    }

    /// Milliseconds since this master's lease lapsed, or `None` if it holds the lease.
    pub(crate) fn lapsed_ms(&self) -> Option<u64> {
        self.lapsed_since.map(|since| clock_ms().saturating_sub(since))
    }

    /// When this node first accepted writes as the current master, and the last failover or switchover that
    /// it proposed.
    pub(super) fn election_report(&self) -> (Option<u64>, Option<Box<Election>>) {
        (self.serving_since, self.election.clone())
    }
}

/// The epoch of the config in a report.
fn report_epoch(report: &NodeReport) -> Epoch {
    report.config.as_ref().map_or(Epoch(0), |config| config.epoch)
}

impl Routing {
    /// Whether this node's election promises allow it to grant a lease in `epoch`.
    fn may_grant(&self, epoch: Epoch) -> bool {
        self.promised() == epoch || self.is_renewing()
    }
}

/// Extra time allowed for peers to acknowledge a write: `kv-busy-after` if any of them is or was recently
/// busy.
pub(in crate::server) fn patience_with_busy_nodes(routing: &Routing, heartbeats: &Heartbeats) -> Duration {
    let Some(config) = routing.config() else { return Duration::ZERO };
    let mut busy = config.voters().filter_map(|voter| heartbeats.heard(voter.id).busy);
    let is_recent = |asked: u64| clock_ms().saturating_sub(asked) < config.failover.lease_ms;
    if busy.any(is_recent) { heartbeats.activity.busy_after() } else { Duration::ZERO }
}

impl Server {
    /// Starts polling the other shard members at their addresses in the cluster map.
    pub(crate) fn ask_peers(&mut self) {
        let (Some(config), Some(identity)) = (self.routing.config(), self.routing.identity()) else { return };
        let me = self.routing.id();
        let interval = Duration::from_millis(config.failover.ask_every_ms());
        // Once this node has stepped down, its polls must not bind other nodes to a lease.
        let epoch = if self.routing.is_fenced() { Epoch(0) } else { config.epoch };
        let target = |id: NodeId| Target {
            address: self.address(id),
            uid: identity.uid.clone(),
            shard: identity.shard,
            me,
            epoch,
            interval,
            timeout: Duration::from_millis((config.failover.down_after_ms / 2).max(1)),
        };
        let others = config.electorates().flat_map(|electorate| electorate.voters);
        let others = others.filter(|id| *id != me && !self.gate.is_cut_off());
        let targets: BTreeMap<_, _> = others.map(|id| (id, target(id))).collect();
        self.shard.lease.reports.retain(|id, _| targets.contains_key(id));
        self.shard.lease.troubles.retain(|id, _| targets.contains_key(id));
        let mailbox = self.mailbox();
        let beating = self.shared.heartbeats.ask(&targets);
        let asking = self.shard.lease.peers.ask(targets, move |answer| mailbox.send(Event::Peer(answer)));
        if let Err(error) = asking.and(beating) {
            warning!("Cannot start a thread to poll other nodes: {error}");
        }
    }

    /// Tells the heartbeat threads which master they may grant a lease to.
    pub(in crate::server) fn share_membership(&self) {
        let config = self.routing.config().map(|config| (config.epoch, config.master));
        self.shared.heartbeats.set_membership(Membership {
            id: self.routing.id(),
            config,
            grants: config.is_some_and(|(epoch, _)| self.routing.may_grant(epoch)),
            is_cut_off: self.gate.is_cut_off(),
        });
    }

    /// Runs `change` with lease grants suspended on all other threads. Any code that promises an epoch or
    /// accepts a configuration must run inside this call.
    pub(crate) fn without_grants<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        self.shared.heartbeats.stop_granting();
        let outcome = change(self);
        self.share_membership();
        outcome
    }

    /// Address of another node in a managed cluster, with the credentials that nodes share with the operator.
    pub(in crate::server) fn address(&self, id: NodeId) -> Address {
        let password = self.config.control_password.clone().unwrap_or_default().into();
        let login = Some(Login { user: Some(control::USER.into()), password });
        Address {
            hosts: self.routing.addresses(id),
            login,
            tls: self.tls.peer_identity(&self.config, &self.routing),
        }
    }

    /// Starts an election if a peer has a newer configuration (which the election will discover), if the
    /// master has been unresponsive for too long, or if the master wants to step down. The delays let the
    /// operator act first, since it has more information. Nodes with lower ordinals act earlier.
    fn propose_if_due(&mut self) {
        let now = clock_ms();
        let serves = self.routing.state() == NodeState::Master;
        if serves {
            // A master counts as having heard from itself, so after it steps down, an election waits as long
            // as it would for an unresponsive master.
            self.shard.lease.heard_master = now;
        }
        let may = !self.shard.lease.proposing && !self.gate.is_cut_off();
        let Some(config) = self.routing.config().filter(|_| may) else { return };
        let me = self.routing.id();
        let Some(rank) = config.members.iter().position(|member| member.id == me) else { return };
        let patience = config.failover.down_after_ms + TURN_MS * (rank as u64 + 1);
        let newer = |(report, _): &(NodeReport, u64)| {
            report.config.as_ref().is_some_and(|other| other.epoch > config.epoch)
        };
        let outdated = self.shard.lease.reports.values().any(newer);
        let unserved_ms = now.saturating_sub(self.shard.lease.master_seen(
            self.replication.link(),
            &self.routing,
            &self.shared.heartbeats,
            config.master,
        ));
        // A master also starts an election if another master was elected while it was frozen or partitioned.
        let due = outdated
            || !serves
                && (unserved_ms >= patience || self.shard.lease.is_left_alone(&self.routing, now, rank));
        if now < self.shard.lease.propose_at || !due {
            return;
        }
        let silent =
            |id: NodeId| self.shard.lease.reports.get(&id).map(|(_, asked)| now.saturating_sub(*asked));
        let newest = || self.routing.newest_own().into_iter().flat_map(ShardConfig::voters);
        let others = || config.voters().chain(newest()).map(|voter| voter.id);
        let silent_ms = others().filter_map(|id| Some((id, silent(id)?))).collect();
        let addresses = others().map(|id| (id, self.address(id))).collect();
        let by = self.routing.identity().map(|identity| identity.name.clone()).unwrap_or_default();
        let proposal = Proposal { config: config.clone(), addresses, silent_ms, unserved_ms, by };
        let mailbox = self.mailbox();
        self.shard.lease.propose_at = now + patience;
        let stored = Stored {
            has_files: self.config.settings.bool("appendonly"),
            stop: self.shard.stop_record(&self.routing),
        };
        match propose::start_with(proposal, stored, move |outcome, election| {
            mailbox.send(Event::Proposed(outcome, election))
        }) {
            Ok(()) => {
                self.shard.lease.proposing = true;
                if !outdated {
                    self.tell_election();
                }
            }
            Err(error) => warning!("Cannot start a thread for an election: {error}"),
        }
    }

    /// Handles the result of an election started by this node.
    pub(in crate::server) fn on_proposed(&mut self, outcome: Proposed, election: Option<Box<Election>>) {
        self.shard.lease.proposing = false;
        self.shard.lease.election = election.or(self.shard.lease.election.take());
        let text = match outcome {
            Proposed::Nothing => String::new(),
            Proposed::Waits(text) if text == self.shard.lease.waited_for => text,
            Proposed::Waits(text) => {
                warning!("No election: {text}");
                self.tell_no_election();
                text
            }
            Proposed::Acted(text) => {
                notice!("Held an election: {text}");
                String::new()
            }
        };
        self.shard.lease.waited_for = text;
    }

    /// Called after accepting a new configuration. `was_master` indicates whether this node was already the
    /// serving master, in which case its voters are still bound by the lease that they granted.
    pub(super) fn renew_lease(&mut self, was_master: bool, before: Option<lease::Failover>) {
        let same = before == self.routing.config().map(|config| config.failover);
        if !was_master || !same {
            self.shard.lease.granted.clear();
            self.shard.lease.witness = None;
        }
        self.shard.lease.leaving_since = None;
        if self.shard.lease.asked.is_some_and(|(role, _)| self.routing.role() != Some(role)) {
            self.shard.lease.asked = None;
        }
        if !was_master || self.routing.role() != Some(Role::Master) {
            self.shard.lease.serving_since = None;
        }
        if !was_master {
            self.shard.lease.lapsed_since = None;
            self.shard.lease.heard_master = clock_ms();
        }
        self.ask_peers();
        self.count_lease();
    }

    /// Handles a peer's reply, or its failure to reply.
    pub(in crate::server) fn on_peer(&mut self, answer: Answer) {
        if self.gate.is_cut_off() {
            return;
        }
        let report = match answer.report {
            Ok(report) => report,
            Err(trouble) => return self.shard.lease.note_trouble(answer.id, trouble),
        };
        self.shard.lease.troubles.remove(&answer.id);
        let (Some(config), Some(identity)) = (self.routing.config(), self.routing.identity()) else { return };
        if report.id != answer.id || report.uid != identity.uid || report.shard != identity.shard {
            return;
        }
        self.shard.terms.merge(&answer.extension.terms);
        self.shard.terms.merge_stop(answer.extension.stop);
        let accepted = report.config.as_ref().map(|config| config.epoch);
        let same = answer.epoch == config.epoch && accepted == Some(config.epoch);
        if same && (report.promised == config.epoch || report.renewing) {
            self.shard.lease.granted.insert(answer.id, answer.asked_ms);
        }
        let (is_master, down_after_ms) = (report.id == config.master, config.failover.down_after_ms);
        if is_master {
            let leaving = (report.leaving || report.asked_to_yield) && report.state == NodeState::Master;
            let since = self.shard.lease.leaving_since.unwrap_or(answer.asked_ms);
            self.shard.lease.leaving_since = leaving.then_some(since);
        }
        let has_stopped =
            report.leaving && answer.extension.stop.is_some_and(|stop| stop.master == report.id);
        let direct_in = (has_stopped && same).then_some(config.epoch);
        if is_master
            && std::mem::replace(&mut self.shard.lease.direct_in, direct_in) != direct_in
            && self.routing.state() == NodeState::Replica
        {
            self.follow_configured_parent();
            self.attach_now();
        }
        self.replication.note_freshness(&self.log, &self.routing, &report, answer.asked_ms);
        self.shard.lease.note_caught_up(&mut self.routing, &self.log, &self.replication, &report);
        let previous = self.shard.lease.reports.insert(answer.id, (*report, answer.asked_ms));
        if previous.is_some_and(|(_, asked)| clock_ms().saturating_sub(asked) >= down_after_ms) && !is_master
        {
            // The operator may have a stop record that neither node received while they were out of contact.
            self.shard.lease.propose_at = self.shard.lease.propose_at.max(clock_ms() + ALONE_MS);
        }
        self.count_lease();
    }

    /// `KV REPORT run-id epoch clock`: the operator grants a lease, starting at `clock`, to the master with
    /// this run ID and epoch.
    pub(crate) fn hear_witness(&mut self, run_id: &str, epoch: Epoch, clock: u64) {
        let present = self.routing.config().map(|config| config.epoch);
        if run_id == self.run_id && present == Some(epoch) && clock <= clock_ms() {
            self.shard.lease.witness = self.shard.lease.witness.max(Some(clock));
            self.count_lease();
        }
    }

    fn count_lease(&mut self) {
        if let Some(until) = self.shard.lease.valid_until(&self.routing, &self.shared.heartbeats) {
            self.shard.lease.until = until;
            self.watch_lease();
        }
    }

    /// Detects whether the lease has expired or been regained.
    pub(in crate::server) fn watch_lease(&mut self) {
        if self.routing.state() != NodeState::Master || !self.routing.is_managed() {
            self.shard.lease.lapsed_since = None;
            return;
        }
        match (
            self.shard.lease.is_held(&self.routing, &self.shared.heartbeats),
            self.shard.lease.lapsed_since,
        ) {
            (true, Some(_)) => {
                self.shard.lease.lapsed_since = None;
                self.retry_held();
            }
            (false, None) => self.shard.lease.lapsed_since = Some(clock_ms()),
            _ => {}
        }
    }

    /// Records when this node begins to accept writes as a new master.
    fn note_service(&mut self) {
        let begins = self.shard.lease.serving_since.is_none() && self.routing.state() == NodeState::Master;
        if begins && self.report().is_some_and(|report| report.takes_writes()) {
            self.shard.lease.serving_since = Some(self.clock.unix_ms);
        }
    }

    /// Called periodically. Starts elections, and marks this master as isolated if it has been without a
    /// lease for too long.
    pub(in crate::server) fn tend_lease(&mut self) {
        self.propose_if_due();
        self.note_service();
        let before = self.shard.isolated;
        let most = self.routing.config().map_or(0, |config| config.failover.lease_ms);
        self.watch_lease();
        self.shard.isolated = self.shard.lease.lapsed_ms().is_some_and(|lapsed| lapsed >= most);
        match (before, self.shard.isolated) {
            (false, true) => {
                warning!(
                    "This master cannot reach enough nodes in its shard: rejecting writes until \
                     connectivity is restored"
                );
                self.retry_held();
            }
            (true, false) => notice!("This master is no longer isolated"),
            _ => {}
        }
    }
}
