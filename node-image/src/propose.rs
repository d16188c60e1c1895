//! Elects a new master when no operator does. A node that has not heard from its master for too long polls
//! the other nodes, runs the same planner as the operator ([`kv_core::plan::plan_failover`]), and executes the
//! plan. Epochs resolve conflicts between concurrent proposers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{io, thread};

use kv_core::control::NodeReport;
use kv_core::election::{Candidate, Cause, Election};
use kv_core::id::NodeId;
use kv_core::plan::{
    Action, Loss, NodeObserved, Observed, Presence, Reason, ShardObserved, Site, Step, Template,
    plan_failover,
};
use kv_core::rebalance::Rebalance;
use kv_core::shard::{Member, ShardConfig};
use kv_core::source::Sources;
use kv_core::spec::PlannerSpec;
use kv_core::stop::StopRecord;
use kv_runtime::Clock;

use crate::outside::{Address, Connection, OutsideError, connect};

/// Maximum number of observe, plan and act rounds. An election takes two, and a switchover three.
const ROUNDS: usize = 8;

/// Time limit for starting further rounds. It matches how long a master pauses writes.
const LONGEST: Duration = Duration::from_secs(1);

/// Delay between checks of whether the successor has caught up.
const MOMENT: Duration = Duration::from_millis(2);

/// The inputs to an election.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// The current shard configuration.
    pub config: ShardConfig,
    /// Addresses of the voters, including this node and the voters in any newer configuration that it knows
    /// of.
    pub addresses: BTreeMap<NodeId, Address>,
    /// How long each voter has been unresponsive, in milliseconds. Applies if it still does not reply.
    pub silent_ms: BTreeMap<NodeId, u64>,
    /// Milliseconds since the master was last known to be serving.
    pub unserved_ms: u64,
    /// Name of this node.
    pub by: String,
}

/// The outcome of an election attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposed {
    /// No action is needed: the master is responding, or a new one has taken over.
    Nothing,
    /// The election is blocked. The text says what it is waiting for.
    Waits(String),
    /// At least one step was executed. The text is the reason for the last one.
    Acted(String),
}

/// Runs an election on a separate thread. `tell` is called with the outcome, and with the election record if
/// a new master was proposed.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn start(
    proposal: Proposal,
    tell: impl FnOnce(Proposed, Option<Box<Election>>) + Send + 'static,
) -> io::Result<()> {
    start_with(proposal, Stored::default(), tell)
}

/// What the proposer knows about the data on the nodes' volumes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stored {
    /// Whether the nodes persist their data, in which case an empty node is not elected after the data has
    /// been lost.
    pub has_files: bool,
    pub stop: Option<StopRecord>,
}

/// Like [`start`], but protects the data on the nodes' volumes.
pub(crate) fn start_with(
    proposal: Proposal,
    stored: Stored,
    tell: impl FnOnce(Proposed, Option<Box<Election>>) + Send + 'static,
) -> io::Result<()> {
    thread::Builder::new().name("kv-propose".into()).spawn(move || {
        let mut record = Record::new(&proposal);
        let outcome = elect(&proposal, stored, &mut record);
        tell(outcome, record.elected.map(Box::new));
    })?;
    Ok(())
}

