//! Elects a new master when no operator does. The proposer polls the other nodes, runs the same planner as the
//! operator ([`plan_failover`]), and executes the plan. Epochs resolve conflicts between concurrent proposers.
//!
//! A proposer completes a handover of slots in the same way (`handover.rs`), and then polls two shards.

mod handover;
mod observed;
mod record;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use kv_plan::spec::NodeEvidence;
use kv_plan::{Action, Loss, Reason, Revocation, Step, plan_failover, plan_revocations};
use kv_protocol::control::{Consent, NodeReport};
use kv_protocol::election::Election;
use kv_protocol::pulse::ReportExtension;
use kv_protocol::shard::{ClusterMap, ShardConfig};
use kv_protocol::stop::StopRecord;
use kv_types::id::{Epoch, NodeId};
use kv_types::slot::SlotSet;

pub use handover::SlotHandover;
use record::Record;

/// Maximum number of observe, plan and act rounds. An election takes two, and a switchover or a
/// handover of slots three.
const MAX_ROUNDS: usize = 8;

/// Time limit for starting further rounds, in milliseconds. It matches how long a master pauses writes.
const DEADLINE_MS: u64 = 1000;

/// Delay between checks of whether the successor has caught up.
const RECHECK: Duration = Duration::from_millis(2);

/// Delay between checks of whether a revoked lease has expired.
const LEASE_RECHECK: Duration = Duration::from_millis(50);

/// Timeout for a node to reply, including the time to persist a promise.
const TIMEOUT: Duration = Duration::from_millis(700);

/// Shorter timeout for a node that has been unresponsive for [`SILENT_MS`], and is unlikely to reply.
const SHORT_TIMEOUT: Duration = Duration::from_millis(150);
const SILENT_MS: u64 = 1000;

/// The inputs to an election or a handover of slots.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The proposer's shard configuration.
    pub config: ShardConfig,
    /// The nodes to contact, including the proposer and the voters in any newer configuration that it knows of.
    pub voters: BTreeSet<NodeId>,
    /// How long each voter has been unresponsive, in milliseconds. Applies if it still does not reply.
    pub silent_ms: BTreeMap<NodeId, u64>,
    /// Milliseconds since the master was last known to be serving.
    pub unserved_ms: u64,
    /// Whether the attempt is needed because a node has missed a configuration.
    pub is_outdated: bool,
    /// Whether the nodes persist their data, in which case an empty node is not elected after the data has been
    /// lost.
    pub has_files: bool,
    /// The latest stop record that the proposer has.
    pub stop: Option<StopRecord>,
    /// The `maxLag` that the proposer would enforce as the master, in milliseconds.
    pub max_lag_ms: Option<u64>,
    /// The handover to complete, or `None` for an election.
    pub handover: Option<SlotHandover>,
}

impl Proposal {
    /// A proposal that knows nothing about the nodes' volumes.
    #[must_use]
    pub fn new(
        config: ShardConfig,
        voters: BTreeSet<NodeId>,
        silent_ms: BTreeMap<NodeId, u64>,
        unserved_ms: u64,
    ) -> Self {
        Self {
            config,
            voters,
            silent_ms,
            unserved_ms,
            is_outdated: false,
            has_files: false,
            stop: None,
            max_lag_ms: None,
            handover: None,
        }
    }
}

/// The outcome of an attempt to elect a master or to complete a handover of slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposed {
    /// No action is needed: the master is responding, a new one has taken over, or the handover was abandoned.
    Nothing,
    /// The attempt is blocked. The text says what it is waiting for.
    Waits(String),
    /// At least one step was executed. The text is the reason for the last one.
    Acted(String),
}

/// A control command. See [`kv_protocol::control`].
#[derive(Clone, Debug)]
pub enum Request {
    /// `KV REPORT`
    Report,
    /// `KV PREPARE`
    Prepare(Epoch, Consent),
    /// `KV ACCEPT`
    Accept(Box<ShardConfig>),
    /// `KV PAUSE`, with the duration in milliseconds.
    Pause(Epoch, u64),
    /// `KV REVOKE`
    Revoke(Epoch),
    /// `KV IMPORT`, with the index of the source shard.
    Import(Epoch, u16, SlotSet),
    /// `KV LEARN`
    Learn(Box<ClusterMap>),
}

/// A node's reply to any [`Request`].
#[derive(Clone, Debug)]
pub struct Reply {
    /// The node's report after the request has taken effect.
    pub report: NodeReport,
    /// The newer fields of the report.
    pub extension: ReportExtension,
}

