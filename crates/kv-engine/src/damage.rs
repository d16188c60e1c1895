//! Reports nodes that have quarantined corrupt files. A recently started node that does a full resync is
//! queried until it replies.

use std::collections::BTreeMap;

use kv_plan::Observed;
use kv_protocol::control::{DataState, NodeReport};
use kv_types::id::NodeId;

use super::ClusterEngine;
use super::jobs::{Done, Job};
use crate::provider::Platform;

/// Nodes with a longer uptime are not queried, because an earlier operator has probably reported them.
const RECENT_MS: u64 = 15 * 60 * 1000;

/// The run ID of each node that has been queried about corrupt files.
pub(super) type Queried = BTreeMap<NodeId, String>;

impl<P: Platform + 'static> ClusterEngine<P> {
    pub(super) fn query_damage(&mut self, observed: &Observed) {
        let copies = |report: &&NodeReport| {
            let is_recent = report.uid == observed.uid && report.uptime_ms < RECENT_MS;
            is_recent
                && report.config.is_some()
                && (report.full_syncs > 0 || report.data <= DataState::Syncing)
        };
        let reports =
            observed.shards.iter().flat_map(|shard| &shard.nodes).filter_map(|node| node.report.as_ref());
        let before = std::mem::take(&mut self.damage);
        for report in reports.filter(copies) {
            let name = report.name.clone();
            let is_queried = before.get(&report.id) == Some(&report.run_id)
                || self.sight.prober.node(report.id).is_some_and(|node| {
                    self.jobs.start(Job::Damage(report.id), async move {
                        Ok(node.damage().await?.map_or(Done::Notified, |text| Done::Event {
                            warning: true,
                            reason: "DamagedFiles",
                            message: format!("{name}: {text}"),
                        }))
                    })
                });
            self.damage.extend(is_queried.then(|| (report.id, report.run_id.clone())));
        }
    }
}
