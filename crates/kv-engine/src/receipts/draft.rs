//! Collects the details of a failover or switchover while it is in progress, and turns them into a failover
//! record (receipt).

use jiff::Timestamp;
use kv_api::object::MicroTime;
use kv_api::{Candidate, Lost, Proposer, Receipt, ReceiptKind};
use kv_plan::{Action, MASTER_UNHEALTHY, Reason, ShardObserved};
use kv_protocol::control::DataState;
use kv_protocol::election::{self, Cause, Election};
use kv_protocol::shard::ShardConfig;
use kv_types::id::Epoch;
use kv_types::policy::Acknowledge;

/// The reason and message for an election that left no record.
pub(super) const ELECTED_BY_OTHERS: (&str, &str) =
    ("ElectedByOthers", "the nodes or a previous operator changed the master");

/// A failover or switchover that is in progress, or was performed by the nodes or a previous operator.
#[derive(Debug)]
pub struct Draft {
    kind: ReceiptKind,
    reason: String,
    message: String,
    detected: MicroTime,
    last_served: Option<MicroTime>,
    /// The proposal of a new master, if it is known.
    proposed: Option<Proposed>,
    /// How many bytes the old master was ahead of the new one, according to its last report.
    beyond: Option<u64>,
    /// Whether no node held any data.
    anew: bool,
    /// Whether the master was changed without a quorum.
    forced: bool,
}

/// The proposal of a new master.
#[derive(Debug)]
struct Proposed {
    epoch: Epoch,
    /// The proposing node's name, the previous master's name and the previous epoch. `None` if this operator
    /// made the proposal.
    by: Option<(String, String, Epoch)>,
    /// When enough nodes had voted in the election's prepare phase.
    promised: MicroTime,
    /// When the new master had accepted the config, if a node reported that.
    accepted: Option<MicroTime>,
    candidates: Vec<Candidate>,
}

impl Draft {
    /// Starts a draft failover record when the need for a new master is detected.
    pub fn new(cause: Cause, detected: MicroTime) -> Self {
        Self {
            kind: cause.planned.into(),
            reason: cause.code,
            message: cause.message,
            detected,
            last_served: None,
            proposed: None,
            beyond: None,
            anew: false,
            forced: false,
        }
    }

    /// Creates a draft for a newly observed master when no details of its election are available.
    pub fn of_others(detected: MicroTime) -> Self {
        let (code, message) = ELECTED_BY_OTHERS;
        Self::new(Cause { planned: None, code: code.to_owned(), message: message.to_owned() }, detected)
    }

    /// A draft for a shard that is bootstrapped again in `epoch`, because no node has its data or
    /// configuration. `last_served` is when the old master last accepted writes.
    pub fn of_loss(epoch: Epoch, last_served: Option<MicroTime>, now: &MicroTime) -> Self {
        let message = "all nodes are reachable, but none has the shard's data".to_owned();
        let cause = Cause { planned: Some(false), code: "FoundingAnew".to_owned(), message };
        let proposed =
            Proposed { epoch, by: None, promised: now.clone(), accepted: None, candidates: Vec::new() };
        Self { anew: true, proposed: Some(proposed), last_served, ..Self::new(cause, now.clone()) }
    }

    /// Whether no node held any data.
    pub fn is_anew(&self) -> bool {
        self.anew
    }

    /// A draft for the election in `epoch`, if a node reports having run it.
    pub fn of_nodes(seen: &ShardObserved, epoch: Epoch) -> Option<Self> {
        let mut reported = seen.nodes.iter().filter_map(|node| node.report.as_ref()?.election.as_deref());
        let reported: Election = reported.find(|election| election.epoch == epoch)?.clone();
        let proposed = Proposed {
            epoch,
            by: Some((reported.by, reported.from, reported.epoch_before)),
            promised: time(reported.promised_ms)?,
            accepted: reported.accepted_ms.and_then(time),
            candidates: reported.candidates.into_iter().map(Candidate::from).collect(),
        };
        let draft = Self::new(reported.cause, time(reported.detected_ms)?);
        Some(Self {
            last_served: time(reported.served_ms),
            proposed: Some(proposed),
            anew: reported.anew,
            ..draft
        })
    }

    /// Updates the draft with the reason for the next planned step.
    pub fn note(&mut self, reason: &Reason, cause: Cause, last_served: Option<MicroTime>) {
        self.forced = matches!(reason, Reason::Forcing { .. });
        self.anew = matches!(reason, Reason::FoundingAnew { .. });
        let kind = ReceiptKind::from(cause.planned);
        // A master that is half alive may first have seemed unresponsive to the operator.
        let is_diagnosis = cause.code == MASTER_UNHEALTHY;
        if self.forced || is_diagnosis || kind != ReceiptKind::Unknown && self.kind != kind {
            (self.kind, self.reason, self.message) = (kind, cause.code, cause.message);
        }
        self.last_served = last_served.or(self.last_served.take());
    }