fn elect(proposal: &Proposal, stored: Stored, record: &mut Record) -> Proposed {
    let files = stored.has_files;
    let node = |(id, address): (&NodeId, &Address)| {
        let silent = proposal.silent_ms.get(id).is_some_and(|silent| *silent >= SILENT_MS);
        let patience = if silent { LITTLE_PATIENCE } else { PATIENCE };
        (
            *id,
            Node {
                address: address.clone(),
                patience,
                connection: None,
                report: None,
                stop: None,
                gave_up: false,
            },
        )
    };
    let mut nodes: BTreeMap<NodeId, Node> = proposal.addresses.iter().map(node).collect();
    let mut config = proposal.config.clone();
    let mut last = Proposed::Nothing;
    let (begin, mut rounds, mut acted) = (Instant::now(), 0, false);
    // Always run another round after executing a step, because nodes that promised the new epoch are waiting for the
    // outcome.
    while rounds < ROUNDS && (begin.elapsed() < LONGEST || std::mem::take(&mut acted)) {
        report_all(&mut nodes);
        config = newest(config, &nodes);
        record.look(&config, &nodes);
        if files && rounds == 0 && has_just_reconnected(&config, proposal, &nodes) {
            return last;
        }
        let stop = nodes.values().map(|node| node.stop).fold(stored.stop, Ord::max);
        match plan_failover(&spec(&config, stop), &observed(&config, proposal, &nodes), config.shard) {
            None | Some(Step::Nothing) => return last,
            Some(Step::Wait(reason)) if reason.is_pressing() => thread::sleep(MOMENT),
            Some(Step::Wait(reason)) => return Proposed::Waits(reason.to_string()),
            Some(Step::Do(_, Reason::FoundingAnew { .. })) if files && !was_empty(&config, &nodes) => {
                return Proposed::Waits(
                    "no node has the shard's data; starting empty requires manual confirmation".into(),
                );
            }
            Some(Step::Do(action, reason)) => {
                let reason = match reason {
                    // The shard had no keys, so it has lost none.
                    Reason::FoundingAnew { master } if files => {
                        let old = config.member(config.master).map(|old| old.name.clone());
                        Reason::Promoting {
                            loss: Loss::Restarted { master: old.unwrap_or_default() },
                            master,
                        }
                    }
                    reason => reason,
                };
                record.note(&config, (&action, &reason), &nodes);
                if let Err(error) = act(&config, &action, &mut nodes) {
                    return Proposed::Waits(format!("{reason}: {error}"));
                }
                record.done();
                last = Proposed::Acted(reason.to_string());
                (rounds, acted) = (rounds + 1, true);
            }
        }
    }
    last
}

/// Whether the master is unreachable, and another voter responds for the first time after an outage. The master
/// may have been shut down meanwhile, so the operator gets time to deliver its stop record.
fn has_just_reconnected(config: &ShardConfig, proposal: &Proposal, nodes: &BTreeMap<NodeId, Node>) -> bool {
    let responds = |id: &NodeId| nodes.get(id).is_some_and(|node| node.report.is_some());
    let mut were_down = proposal.silent_ms.iter().filter(|(_, ms)| **ms >= config.failover.down_after_ms);
    !responds(&config.master) && were_down.any(|(id, _)| responds(id))
}

/// Whether an empty shard was already empty before, which is certain if all members respond and the master
/// still has its files.
fn was_empty(config: &ShardConfig, nodes: &BTreeMap<NodeId, Node>) -> bool {
    let report = |id: NodeId| nodes.get(&id)?.report.as_ref().filter(|report| report.id == id);
    config.members.iter().all(|member| report(member.id).is_some())
        && report(config.master).is_some_and(|master| master.write_epoch.0 > 0)
}

/// Collects the data for the election record.
struct Record {
    by: String,
    detected_ms: u64,
    /// When the old master was last known to be serving.
    served_ms: u64,
    cause: Option<Cause>,
    elected: Option<Election>,
}

impl Record {
    fn new(proposal: &Proposal) -> Self {
        let now = Clock::now().unix_ms;
        Self {
            by: proposal.by.clone(),
            detected_ms: now,
            served_ms: now.saturating_sub(proposal.unserved_ms),
            cause: None,
            elected: None,
        }
    }

    /// Updates the record from the latest node reports.
    fn look(&mut self, config: &ShardConfig, nodes: &BTreeMap<NodeId, Node>) {
        let master = nodes.get(&config.master).and_then(|node| node.report.as_ref());
        if self.elected.is_none() && master.is_some_and(NodeReport::takes_writes) {
            self.served_ms = Clock::now().unix_ms;
        }
    }

    /// Records a step that is about to be executed.
    fn note(&mut self, config: &ShardConfig, step: (&Action, &Reason), nodes: &BTreeMap<NodeId, Node>) {
        let (action, reason) = step;
        let cause = reason.cause(self.cause.is_some());
        self.cause = self.cause.take().or(cause);
        let Action::Accept { config: new, .. } = action else { return };
        let Some(cause) = self.cause.clone().filter(|_| new.master != config.master) else { return };
        let reports = nodes.values().filter_map(|node| node.report.as_ref());
        self.elected = Some(Election {
            epoch: new.epoch,
            epoch_before: config.epoch,
            from: config.member(config.master).map(|old| old.name.clone()).unwrap_or_default(),
            by: self.by.clone(),
            cause,
            served_ms: self.served_ms,
            detected_ms: self.detected_ms,
            promised_ms: Clock::now().unix_ms,
            accepted_ms: None,
            anew: matches!(reason, Reason::FoundingAnew { .. }),
            candidates: reports.map(|report| Candidate::of(report, new.epoch)).collect(),
        });
    }

