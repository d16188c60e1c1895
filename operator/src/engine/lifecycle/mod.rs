//! Keeps the engine to `spec.state` and `spec.updates`.
//!
//! The planner knows neither. It does not see as outdated what may not be restarted now, and so plans failovers and repairs as always.
//! `hibernation` decides when nodes may stop, and `conditions` tells users.

mod conditions;
mod hibernation;
#[cfg(feature = "kubernetes")]
pub(super) mod preview;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use kv_core::control::{NodeReport, NodeState};
use kv_core::plan::{Observed, Plan, Step, Template};
use kv_core::spec::ClusterSpec;
use tokio::time::Instant;

pub(super) use self::conditions::{Explainer, condition_type};
use self::conditions::{Facts, Pause};
use self::hibernation::Progress;
pub(super) use self::hibernation::{Hibernation, Save, Saves};
use super::Engine;
use super::client::{ClientError, Request};
use super::jobs::{Done, Job};
use super::prober::NodeHandle;
use crate::crd::WantedState;
use crate::lifecycle::Lifecycle;
use crate::provider::{Provider, Sighting, VOLUME_BEING_DELETED};

/// For how long a master holds writes if it is not asked again: the most that nodes allow.
const HOLD_MS: u64 = 10_000;

/// How the proxies are named among the nodes whose update waits.
const PROXIES: &str = "the proxies";

/// The pause between two requests to a node that cannot save its data.
const AFTER_FAILURE: Duration = Duration::from_secs(2);

/// Begins no further move of slots, unless the cluster is to run. A move that is under way ends with its batch.
pub(super) fn hold_moves(spec: &mut ClusterSpec) {
    spec.rebalance.paused |= Lifecycle::of(&spec.config).state != WantedState::Running;
}

/// Hides from the planner what may not be done now, and returns the facts so far. `is_asked` says whether a user has asked for the
/// restart of a node.
fn defer(
    lifecycle: &Lifecycle,
    observed: &mut Observed,
    is_asked: impl Fn(&str) -> bool,
    now: Timestamp,
) -> Facts {
    let mut facts = Facts { windows: lifecycle.updates.at(now), ..Facts::default() };
    let runs = lifecycle.state == WantedState::Running;
    for node in observed.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
        if !runs {
            // No master moves only because another place is better.
            node.site.steady_ms = 0;
        }
        match node.template {
            Template::Current => {}
            _ if runs && is_asked(&node.name) => facts.restarting.push(node.name.clone()),
            Template::Stuck if runs => {}
            Template::Outdated if runs && !facts.windows.is_closed() => {}
            Template::Outdated | Template::Stuck => {
                node.template = Template::Current;
                facts.deferred.push(node.name.clone());
            }
        }
    }
    facts
}

/// What a paused cluster would do otherwise.
fn pause(lifecycle: &Lifecycle, observed: &Observed, plan: &Plan, deferred: &[String]) -> Pause {
    let has = |shard: u16| observed.shards.iter().find(|seen| seen.index == shard)?.workload_nodes;
    let scaled = plan.workloads.iter().filter(|wanted| has(wanted.shard) != Some(wanted.nodes));
    let scaled: Vec<_> = scaled.map(|wanted| wanted.shard.to_string()).collect();
    let waits = [
        lifecycle.waiting.as_ref().map(|fields| format!("the change of {fields}")),
        (!scaled.is_empty()).then(|| format!("the number of nodes of shard {}", conditions::some(&scaled))),
        (!deferred.is_empty()).then(|| format!("the restart of {}", conditions::some(deferred))),
        (!plan.moves.is_empty()).then(|| "the move of slots".to_owned()),
    ];
    Pause { waits: waits.into_iter().flatten().collect(), is_busy: hibernation::is_busy(plan) }
}

