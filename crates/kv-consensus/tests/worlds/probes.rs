//! Health probes, and the strain that explains their latency. This module replaces the node's probe threads and its
//! strain meter. The operator's probes take the same path.

use std::time::Duration;

use kv_protocol::health::{Outcome, Probe, Strain, Verdict};
use kv_types::id::NodeId;

use crate::network::{Channel, Route};
use crate::node::{Node, Place};
use crate::world::{World, say};

/// How long an event loop iteration is reported after it has ended.
const STRAIN_WINDOW_MS: u64 = 1500;

/// TCP retransmits a lost SYN after a second, which is five times as long as for other packets.
const SYN_FACTOR: u64 = 5;

/// A long event loop iteration.
#[derive(Clone, Copy, Debug)]
pub struct Iteration {
    pub start: u64,
    pub end: u64,
    /// See [`Strain::cpu_percent`].
    pub cpu_percent: Option<u8>,
}

/// An observer's probes of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeLoop {
    /// When the last probe started.
    started: u64,
    attempt: Option<Attempt>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    sent: u64,
    stage: Stage,
    /// When the current stage completes. `None` if its packets do not get through.
    completes: Option<u64>,
    deadline: u64,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Connecting,
    Authenticating,
    Request,
    Reply(Outcome),
}

impl Node {
    /// Occupies the data thread for an iteration that is reported as strain.
    pub fn occupy(&mut self, iteration: Iteration) {
        self.busy_until = self.busy_until.max(iteration.end);
        self.iterations.retain(|old| old.end + STRAIN_WINDOW_MS > iteration.start);
        if iteration.end > iteration.start {
            self.iterations.push(iteration);
        }
    }

    pub fn strain(&self, now: u64) -> Strain {
        let recent = self.iterations.iter().filter(|it| it.end + STRAIN_WINDOW_MS > now);
        let longest = recent.map(|it| (it.end.min(now) - it.start, it.cpu_percent)).max();
        let (longest_ms, cpu_percent) = longest.unwrap_or((0, Some(self.cpu_percent())));
        Strain { longest_ms, cpu_percent, is_link_full: false }
    }

    /// The share of a CPU that a thread of this process can get.
    pub fn cpu_percent(&self) -> u8 {
        self.slowness.and_then(|slowness| slowness.cpu_percent).unwrap_or(100)
    }

    /// `KV PROBE`.
    fn answer_probe(&self) -> Outcome {
        if self.full || self.consensus.lease.is_lapsed() { Outcome::Rejected } else { Outcome::Served }
    }
}

impl World {
    /// Runs the probe threads of the node `i`.
    pub fn probe_peers(&mut self, i: usize) {
        if !self.nodes[i].runs(self.now) {
            return;
        }
        let mut probes = std::mem::take(&mut self.nodes[i].probes);
        for (id, probes) in &mut probes {
            let node = &self.nodes[i];
            let timeout_ms = node.heartbeats.probe_timeout().as_millis() as u64;
            let interval = node.heartbeats.probe_interval(*id);
            let Some(mut probe) = self.advance_probe(probes, node.place(), *id, interval, timeout_ms) else {
                continue;
            };
            let node = &mut self.nodes[i];
            probe.own_cpu_percent =
                if node.heartbeats.needs_cpu_sample(*id, &probe) { node.cpu_percent() } else { 0 };
            node.heartbeats.on_probe(*id, &probe);
            if self.is_watched {
                let node = &self.nodes[i];
                let verdict = node.consensus.health(node.context(self.now)).verdicts.remove(id);
                self.note_probe(&node.name.clone(), *id, &probe, verdict.unwrap_or_default());
            }
        }
        self.nodes[i].probes = probes;
    }

    /// Logs a probe, unless its target is healthy.
    pub fn note_probe(&mut self, observer: &str, id: NodeId, probe: &Probe, verdict: Verdict) {
        if let Some(j) = self.index(id).filter(|_| verdict != Verdict::Healthy) {
            let (outcome, took_ms) = (probe.outcome, probe.ended - probe.sent);
            say!(self, "{observer} probes {}: {outcome:?} in {took_ms} ms, {verdict:?}", self.nodes[j].name);
        }
    }

    /// Starts or continues a probe of the node `id`. Returns the probe once it has ended.
    pub fn advance_probe(
        &mut self,
        probes: &mut ProbeLoop,
        observer: Place,
        id: NodeId,
        interval: Duration,
        timeout_ms: u64,
    ) -> Option<Probe> {
        let now = self.now;
        if probes.attempt.is_none() && now < probes.started + interval.as_millis() as u64 {
            return None;
        }
        let (sent, outcome) = match self.index(id).filter(|j| self.nodes[*j].running) {
            None => (probes.attempt.map_or(now, |attempt| attempt.sent), Outcome::Disconnected),
            Some(j) => {
                let route = (observer, self.nodes[j].place(), Channel::Probe);
                let attempt = probes.attempt.get_or_insert_with(|| Attempt {
                    sent: now,
                    stage: Stage::Connecting,
                    completes: self.connect_probe(route),
                    deadline: now + timeout_ms,
                });
                (attempt.sent, self.advance_attempt(attempt, route, j, timeout_ms)?)
            }
        };
        (probes.attempt, probes.started) = (None, sent);
        Some(Probe { sent, ended: now, outcome, own_cpu_percent: 100 })
    }

    /// When a connection that is opened now is established.
    fn connect_probe(&mut self, route: Route) -> Option<u64> {
        if self.network.unconnectable.contains(&route.1) {
            return None;
        }
        let retransmissions = self.retransmission_ms(route) + self.retransmission_ms(route);
        Some(
            self.now
                + self.delay_ms(route, route.0)?
                + self.delay_ms(route, route.1)?
                + SYN_FACTOR * retransmissions,
        )
    }

    fn advance_attempt(
        &mut self,
        attempt: &mut Attempt,
        route: Route,
        j: usize,
        timeout_ms: u64,
    ) -> Option<Outcome> {
        let now = self.now;
        while attempt.completes.is_some_and(|at| at <= now.min(attempt.deadline)) {
            match attempt.stage {
                Stage::Connecting => {
                    attempt.completes = self.arrival(route, route.0);
                    (attempt.stage, attempt.deadline) = (Stage::Authenticating, now + timeout_ms);
                }
                Stage::Authenticating if self.nodes[j].acts(now) => {
                    // The request is handled in a later iteration, which takes time only on a slow node.
                    let next = now + u64::from(self.nodes[j].slowness.is_some());
                    let legs = self.arrival(route, route.1).zip(self.arrival(route, route.0));
                    attempt.completes = legs.map(|(back, forth)| next.max(back + forth - now));
                    (attempt.stage, attempt.deadline) = (Stage::Request, now + timeout_ms);
                }
                Stage::Request if self.nodes[j].acts(now) => {
                    attempt.stage = Stage::Reply(self.nodes[j].answer_probe());
                    attempt.completes = self.arrival(route, route.1);
                }
                Stage::Authenticating | Stage::Request => break,
                Stage::Reply(outcome) => return Some(outcome),
            }
        }
        (attempt.deadline <= now).then_some(match attempt.stage {
            Stage::Connecting => Outcome::ConnectTimeout,
            Stage::Authenticating | Stage::Request | Stage::Reply(_) => Outcome::ReplyTimeout,
        })
    }
}