/// Why a [`Request`] has no [`Reply`].
#[derive(Clone, Debug)]
pub struct Failure {
    /// What the failure says about the node.
    pub kind: FailureKind,
    /// A description for the log.
    pub message: String,
}

/// The kind of a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The node replied with an error.
    Refused,
    /// The node did not reply within [`Proposer::timeout`].
    TimedOut,
    /// The connection failed.
    Disconnected,
}

/// What the caller must do before the next [`Proposer::poll`].
#[derive(Clone, Debug)]
pub enum Output {
    /// Send the request to these nodes in parallel, and pass every result to [`Proposer::on_reply`].
    Send(Vec<NodeId>, Request),
    /// Try to pass an active-active site's writer ID from the former master to its successor.
    HandOverWriterId {
        /// The former master.
        from: NodeId,
        /// The successor.
        to: NodeId,
    },
    /// Wait for this long.
    Sleep(Duration),
    /// The attempt is over. The record is present if a new master was proposed.
    Done(Proposed, Option<Box<Election>>),
}

#[derive(Clone, Debug)]
enum Phase {
    /// Between rounds.
    Idle,
    /// Reports have been requested.
    Observing,
    /// A step is being executed. It fails if a request to the `required` node fails.
    Executing { reason: String, required: Option<NodeId>, remaining: VecDeque<Output> },
    /// The step has failed.
    Failed(String),
}

/// What the proposer knows about a voter.
#[derive(Clone, Debug, Default)]
struct Contact {
    /// The latest report; `None` if the node did not reply to the last request.
    report: Option<NodeReport>,
    stop: Option<StopRecord>,
    evidence: NodeEvidence,
    /// Whether a report request, or any request in a handover, timed out. The node is not asked again, because it would
    /// delay every round.
    is_skipped: bool,
}

/// One attempt to elect a master or to complete a handover of slots.
#[derive(Clone, Debug)]
pub struct Proposer {
    /// Its configuration is the newest one that any voter has reported.
    proposal: Proposal,
    contacts: BTreeMap<NodeId, Contact>,
    phase: Phase,
    started: u64,
    rounds: usize,
    /// Whether one more round is due even after the deadline, because nodes that promised the new epoch are waiting
    /// for the outcome.
    has_acted: bool,
    /// Whether the step that is being executed completes the attempt.
    is_last_round: bool,
    outcome: Proposed,
    record: Record,
}

impl Proposer {
    /// Starts an attempt on the node named `by`. `unix_ms` is used only for the election record.
    #[must_use]
    pub fn new(proposal: Proposal, by: String, now: u64, unix_ms: u64) -> Self {
        Self {
            contacts: proposal.voters.iter().map(|id| (*id, Contact::default())).collect(),
            record: Record::new(by, proposal.unserved_ms, unix_ms),
            proposal,
            phase: Phase::Idle,
            started: now,
            rounds: 0,
            has_acted: false,
            is_last_round: false,
            outcome: Proposed::Nothing,
        }
    }

    /// The timeout for connecting to the node `id`, and for each of its replies.
    #[must_use]
    pub fn timeout(&self, id: NodeId) -> Duration {
        let is_silent = self.proposal.silent_ms.get(&id).is_some_and(|silent| *silent >= SILENT_MS);
        if is_silent { SHORT_TIMEOUT } else { TIMEOUT }
    }

    /// The index of the shard to which the node `id` belongs.
    #[must_use]
    pub fn shard_of(&self, id: NodeId) -> u16 {
        let config = self.configs().find(|config| config.voters().any(|voter| voter.id == id));
        let reported = self.report(id).filter(|report| report.id == id).map(|report| report.shard);
        config.map(|config| config.shard).or(reported).unwrap_or(self.proposal.config.shard)
    }

    /// Advances the attempt. Call this once the previous output is complete, until it returns [`Output::Done`].
    pub fn poll(&mut self, now: u64, unix_ms: u64) -> Output {
        match &mut self.phase {
            Phase::Idle => {
                let is_in_time = now.saturating_sub(self.started) < DEADLINE_MS;
                let is_over = self.is_last_round || self.rounds >= MAX_ROUNDS;
                if is_over || !(is_in_time || std::mem::take(&mut self.has_acted)) {
                    return self.finish(self.outcome.clone());
                }
                self.phase = Phase::Observing;
                let contacts = self.contacts.iter().filter(|(_, contact)| !contact.is_skipped);
                return Output::Send(contacts.map(|(id, _)| *id).collect(), Request::Report);
            }
            Phase::Observing => {
                self.phase = Phase::Idle;
                if let Some(output) = self.plan(now, unix_ms) {
                    return output;
                }
            }
            Phase::Executing { reason, remaining, .. } => {
                if let Some(output) = remaining.pop_front() {
                    return output;
                }
                // Requests wait until a handover's last step, so an attempt that ends earlier is blocked.
                let is_blocked = self.proposal.handover.is_some() && !self.is_last_round;
                let outcome = if is_blocked { Proposed::Waits } else { Proposed::Acted };
                self.outcome = outcome(std::mem::take(reason));
                self.record.on_step_end(unix_ms);
                (self.phase, self.rounds, self.has_acted) = (Phase::Idle, self.rounds + 1, true);
            }
            Phase::Failed(message) => {
                let outcome = Proposed::Waits(message.clone());
                return self.finish(outcome);
            }
        }
        self.poll(now, unix_ms)
    }

