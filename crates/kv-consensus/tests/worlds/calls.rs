//! Requests between nodes. This module replaces the node's polling, heartbeat and election threads.

use kv_consensus::{Failure, FailureKind, Output, Poll, PollBackoff, PollEffect, Proposal, Proposer, Reply};
use kv_protocol::control::NodeReport;
use kv_protocol::heartbeat::{Busy, Heartbeat};
use kv_protocol::opinion::Trouble;
use kv_protocol::terms::TermHistory;
use kv_types::id::{Epoch, NodeId};

use crate::network::{Channel, Process, Route};
use crate::world::{World, say};

const HEARTBEAT_TIMEOUT_MS: u64 = 5000;

/// A thread that polls a peer or sends heartbeats to it.
#[derive(Clone, Debug)]
pub struct Prober {
    pub peer: NodeId,
    pub channel: Channel,
    pub due: u64,
    pub is_waiting: bool,
    pub backoff: PollBackoff,
}

/// An election thread.
#[derive(Clone, Debug)]
pub struct Election {
    proposer: Proposer,
    /// The number of unanswered requests.
    pending: usize,
    due: u64,
}

#[derive(Clone)]
enum Request {
    Ping(Epoch),
    /// Includes whether the sender's data thread is alive.
    Heartbeat(Epoch, bool),
    Election(kv_consensus::Request),
}

enum Response {
    Report(Box<NodeReport>, TermHistory),
    Heartbeat(Heartbeat),
    Failed(FailureKind),
}

/// A request and its response. A request is still executed if it arrives after the caller has given up.
pub struct Call {
    caller: Process,
    callee: Process,
    route: Route,
    request: Request,
    sent: u64,
    /// `None` once the caller has given up.
    deadline: Option<u64>,
    stage: Stage,
}

enum Stage {
    /// The request arrives at this time.
    Request(u64),
    /// The response arrives at this time.
    Response(u64, Response),
    Lost,
}

impl World {
    /// Sends the requests that are due, and delivers those that arrive. An election spans several ticks.
    pub fn exchange(&mut self) {
        (0..self.nodes.len()).for_each(|i| self.probe(i));
        for _ in 0..self.rng.u8(1..5) {
            (0..self.nodes.len()).for_each(|i| self.drive_election(i));
            let mut calls = std::mem::take(&mut self.calls);
            calls.retain_mut(|call| self.advance(call));
            self.calls = calls;
        }
    }

    pub fn start_election(&mut self, i: usize, proposal: Proposal) {
        say!(self, "{} starts an election", self.nodes[i].name);
        let proposal = Proposal { has_files: self.climate.syncs, ..proposal };
        let proposer = Proposer::new(proposal, self.nodes[i].name.clone(), self.now, self.now);
        self.nodes[i].election = Some(Election { proposer, pending: 0, due: self.now });
    }

    fn drive_election(&mut self, i: usize) {
        let (now, node) = (self.now, &mut self.nodes[i]);
        let is_ready = |election: &&mut Election| election.pending == 0 && election.due <= now;
        let runs = node.runs(now);
        let Some(election) = node.election.as_mut().filter(is_ready).filter(|_| runs) else { return };
        match election.proposer.poll(now, now) {
            Output::Send(to, request) => {
                election.pending = to.len();
                let timeouts: Vec<_> = to.iter().map(|id| election.proposer.timeout(*id)).collect();
                say!(self, "{} sends {request:?}", self.nodes[i].name);
                for (id, timeout) in to.into_iter().zip(timeouts) {
                    self.call(i, id, Request::Election(request.clone()), timeout.as_millis() as u64);
                }
            }
            Output::HandOverWriterId { .. } => {}
            Output::Sleep(delay) => election.due = now + delay.as_millis() as u64,
            Output::Done(outcome, record) => {
                node.election = None;
                node.consensus.candidacy.on_election_end();
                let place = node.place();
                self.network.connections.retain(|route, _| (route.0, route.2) != (place, Channel::Election));
                self.ledger.elected += u64::from(record.is_some_and(|record| record.accepted_ms.is_some()));
                say!(self, "{} ends its election: {outcome:?}", self.nodes[i].name);
            }
        }
    }