    /// Records the candidates when a new master is proposed. `held` is the old master's replication ID and
    /// offset.
    pub fn propose(
        &mut self,
        action: &Action,
        config: &ShardConfig,
        seen: &ShardObserved,
        held: Option<&(String, u64)>,
        now: &MicroTime,
    ) {
        let Action::Accept { config: new, .. } = action else { return };
        let known = self.proposed.as_ref().is_some_and(|proposed| proposed.epoch == new.epoch);
        if new.master == config.master || known {
            return;
        }
        let reports = || seen.nodes.iter().filter_map(|node| node.report.as_ref());
        let candidates = reports().map(|report| election::Candidate::of(report, new.epoch).into());
        self.proposed = Some(Proposed {
            epoch: new.epoch,
            by: None,
            promised: now.clone(),
            accepted: None,
            candidates: candidates.collect(),
        });
        let chosen = reports().find(|report| report.id == new.master);
        self.beyond = chosen.zip(held).and_then(|(chosen, (replid, offset))| {
            (chosen.replid == *replid).then(|| offset.saturating_sub(chosen.offset))
        });
    }

    /// Whether this operator proposed the master of this epoch.
    pub fn is_own(&self, epoch: Epoch) -> bool {
        self.proposed.as_ref().is_some_and(|proposed| proposed.epoch == epoch && proposed.by.is_none())
    }

    /// Builds the failover record. `to` is the master in `config`.
    pub fn receipt(
        self,
        (mut from, mut epoch_before): (String, u64),
        to: String,
        config: &ShardConfig,
        mut last_served: Option<MicroTime>,
        now: &MicroTime,
    ) -> Receipt {
        let proposed = self.proposed.filter(|proposed| proposed.epoch == config.epoch);
        if self.anew && from == to {
            last_served = None; // the timestamp refers to the new process
        }
        let mut node = None;
        let beyond = self.beyond.filter(|bytes| *bytes > 0 && proposed.is_some());
        // Only a node that has not restarted is guaranteed to still have the writes that it acknowledged.
        let candidates = proposed.iter().flat_map(|proposed| &proposed.candidates);
        let live: Vec<_> = candidates.filter(|candidate| candidate.data == DataState::Live).collect();
        let is_live = |name: &str| live.iter().any(|candidate| candidate.name == name);
        let old_master =
            proposed.as_ref().and_then(|proposed| proposed.by.as_ref()).map_or(&from, |by| &by.1);
        let lost = match (self.kind, config.acknowledge, beyond) {
            _ if self.anew => Lost::All,
            (_, Acknowledge::Quorum { .. }, _)
                if !self.forced && is_live(&to) && has_every_write(config, &live) =>
            {
                Lost::NoneByQuorum
            }
            (ReceiptKind::Planned, ..) if is_live(old_master) && is_live(&to) => Lost::None,
            (.., Some(_)) => Lost::AtLeast,
            (.., None) => Lost::Unknown,
        };
        let (by, promised, accepted, candidates) = match proposed {
            None => (Proposer::Others, None, None, Vec::new()),
            Some(Proposed { by: None, promised, candidates, .. }) => {
                (Proposer::Operator, Some(promised), Some(now.clone()), candidates)
            }
            Some(Proposed { by: Some((by, old, epoch)), promised, accepted, candidates, .. }) => {
                // Use the node's record: there may have been an intermediate master that the operator missed,
                // and the node's clock may differ from the operator's.
                (node, from, epoch_before) = (Some(by), old, epoch.0);
                last_served = None;
                (Proposer::Nodes, Some(promised), accepted, candidates)
            }
        };
        // An unhealthy master reports that it accepts writes long after its clients have been affected.
        let last_served = last_served.or(self.last_served).filter(|_| self.reason != MASTER_UNHEALTHY);
        Receipt {
            shard: config.shard,
            from,
            to,
            kind: self.kind,
            reason: self.reason,
            message: self.message,
            by,
            node,
            epoch_before,
            epoch: config.epoch.0,
            last_served,
            detected: self.detected,
            promised,
            accepted,
            served: None,
            interruption: None,
            candidates,
            lost,
            discarded_bytes: (lost == Lost::AtLeast).then_some(beyond).flatten(),
        }
    }
}

/// Whether every possible write quorum includes a candidate that voted in the election and has not restarted.
fn has_every_write(config: &ShardConfig, live: &[&Candidate]) -> bool {
    config.electorates().all(|electorate| {
        let voters = config.voters().filter(|voter| electorate.voters.contains(&voter.id));
        let promised = voters.filter(|voter| live.iter().any(|one| one.promised && one.name == voter.name));
        electorate.copies > 0 && promised.count() >= electorate.readers()
    })
}

/// Converts a node's Unix time in milliseconds. Returns `None` if it is out of range.
pub fn time(ms: u64) -> Option<MicroTime> {
    Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok().map(MicroTime)
}
