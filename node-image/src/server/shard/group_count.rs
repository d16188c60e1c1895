//! A background scan that finds out how proposed key groups would affect this shard's keys.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_data::keyspace::Entry;
use kv_protocol::shard::ShardConfig;
use kv_types::capacity::SlotBytes;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::protocol::Count;
use kv_types::load::SlotLoads;
use kv_types::slot::hash_tag;

use crate::keyspace::{At, Keyspace};
use crate::server::Clock;

/// Number of keys scanned between clock checks.
pub(super) const BATCH: usize = 64;

/// A scan is repeated only after this multiple of its duration, and at least after [`LEAST_REST`].
const REST: u32 = 20;
const LEAST_REST: Duration = Duration::from_secs(1);

/// Approximate bytes per key in addition to its name and value.
const KEY_OVERHEAD: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Counter {
    running: Option<Scan>,
    /// The last completed count, and the earliest time at which it may be repeated.
    last: Option<(Count, Instant)>,
}

#[derive(Debug)]
struct Scan {
    count: Count,
    leaving: SlotBytes,
    db: usize,
    cursor: u64,
    took: Duration,
}

impl Counter {
    /// A counter that reports `count` without scanning.
    pub(super) fn finished(count: Count, now: Instant) -> Self {
        Self { running: None, last: Some((count, now)) }
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn last(&self) -> Option<&Count> {
        self.last.as_ref().map(|(count, _)| count)
    }

    /// Returns a recent result for the empty `count`. Otherwise starts a scan, unless one is already running.
    pub(super) fn request(&mut self, count: Count, now: Instant) -> Option<&Count> {
        let is_recent = |(last, again): &&(Count, Instant)| {
            last.is_of(&count.groups, count.version, count.epoch) && now < *again
        };
        let recent = self.last.as_ref().filter(is_recent);
        if recent.is_none() && self.running.is_none() {
            self.running =
                Some(Scan { count, leaving: SlotBytes::default(), db: 0, cursor: 0, took: Duration::ZERO });
        }
        recent.map(|(last, _)| last)
    }

    /// Scans for `slice`. The scan is abandoned unless `config` is the one with which it began. `offset` is the
    /// replication offset.
    pub(super) fn step(
        &mut self,
        keyspace: &Keyspace,
        config: Option<&ShardConfig>,
        offset: u64,
        clock: Clock,
        slice: Duration,
    ) {
        let Some(mut scan) = self.running.take() else { return };
        let Some(config) = config.filter(|config| config.epoch == scan.count.epoch) else { return };
        let began = Instant::now();
        while scan.db < keyspace.databases() && began.elapsed() < slice {
            let at = At { db: scan.db, now: clock.unix_ms };
            scan.cursor = keyspace
                .scan_entries(at, scan.cursor, BATCH, |entry| scan.add(&entry, keyspace.groups(), config));
            scan.db += usize::from(scan.cursor == 0);
        }
        scan.took += began.elapsed();
        if scan.db < keyspace.databases() {
            self.running = Some(scan);
        } else {
            scan.count.offset = offset;
            scan.count.leaving = SlotLoads::new(|slot| scan.leaving.get(slot));
            let rest = if scan.count.has_leftovers { Duration::ZERO } else { scan.took * REST };
            self.last = Some((scan.count, clock.instant + LEAST_REST.max(rest)));
        }
    }
}

impl Scan {
    fn add(&mut self, entry: &Entry<'_>, present: &KeyGroups, config: &ShardConfig) {
        let (key, Count { groups, keys, sizes, has_leftovers, .. }) = (entry.key, &mut self.count);
        let (old, new) = (present.slot(key), groups.slot(key));
        if config.left.contains(old) {
            *has_leftovers |= old != new;
            return;
        }
        let bytes = || (key.len() + KEY_OVERHEAD + entry.stored_bytes()) as u64;
        if let Some(size) = groups.group(key).and_then(|group| value_of(sizes, &group.prefix)) {
            let tag = hash_tag(key);
            let is_separated =
                tag.len() < key.len() && present.slot_of_tag(tag) == old && groups.slot_of_tag(tag) != new;
            size.keys += 1;
            size.bytes += bytes();
            size.foreign_tags += u64::from(is_separated);
        }
        // A source that already uses these groups sends keys that hash outside this shard until the groups take
        // effect.
        let is_awaited = config.source.is_some() && config.slots.contains(new);
        if config.slots.contains(old) != config.slots.contains(new) && !is_awaited {
            let of = [groups.group(key), present.group(key)].into_iter().flatten();
            let prefix = of.map(|group| group.prefix.as_str()).max_by_key(|prefix| prefix.len());
            if let Some(keys) = value_of(keys, prefix.unwrap_or_default()) {
                *keys += 1;
            }
            self.leaving.add(new, bytes());
        }
    }
}

/// Like `entry(prefix).or_default()`, but allocates only for a new prefix.
fn value_of<'a, T: Default>(map: &'a mut BTreeMap<String, T>, prefix: &str) -> Option<&'a mut T> {
    if !map.contains_key(prefix) {
        map.insert(prefix.to_owned(), T::default());
    }
    map.get_mut(prefix)
}