    fn probe(&mut self, i: usize) {
        for n in 0..self.nodes[i].probers.len() {
            let (now, node) = (self.now, &mut self.nodes[i]);
            let Prober { peer, channel, due, is_waiting, .. } = node.probers[n];
            let Some(targets) = node.targets.as_ref().filter(|_| due <= now && !is_waiting && node.runs(now))
            else {
                continue;
            };
            let (request, timeout_ms) = match channel {
                Channel::Poll => (Request::Ping(targets.epoch), targets.timeout.as_millis() as u64),
                _ => (Request::Heartbeat(targets.epoch, node.is_alive(now)), HEARTBEAT_TIMEOUT_MS),
            };
            node.probers[n].is_waiting = true;
            self.call(i, peer, request, timeout_ms);
        }
    }

    fn call(&mut self, i: usize, to: NodeId, request: Request, timeout_ms: u64) {
        let channel = match request {
            Request::Ping(_) => Channel::Poll,
            Request::Heartbeat(..) => Channel::Heartbeat,
            Request::Election(_) => Channel::Election,
        };
        let j = self.index(to).filter(|j| self.nodes[*j].running);
        let route = self.route(i, j.unwrap_or(i), channel);
        let stage = match j {
            Some(j) if self.connect(i, j, channel) => {
                self.arrival(route, route.0).map_or(Stage::Lost, Stage::Request)
            }
            Some(_) if channel != Channel::Heartbeat => Stage::Lost,
            _ => Stage::Response(self.now, Response::Failed(FailureKind::Disconnected)),
        };
        let (caller, callee) = (self.nodes[i].process(), (to, j.map_or(0, |j| self.nodes[j].life)));
        let deadline = Some(self.now + timeout_ms);
        self.calls.push(Call { caller, callee, route, request, sent: self.now, deadline, stage });
    }

    /// The node that is still running as this process.
    fn running(&self, process: Process) -> Option<usize> {
        self.nodes.iter().position(|node| node.running && node.process() == process)
    }

    /// Returns whether the call is still in progress.
    fn advance(&mut self, call: &mut Call) -> bool {
        let now = self.now;
        if matches!(call.stage, Stage::Request(at) if at <= now) {
            match self.running(call.callee) {
                None => call.stage = Stage::Response(now, Response::Failed(FailureKind::Disconnected)),
                Some(j)
                    if self.nodes[j].acts(now)
                        || (call.route.2 == Channel::Heartbeat && self.nodes[j].runs(now)) =>
                {
                    let response = self.serve(j, call);
                    // The response waits for a slow disk.
                    let delay =
                        if call.route.2 == Channel::Election { self.nodes[j].busy_ms(now) } else { 0 };
                    let arrival = self.arrival(call.route, call.route.1);
                    call.stage = arrival.map_or(Stage::Lost, |at| Stage::Response(at + delay, response));
                }
                Some(_) => {}
            }
        }
        let Some((i, deadline)) = self.running(call.caller).zip(call.deadline) else {
            return matches!(call.stage, Stage::Request(_));
        };
        // The data thread handles the results of polls.
        if !self.nodes[i].runs(now) || (call.route.2 == Channel::Poll && !self.nodes[i].acts(now)) {
            return true;
        }
        match std::mem::replace(&mut call.stage, Stage::Lost) {
            Stage::Response(at, response) if at <= now.min(deadline) => {
                self.receive(i, call, response);
                return false;
            }
            stage => call.stage = stage,
        }
        if deadline <= now {
            call.deadline = None;
            self.network.close(call.route);
            self.receive(i, call, Response::Failed(FailureKind::TimedOut));
        }
        true
    }

