//! Tiered storage: spills values to disk. Keys stay in their pages, and a *cold* key holds a [`Stub`] instead
//! of its value.
//!
//! A value loaded from disk is *clean* until it is modified: it keeps its disk record, so it can be dropped
//! from memory without a write. Spilling and loading do not change the data, so observers and watchers are
//! not notified.
//!
//! The caller must [load](Keyspace::load_value) the values that a command needs before running it; the typed
//! accessors report a cold value as a type error. A large collection never becomes cold as a whole, but is
//! [split into chunks](chunking).

mod accounts;
mod chunking;
mod loading;
mod pinned;
mod read_ahead;
mod relocation;
mod spilling;

#[cfg(test)]
mod chunked_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub(super) use accounts::Accounts;
pub(super) use chunking::Running;
use kv_disk::Store;
use kv_types::slot::Slot;
pub use kv_value::page::Stub;
pub use loading::{Fetch, Fetched};
pub use read_ahead::ReadAhead;
pub use relocation::Relocation;
pub use spilling::{Spilling, Swept};

use super::{Keyspace, Page};
#[allow(deprecated)]
pub use crate::compat::tier::*;
pub use crate::value::Unreadable;
#[doc(hidden)]
pub use crate::value::chunked::{ChunkTable, ReadLimit};

/// The disk tier of a keyspace.
#[derive(Clone, Debug)]
pub struct Tier {
    /// The value log.
    pub store: Arc<Store>,
    /// Memory budget for the data while a snapshot is loading, in bytes. `None` disables spilling during the
    /// load.
    pub budget: Option<usize>,
    /// The chunk table, shared by all keyspaces that use this store.
    pub parts: Arc<ChunkTable>,
}

/// Totals for the values that have a disk record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cold {
    /// Number of keys whose values are only on disk.
    pub keys: usize,
    /// Number of keys whose values are chunked.
    pub in_parts: usize,
    /// Size of the values and chunks that are only on disk, in bytes.
    pub bytes: usize,
    /// Size of the records whose values are also in memory, in bytes.
    pub clean_bytes: usize,
}

/// A clock hand: the position of a sweep over all pages. If the data changes during a sweep, a key may be
/// missed or visited twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hand {
    db: usize,
    slot: Slot,
    page: usize,
}

impl Keyspace {
    /// Attaches a disk tier. Every call must use the same store, because values are not moved between stores.
    pub fn set_tier(&mut self, tier: Tier) {
        tier.parts.set_budget(tier.budget);
        self.tier = Some(tier);
    }

    /// The disk tier, if any.
    #[must_use]
    pub fn tier(&self) -> Option<&Tier> {
        self.tier.as_ref()
    }

    /// The value log, if any.
    #[must_use]
    pub fn store(&self) -> Option<&Arc<Store>> {
        self.tier.as_ref().map(|tier| &tier.store)
    }

    /// Totals for the values that have a disk record.
    #[must_use]
    pub fn cold(&self) -> Cold {
        let all = self.dbs.iter().flatten().filter_map(|db| db.accounts.as_ref());
        let chunks = self.chunks().map(|chunks| chunks.totals()).unwrap_or_default();
        let in_parts: usize = all.clone().map(|accounts| accounts.chunk_bytes).sum();
        let bytes = in_parts.saturating_sub(chunks.cached + chunks.changes);
        all.fold(Cold { bytes, clean_bytes: chunks.cached, ..Cold::default() }, |sum, accounts| Cold {
            in_parts: sum.in_parts + accounts.totals.in_parts,
            keys: sum.keys + accounts.totals.keys,
            bytes: sum.bytes + accounts.totals.bytes,
            clean_bytes: sum.clean_bytes + accounts.totals.clean_bytes,
        })
    }

    /// Whether any value is cold or chunked.
    #[must_use]
    pub fn uses_disk(&self) -> bool {
        let mut all = self.dbs.iter().flatten().filter_map(|db| db.accounts.as_ref());
        all.any(|accounts| accounts.totals.keys + accounts.totals.in_parts > 0)
    }

    /// Total size of keys and values in memory and on disk, in bytes.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        self.used_memory() + self.tier.as_ref().map_or(0, |_| self.cold().bytes)
    }

    /// Returns the first page at or after the sweep position `hand`, with the page's position, and advances `hand`.
    /// After the last page, returns `None` and resets `hand`.
    fn next_page(&self, hand: &mut Hand) -> Option<(Hand, &Page)> {
        while hand.db < self.dbs.len() {
            match self.db(hand.db).and_then(|db| Some((db, db.next_occupied(hand.slot)?))) {
                None => *hand = Hand { db: hand.db + 1, slot: 0, page: 0 },
                Some((db, slot)) => {
                    let at = Hand { slot, page: if slot == hand.slot { hand.page } else { 0 }, ..*hand };
                    let pages = db.slot(slot).map_or(&[][..], |table| table.pages());
                    if let Some(page) = pages.get(at.page) {
                        pages.get(at.page + 1).into_iter().for_each(Page::warm_whole);
                        *hand = Hand { page: at.page + 1, ..at };
                        return Some((at, page));
                    }
                    *hand = Hand { slot: slot + 1, page: 0, ..at };
                }
            }
        }
        *hand = Hand::default();
        None
    }
}
