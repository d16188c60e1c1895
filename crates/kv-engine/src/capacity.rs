//! Fits the nodes' memory limits, tiering and storage to their data, where following the spec would lose some.

use std::collections::BTreeSet;

use kv_api::TIERING;
use kv_plan::spec::PlannerSpec;
use kv_plan::{Observed, Problem};
use kv_sizing::Dimension;
use kv_sizing::volume::DataSize;
use kv_types::directive::parse_memory;

use super::act::MAXMEMORY;
use super::jobs::{Done, Job};
use super::{ClusterEngine, DesiredState};
use crate::provider::{Inventory, Platform};

/// Adds the observed storage to the spec. Until every node has a volume, the cluster is planned as one without volumes.
pub(super) fn apply_storage(spec: &mut PlannerSpec, inventory: &Inventory) {
    spec.volumes.clone_from(&inventory.replacements);
    if inventory.lacks_volumes {
        spec.durable = false;
        spec.config.remove(TIERING);
    }
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Tells the provider how much data the volumes must hold. Returns the reason if the spec's storage is too small.
    pub(super) fn limit_volumes(&self) -> Option<Problem> {
        self.provider
            .limit_volumes(DataSize { bytes: self.usage.last_largest().0, is_tiered: self.tiering.is_on() })
    }

    /// Chooses the nodes' memory limits and tiering. Returns the reasons for any deviation from the spec.
    pub(super) fn fit_data(&mut self, wanted: &DesiredState, observed: &Observed) -> Vec<Problem> {
        let spec = &wanted.spec;
        let is_autoscaled =
            wanted.sizing.as_ref().is_some_and(|sizing| sizing.policy.manages(Dimension::Memory));
        let (bytes, keys) = self.usage.largest(spec.shards, observed);
        self.limits = self.provider.limit_memory(self.tiering.needed_memory(spec, observed, bytes, keys));
        if let Some(wanted) = spec.config.get(MAXMEMORY).filter(|_| is_autoscaled && self.sizer.shrinks_cache)
        {
            // The cache evicts keys until the provider accepts the lower limit.
            let is_higher = |own: &Option<String>| {
                own.as_deref().is_none_or(|own| parse_memory(own) > parse_memory(wanted))
            };
            self.limits
                .maxmemory
                .values_mut()
                .filter(|own| is_higher(own))
                .for_each(|own| *own = Some(wanted.clone()));
            self.limits.refusal = None;
        }
        let refusals = self.reporter.failures.iter().filter(|(job, _)| matches!(job, Job::Config(_)));
        let problem = self.tiering.decide(spec, &self.limits, bytes, refusals.map(|(_, error)| error));
        if self.tiering.is_on() {
            self.tiering.volumes = self.provider.volume_sizes();
        }
        problem.into_iter().chain(self.limits.refusal.clone()).collect()
    }

    /// Lets the provider lower the memory limits of the nodes that have applied their lower `maxmemory`, and asks
    /// those nodes to release memory. `configured` has the names of the nodes that have their current directives.
    pub(super) fn prepare_shrinking(&mut self, observed: &Observed, configured: BTreeSet<String>) {
        let nodes = observed
            .shards
            .iter()
            .flat_map(|shard| &shard.nodes)
            .filter(|node| configured.contains(&node.name));
        for id in nodes.filter_map(|node| Some(node.report.as_ref()?.id)) {
            let Some(node) = self.sight.prober.node(id) else { continue };
            self.jobs.start(Job::Release(id), async move {
                node.release().await;
                Ok(Done::Notified)
            });
        }
        self.provider.allow_shrinking(configured);
    }
}