    /// Records that the step has been executed.
    fn done(&mut self) {
        if let Some(election) = &mut self.elected {
            election.accepted_ms.get_or_insert_with(|| Clock::now().unix_ms);
        }
    }
}

/// Reconstructs the parts of the spec that an election needs from the shard configuration.
fn spec(config: &ShardConfig, stop: Option<StopRecord>) -> PlannerSpec {
    let last = config.voters().filter_map(ordinal).max().unwrap_or(0);
    PlannerSpec {
        shards: config.shard.saturating_add(1),
        replicas_per_shard: last,
        topology: config.topology,
        acknowledge: config.acknowledge,
        failover: config.failover,
        preferred: None,
        // Keep the source, because only a user may trigger a cutover.
        source: config.source.clone().map(|source| Sources::one(config.shard, source)),
        rebalance: Rebalance::default(),
        durable: true,
        volumes: Default::default(),
        stops: stop.map(|stop| (config.shard, stop)).into_iter().collect(),
        key_groups: Default::default(),
        config: BTreeMap::new(),
    }
}

fn ordinal(member: &Member) -> Option<u16> {
    member.name.rsplit_once('-')?.1.parse().ok()
}

/// Returns the newest of `config` and the reported configurations, so that a node that missed a membership
/// change uses the new members.
fn newest(config: ShardConfig, nodes: &BTreeMap<NodeId, Node>) -> ShardConfig {
    let reported = nodes.values().filter_map(|node| node.report.as_ref()?.config.as_ref());
    let of_shard = reported.filter(|other| other.uid == config.uid && other.shard == config.shard);
    match of_shard.max_by_key(|other| other.epoch) {
        Some(other) if other.epoch > config.epoch => other.clone(),
        _ => config,
    }
}

fn observed(config: &ShardConfig, proposal: &Proposal, nodes: &BTreeMap<NodeId, Node>) -> Observed {
    // Former members, possibly including this node, are also sent the newest configuration.
    let former = nodes
        .values()
        .filter_map(|node| node.report.as_ref())
        .filter(|report| report.config.is_some() && !config.voters().any(|voter| voter.id == report.id));
    let former = former.map(|report| Member { id: report.id, name: report.name.clone(), parent: None });
    let seen = config.voters().cloned().chain(former).map(|member| {
        let report = nodes.get(&member.id).and_then(|node| node.report.clone());
        let silent = proposal.silent_ms.get(&member.id).copied().unwrap_or(u64::MAX);
        NodeObserved {
            ordinal: ordinal(&member).unwrap_or_default(),
            name: member.name,
            presence: Presence::Running,
            silent_ms: if report.is_some() { 0 } else { silent },
            report,
            address: None,
            template: Template::Current,
            site: Site::default(),
        }
    });
    // The proposer is itself a voter, so there is no witness.
    let shard = ShardObserved { index: config.shard, nodes: seen.collect(), ..ShardObserved::default() };
    let name = config.members.first().map_or("", |member| member.name.as_str());
    let name = name.rsplitn(3, '-').last().unwrap_or_default().to_owned();
    Observed { uid: config.uid.clone(), name, shards: vec![shard] }
}

