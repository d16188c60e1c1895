//! Runs the autoscaler and volume growth, and stores their decisions. They take effect when the stored record comes
//! back as part of the desired state.

mod report;
mod samples;
mod shortfalls;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kv_api::WantedState;
use kv_api::sizing::{ANNOTATION, Sizing, serialize};
use kv_plan::spec::PlannerSpec;
use kv_plan::{Observed, Plan, Step as PlanStep};
use kv_sizing::autoscaler::{Autoscaler, Situation, Verdict};
use kv_sizing::ceiling::{Ceiling, shorten};
use kv_sizing::load::{Contents, Load};
use kv_sizing::volume::VolumeGrowth;
use kv_sizing::withdrawal::Withdrawals;
use kv_sizing::{Dimension, Size};

use self::report::{Limit, Report, WITHDRAWN};
use self::samples::Sampler;
pub(super) use self::samples::Samples;

use super::jobs::{Done, Job};
use super::{ClusterEngine, DesiredState, INVALID_SPEC};
use crate::provider::{EXPANDING_VOLUMES, Inventory, Platform};

/// Interval between evaluations, which grows with the cost of a reconciliation pass.
const LEAST_INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_PER_SHARD: Duration = Duration::from_millis(10);

/// A cautious estimate of the speed of one slot migration, in bytes per second.
const MIGRATION_RATE: u64 = 20 << 20;

/// The reason with which a restore or a cross-site copy reports that a node needs more memory.
const NO_ROOM: &str = "NoRoomForData";

/// The engine's sizing state.
#[derive(Debug, Default)]
pub(super) struct Sizer {
    autoscaler: Autoscaler,
    volumes: VolumeGrowth,
    withdrawals: Withdrawals,
    sampler: Sampler,
    report: Report,
    /// Whether a cache must evict keys to fit its memory, because the autoscaler has lowered it or cannot raise it.
    pub shrinks_cache: bool,
    /// When the next pass is needed. `None` if nothing is sized automatically.
    pub interval: Option<Duration>,
}

impl Sizer {
    pub fn take_samples(&mut self, samples: Samples) {
        self.sampler.take(samples);
    }
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Evaluates the cluster's size, and starts the step that is due.
    pub(super) fn maintain_size(
        &mut self,
        wanted: &DesiredState,
        inventory: &Inventory,
        observed: &Observed,
        plan: &Plan,
    ) {
        self.sizer.interval = None;
        let (Some(sizing), Some(annotations)) = (wanted.sizing.as_deref(), self.provider.annotations())
        else {
            (self.sizer, self.reporter.autoscaling) = (Sizer::default(), None);
            return;
        };
        // A record that is stored now would not be applied.
        let is_invalid = wanted.problems.iter().any(|problem| problem.reason == INVALID_SPEC);
        if is_invalid || wanted.lifecycle.state != WantedState::Running {
            (self.sizer, self.reporter.autoscaling) = (Sizer::default(), None);
            return;
        }
        if annotations.get(ANNOTATION) != sizing.stored.as_ref() {
            return; // the desired state is about to be updated
        }
        if let Some(size) = self.withdraw(sizing, inventory, observed, plan) {
            let record = sizing.record.after_step(&sizing.requested, &size, now_ms());
            self.start_swap(Job::Size, &annotations, ANNOTATION.to_owned(), serialize(&record));
            return;
        }
        let is_settled = is_settled(sizing, &wanted.spec, inventory, plan);
        let (provider, withdrawals) = (Arc::clone(&self.provider), self.sizer.withdrawals.clone());
        let check = |size: &Size| {
            provider.check_size(size).map_err(Limit::Namespace)?;
            withdrawals.check(size, &sizing.size(), now_ms()).map_err(Limit::Withdrawn)
        };
        let ceiling = Ceiling::new(&sizing.policy, &sizing.size(), &check);
        let bounded = Sizing { policy: ceiling.policy, ..sizing.clone() };
        let verdict = match self.decide(&bounded, wanted, inventory, (observed, plan), is_settled) {
            Verdict::Take(step) => shorten(step, &check).map_or(Verdict::Steady, Verdict::Take),
            Verdict::Announce(step) => shorten(step, &check).map_or(Verdict::Steady, Verdict::Announce),
            verdict => verdict,
        };
        let step = match verdict {
            Verdict::Take(step) if step.to.volume != step.from.volume || !sizing.policy.only_recommends => {
                Some(step)
            }
            _ => None,
        };
        let is_reached = is_settled && inventory.update.is_none();
        if let Some(event) = self.sizer.report.update(sizing, &ceiling, verdict, step.is_some(), is_reached) {
            self.reporter.event(None, event.warning, &event.reason, event.message);
        }
        self.reporter.autoscaling = self.sizer.report.condition();
        let record = match step {
            Some(step) => sizing.record.after_step(&sizing.requested, &step.to, now_ms()),
            None if is_reached && inventory.replacements.outdated.is_empty() => {
                sizing.record.after_completion(now_ms())
            }
            None => sizing.record.clone(),
        };
        let text = serialize(&record);
        if text == sizing.stored {
            self.reporter.failures.remove(&Job::Size);
        } else {
            self.start_swap(Job::Size, &annotations, ANNOTATION.to_owned(), text);
        }
    }

