//! Health checks that measure what a client would see.
//!
//! An *observer* (another node of the shard, the operator or a proxy) probes a node by opening a new connection,
//! authenticating and sending `KV PROBE` or `PING` with a payload that the data thread echoes. A [`Score`] turns
//! the results into the observer's [`Verdict`]. No single verdict causes an action: the planner compares them.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_types::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::control::WRONG_CLUSTER;

/// The payload of a probe. It fills several packets in each direction, so it fails if large packets are dropped.
pub const PAYLOAD: &[u8] = &[b'.'; 4096];

/// Error code with which a node answers a probe if it could not acknowledge a write.
pub const UNUSABLE: &str = "UNUSABLE";

/// A node is starved only if the observer gets this many times its share of a CPU.
pub const STARVATION_FACTOR: u8 = 5;

/// The probe interval while a verdict is stable, and while it may be about to change.
const INTERVAL: Duration = Duration::from_secs(1);
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// The minimum extra latency that makes a probe slow. It is just below TCP's minimum retransmission timeout.
const SLOW_MS: u64 = 190;

/// The maximum number of event loop iterations that a probe waits for.
const ITERATIONS: u64 = 5;

/// The points that a good probe subtracts from a score, and the score's limits. Together with [`points`], they let 25%
/// packet loss reach the threshold in a few seconds, and 1% less than once in 10,000 probes.
const GOOD_POINTS: u8 = 2;
const FAILED_POINTS: u8 = 3;
const THRESHOLD: u8 = 6;
const MAX_POINTS: u8 = 8;

/// After this many times `downAfter` without an answered probe, a node is unusable. Packet loss does not get there.
const UNUSABLE_AFTER: u64 = 4;

/// The number of consecutive good probes that a healthy node needs.
const GOOD_PROBES: u8 = 3;

/// What an observer sees when a node is unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Symptom {
    /// New connections fail.
    Unreachable,
    /// Requests on new connections time out.
    Unresponsive,
    /// The node cannot write to its disk, or is a master without a lease.
    RejectsWrites,
    /// The data thread gets much less CPU time than the observer does.
    Starved,
    /// The data thread sleeps in the middle of its work, usually on disk I/O.
    Blocked,
    /// The node's load explains the slowness, so any other node would be as slow.
    Overloaded,
    /// Requests are slow although the data thread is not.
    #[serde(other)]
    Slow,
}

impl Symptom {
    /// Whether the node serves no new client at all.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(self, Self::Unreachable | Self::Unresponsive | Self::RejectsWrites)
    }
}

/// An observer's conclusion about a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// All recent probes were good.
    Healthy,
    /// There are too few probes, or a recent one was slow.
    #[default]
    Uncertain,
    /// A probe has just failed, or several were slow. The operator then sends its own probes.
    Suspect,
    /// Most recent probes were bad, including the last.
    Unhealthy(Symptom),
    /// Most recent probes were bad, but the last was good.
    Recovering(Symptom),
}

impl Verdict {
    /// The symptom to report.
    #[must_use]
    pub fn symptom(self) -> Option<Symptom> {
        match self {
            Self::Healthy | Self::Uncertain | Self::Suspect => None,
            Self::Unhealthy(symptom) | Self::Recovering(symptom) => Some(symptom),
        }
    }

    /// Whether the verdict is more than the occasional lost packet would cause.
    #[must_use]
    pub fn is_notable(self) -> bool {
        !matches!(self, Self::Healthy | Self::Uncertain)
    }

    /// Whether the node is failing now, for a reason that would not affect another node.
    #[must_use]
    pub fn is_failing(self) -> bool {
        matches!(self, Self::Unhealthy(symptom) if symptom != Symptom::Overloaded)
    }
}

/// Why a replica is not receiving its master's writes in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationProblem {
    /// The upstream responds, but the stream or its acknowledgments make no progress.
    Stalled,
    /// The replica is at least [`MAX_LAG_MS`] behind its master.
    #[serde(other)]
    Lagging,
}

/// A replica acknowledges every second, so an acknowledgment that is this many milliseconds old is overdue.
pub const ACK_OVERDUE_MS: u64 = 1500;

/// The lag from which a replica is reported, and no longer replaces a master that is still running.
pub const MAX_LAG_MS: u64 = 10_000;

