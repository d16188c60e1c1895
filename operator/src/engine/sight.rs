//! The observe phase of a reconciliation pass: combines the provider's view of the nodes (a "sighting") with
//! their latest reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kv_core::plan::{Observed, ShardObserved};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::dialer::Dialer;
use super::prober::{NodeHandle, Prober};
use super::{DesiredState, Identity, client, execute};
use crate::provider::Sighting;

/// After this long without a reply, a node is considered unresponsive, although not yet down.
pub(super) const SILENT_MS: u64 = 400;

/// The engine's view of its cluster.
pub(super) struct Sight {
    /// Asks the nodes for reports.
    pub prober: Prober,
    /// When the engine was created.
    started: Instant,
    /// The shards that existed in the first pass, or `None` before it. Another operator may have granted
    /// leases to their masters.
    inherited: Option<BTreeSet<u16>>,
}

impl Sight {
    pub fn new(prober: Prober) -> Self {
        Self { prober, started: Instant::now(), inherited: None }
    }

    /// Combines what the provider sees with the last reports of the nodes, and with what users ask for.
    pub async fn observe(
        &mut self,
        identity: &Identity,
        sighting: &Sighting,
        wanted: &DesiredState,
    ) -> Observed {
        self.prober.follow(&sighting.nodes);
        if self.inherited.is_none() {
            self.inherited = Some(sighting.shards());
            // Without this round, the first status of a new operator would say that no node answers.
            execute::probe_all(self.prober.handles(), client::REPORT_TIMEOUT).await;
        }
        let mut observed = observe(identity, sighting, &self.prober);
        let lease = Duration::from_millis(wanted.spec.failover.lease_ms);
        let since_start = lease.saturating_sub(self.started.elapsed());
        for shard in &mut observed.shards {
            shard.wish = wanted.wishes.get(&shard.index).cloned();
            shard.forced = wanted.force.epoch(shard.index);
            shard.witness = sighting.votes.get(&shard.index).copied();
            // The operator must not vote for another master until all leases granted by it or its predecessor
            // have expired.
            let inherited = self.inherited.as_ref().is_none_or(|shards| shards.contains(&shard.index));
            let of_predecessor = if inherited { since_start } else { Duration::ZERO };
            let granted = self.prober.bound(shard.index, lease);
            let bound = granted.values().copied().fold(of_predecessor, Duration::max);
            shard.bound_ms = Some(u64::try_from(bound.as_millis()).unwrap_or(u64::MAX));
            let only = granted.len() == 1 && of_predecessor == Duration::ZERO;
            shard.bound_to = granted.into_keys().next().filter(|_| only);
        }
        observed
    }

    /// The shard's nodes that have responded recently.
    pub fn answering(&self, index: u16, observed: &Observed) -> Vec<NodeHandle> {
        let shard = observed.shards.iter().filter(|shard| shard.index == index);
        let nodes = shard.flat_map(|shard| &shard.nodes).filter(|node| node.silent_ms < SILENT_MS);
        nodes.filter_map(|node| self.prober.node(node.report.as_ref()?.id)).collect()
    }
}

/// Combines the provider's view and the probe results into the planner's input.
#[must_use]
pub fn observe(identity: &Identity, sighting: &Sighting, prober: &Prober) -> Observed {
    let mut nodes: BTreeMap<u16, Vec<_>> = BTreeMap::new();
    for node in &sighting.nodes {
        nodes.entry(node.shard).or_default().push(prober.observe(node));
    }
    let workloads: BTreeMap<_, _> =
        sighting.workloads.iter().map(|workload| (workload.shard, workload.nodes)).collect();
    let shards = sighting.shards().into_iter().map(|index| {
        let mut nodes = nodes.remove(&index).unwrap_or_default();
        nodes.sort_by_key(|node| node.ordinal);
        ShardObserved {
            index,
            workload_nodes: workloads.get(&index).copied(),
            nodes,
            bound_ms: Some(0),
            is_new: sighting.new_shards.contains(&index),
            is_settling: sighting.settling.contains(&index),
            ..ShardObserved::default()
        }
    });
    let shards = shards.collect();
    Observed { uid: identity.uid.clone(), name: identity.name.clone(), shards }
}

/// Observes a cluster once, without an engine: every node is asked for a report, and has half a second to answer.
pub async fn look(identity: &Identity, sighting: &Sighting) -> Observed {
    look_by(Dialer::default(), identity, sighting).await
}

/// Like [`look`], for a cluster that may have TLS.
pub async fn look_by(dialer: Dialer, identity: &Identity, sighting: &Sighting) -> Observed {
    observe(identity, sighting, &probe_once(dialer, identity, sighting).await)
}

/// Asks every node for one report.
pub(super) async fn probe_once(dialer: Dialer, identity: &Identity, sighting: &Sighting) -> Prober {
    let (uid, password) = (identity.uid.clone(), identity.control_password.clone());
    let mut prober = Prober::new(uid, password, Arc::new(Notify::new()), None);
    prober.dialer = dialer;
    prober.follow(&sighting.nodes);
    execute::probe_all(prober.handles(), client::REPORT_TIMEOUT).await;
    prober
}