fn act(config: &ShardConfig, action: &Action, nodes: &mut BTreeMap<NodeId, Node>) -> Result<(), String> {
    match action {
        Action::Prepare { epoch, nodes: voters, consent } => {
            let (shard, epoch) = (config.shard.to_string(), epoch.to_string());
            let mut args = vec!["KV", "PREPARE", &config.uid.0, &shard, &epoch];
            let consent = consent.arguments();
            args.extend(consent.iter().map(String::as_str));
            to_all(nodes, voters, &args);
            Ok(())
        }
        Action::Accept { config: new, first, then } => {
            let text = serde_json::to_string(new).map_err(|error| error.to_string())?;
            if *first == new.master {
                hand_over_writer_id(new, nodes);
            }
            let node = nodes.get_mut(first).ok_or("the new master cannot be reached")?;
            node.ask(&["KV", "ACCEPT", &text]).map_err(|error| error.to_string())?;
            to_all(nodes, then, &["KV", "ACCEPT", &text]);
            Ok(())
        }
        Action::Pause { master, epoch, milliseconds, .. } => {
            let (shard, epoch) = (config.shard.to_string(), epoch.to_string());
            let node = nodes.get_mut(master).ok_or("the master cannot be reached")?;
            let args = ["KV", "PAUSE", &config.uid.0, &shard, &epoch, &milliseconds.to_string()];
            node.ask(&args).map_err(|error| error.to_string())
        }
        Action::CutOver { .. } | Action::Replace { .. } | Action::Import { .. } | Action::Hold { .. } => {
            Err("only the operator can perform this step".into())
        }
    }
}

/// In a switchover at an active-active site, passes the former master's writer ID to its successor. Returns `None` if
/// there is no ID or a node fails, in which case the successor picks a new ID.
fn hand_over_writer_id(
    config: &ShardConfig,
    nodes: &mut BTreeMap<NodeId, Node>,
) -> Option<serde_json::Value> {
    let (uid, shard) = (&config.uid.0, config.shard.to_string());
    let former =
        nodes.values_mut().find(|node| node.report.as_ref().is_some_and(|it| it.hands_over_to(config)))?;
    let released = former.try_ask(&["KV", "SITE", "RELEASE", uid, &shard])?.to_string();
    nodes.get_mut(&config.master)?.try_ask(&["KV", "SITE", "ADOPT", uid, &shard, &released])
}

/// Fetches all nodes' reports in parallel. A node that times out is skipped from then on, because it would
/// delay every round.
fn report_all(nodes: &mut BTreeMap<NodeId, Node>) {
    thread::scope(|scope| {
        for node in nodes.values_mut().filter(|node| !node.gave_up) {
            scope.spawn(move || {
                node.gave_up = node.ask(&["KV", "REPORT"]).is_err_and(|error| error.is_late());
            });
        }
    });
}

/// Sends a request to these nodes in parallel.
fn to_all(nodes: &mut BTreeMap<NodeId, Node>, which: &[NodeId], args: &[&str]) {
    thread::scope(|scope| {
        for (_, node) in nodes.iter_mut().filter(|(id, _)| which.contains(id)) {
            scope.spawn(move || node.ask(args));
        }
    });
}

/// A report, with the only field of its extension that elections use.
#[derive(serde::Deserialize)]
struct Reply {
    #[serde(flatten)]
    report: NodeReport,
    stop: Option<StopRecord>,
}

struct Node {
    address: Address,
    /// Connect and reply timeout.
    patience: Duration,
    connection: Option<Connection>,
    /// The latest report; `None` if the node did not reply to the last request.
    report: Option<NodeReport>,
    /// The stop record in the latest report.
    stop: Option<StopRecord>,
    /// Whether a report request timed out.
    gave_up: bool,
}

impl Node {
    /// Sends a request and stores the reply in `report`. An error reply leaves the previous report in place.
    fn ask(&mut self, words: &[&str]) -> Result<(), OutsideError> {
        match self.exchange(words) {
            Ok(Reply { report, stop }) => (self.report, self.stop) = (Some(report), stop),
            Err(error @ OutsideError::Refused(_)) => return Err(error),
            Err(error) => {
                (self.connection, self.report) = (None, None);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sends a request whose reply is not a report. Returns `None` if it fails or the reply is null.
    fn try_ask(&mut self, words: &[&str]) -> Option<serde_json::Value> {
        self.exchange(words).inspect_err(|_| self.connection = None).ok()?
    }

    fn exchange<T: serde::de::DeserializeOwned>(&mut self, words: &[&str]) -> Result<T, OutsideError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(connect(&self.address, self.patience)?),
        };
        connection.call_json(words)
    }
}

/// Timeout for a node to reply, including the time to persist a promise.
const PATIENCE: Duration = Duration::from_millis(700);

/// Shorter timeout for a node that has long been unresponsive and is unlikely to reply.
const LITTLE_PATIENCE: Duration = Duration::from_millis(150);

/// A node that has been unresponsive for this many milliseconds is unlikely to reply.
const SILENT_MS: u64 = 1000;