/// Whether a replica would follow, or is following, `KV REVOKE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Revocation {
    /// The node would stop renewing its master's lease on request.
    Allowed,
    /// The node has stopped renewing its master's lease.
    Active,
    /// The node would reject the request because of a recent failover.
    #[default]
    #[serde(other)]
    BackingOff,
}

/// The part of a node's report that describes the health of its shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HealthReport {
    /// The node's verdicts on the other voters.
    pub verdicts: BTreeMap<NodeId, Verdict>,
    /// A problem with the node's own replication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationProblem>,
    /// [`Score::is_unusable`] of the replica's master.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_master_unusable: bool,
    /// Whether the replica has all writes that its master's heartbeats had announced [`MAX_LAG_MS`] ago.
    pub is_up_to_date: bool,
    /// Whether the replica has revoked its master's lease, and has every write that the master acknowledged.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
    /// Whether the node renews its master's lease.
    pub revocation: Revocation,
    /// When this master gave up its lease, on its own clock. It will not use any lease that started by then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub released_ms: Option<u64>,
    /// Whether the node's [`Strain`] could make probes time out, within the last [`proxy_verdict_lifetime`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_strained: bool,
}

/// How long a node's data thread has recently kept requests waiting, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Strain {
    /// The longest event loop iteration in the last second or two, in milliseconds. The time since the listen backlog was
    /// empty and the time since the TLS handshake thread was idle count too, because they bound a new connection's wait.
    pub longest_ms: u64,
    /// The share of a CPU that the thread got while it had work, or `None` if it was mostly asleep.
    pub cpu_percent: Option<u8>,
    /// Whether the node's own traffic may fill its network link. The node sets this if its traffic is heavy and has
    /// not collapsed. See also [`Strain::check_link`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_link_full: bool,
}

impl Strain {
    /// Assumed for releases that report no strain, so that their load is never mistaken for a fault.
    pub const UNKNOWN: Self = Self { longest_ms: u64::MAX, cpu_percent: Some(100), is_link_full: false };

    /// Called by the observer with the round-trip time of the heartbeat, and that of its fastest one, which this
    /// updates. A full link delays heartbeats too, whereas a faulty link that delays them carries little traffic.
    pub fn check_link(&mut self, round_trip_ms: u64, fastest_ms: &mut u64) {
        *fastest_ms = round_trip_ms.min(*fastest_ms);
        self.is_link_full &= (round_trip_ms - *fastest_ms).saturating_mul(ITERATIONS) >= SLOW_MS;
    }

    /// Whether an observer with a whole CPU would consider the node starved.
    #[must_use]
    pub fn may_be_starved(self) -> bool {
        self.longest_ms.saturating_mul(ITERATIONS) >= SLOW_MS && self.symptom(100) == Symptom::Starved
    }

    fn symptom(self, own_cpu_percent: u8) -> Symptom {
        match self.cpu_percent {
            None => Symptom::Blocked,
            Some(percent) if own_cpu_percent / STARVATION_FACTOR >= percent.max(1) => Symptom::Starved,
            Some(_) => Symptom::Overloaded,
        }
    }
}

/// How a probe ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The node replied.
    Served,
    /// The node replied with [`UNUSABLE`].
    Rejected,
    /// The node has too many clients, or is running a long script.
    Full,
    /// The connection was refused or closed, or reached a different node.
    Disconnected,
    /// The connection was not established in time.
    ConnectTimeout,
    /// The reply did not arrive in time.
    ReplyTimeout,
}

impl Outcome {
    /// Classifies an error reply. Any other error, such as that of a release without `KV PROBE`, proves that the
    /// node serves new connections.
    #[must_use]
    pub fn of_error(reply: &str) -> Self {
        let reply = reply.trim_start_matches('-');
        match reply.split(' ').next() {
            Some(UNUSABLE) => Self::Rejected,
            Some(WRONG_CLUSTER) => Self::Disconnected,
            Some("BUSY") => Self::Full,
            _ if reply.starts_with("ERR max number of clients") => Self::Full,
            _ => Self::Served,
        }
    }
}