    /// Handles the result of a request to the node `id`. An error reply leaves its previous report in place.
    pub fn on_reply(&mut self, id: NodeId, result: Result<Reply, Failure>) {
        let Some(contact) = self.contacts.get_mut(&id) else { return };
        let failure = match result {
            Ok(Reply { report, extension }) => {
                let ReportExtension { stop, health, data_age_ms, confirmed_transfers, .. } = extension;
                (contact.report, contact.stop) = (Some(report), stop);
                contact.evidence = NodeEvidence {
                    report: health,
                    data_age_ms,
                    confirmed_transfers,
                    ..NodeEvidence::default()
                };
                None
            }
            Err(failure) => {
                contact.report.take_if(|_| failure.kind != FailureKind::Refused);
                let may_skip = matches!(self.phase, Phase::Observing) || self.proposal.handover.is_some();
                contact.is_skipped |= failure.kind == FailureKind::TimedOut && may_skip;
                Some(failure.message)
            }
        };
        if let Phase::Executing { reason, required, .. } = &self.phase
            && *required == Some(id)
            && let Some(message) = failure
        {
            self.phase = Phase::Failed(format!("{reason}: {message}"));
        }
    }

    fn finish(&mut self, outcome: Proposed) -> Output {
        Output::Done(outcome, self.record.take_election())
    }

    /// Chooses the next step from the reports. Returns `None` if it has started to execute one.
    fn plan(&mut self, now: u64, unix_ms: u64) -> Option<Output> {
        self.adopt_newest_configs();
        if let Some(transfer) = self.proposal.handover.as_ref().map(|handover| handover.transfer.clone()) {
            return self.plan_handover(&transfer, now);
        }
        let Proposal { config, has_files, .. } = &self.proposal;
        if self.report(config.master).is_some_and(NodeReport::takes_writes) {
            self.record.on_master_serving(unix_ms);
        }
        if *has_files && self.rounds == 0 && self.has_just_reconnected() {
            return Some(self.finish(Proposed::Nothing));
        }
        let (spec, observed) = (self.spec(), self.observed());
        if let Some(Revocation { epoch, nodes, message, .. }) = plan_revocations(&spec, &observed).pop() {
            let remaining = [Output::Send(nodes, Request::Revoke(epoch))].into();
            self.phase = Phase::Executing { reason: message, required: None, remaining };
            return None;
        }
        let (action, reason) = match plan_failover(&spec, &observed, config.shard) {
            // The revocation expires if the master's lease does not, so this wait is bounded.
            Some(Step::Wait(Reason::Electing { .. })) => {
                self.started = now;
                return Some(Output::Sleep(LEASE_RECHECK));
            }
            None | Some(Step::Nothing) => return Some(self.finish(self.outcome.clone())),
            Some(Step::Wait(reason)) if reason.is_pressing() => return Some(Output::Sleep(RECHECK)),
            Some(Step::Wait(reason)) => return Some(self.finish(Proposed::Waits(reason.to_string()))),
            Some(Step::Do(action, Reason::FoundingAnew { master })) if *has_files => {
                if !self.was_empty() {
                    let message = "no node has the shard's data; starting empty requires manual confirmation";
                    return Some(self.finish(Proposed::Waits(message.into())));
                }
                // The shard had no keys, so it has lost none.
                let old = config.member(config.master).map(|old| old.name.clone()).unwrap_or_default();
                (action, Reason::Promoting { loss: Loss::Restarted { master: old }, master })
            }
            Some(Step::Do(action, reason)) => (action, reason),
        };
        let reports = self.contacts.values().filter_map(|contact| contact.report.as_ref());
        self.record.on_step(config, (&action, &reason), reports, unix_ms);
        self.execute(action, &reason, None);
        None
    }

