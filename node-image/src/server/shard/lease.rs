//! Connects [`Consensus`] to the clock, the threads that contact other nodes, and the log.

use std::collections::BTreeMap;

use kv_consensus::{Consensus, Context, Liveness, Poll, PollEffect, PollTargets, Proposal, Proposed, Stream};
use kv_protocol::control::{self, NodeState};
use kv_protocol::election::Election;
use kv_protocol::max_lag::MAX_LAG;
use kv_protocol::shard::Role;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::Failover;

use crate::command::CommandError;
use crate::heartbeat::Heartbeats;
use crate::outside::{Address, Login};
use crate::peers::{Answer, Target, clock_ms};
use crate::propose;
use crate::replication::ParentLink;
use crate::server::{Event, Routing, Server};
use crate::{notice, warning};

/// What this node reports and logs about elections.
#[derive(Debug, Default)]
pub(super) struct Elections {
    /// When this node first accepted writes in its current term as master, in Unix milliseconds.
    pub serving_since: Option<u64>,
    /// The last failover or switchover that this node proposed.
    pub last: Option<Box<Election>>,
    /// Why the last election could not proceed.
    waited_for: String,
    /// Whether the last election was started because a node had missed a configuration. Sentinel clients are not told about it.
    is_catch_up: bool,
}