/// A finished probe. Times are milliseconds on the observer's clock.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// When the probe started.
    pub sent: u64,
    /// When the probe ended.
    pub ended: u64,
    /// How the probe ended.
    pub outcome: Outcome,
    /// The share of a CPU that the observer can get. It matters only if [`Strain::may_be_starved`].
    pub own_cpu_percent: u8,
}

/// The timeout for each step of a probe.
#[must_use]
pub fn probe_timeout(down_after_ms: u64) -> Duration {
    Duration::from_millis(down_after_ms / 2).max(INTERVAL)
}

/// How long a proxy's verdict can outlast its cause.
#[must_use]
pub fn proxy_verdict_lifetime(down_after_ms: u64) -> Duration {
    probe_timeout(down_after_ms) * 5
}

/// The points for a probe that took `extra_ms` longer than the fastest. One lost packet is enough to make a probe
/// slow, or to delay its handshake by a second.
fn points(outcome: Outcome, extra_ms: u64, down_after_ms: u64) -> u8 {
    match outcome {
        Outcome::Served => match extra_ms / SLOW_MS.max(down_after_ms / 12) {
            0 => 0,
            1 => 1,
            2..6 => 2,
            6.. => FAILED_POINTS,
        },
        Outcome::ConnectTimeout => 2,
        Outcome::Rejected | Outcome::Full | Outcome::Disconnected | Outcome::ReplyTimeout => FAILED_POINTS,
    }
}

/// What was wrong with a bad probe.
fn diagnose(probe: &Probe, extra_ms: u64, strain: Option<Strain>) -> Symptom {
    let symptom = match probe.outcome {
        Outcome::Rejected => return Symptom::RejectsWrites,
        Outcome::Full => return Symptom::Overloaded,
        Outcome::Disconnected => return Symptom::Unreachable,
        Outcome::ConnectTimeout => Symptom::Unreachable,
        Outcome::ReplyTimeout => Symptom::Unresponsive,
        Outcome::Served => Symptom::Slow,
    };
    match strain {
        Some(strain) if strain.longest_ms.saturating_mul(ITERATIONS) >= extra_ms => {
            strain.symptom(probe.own_cpu_percent)
        }
        Some(strain) if strain.is_link_full => Symptom::Overloaded,
        _ => symptom,
    }
}

/// A leaky bucket of bad probes.
#[derive(Clone, Copy, Debug, Default)]
struct Points {
    points: u8,
    /// When the first probe that still counts was sent.
    since: u64,
    /// The symptom at the time that the threshold was reached. It stays until the bucket is empty.
    symptom: Option<Symptom>,
}

impl Points {
    fn add(&mut self, probe: &Probe, bad: Option<(Symptom, u8)>, min_duration_ms: u64) {
        let Some((symptom, points)) = bad else {
            self.points = self.points.saturating_sub(GOOD_POINTS);
            self.symptom.take_if(|_| self.points == 0);
            return;
        };
        if self.points == 0 {
            self.since = probe.sent;
        }
        self.points = MAX_POINTS.min(self.points + points);
        if self.points >= THRESHOLD && probe.ended.saturating_sub(self.since) >= min_duration_ms {
            self.symptom = self.symptom.or(Some(symptom));
        }
    }
}

/// One observer's recent probes of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Score {
    /// The bad probes that the node's load does not explain.
    faults: Points,
    /// The probes that failed or took about a second, for any reason.
    delays: Points,
    /// The fastest probe so far. Only latency beyond it counts, because distance is not a fault.
    fastest_ms: Option<u64>,
    good_probes: u8,
    /// When the first of the failed probes since the last answered one was sent.
    unserved_since: Option<u64>,
    is_unusable: bool,
    is_starved: bool,
    /// When the last bad probe ended.
    last_bad: Option<u64>,
    verdict: Verdict,
}

impl Score {
    /// The conclusion from the probes so far.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// Whether the node has answered no probe for a long time, without its load being the cause.
    #[must_use]
    pub fn is_unusable(&self) -> bool {
        self.is_unusable
    }

    /// Whether the last probe timed out because the node gets too little CPU time, and ended after the time `since`.
    #[must_use]
    pub fn is_starved(&self, since: u64) -> bool {
        self.is_starved && self.last_bad > Some(since)
    }

    /// Whether any probe has been answered. Later ones are compared with it, so it should precede any fault.
    #[must_use]
    pub fn has_baseline(&self) -> bool {
        self.fastest_ms.is_some()
    }