    fn serve(&mut self, j: usize, call: &Call) -> Response {
        let (now, from, node) = (self.now, call.caller.0, &mut self.nodes[j]);
        let succeeds = match &call.request {
            Request::Ping(epoch) => node.step(now, |consensus, cx| consensus.on_ping(cx, from, *epoch)),
            Request::Heartbeat(epoch, is_sender_alive) => {
                let (is_alive, busy) = (node.is_alive(now), (!node.acts(now)).then(Busy::default));
                let from = is_sender_alive.then_some((*epoch, from));
                return Response::Heartbeat(node.heartbeats.reply(from, is_alive, busy, now));
            }
            Request::Election(kv_consensus::Request::Report) => true,
            Request::Election(kv_consensus::Request::Revoke(epoch)) => {
                let result = node.step(now, |consensus, cx| consensus.revoke(cx, *epoch));
                node.heartbeats.set_revoked(node.consensus.revoked(node.context(now)));
                result.is_ok()
            }
            Request::Election(kv_consensus::Request::Prepare(epoch, consent)) => {
                self.prepare(j, *epoch, *consent)
            }
            Request::Election(kv_consensus::Request::Accept(config)) => self.accept(j, config),
            Request::Election(kv_consensus::Request::Pause(epoch, ms)) => node.pause(*epoch, now + ms),
        };
        let node = &self.nodes[j];
        match succeeds {
            true => Response::Report(Box::new(node.report(&self.uid, now)), node.terms.clone()),
            false => Response::Failed(FailureKind::Refused),
        }
    }

    fn receive(&mut self, i: usize, call: &Call, response: Response) {
        let (now, id, sent, node) = (self.now, call.callee.0, call.sent, &mut self.nodes[i]);
        let prober =
            node.probers.iter_mut().find(|prober| (prober.peer, prober.channel) == (id, call.route.2));
        if let (Some(prober), Some(targets)) = (prober, &node.targets) {
            let report = if let Response::Report(report, _) = &response { Some(&**report) } else { None };
            let delay = prober.backoff.delay(report, targets.epoch, targets.interval);
            let is_retargeted = matches!(call.request, Request::Ping(epoch) | Request::Heartbeat(epoch, _) if epoch != targets.epoch);
            (prober.is_waiting, prober.due) =
                (false, if is_retargeted { now } else { now + delay.as_millis() as u64 });
        } else if call.route.2 != Channel::Election {
            return;
        }
        match (&call.request, response) {
            (Request::Heartbeat(epoch, _), Response::Heartbeat(reply)) => {
                node.heartbeats.on_reply(&reply, *epoch, sent)
            }
            (Request::Ping(epoch), response) => {
                let (report, terms) = match response {
                    Response::Report(report, terms) => (Ok(report), terms),
                    Response::Failed(FailureKind::Disconnected) => {
                        (Err(Trouble::Ended), TermHistory::default())
                    }
                    _ => (Err(Trouble::Unreachable), TermHistory::default()),
                };
                let poll = Poll { id, sent, epoch: *epoch, report, stop: None, health: None };
                if node.step(now, |consensus, cx| consensus.on_poll(cx, poll)) != PollEffect::NoReport {
                    node.terms.merge(&terms);
                    node.note_freshness(id);
                }
            }
            (Request::Election(_), response) => {
                let election = node.election.as_mut().expect("an election waits for its requests");
                election.pending -= 1;
                let result = match response {
                    Response::Report(report, _) => {
                        Ok(Reply { report: *report, extension: Default::default() })
                    }
                    Response::Failed(kind) => Err(Failure { kind, message: format!("{kind:?}") }),
                    Response::Heartbeat(_) => panic!("only heartbeat connections carry heartbeats"),
                };
                election.proposer.on_reply(id, result);
            }
            (Request::Heartbeat(..), _) => {}
        }
    }
}