    /// Starts to execute `action`, after the output `first`.
    fn execute(&mut self, action: Action, reason: &Reason, first: Option<Output>) {
        self.phase = match self.outputs(action) {
            Ok((required, outputs)) => {
                let remaining = first.into_iter().chain(outputs).collect();
                Phase::Executing { reason: reason.to_string(), required, remaining }
            }
            Err(error) => Phase::Failed(format!("{reason}: {error}")),
        };
    }

    /// The outputs that execute `action`, and the node without which the action fails.
    fn outputs(&self, action: Action) -> Result<(Option<NodeId>, VecDeque<Output>), &'static str> {
        let send = |mut to: Vec<NodeId>, request| {
            to.retain(|id| self.contacts.contains_key(id));
            Output::Send(to, request)
        };
        match action {
            // A paused master may still abandon its switchover, so the replicas promise only after it has.
            Action::Prepare { epoch, mut nodes, consent: consent @ Consent::Ended }
                if let master = self.proposal.config.master
                    && nodes.contains(&master)
                    && self.report(master).is_some_and(|report| report.paused) =>
            {
                nodes.retain(|id| *id != master);
                let prepares = [vec![master], nodes].map(|to| send(to, Request::Prepare(epoch, consent)));
                Ok((Some(master), prepares.into()))
            }
            Action::Prepare { epoch, nodes, consent } => {
                Ok((None, [send(nodes, Request::Prepare(epoch, consent))].into()))
            }
            Action::Accept { config, first, then } => {
                self.contacts.get(&first).ok_or("the new master cannot be reached")?;
                let hands_over = |id: &&NodeId| {
                    self.report(**id).is_some_and(|it| it.shard == config.shard && it.hands_over_to(&config))
                };
                let former = self.contacts.keys().find(hands_over).filter(|_| first == config.master);
                let handover = former.map(|from| Output::HandOverWriterId { from: *from, to: first });
                let accepts = [vec![first], then].map(|to| send(to, Request::Accept(config.clone())));
                Ok((Some(first), handover.into_iter().chain(accepts).collect()))
            }
            Action::Pause { master, epoch, milliseconds, .. } => {
                self.contacts.get(&master).ok_or("the master cannot be reached")?;
                Ok((Some(master), [send(vec![master], Request::Pause(epoch, milliseconds))].into()))
            }
            Action::Import { master, epoch, from, slots } => {
                self.contacts.get(&master).ok_or("the importing master cannot be reached")?;
                Ok((Some(master), [send(vec![master], Request::Import(epoch, from, slots))].into()))
            }
            Action::CutOver { .. } | Action::Replace { .. } | Action::Hold { .. } => {
                Err("only the operator can perform this step")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_protocol::shard::Member;
    use kv_types::id::ClusterUid;

    use super::*;

    /// Executes the election of a switchover from node 1. Returns the recipients of each request for a promise.
    fn recipients(has_resumed: bool) -> Vec<Vec<u8>> {
        let id = |number: u8| NodeId::from_bytes([number; 20]);
        let member = |n: u8| Member { id: id(n), name: format!("a-0-{n}"), parent: (n != 1).then(|| id(1)) };
        let (uid, members) = (ClusterUid("u".into()), (0..3).map(member).collect());
        let config = ShardConfig::new(uid, 0, Epoch(1), id(1), members, SlotSet::all());
        let proposal = Proposal::new(config, (0..3).map(id).collect(), BTreeMap::new(), 0);
        let mut proposer = Proposer::new(proposal, "a-0-0".into(), 0, 0);
        let reply = |node: NodeId| {
            let report = NodeReport { id: node, paused: node == id(1), ..NodeReport::default() };
            Reply { report, extension: ReportExtension::default() }
        };
        (0..3).map(id).for_each(|node| proposer.on_reply(node, Ok(reply(node))));
        let prepare =
            Action::Prepare { epoch: Epoch(2), nodes: (0..3).map(id).collect(), consent: Consent::Ended };
        proposer.execute(prepare, &Reason::Settling, None);
        let mut recipients = Vec::new();
        while let Output::Send(nodes, Request::Prepare(..)) = proposer.poll(0, 0) {
            for &node in &nodes {
                let refusal = Failure { kind: FailureKind::Refused, message: "STICKY".into() };
                proposer.on_reply(
                    node,
                    if has_resumed && node == id(1) { Err(refusal) } else { Ok(reply(node)) },
                );
            }
            recipients.push(nodes.iter().map(|node| node.as_bytes()[0]).collect());
        }
        recipients
    }

    #[test]
    fn no_replica_is_asked_for_a_promise_unless_the_paused_master_has_stepped_down() {
        assert_eq!(recipients(false), [vec![1], vec![0, 2]]);
        assert_eq!(recipients(true), [vec![1]]);
    }
}