    /// Forgets everything but the baseline. Call this when probes stop.
    #[must_use]
    pub fn reset(&self) -> Self {
        Self { fastest_ms: self.fastest_ms, ..Self::default() }
    }

    /// The time from the start of the last probe to the start of the next.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.interval_under(Strain::default())
    }

    /// Like [`Score::interval`], for an observer that keeps receiving the node's strain, which can give early warning.
    #[must_use]
    pub fn interval_under(&self, strain: Strain) -> Duration {
        match self.verdict {
            Verdict::Healthy if strain.may_be_starved() => SHORT_INTERVAL,
            Verdict::Healthy | Verdict::Unhealthy(_) => INTERVAL,
            Verdict::Uncertain | Verdict::Suspect | Verdict::Recovering(_) => SHORT_INTERVAL,
        }
    }

    /// Whether the probe failed or was slow, for whatever reason.
    #[must_use]
    pub fn is_bad(&self, probe: &Probe, down_after_ms: u64) -> bool {
        points(probe.outcome, self.extra_ms(probe), down_after_ms) > 0
    }

    fn extra_ms(&self, probe: &Probe) -> u64 {
        probe.ended.saturating_sub(probe.sent).saturating_sub(self.fastest_ms.unwrap_or(0))
    }

    /// Adds a probe. `heartbeat` is the time and content of the node's latest report of its strain.
    pub fn record(&mut self, probe: &Probe, heartbeat: Option<(u64, Strain)>, down_after_ms: u64) {
        let is_recent = |(at, _): &(u64, Strain)| probe.sent.saturating_sub(*at) < down_after_ms;
        let strain = heartbeat.filter(is_recent).map(|(_, strain)| strain);
        let took_ms = probe.ended.saturating_sub(probe.sent);
        if probe.outcome == Outcome::Served {
            self.fastest_ms = Some(self.fastest_ms.map_or(took_ms, |fastest| fastest.min(took_ms)));
        }
        let extra_ms = self.extra_ms(probe);
        let points = points(probe.outcome, extra_ms, down_after_ms);
        let symptom = (points > 0).then(|| diagnose(probe, extra_ms, strain));
        let fault = symptom.filter(|symptom| *symptom != Symptom::Overloaded);
        self.faults.add(probe, fault.map(|fault| (fault, points)), down_after_ms);
        // Load is normal, so it is reported only if requests wait for about a second, and for twice as long.
        let is_delayed = probe.outcome != Outcome::Served || points == FAILED_POINTS;
        self.delays.add(
            probe,
            is_delayed.then_some((Symptom::Overloaded, points)),
            down_after_ms.saturating_mul(2),
        );
        let failed = fault.and(Some(probe.sent));
        self.unserved_since = self.unserved_since.or(failed).filter(|_| probe.outcome != Outcome::Served);
        let unusable_ms = down_after_ms.saturating_mul(UNUSABLE_AFTER);
        self.is_unusable =
            self.unserved_since.is_some_and(|since| probe.ended.saturating_sub(since) >= unusable_ms);
        self.is_starved = fault == Some(Symptom::Starved) && probe.outcome != Outcome::Served;
        self.good_probes = if symptom.is_some() { 0 } else { self.good_probes.saturating_add(1) };
        self.last_bad = symptom.and(Some(probe.ended)).or(self.last_bad);
        // A node must outlast the others' recovery from a shared fault before it counts as the healthier one.
        let is_steady = self.last_bad.is_none_or(|at| probe.sent.saturating_sub(at) >= down_after_ms);
        self.verdict = match (self.faults.symptom, self.delays.symptom) {
            (Some(first), _) if fault.is_some() => Verdict::Unhealthy(first),
            (Some(first), _) => Verdict::Recovering(first),
            (None, Some(load)) if symptom == Some(load) => Verdict::Unhealthy(load),
            (None, Some(load)) if self.verdict.symptom() == Some(load) => Verdict::Recovering(load),
            _ if self.good_probes >= GOOD_PROBES && is_steady => Verdict::Healthy,
            _ if self.faults.points.max(self.delays.points) > 1 => Verdict::Suspect,
            _ => Verdict::Uncertain,
        };
    }
}

#[cfg(test)]
mod tests;
