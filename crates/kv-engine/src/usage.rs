//! Tracks the size of each shard as last reported by its master.

use std::collections::BTreeMap;

use kv_api::KvClusterStatus;
use kv_plan::Observed;
use kv_protocol::control::NodeState;

/// Used bytes and key count, by shard.
#[derive(Debug, Default)]
pub(super) struct Usage(BTreeMap<u16, (u64, u64)>);

impl Usage {
    /// Initializes the sizes from a status, since the nodes may not be running.
    pub fn of(status: Option<&KvClusterStatus>) -> Self {
        let shards = status.into_iter().flat_map(|status| &status.shards);
        let usages = shards.filter_map(|shard| Some((shard.index, shard.usage.as_ref()?)));
        Self(usages.map(|(index, usage)| (index, (usage.used_bytes, usage.keys))).collect())
    }

    /// Updates the sizes and returns the maximum bytes and maximum key count over all shards. `shards` is the
    /// desired shard count.
    pub fn largest(&mut self, shards: u16, observed: &Observed) -> (u64, u64) {
        self.0
            .retain(|index, _| *index < shards || observed.shards.iter().any(|shard| shard.index == *index));
        for shard in &observed.shards {
            let reports = shard.nodes.iter().filter_map(|node| node.report.as_ref());
            let masters = reports.filter(|report| report.state == NodeState::Master);
            let used = masters.map(|report| (report.usage.used_bytes, report.keys)).max();
            self.0.extend(used.map(|used| (shard.index, used)));
        }
        self.last_largest()
    }

    /// Like [`Self::largest`], for the sizes that are already known.
    pub fn last_largest(&self) -> (u64, u64) {
        self.0.values().fold((0, 0), |(bytes, keys), one| (one.0.max(bytes), one.1.max(keys)))
    }
}
