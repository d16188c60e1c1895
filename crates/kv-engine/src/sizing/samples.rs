//! Polls the nodes' load counters, and combines them with their reports.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use kv_plan::{Observed, Plan, ShardObserved};
use kv_protocol::control::NodeReport;
use kv_protocol::sample::Sample;
use kv_sizing::load::{Activity, ShardLoad};
use kv_sizing::volume::DiskUsage;
use kv_types::capacity::PinnedByShard;
use kv_types::id::NodeId;

use crate::prober::Prober;
use crate::sight::SILENT_MS;

/// Maximum number of nodes that are polled concurrently.
const CONCURRENCY: usize = 32;

/// The result of one polling round.
pub type Samples = BTreeMap<NodeId, Sample>;

/// The reports of a shard's own nodes. A busy node's report may be a few seconds old.
fn reports<'a>(observed: &'a Observed, shard: &'a ShardObserved) -> impl Iterator<Item = &'a NodeReport> {
    shard.nodes.iter().filter_map(|node| node.report.as_ref()).filter(|report| report.uid == observed.uid)
}

/// Polls the responsive nodes. Those that do not reply, such as nodes of older releases, are left out.
pub(super) fn collect(prober: &Prober, observed: &Observed) -> impl Future<Output = Samples> + use<> {
    let nodes =
        observed.shards.iter().flat_map(|shard| &shard.nodes).filter(|node| node.silent_ms < SILENT_MS);
    let ids = nodes.filter_map(|node| Some(node.report.as_ref()?.id));
    let calls: Vec<_> = ids
        .filter_map(|id| prober.node(id).map(|node| async move { Some((id, node.sample().await?)) }))
        .collect();
    stream::iter(calls).buffer_unordered(CONCURRENCY).filter_map(std::future::ready).collect()
}

/// The latest sample of each node, and its activity since the one before.
#[derive(Debug, Default)]
pub(super) struct Sampler(BTreeMap<NodeId, (Sample, Option<Activity>)>);

impl Sampler {
    pub fn take(&mut self, samples: Samples) {
        let activity = |id, sample| Activity::between(&self.0.get(&id)?.0, &sample);
        self.0 = samples.into_iter().map(|(id, sample)| (id, (sample, activity(id, sample)))).collect();
    }

    /// The load of each shard that owns slots, or `None` if one of them has no serving master.
    pub fn shards<'a>(
        &self,
        observed: &'a Observed,
        plan: &Plan,
        pinned: &'a PinnedByShard,
    ) -> Option<Vec<ShardLoad<'a>>> {
        let seen: BTreeMap<_, _> = observed.shards.iter().map(|shard| (shard.index, shard)).collect();
        let activity = |report: &NodeReport| self.0.get(&report.id)?.1;
        let owners = plan.shards.iter().filter_map(|shard| {
            Some((shard, shard.config.as_ref().filter(|config| !config.slots.is_empty())?))
        });
        let loads = owners.map(|(shard, config)| {
            let seen = seen.get(&shard.index).filter(|_| shard.serving || shard.follows)?;
            let master = reports(observed, seen).find(|report| report.id == config.master)?;
            let replicas = reports(observed, seen).filter(|report| report.id != config.master);
            Some(ShardLoad {
                master,
                pinned: pinned.get(&shard.index),
                activity: activity(master),
                replicas: replicas.filter_map(activity).collect(),
            })
        });
        loads.collect()
    }

    /// The disk usage of all sampled nodes. Empty while a volume in `sizes` has yet to reach `size`.
    pub fn disks(
        &self,
        observed: &Observed,
        sizes: &BTreeMap<String, u64>,
        size: u64,
        is_tiered: bool,
    ) -> Vec<DiskUsage> {
        if sizes.values().any(|actual| *actual < size) {
            return Vec::new();
        }
        let reports = observed.shards.iter().flat_map(|shard| reports(observed, shard));
        let usage = |report: &NodeReport| {
            Some(DiskUsage::of(&self.0.get(&report.id)?.0, &report.usage, is_tiered, size))
        };
        reports.filter_map(usage).collect()
    }
}
