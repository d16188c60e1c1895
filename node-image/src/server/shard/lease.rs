//! The lease of a master, and the part of the voters: which nodes this node has heard, and which master it is bound to.
//! See [`kv_core::lease`].

use std::collections::BTreeMap;
use std::time::Duration;

use kv_core::control::{self, DataState, NodeReport, NodeState};
use kv_core::election::Election;
use kv_core::id::{Epoch, NodeId};
use kv_core::lease;
use kv_core::opinion::Trouble;
use kv_core::shard::{Role, ShardConfig};

use crate::command::CommandError;
use crate::heartbeat::Membership;
use crate::outside::{Address, Login};
use crate::peers::{Answer, Peers, Target, clock_ms};
use crate::propose::{self, Proposal, Proposed};
use crate::server::{Event, Server};
use crate::{notice, warning};

/// The pause between the elections of two nodes in order, in milliseconds.
const TURN_MS: u64 = 500;

/// How long a node waits for the operator before it acts itself, in milliseconds.
const ALONE_MS: u64 = 1000;

/// How long a request to lead stays valid, in milliseconds. This is the same time as in Redis.
const WISH_STANDS_MS: u64 = 5000;

/// What this node knows of the others in its shard. Times are those of [`clock_ms`].
#[derive(Debug, Default)]
pub struct Lease {
    peers: Peers,
    /// For each voter of the present config that has answered: when it was last asked.
    granted: BTreeMap<NodeId, u64>,
    /// The time from which the operator's last grant counts.
    witness: Option<u64>,
    /// Until when this node may acknowledge writes as the master.
    until: u64,
    /// Since when this node may not acknowledge writes; `None` if it may.
    lapsed_since: Option<u64>,
    /// When the master of the present config last asked this node, or when this node was last the master itself. After
    /// a start this is unknown. Then the node waits as if the master had just asked.
    heard_master: u64,
    /// This node has overslept: when it had last heard its master before, and until when it therefore does not vote.
    overslept: Option<(u64, u64)>,
    /// The last report of each other node, and when the node was asked.
    reports: BTreeMap<NodeId, (NodeReport, u64)>,
    /// Why nodes did not answer the last time. Nodes that answered are missing here.
    troubles: BTreeMap<NodeId, Trouble>,
    /// Since when this node has followed a master that may have data which this node lost at its restart.
    catching_up: Option<u64>,
    /// Whether an election that this node began is running.
    proposing: bool,
    /// When this node may begin its next election.
    propose_at: u64,
    /// What the last election waited for.
    waited_for: String,
    /// When this replica was asked to lead (`CLUSTER FAILOVER`), or this master to switch over (`SENTINEL FAILOVER`), and
    /// its role at that time. The request ends when the role changes.
    asked: Option<(Role, u64)>,
    /// Since when the master has said that it will stop, or was asked to switch over.
    leaving_since: Option<u64>,
    /// When this node accepted a config with a new master.
    changed: Option<u64>,
    /// When this node first accepted writes in its present term as master, in milliseconds since 1970.
    serving_since: Option<u64>,
    /// The last change of master that this node proposed.
    election: Option<Box<Election>>,
}

impl Lease {
    /// A lease without any answers.
    pub(crate) fn new() -> Self {
        Self { heard_master: clock_ms(), ..Self::default() }
    }
}

/// The epoch of the config in a report.
fn report_epoch(report: &NodeReport) -> Epoch {
    report.config.as_ref().map_or(Epoch(0), |config| config.epoch)
}