    /// Returns the size without the steps that the platform has refused or has not carried out in time.
    fn withdraw(
        &mut self,
        sizing: &Sizing,
        inventory: &Inventory,
        observed: &Observed,
        plan: &Plan,
    ) -> Option<Size> {
        let volumes = || self.provider.volume_sizes();
        let shortfalls = shortfalls::find(sizing, inventory, (observed, plan), volumes);
        let (size, messages) = self.sizer.withdrawals.withdraw(
            &sizing.policy,
            &sizing.requested,
            sizing.size(),
            shortfalls,
            now_ms(),
        );
        messages.into_iter().for_each(|message| self.reporter.event(None, true, WITHDRAWN, message));
        Some(size).filter(|size| *size != sizing.size())
    }

    fn decide(
        &mut self,
        sizing: &Sizing,
        wanted: &DesiredState,
        inventory: &Inventory,
        (observed, plan): (&Observed, &Plan),
        is_settled: bool,
    ) -> Verdict {
        let (policy, size, now_ms) = (&sizing.policy, sizing.size(), now_ms());
        if !policy.has_autoscaling() && policy.max_volume.is_none() {
            self.sizer.shrinks_cache = false;
            return Verdict::Steady;
        }
        self.sizer.interval = Some(LEAST_INTERVAL.max(INTERVAL_PER_SHARD * u32::from(wanted.spec.shards)));
        let sampling = samples::collect(&self.sight.prober, observed);
        self.jobs.start(Job::Sample, async { Ok(Done::Sampled(sampling.await)) });

        let shards = self.sizer.sampler.shards(observed, plan, &self.reporter.memory.pinned);
        let load = shards.as_deref().and_then(Load::of).map(|load| Load {
            needs_one_server: load.needs_one_server && protects_clients(&wanted.spec),
            ..load
        });
        let of_backups = self.reporter.backups.conditions().map(|condition| condition.reason);
        let mut reasons = inventory.problems.iter().map(|problem| problem.reason.clone()).chain(of_backups);
        let scaling = self.sizer.autoscaler.evaluate(&Situation {
            now_ms,
            policy,
            record: &sizing.record,
            size,
            fixed_maxmemory: sizing.fixed_maxmemory,
            load,
            is_settled,
            is_healthy: inventory.problems.is_empty() && self.reporter.failures.is_empty(),
            is_out_of_memory: inventory.is_out_of_memory || reasons.any(|reason| reason == NO_ROOM),
            migration_rate: migration_rate(&wanted.spec),
        });
        if let Some(load) = &load {
            let gets_shards =
                !plan.moves.is_empty() || load.shards < size.shards || matches!(scaling, Verdict::Take(_));
            let cannot_grow = policy.memory.is_some_and(|bounds| size.memory >= bounds.max) && !gets_shards;
            self.sizer.shrinks_cache = matches!(load.contents, Contents::Cache(_))
                && (cannot_grow || sizing.record.has_shrunk(Dimension::Memory));
        }
        let growth = policy.max_volume.map_or(Ok(None), |max| {
            let disks = self.sizer.sampler.disks(
                observed,
                &self.provider.volume_sizes(),
                size.volume,
                self.tiering.is_on(),
            );
            self.sizer.volumes.evaluate(now_ms, size, max, &disks)
        });
        match (growth, scaling) {
            (Ok(Some(step)), _) => Verdict::Take(step),
            (Err(obstacle), Verdict::Steady) => Verdict::Blocked(obstacle),
            (_, verdict) => verdict,
        }
    }
}

fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().try_into().unwrap_or(0)
}

fn protects_clients(spec: &PlannerSpec) -> bool {
    spec.rebalance.single_server_clients == kv_types::rebalance::SingleServerClients::Protect
}

/// Whether the cluster has reached its size, and all of its nodes are ready. A volume expansion does not affect the load.
fn is_settled(sizing: &Sizing, spec: &PlannerSpec, inventory: &Inventory, plan: &Plan) -> bool {
    let is_done = |shard: &kv_plan::ShardPlan| {
        shard.step == PlanStep::Nothing && shard.ready_nodes == spec.nodes_per_shard()
    };
    plan.moves.is_empty()
        && plan.shards.len() as u64 == sizing.size().shards
        && plan.shards.iter().all(is_done)
        && inventory.update.as_ref().is_none_or(|update| update.reason == EXPANDING_VOLUMES)
}

/// The expected speed of all concurrent slot migrations. Each shard takes part in only one at a time.
fn migration_rate(spec: &PlannerSpec) -> f64 {
    let of_one =
        spec.rebalance.max_bytes_per_second.map_or(MIGRATION_RATE, |max| max.clamp(1, MIGRATION_RATE));
    of_one as f64 * f64::from(spec.rebalance.max_concurrent_moves.min(spec.shards).max(1))
}
