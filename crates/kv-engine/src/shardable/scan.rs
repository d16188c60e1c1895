//! Has the masters measure suggested key groups.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::{Count, GroupSize};
use tokio::time::Instant;

use crate::byte_size::size;
use crate::prober::NodeHandle;

/// A scan reads every key name, and advice may be ignored for a long time. The interval between scans therefore
/// doubles within these bounds.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(10);
const LONGEST_INTERVAL: Duration = Duration::from_secs(3600);

/// Small clusters finish a scan within these polls, so that their first advice already includes the result.
const POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The repeated measurement of one list of groups.
pub(super) struct Scan {
    groups: KeyGroups,
    /// The latest sums over all shards, by prefix. Prefixes that have not been measured are absent.
    sizes: BTreeMap<String, GroupSize>,
    /// The results of the running scan so far, by shard.
    counts: BTreeMap<u16, Count>,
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
                Self {
                    groups,
                    sizes,
                    counts: BTreeMap::new(),
                    due: Instant::now(),
                    interval: SHORTEST_INTERVAL,
                }
            }
        }
    }

    /// Starts a scan if one is due, and collects the results once every master has them.
    pub async fn advance(&mut self, masters: &BTreeMap<u16, NodeHandle>) {
        if Instant::now() < self.due {
            return;
        }
        let groups = &self.groups;
        let missing = masters.iter().filter(|(shard, _)| !self.counts.contains_key(shard));
        let polls: Vec<_> = missing.map(|(shard, master)| poll(*shard, master, groups)).collect();
        self.counts.extend(join_all(polls).await.into_iter().flatten());
        if let Some(counts) = masters.keys().map(|shard| self.counts.get(shard)).collect::<Option<Vec<_>>>() {
            self.sizes = groups.iter().map(|group| (group.prefix.clone(), GroupSize::default())).collect();
            self.sizes.extend(GroupSize::totals(counts));
            self.counts.clear();
            self.due = Instant::now() + self.interval;
            self.interval = LONGEST_INTERVAL.min(self.interval * 2);
        }
    }

    /// The prefixes whose groups would separate stored keys from their hash tags, with the number of such keys.
    pub fn stored_tags(&self) -> BTreeMap<String, u64> {
        self.sizes
            .iter()
            .filter(|(_, size)| size.foreign_tags > 0)
            .map(|(prefix, size)| (prefix.clone(), size.foreign_tags))
            .collect()
    }

    /// Says how much data a group would put on one shard.
    pub fn describe(&self, prefix: &str) -> String {
        match self.sizes.get(prefix) {
            Some(GroupSize { keys: 0, .. }) => "no keys yet".into(),
            Some(GroupSize { keys: 1, bytes, .. }) => format!("1 key, {} on one shard", size(*bytes)),
            Some(GroupSize { keys, bytes, .. }) => format!("{keys} keys, {} on one shard", size(*bytes)),
            None => "wait before adding: not yet checked for size and hash tags".into(),
        }
    }
}

/// Returns `None` if the master cannot scan, or needs more time.
async fn poll(shard: u16, master: &NodeHandle, groups: &KeyGroups) -> Option<(u16, Count)> {
    for _ in 0..POLLS {
        if let Some(count) = master.count_groups(groups).await.ok()? {
            return Some((shard, count));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}