impl Server {
    /// Begins to ask the other members of the shard, at their addresses in the map.
    pub(crate) fn ask_peers(&mut self) {
        let (Some(config), Some(identity)) = (self.routing.config(), self.routing.identity()) else { return };
        let me = self.routing.id();
        let interval = Duration::from_millis(config.failover.ask_every_ms());
        // After it has stepped down, this node must not count as a master that binds others.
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
            warning!("Cannot start a thread to ask other nodes: {error}");
        }
    }

    /// Tells the threads for heartbeats whom they may grant a lease.
    pub(in crate::server) fn share_membership(&self) {
        let config = self.routing.config().map(|config| (config.epoch, config.master));
        self.shared.heartbeats.set_membership(Membership {
            id: self.routing.id(),
            config,
            grants: config.is_some_and(|(epoch, _)| self.may_grant(epoch)),
            is_cut_off: self.gate.is_cut_off(),
        });
    }

    /// Runs `change` while no other thread grants a lease. Whatever promises an epoch or accepts a config must run so.
    pub(crate) fn without_grants<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        self.shared.heartbeats.stop_granting();
        let outcome = change(self);
        self.share_membership();
        outcome
    }

    /// Whether this node's promises let it grant a lease under this epoch.
    fn may_grant(&self, epoch: Epoch) -> bool {
        self.routing.promised() == epoch || self.routing.is_renewing()
    }

    /// When this node last heard its master: by a question, a heartbeat, or the stream.
    fn heard_master(&self) -> u64 {
        let master = self.routing.config().map(|config| config.master);
        let link = self.replication.link().filter(|link| link.parent == master && link.client().is_some());
        let ago_ms = link.and_then(|link| u64::try_from(link.heard.elapsed().as_millis()).ok());
        let streamed = ago_ms.map_or(0, |ago_ms| clock_ms().saturating_sub(ago_ms));
        self.granted_ms().max(streamed)
    }

    /// When this node last granted its master a lease, or has to assume so.
    fn granted_ms(&self) -> u64 {
        self.shard.lease.heard_master.max(self.shared.heartbeats.granted_ms())
    }

    /// When the master was last known to serve: this node heard it, or it reported so itself.
    fn master_seen(&self, master: NodeId) -> u64 {
        let said = self.heard_of(master).filter(|(report, _)| report.state == NodeState::Master);
        self.heard_master().max(said.map_or(0, |(_, asked)| *asked))
    }

    /// Called when a tick begins later than it was due. A voter that overslept may have missed its master, or was stopped
    /// together with it. So it listens for two more rounds before it votes; once for each silence, or a slow node never would.
    pub(in crate::server) fn note_lateness(&mut self, late_ms: u64) {
        let Some(round_ms) = self.routing.config().map(|config| config.failover.ask_every_ms()) else {
            return;
        };
        if late_ms > round_ms {
            let heard = self.granted_ms();
            if self.shard.lease.overslept.is_none_or(|(before, _)| before != heard) {
                self.shard.lease.overslept = Some((heard, clock_ms() + 2 * round_ms));
            }
        }
    }

    /// How much longer than usual the other nodes may take to confirm a write: `kv-busy-after` if one of them is busy, or
    /// was a moment ago.
    pub(in crate::server) fn patience_with_busy_nodes(&self) -> Duration {
        let Some(config) = self.routing.config() else { return Duration::ZERO };
        let heartbeats = &self.shared.heartbeats;
        let mut busy = config.voters().filter_map(|voter| heartbeats.heard(voter.id).busy);
        let is_recent = |asked: u64| clock_ms().saturating_sub(asked) < config.failover.lease_ms;
        if busy.any(is_recent) { heartbeats.activity.busy_after() } else { Duration::ZERO }
    }

    /// The last report of another node, and when that node was asked.
    pub(crate) fn heard_of(&self, id: NodeId) -> Option<&(NodeReport, u64)> {
        self.shard.lease.reports.get(&id)
    }

    /// Why another node did not answer the last time; `None` if it did.
    pub(super) fn trouble(&self, id: NodeId) -> Option<Trouble> {
        self.shard.lease.troubles.get(&id).copied()
    }

    /// Where another node of a managed cluster is, with the login that nodes share with the operator.
    pub(in crate::server) fn address(&self, id: NodeId) -> Address {
        let password = self.config.control_password.clone().unwrap_or_default().into();
        let login = Some(Login { user: Some(control::USER.into()), password });
        Address { hosts: self.routing.addresses(id), login, tls: self.peer_identity() }
    }

    /// `CLUSTER FAILOVER`: asks for this replica to become the master. The operator switches over to it. Without an
    /// operator, the nodes do.
    /// Fails if this node is not a replica, or if it does not hear its master and `force` is not set.
    pub(crate) fn ask_to_lead(&mut self, force: bool) -> Result<(), CommandError> {
        if self.routing.state() != NodeState::Replica {
            return Err(CommandError::text("ERR You should send CLUSTER FAILOVER to a replica"));
        }
        let streams = self.replication.link().is_some_and(|link| link.client().is_some());
        if !streams && !force {
            return Err(CommandError::text(
                "ERR Master is down or failed, please use CLUSTER FAILOVER FORCE",
            ));
        }
        notice!("Asked to lead in place of the master.");
        self.shard.lease.asked = Some((Role::Replica, clock_ms()));
        Ok(())
    }

    /// `SENTINEL FAILOVER`: asks for another master. If this node is a replica, it asks to lead itself.
    /// Fails if no replica is known that could lead, or if the last change was too recent.
    pub(crate) fn ask_for_another_master(&mut self) -> Result<(), CommandError> {
        // Clients have to follow each change. So there is only one at a time, and not more often than a lost master is
        // replaced.
        let patience = self.routing.config().map_or(0, |config| config.failover.down_after_ms);
        let just_changed =
            self.shard.lease.changed.is_some_and(|at| clock_ms().saturating_sub(at) < patience);
        if just_changed || self.asked_to_lead() || self.asked_to_yield() {
            return Err(CommandError::text("INPROG Failover already in progress"));
        }
        if self.routing.state() != NodeState::Master {
            return self.ask_to_lead(true);
        }
        if self.clients.feeds().all(|(_, feed)| !feed.online()) {
            return Err(CommandError::text("NOGOODSLAVE No suitable replica to promote"));
        }
        notice!("Asked to switch over to a replica.");
        self.shard.lease.asked = Some((Role::Master, clock_ms()));
        Ok(())
    }

    /// Whether this replica was recently asked to lead, and does not lead yet.
    pub(super) fn asked_to_lead(&self) -> bool {
        self.asked_as(Role::Replica).is_some()
    }

    /// Whether this master was recently asked to switch over, and has not done so yet.
    pub(super) fn asked_to_yield(&self) -> bool {
        self.asked_as(Role::Master).is_some()
    }

    /// When this node was asked to give up `role`. `None` if that was too long ago, or if its role has changed since.
    fn asked_as(&self, role: Role) -> Option<u64> {
        let (asked, since) = self.shard.lease.asked?;
        let stands = asked == role && self.routing.role() == Some(role);
        (stands && clock_ms().saturating_sub(since) < WISH_STANDS_MS).then_some(since)
    }

    /// Whether the master should be replaced, and the operator has not done it in time.
    fn is_left_alone(&self, now: u64, rank: usize) -> bool {
        let after = |since: u64, wait: u64| now.saturating_sub(since) >= ALONE_MS + wait;
        let asked = self.asked_as(Role::Replica);
        let turn = TURN_MS * rank as u64;
        asked.is_some_and(|since| after(since, 0))
            || self.shard.lease.leaving_since.is_some_and(|since| after(since, turn))
    }

    /// Begins an election in three cases: there is a newer config, which the election will find; the master has been
    /// silent for too long; or the master wants to stop. Each wait is long enough for an operator to act first, because
    /// the operator sees more. Nodes with a lower number also act earlier.
    fn propose_if_due(&mut self) {
        let now = clock_ms();
        let serves = self.routing.state() == NodeState::Master;
        if serves {
            // The master counts as heard by itself. If it steps down, an election waits as long as against a silent
            // master.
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
        let unserved_ms = now.saturating_sub(self.master_seen(config.master));
        // A master also begins an election when another one was elected while it was frozen or cut off.
        let due = outdated || !serves && (unserved_ms >= patience || self.is_left_alone(now, rank));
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
        let files = self.config.settings.bool("appendonly");
        match propose::start_with(proposal, files, move |outcome, election| {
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

    /// Handles the result of an election that this node began.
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

    /// Called when a new config was accepted. `was_master` says whether this node was the serving master before. Then its
    /// voters are still bound by the lease that they granted.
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

    /// Records that there is a new master.
    pub(crate) fn note_new_master(&mut self) {
        self.shard.lease.changed = Some(clock_ms());
    }

    /// Handles the answer of another node, or the lack of one.
    pub(in crate::server) fn on_peer(&mut self, answer: Answer) {
        if self.gate.is_cut_off() {
            return;
        }
        let report = match answer.report {
            Ok(report) => report,
            Err(trouble) => return self.note_trouble(answer.id, trouble),
        };
        self.shard.lease.troubles.remove(&answer.id);
        let (Some(config), Some(identity)) = (self.routing.config(), self.routing.identity()) else { return };
        if report.id != answer.id || report.uid != identity.uid || report.shard != identity.shard {
            return;
        }
        self.shard.terms.merge(&answer.terms);
        let accepted = report.config.as_ref().map(|config| config.epoch);
        let same = answer.epoch == config.epoch && accepted == Some(config.epoch);
        if same && (report.promised == config.epoch || report.renewing) {
            self.shard.lease.granted.insert(answer.id, answer.asked_ms);
        }
        if report.id == config.master {
            let leaving = (report.leaving || report.asked_to_yield) && report.state == NodeState::Master;
            let since = self.shard.lease.leaving_since.unwrap_or(answer.asked_ms);
            self.shard.lease.leaving_since = leaving.then_some(since);
        }
        self.note_freshness(&report, answer.asked_ms);
        self.note_caught_up(&report);
        self.shard.lease.reports.insert(answer.id, (*report, answer.asked_ms));
        self.count_lease();
    }

    /// Called when this node begins to receive the stream. At its restart it may have lost data that it had
    /// acknowledged. So its data counts as restored until it has everything that its master had at some moment since
    /// then.
    pub(in crate::server) fn begin_catching_up(&mut self) {
        // A source is not affected, because the restored data is an earlier state of its data.
        let of_node = self.routing.is_managed() && self.replication.adoption().is_none();
        if of_node && self.routing.data() == DataState::Restored {
            self.shard.lease.catching_up = Some(clock_ms());
        } else {
            self.routing.set_data(DataState::Live);
        }
    }

    /// How many milliseconds ago a client last used keys of several slots together, according to the previous master.
    pub(in crate::server) fn reported_across_slots_ms(&self) -> Option<u64> {
        let told = self.shard.lease.reports.values().filter_map(|(report, asked_ms)| {
            let ago_ms = report.single_server?.across_slots_ms?;
            Some(ago_ms.saturating_add(clock_ms().saturating_sub(*asked_ms)))
        });
        told.min()
    }

    fn note_caught_up(&mut self, report: &NodeReport) {
        let Some(since) = self.shard.lease.catching_up else { return };
        if self.routing.data() != DataState::Restored {
            self.shard.lease.catching_up = None;
            return;
        }
        let of_master = self.routing.config().is_some_and(|config| {
            config.master == report.id
                && report.state == NodeState::Master
                && config.epoch == report_epoch(report)
        });
        let streams = self.replication.link().is_some_and(|link| link.client().is_some());
        // With steady writes this node never has the very latest offset. So it must only reach an offset that the
        // master reported after `since`.
        let has_all = self.replication.freshness().as_of(self.log.offset()) >= since;
        if of_master && streams && has_all {
            self.shard.lease.catching_up = None;
            self.routing.set_data(DataState::Live);
        }
    }

    /// A node that asks this one is running, even if its machine refuses connections. This counts until it answers.
    fn note_trouble(&mut self, id: NodeId, trouble: Trouble) {
        let known = self.shard.lease.troubles.entry(id).or_insert(trouble);
        if (*known, trouble) != (Trouble::Rejected, Trouble::Ended) {
            *known = trouble;
        }
    }

    /// `KV PING`: another node is running. If it is the master of the present config, the master counts as heard.
    pub(crate) fn hear_peer(&mut self, from: NodeId, epoch: Epoch) {
        if let Some(trouble) =
            self.shard.lease.troubles.get_mut(&from).filter(|known| **known == Trouble::Ended)
        {
            *trouble = Trouble::Rejected;
        }
        let bound = self.may_grant(epoch);
        let config = self.routing.config();
        if bound && config.is_some_and(|config| config.master == from && config.epoch == epoch) {
            self.shard.lease.heard_master = clock_ms();
        }
    }

    /// `KV REPORT run-id epoch clock`: the operator grants the lease to the master with this run id and epoch, counted
    /// from `clock`.
    pub(crate) fn hear_witness(&mut self, run_id: &str, epoch: Epoch, clock: u64) {
        let present = self.routing.config().map(|config| config.epoch);
        if run_id == self.run_id && present == Some(epoch) && clock <= clock_ms() {
            self.shard.lease.witness = self.shard.lease.witness.max(Some(clock));
            self.count_lease();
        }
    }

    /// How long this node has not heard its master, if it is still bound to it by a lease. A promise to another
    /// candidate does not end the lease, because the master relies on it.
    pub(crate) fn bound_to_master(&self) -> Option<u64> {
        let config = self.routing.config()?;
        let silent = match self.routing.state() {
            NodeState::Master => self.holds_lease().then_some(0)?,
            NodeState::Fenced if self.routing.role() != Some(Role::Replica) => return None,
            NodeState::Replica | NodeState::Fenced => clock_ms().saturating_sub(self.heard_master()),
            NodeState::Joining | NodeState::Blank => return None,
        };
        let listens = self.shard.lease.overslept.is_some_and(|(_, until)| clock_ms() < until);
        (silent < config.failover.lease_ms || listens).then_some(silent)
    }

    fn count_lease(&mut self) {
        if let Some(until) = self.lease_until() {
            self.shard.lease.until = until;
            self.watch_lease();
        }
    }

    /// The end of the lease by all answers and heartbeats so far; `None` unless this node is the master.
    #[cold]
    fn lease_until(&self) -> Option<u64> {
        let config = self.routing.config().filter(|_| self.routing.state() == NodeState::Master)?;
        let granted = |id: NodeId| {
            let by_heartbeat =
                self.shared.heartbeats.heard(id).granted.filter(|(epoch, _)| *epoch == config.epoch);
            self.shard.lease.granted.get(&id).copied().max(by_heartbeat.map(|(_, asked)| asked))
        };
        Some(lease::until(config, self.routing.id(), granted, self.shard.lease.witness))
    }

    /// Whether this master may acknowledge writes now.
    pub(super) fn holds_lease(&self) -> bool {
        let lasts = |until: u64| until == u64::MAX || clock_ms() < until;
        // Heartbeats may have renewed the lease since it was last counted.
        lasts(self.shard.lease.until) || self.lease_until().is_some_and(lasts)
    }

    /// Whether this master has had a lease under the present epoch, but has none now.
    pub(crate) fn lease_is_over(&self) -> bool {
        self.shard.lease.until > 0 && !self.holds_lease()
    }

    /// For how many milliseconds this master has had no lease; `None` if it has one.
    pub(in crate::server) fn lapsed_ms(&self) -> Option<u64> {
        self.shard.lease.lapsed_since.map(|since| clock_ms().saturating_sub(since))
    }

    /// Checks whether the lease has ended, or has returned.
    pub(in crate::server) fn watch_lease(&mut self) {
        if self.routing.state() != NodeState::Master || !self.routing.is_managed() {
            self.shard.lease.lapsed_since = None;
            return;
        }
        match (self.holds_lease(), self.shard.lease.lapsed_since) {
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

    /// When this node first accepted writes as the present master, and the last change of master that it proposed.
    pub(super) fn election_report(&self) -> (Option<u64>, Option<Box<Election>>) {
        (self.shard.lease.serving_since, self.shard.lease.election.clone())
    }

    /// Periodic work: begins elections, and marks this master as isolated if it has had no lease for too long.
    pub(in crate::server) fn tend_lease(&mut self) {
        self.propose_if_due();
        self.note_service();
        let before = self.shard.isolated;
        let most = self.routing.config().map_or(0, |config| config.failover.lease_ms);
        self.watch_lease();
        self.shard.isolated = self.lapsed_ms().is_some_and(|lapsed| lapsed >= most);
        match (before, self.shard.isolated) {
            (false, true) => {
                warning!("This master reaches too few nodes of its shard: it refuses writes until it does");
                self.retry_held();
            }
            (true, false) => notice!("This master is not isolated any more"),
            _ => {}
        }
    }
}
