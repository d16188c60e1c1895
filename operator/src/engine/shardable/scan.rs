//! Has the masters measure suggested key groups.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kv_core::key_groups::KeyGroups;
use kv_core::key_groups::protocol::{GroupSize, Order};
use tokio::time::Instant;

use crate::byte_size::size;
use crate::engine::prober::NodeHandle;

/// A scan reads every key name, and advice may be ignored for a long time. The interval between scans therefore
/// doubles within these bounds.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(10);
const LONGEST_INTERVAL: Duration = Duration::from_secs(3600);

/// Small clusters finish a scan within this time, so that their first advice already includes the result.
const QUICK: Duration = Duration::from_millis(300);

/// The repeated measurement of one list of groups.
pub(super) struct Scan {
    groups: KeyGroups,
    /// The latest sums over all shards, by prefix. Prefixes that have not been measured are absent.
    sizes: BTreeMap<String, GroupSize>,
    is_pending: bool,
    due: Instant,
    interval: Duration,
}

impl Scan {
    /// Continues `before` if it measures the same groups. Otherwise, keeps its results until there are new ones.
    pub fn of(groups: KeyGroups, before: Option<Self>) -> Self {
        match before {
            Some(scan) if scan.groups == groups => scan,
            _ => {
                let sizes = before.map(|scan| scan.sizes).unwrap_or_default();
                Self { groups, sizes, is_pending: false, due: Instant::now(), interval: SHORTEST_INTERVAL }
            }
        }
    }

    /// Starts a scan if one is due, and collects the results once every master has them.
    pub async fn advance(&mut self, masters: &[NodeHandle]) {
        if self.due <= Instant::now() {
            let order = Order::new(None, Some(self.groups.clone()));
            join_all(masters.iter().map(|master| master.order_groups(&order))).await;
            (self.is_pending, self.due) = (true, Instant::now() + self.interval);
            self.interval = LONGEST_INTERVAL.min(self.interval * 2);
            tokio::time::sleep(QUICK).await;
        }
        if self.is_pending
            && let Some(sizes) = self.collect(masters).await
        {
            (self.sizes, self.is_pending) = (sizes, false);
        }
    }

    async fn collect(&self, masters: &[NodeHandle]) -> Option<BTreeMap<String, GroupSize>> {
        let mut sizes: BTreeMap<_, _> =
            self.groups.iter().map(|it| (it.prefix.clone(), GroupSize::default())).collect();
        let order = Order::default();
        for report in join_all(masters.iter().map(|master| master.order_groups(&order))).await {
            let count = report.ok()??.count.filter(|count| count.groups == self.groups)?;
            for (prefix, part) in count.sizes {
                let sum = sizes.entry(prefix).or_default();
                sum.keys = sum.keys.saturating_add(part.keys);
                sum.bytes = sum.bytes.saturating_add(part.bytes);
                sum.foreign_tags = sum.foreign_tags.saturating_add(part.foreign_tags);
            }
        }
        Some(sizes)
    }

    /// The prefixes whose groups would separate stored keys from their hash tags.
    pub fn tag_dependent(&self) -> impl Iterator<Item = String> {
        self.sizes.iter().filter(|(_, size)| size.foreign_tags > 0).map(|(prefix, _)| prefix.clone())
    }

    /// Says how much data a group would put on one shard.
    pub fn describe(&self, prefix: &str) -> String {
        match self.sizes.get(prefix) {
            Some(GroupSize { keys: 1, bytes, .. }) => format!("1 key, {} on one shard", size(*bytes)),
            Some(GroupSize { keys, bytes, .. }) => format!("{keys} keys, {} on one shard", size(*bytes)),
            None => "wait before adding: not yet checked for size and hash tags".into(),
        }
    }
}