/// Calls `run` with the heartbeat state locked.
pub(crate) fn with_context<T>(
    routing: &Routing,
    link: Option<&ParentLink>,
    heartbeats: &Heartbeats,
    run: impl FnOnce(Context<'_>) -> T,
) -> T {
    heartbeats.with(|heartbeats| {
        let now = clock_ms();
        let stream = link.filter(|link| link.client().is_some()).map(|link| {
            let silent_ms = u64::try_from(link.heard.elapsed().as_millis()).unwrap_or(u64::MAX);
            Stream { parent: link.parent, heard: now.saturating_sub(silent_ms) }
        });
        run(Context { now, standing: routing.standing(), stream, heartbeats })
    })
}

impl Server {
    /// Queries the state machine.
    pub(crate) fn query_consensus<T>(&self, query: impl FnOnce(&Consensus, Context<'_>) -> T) -> T {
        let consensus = &self.shard.consensus;
        with_context(&self.routing, self.replication.link(), &self.shared.heartbeats, |cx| {
            query(consensus, cx)
        })
    }

    /// Passes an event to the state machine, and resumes the requests that waited for the lease if it is back.
    pub(crate) fn step_consensus<T>(&mut self, event: impl FnOnce(&mut Consensus, Context<'_>) -> T) -> T {
        let consensus = &mut self.shard.consensus;
        let was_lapsed = consensus.lease.is_lapsed();
        let result = with_context(&self.routing, self.replication.link(), &self.shared.heartbeats, |cx| {
            event(consensus, cx)
        });
        if was_lapsed && !consensus.lease.is_lapsed() {
            self.retry_held();
        }
        result
    }

    /// This node's view of another member of its shard.
    pub(crate) fn peer_liveness(&self, id: NodeId) -> Option<Liveness> {
        self.shard.consensus.peers.liveness(id).filter(|_| id != self.routing.id())
    }

    /// Detects whether the lease has expired or been regained.
    #[inline]
    pub(in crate::server) fn watch_lease(&mut self) {
        if self.shared.heartbeats.take_release() || self.shard.consensus.lease.needs_check(clock_ms) {
            self.step_consensus(|consensus, cx| consensus.lease.check(cx));
        }
    }

    /// Starts polling the other shard members at their addresses in the cluster map.
    pub(crate) fn poll_peers(&mut self) {
        let (Some(mut polls), Some(identity)) =
            (PollTargets::of(self.routing.standing()), self.routing.identity())
        else {
            return;
        };
        if self.gate.is_cut_off() {
            polls.peers.clear();
        }
        let target = |id: NodeId| Target {
            address: self.address(id),
            uid: identity.uid.clone(),
            shard: identity.shard,
            me: self.routing.id(),
            epoch: polls.epoch,
            interval: polls.interval,
            timeout: polls.timeout,
        };
        let targets: BTreeMap<_, _> = polls.peers.iter().map(|id| (*id, target(*id))).collect();
        self.shard.consensus.peers.retain(&polls.peers);
        let mailbox = self.mailbox();
        let beating = self.shared.heartbeats.send_to(&targets);
        let polling = self.shard.pollers.ask(targets, move |answer| mailbox.send(Event::Peer(answer)));
        if let Err(error) = polling.and(beating) {
            warning!("Cannot start a thread to poll other nodes: {error}");
        }
    }

    /// Tells the heartbeat threads which master they may grant a lease to.
    pub(in crate::server) fn share_membership(&self) {
        self.shared.heartbeats.publish(self.routing.standing(), self.gate.is_cut_off());
    }

    /// Runs `change` with lease grants suspended on all other threads. Any code that promises an epoch or
    /// accepts a configuration must run inside this call.
    pub(crate) fn without_grants<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        self.shared.heartbeats.with(|heartbeats| heartbeats.stop_granting());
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

    /// Called after accepting a new configuration. See [`Consensus::on_config`].
    pub(super) fn renew_lease(&mut self, was_master: bool, before: Option<Failover>) {
        if !was_master || self.routing.role() != Some(Role::Master) {
            self.shard.elections.serving_since = None;
        }
        self.poll_peers();
        self.step_consensus(|consensus, cx| consensus.on_config(cx, was_master, before));
    }

    /// Handles a peer's reply, or its failure to reply.
    pub(in crate::server) fn on_peer(&mut self, answer: Answer) {
        if self.gate.is_cut_off() {
            return;
        }
        let (id, stop) = (answer.id, answer.extension.stop);
        let (sent, health) = (answer.asked_ms, answer.extension.health);
        let poll = Poll { id, sent, epoch: answer.epoch, report: answer.report, stop, health };
        let effect = self.step_consensus(|consensus, cx| consensus.on_poll(cx, poll));
        if effect == PollEffect::NoReport {
            return;
        }
        self.shard.terms.merge(&answer.extension.terms);
        self.shard.terms.merge_stop(stop);
        if effect == PollEffect::Reattach {
            self.follow_configured_parent();
            self.attach_now();
        }
        if let Some((report, sent)) = self.shard.consensus.peers.report_of(id) {
            self.replication.note_freshness(&self.log, &mut self.routing, report, *sent);
        }
        self.check_progress(id);
    }

    /// `KV REPORT run-id epoch clock`: the operator grants a lease, starting at `clock`, to the master with
    /// this run ID and epoch.
    pub(crate) fn hear_witness(&mut self, run_id: &str, epoch: Epoch, clock: u64) {
        if run_id == self.run_id {
            self.step_consensus(|consensus, cx| consensus.lease.on_witness(cx, epoch, clock));
        }
    }

    /// `CLUSTER FAILOVER` with its `force` option, or `SENTINEL FAILOVER` if that is `None`. The operator performs
    /// the switchover, or the nodes do if no operator is running.
    pub(crate) fn request_switchover(&mut self, force: Option<bool>) -> Result<(), CommandError> {
        let has_replica = self.clients.feeds().any(|(_, feed)| feed.online());
        let result = self.step_consensus(|consensus, cx| match force {
            Some(force) => consensus.candidacy.request_promotion(cx, force),
            None => consensus.candidacy.request_switchover(cx, has_replica),
        });
        result.map_err(|error| CommandError::text(error.to_string()))?;
        match self.routing.state() {
            NodeState::Master => notice!("Received a request to switch over to a replica."),
            _ => notice!("Received a request to take over as master."),
        }
        Ok(())
    }

    /// Called periodically. Starts elections, and logs whether this master is isolated.
    pub(in crate::server) fn tick_lease(&mut self) {
        let was_isolated = self.shard.isolated();
        self.step_consensus(|consensus, cx| consensus.lease.tick(cx));
        let (consensus, newest) = (&mut self.shard.consensus, self.routing.newest_own());
        let newest = newest.filter(|_| !self.gate.is_cut_off());
        let propose = |cx: Context<'_>| consensus.propose(cx, newest);
        if let Some(proposal) =
            with_context(&self.routing, self.replication.link(), &self.shared.heartbeats, propose)
        {
            self.start_election(proposal);
        }
        let begins =
            self.shard.elections.serving_since.is_none() && self.routing.state() == NodeState::Master;
        if begins && self.report().is_some_and(|report| report.takes_writes()) {
            self.shard.elections.serving_since = Some(self.clock.unix_ms);
        }
        match (was_isolated, self.shard.isolated()) {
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

    fn start_election(&mut self, mut proposal: Proposal) {
        proposal.has_files = self.config.settings.bool("appendonly");
        proposal.stop = self.shard.stop_record(&self.routing);
        proposal.max_lag_ms = Some(self.config.settings.number(MAX_LAG)).filter(|ms| *ms > 0);
        let addresses = proposal.voters.iter().map(|id| (*id, self.address(*id))).collect();
        let by = self.routing.identity().map(|identity| identity.name.clone()).unwrap_or_default();
        self.shard.elections.is_catch_up = proposal.is_outdated;
        let mailbox = self.mailbox();
        let notify = move |outcome, election| mailbox.send(Event::Proposed(outcome, election));
        match propose::spawn(proposal, addresses, by, notify) {
            Ok(()) if self.shard.elections.is_catch_up => {}
            Ok(()) => self.announce_election(),
            Err(error) => {
                self.shard.consensus.candidacy.on_election_end();
                warning!("Cannot start a thread for an election: {error}");
            }
        }
    }

    /// Handles the result of an election started by this node.
    pub(in crate::server) fn on_proposed(&mut self, outcome: Proposed, election: Option<Box<Election>>) {
        self.shard.consensus.candidacy.on_election_end();
        self.shard.elections.last = election.or(self.shard.elections.last.take());
        self.shard.elections.waited_for = match outcome {
            Proposed::Nothing => String::new(),
            Proposed::Waits(text) if text == self.shard.elections.waited_for => text,
            Proposed::Waits(text) => {
                warning!("No election: {text}");
                if !self.shard.elections.is_catch_up {
                    self.announce_no_election();
                }
                text
            }
            Proposed::Acted(text) => {
                notice!("Held an election: {text}");
                String::new()
            }
        };
    }
}