impl<P: Provider + 'static> Engine<P> {
    /// Makes the plan of a pass, without the steps that `spec.state` and `spec.updates` forbid now.
    pub(super) fn plan_in_state(
        &mut self,
        spec: &ClusterSpec,
        sighting: &Sighting,
        observed: &mut Observed,
    ) -> Plan {
        let lifecycle = Lifecycle::of(&spec.config);
        let mut facts =
            defer(&lifecycle, observed, |node| self.provider.is_restart_due(node), Timestamp::now());
        let has_stopped = self.provider.has_stopped_nodes();
        let sleeps = has_stopped || lifecycle.state == WantedState::Hibernated;
        self.losses.has_hibernated |= sleeps;
        let mut plan = self.plan(spec, observed);
        self.losses.has_hibernated &=
            sleeps || !plan.shards.iter().all(|shard| shard.serving || shard.follows);
        if facts.windows.is_closed() && self.provider.has_outdated_proxies() {
            facts.deferred.push(PROXIES.to_owned());
        }
        let progress = match lifecycle.state {
            WantedState::Hibernated => {
                // Shards are neither added nor removed while nobody can tell which slots they have.
                plan.workloads.clone_from(&sighting.workloads);
                match sighting.problems.iter().find(|problem| problem.reason == VOLUME_BEING_DELETED) {
                    Some(problem) if !has_stopped => {
                        self.cancel_hibernation(spec, has_stopped, observed, &plan);
                        Some(Progress::Blocked(problem.message.clone()))
                    }
                    _ => Some(self.hibernate(spec, has_stopped, observed, &mut plan)),
                }
            }
            WantedState::Paused | WantedState::Running => {
                self.cancel_hibernation(spec, has_stopped, observed, &plan);
                (has_stopped && lifecycle.state == WantedState::Paused).then_some(Progress::Stopping)
            }
        };
        self.provider.stop_nodes(progress == Some(Progress::Stopping));
        let has_proxies = sighting.proxies.as_ref().is_some_and(|proxies| !proxies.instances.is_empty());
        let is_over =
            (has_stopped || sighting.workloads.is_empty()) && sighting.nodes.is_empty() && !has_proxies;
        facts.hibernation = progress.map(|progress| match progress {
            Progress::Stopping if is_over => Progress::Stopped,
            progress => progress,
        });
        facts.pause = (lifecycle.state == WantedState::Paused)
            .then(|| pause(&lifecycle, observed, &plan, &facts.deferred));
        self.reporter.lifecycle.facts = facts;
        plan
    }

    /// Takes the next step towards nodes that may stop.
    fn hibernate(
        &mut self,
        spec: &ClusterSpec,
        has_stopped: bool,
        observed: &Observed,
        plan: &mut Plan,
    ) -> Progress {
        self.hibernation.archived = self.backups.archived();
        let progress = self.hibernation.look(spec, has_stopped, observed, plan, Instant::now());
        let (holds, stops) = (matches!(progress, Progress::Saving(_)), progress == Progress::Stopping);
        // Each step would add to the stream of a master, which its replicas could then miss.
        for shard in plan.shards.iter_mut().filter(|shard| stops || (holds && shard.serving)) {
            shard.step = Step::Nothing;
        }
        let nodes: Vec<_> = hibernation::answering(observed)
            .filter_map(|report| Some((self.sight.prober.node(report.id)?, Round::of(report, &progress))))
            .collect();
        if progress != Progress::Settling && !nodes.is_empty() {
            let work = async move {
                let saves = join_all(nodes.into_iter().map(|(node, round)| round.run(node))).await;
                Ok(Done::Saved(saves.into_iter().flatten().collect()))
            };
            self.jobs.start(Job::Hibernate, work);
        }
        progress
    }

    /// Lets masters take writes again, and has nodes delete the snapshots of a hibernation that has begun and does not go on.
    fn cancel_hibernation(
        &mut self,
        spec: &ClusterSpec,
        has_stopped: bool,
        observed: &Observed,
        plan: &Plan,
    ) {
        let holds = self.hibernation.cancel(has_stopped);
        // A job that still runs may be one that stops the workloads.
        let is_awake = !has_stopped && !self.jobs.is_running(Job::Apply);
        if !(holds || (is_awake && self.hibernation.may_keep_snapshot(spec, observed, Instant::now()))) {
            return;
        }
        // A switchover needs the writes held.
        let is_idle =
            |index| plan.shards.iter().any(|shard| shard.index == index && !hibernation::acts(&shard.step));
        let nodes: Vec<_> = hibernation::staying(observed)
            .filter_map(|report| {
                let release = hold(report, 0).filter(|_| holds && is_idle(report.shard));
                Some((self.sight.prober.node(report.id)?, report.run_id.clone(), release))
            })
            .collect();
        let tell = |(node, run_id, release): (NodeHandle, String, Option<Request>)| async move {
            // An earlier release refuses, and has saved nothing.
            let save = match node.cancel_persist().await {
                Ok(()) | Err(ClientError::Protocol { .. }) => Save::Cancelled,
                Err(error) => Save::Failed(error.to_string()),
            };
            // A node that does not hear this holds writes a little longer.
            let _ = node.call(release.as_ref().unwrap_or(&Request::REPORT)).await;
            (run_id, save)
        };
        let work =
            async move { Ok(Done::Saved(join_all(nodes.into_iter().map(tell)).await.into_iter().collect())) };
        if self.jobs.start(Job::Hibernate, work) {
            self.hibernation.told();
        }
    }

    /// Takes in how far the nodes have saved their data.
    pub(super) fn take_saves(&mut self, saves: Saves) {
        if saves.values().any(|save| matches!(save, Save::Failed(_))) {
            self.jobs.pause(Job::Hibernate, AFTER_FAILURE);
        }
        self.hibernation.saves = saves;
    }
}

/// The request that a master holds writes for so long; `None` for any other node.
fn hold(report: &NodeReport, milliseconds: u64) -> Option<Request> {
    let config = report.config.as_ref().filter(|_| report.state == NodeState::Master)?;
    Some(Request::Pause { shard: config.shard, epoch: config.epoch, milliseconds })
}

/// What one node is asked before it stops.
struct Round {
    run_id: String,
    hold: Option<Request>,
    saves: bool,
}

impl Round {
    fn of(report: &NodeReport, progress: &Progress) -> Self {
        // A cluster that cannot hibernate goes on serving.
        let hold = hold(report, HOLD_MS).filter(|_| !matches!(progress, Progress::Blocked(_)));
        Self { run_id: report.run_id.clone(), hold, saves: *progress != Progress::Stopping }
    }

    /// Returns the run id of the node, and its answer.
    async fn run(self, node: NodeHandle) -> Option<(String, Save)> {
        // The next pass reads in the node's report whether it holds writes, and what it has.
        let _ = node.call(self.hold.as_ref().unwrap_or(&Request::REPORT)).await;
        if self.saves { Some((self.run_id, node.persist().await)) } else { None }
    }
}
