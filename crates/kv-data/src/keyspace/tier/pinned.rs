//! Estimates the pinned memory of each slot: the memory that it still needs after all possible spilling.

use kv_disk::Locator;
use kv_types::capacity::SlotBytes;
use kv_value::page::entry::{Entry, KEY_MAX};

use super::spilling::spillable_sizes;
use crate::keyspace::{Keyspace, Page};

/// How many keys are examined. This bounds the time for which clients are blocked.
const SAMPLES: usize = 2048;

/// Bytes per key for its header and its place in the page's index, and additional bytes for a TTL.
const KEY_OVERHEAD: usize = 10;
const TTL_OVERHEAD: usize = 5;

impl Keyspace {
    /// The pinned memory of each slot, over all databases, if the memory budget for the data is `memory`.
    pub(in crate::keyspace) fn pinned_memory(&self, memory: usize) -> SlotBytes {
        let largest = *spillable_sizes(memory).end();
        let keys: usize = self.used_databases().map(|db| self.len(db)).sum();
        let stride = keys.div_ceil(SAMPLES).max(1);
        let index_bytes = self.chunks().map_or(0, |chunks| {
            let totals = chunks.totals();
            chunks.memory().saturating_sub(totals.cached + totals.changes)
        });
        let accounts = self.dbs.iter().flatten().filter_map(|db| db.accounts.as_ref());
        let on_disk: usize = accounts.map(|accounts| accounts.totals.bytes + accounts.chunk_bytes).sum();
        let mut pinned = SlotBytes::default();
        for db in self.dbs.iter().flatten() {
            // A slot with too few keys for a sample of its own uses the previous sample.
            let (mut unsampled, mut per_key) = (stride - 1, 0);
            for (slot, table) in db.occupied().filter_map(|slot| Some((slot, db.slot(slot)?))) {
                unsampled += table.len();
                per_key = sample(table.pages(), unsampled / stride, memory).unwrap_or(per_key);
                unsampled %= stride;
                let pages = if table.memory() > largest { table.pages() } else { &[] };
                let oversized: usize = pages.iter().map(|page| oversized_bytes(page, largest)).sum();
                let index = index_bytes as u128 * db.cold_bytes(slot) as u128 / on_disk.max(1) as u128;
                pinned.add(slot, (per_key * table.len() + oversized).min(table.memory()) as u64);
                pinned.add(slot, u64::try_from(index).unwrap_or(u64::MAX));
            }
        }
        pinned
    }
}

/// The average pinned bytes of up to `count` keys, or `None` if no key was examined.
fn sample(pages: &[Page], count: usize, memory: usize) -> Option<usize> {
    let entries = (0..count).filter_map(|nth| {
        let page = pages.get(nth * pages.len() / count)?;
        page.entry(nth.checked_rem(page.len())?)
    });
    let (sum, found) =
        entries.fold((0, 0), |(sum, found), entry| (sum + key_bytes(entry, memory), found + 1));
    usize::checked_div(sum, found)
}

/// The pinned bytes of one key. Excludes an oversized value, which is too rare to be sampled.
fn key_bytes(entry: Entry<'_>, memory: usize) -> usize {
    let (sizes, key) = (spillable_sizes(memory), entry.key.len());
    let ttl = if entry.expire_at > 0 { TTL_OVERHEAD } else { 0 };
    let stays = |bytes: &usize| bytes < sizes.start() || (key > KEY_MAX && bytes <= sizes.end());
    let value = entry.value.resident().map(|value| value.memory()).filter(stays);
    let bytes = KEY_OVERHEAD + ttl + key + value.unwrap_or(Locator::BYTES);
    // Pages have a header, and are rounded up to a size class.
    bytes + bytes / 8
}

/// The total size of a page's values that are too large to spill and cannot be split into chunks.
fn oversized_bytes(page: &Page, largest: usize) -> usize {
    if page.memory() <= largest {
        return 0;
    }
    let values = (0..page.len()).filter_map(|index| page.entry(index)?.value.resident());
    let whole = values.filter(|value| !value.is_chunked() && !value.can_be_chunked());
    whole.map(|value| value.memory()).filter(|bytes| *bytes > largest).sum()
}

#[cfg(test)]
mod tests {
    use kv_types::slot::SlotSet;

    use super::super::tests::{AT, tiered};
    use crate::keyspace::Expire;

    #[test]
    fn the_estimate_predicts_memory_usage_after_spilling() {
        const MEMORY: usize = 8 << 20;
        for (count, key_bytes, value_bytes) in [(9000, 8, 300), (9000, 200, 16), (2, 8, 2 << 20)] {
            let dir = tempfile::tempdir().unwrap();
            let (mut keyspace, _store) = tiered(&dir);
            let keys: Vec<_> = (0..count).map(|key| format!("{{{}}}{key:0key_bytes$}", key % 5)).collect();
            for key in &keys {
                keyspace.set_str(AT, key.as_bytes(), &vec![b'x'; value_bytes], Expire::Never);
            }
            let estimate = keyspace.pinned_memory(MEMORY).sum(&SlotSet::all());
            for key in keys.iter().filter(|_| super::spillable_sizes(MEMORY).contains(&value_bytes)) {
                keyspace.spill_key(0, key.as_bytes(), true).unwrap();
            }
            let actual: u64 = SlotSet::all().iter().map(|slot| keyspace.slot_memory(0, slot) as u64).sum();
            assert!(estimate.abs_diff(actual) < actual / 4, "{estimate} for {actual} ({value_bytes})");
        }
    }
}
