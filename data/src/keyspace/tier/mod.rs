//! Values on disk. Keys stay in their pages, and a *cold* one has a [`Stub`] in the place of its value.
//!
//! A value that was read is *clean* until it changes: it keeps its record, so it can leave memory without a write. None of these
//! changes alters data, so no observer or watcher is told. The caller [loads](Keyspace::load_value) the values that a command needs
//! before it runs; to all other code a cold value has the wrong type. A large collection is never cold, but [in parts](parting).

mod accounts;
mod loading;
mod parting;
mod read_ahead;
mod relocation;
mod spilling;

#[cfg(test)]
mod tests;

use std::sync::{Arc, LazyLock};

use arrayvec::ArrayVec;
use kv_core::slot::Slot;
use kv_disk::{Locator, ReadError, Store};

pub(super) use accounts::Accounts;
pub use loading::{Fetch, Fetched};
pub(super) use parting::Running;
pub(crate) use parting::checked;
pub use read_ahead::ReadAhead;
pub use relocation::Relocation;
pub use spilling::{Spilling, Swept};

use super::value::Bloom;
pub use super::value::parted::Parts;
use super::{Keyspace, Page, ValueRef};
use crate::command::CommandError;

/// What a cold entry has in the place of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stub {
    /// Where the value is.
    pub locator: Locator,
    /// When the first field of a hash expires; 0 if none does.
    pub(crate) first_expiry: u64,
}

impl Stub {
    pub(crate) fn to_bytes(self) -> ArrayVec<u8, { Locator::BYTES + 8 }> {
        let mut bytes = [0; Locator::BYTES + 8];
        let (locator, time) = bytes.split_at_mut(Locator::BYTES);
        locator.copy_from_slice(&self.locator.to_bytes());
        time.copy_from_slice(&self.first_expiry.to_le_bytes());
        let mut bytes = ArrayVec::from(bytes);
        if self.first_expiry == 0 {
            bytes.truncate(Locator::BYTES);
        }
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (locator, rest) = bytes.split_first_chunk()?;
        let first_expiry = if rest.is_empty() { 0 } else { u64::from_le_bytes(rest.try_into().ok()?) };
        Some(Self { locator: Locator::from_bytes(*locator), first_expiry })
    }
}

/// What a cold entry shows as its value.
#[cold]
pub(super) fn placeholder() -> ValueRef<'static> {
    static EMPTY: LazyLock<Bloom> = LazyLock::new(Bloom::default);
    ValueRef::Bloom(&EMPTY)
}

/// A value on disk that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The value of key \"{key}\" cannot be read from the disk: {cause}")]
pub struct Unreadable {
    key: String,
    cause: ReadError,
}

impl Unreadable {
    pub(crate) fn new(key: &[u8], cause: ReadError) -> Self {
        Self { key: key.get(..128).unwrap_or(key).escape_ascii().to_string(), cause }
    }
}

impl From<Unreadable> for CommandError {
    fn from(error: Unreadable) -> Self {
        Self::text(format!("ERR {error}"))
    }
}

/// The disk of a keyspace.
#[derive(Clone, Debug)]
pub struct Tier {
    /// The log of values.
    pub store: Arc<Store>,
    /// The bytes of memory that the data may take while a snapshot is loaded; `None` if no value should go to the disk then.
    pub budget: Option<usize>,
    /// The parts of collections. All keyspaces with this store share them.
    pub parts: Arc<Parts>,
}

/// Totals of the values that have a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cold {
    /// The keys whose values are only on disk.
    pub keys: usize,
    /// The keys whose values are in parts.
    pub in_parts: usize,
    /// The bytes of their records, and of the parts that are only on disk.
    pub bytes: usize,
    /// The bytes of the records whose values are in memory, too.
    pub clean_bytes: usize,
}

/// A position in a pass over all pages. The data may change meanwhile; the pass may then miss a key or meet it twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hand {
    db: usize,
    slot: Slot,
    page: usize,
}

impl Keyspace {
    /// Gives the keyspace a disk. Values that are on another one stay there, so it must always be the same store.
    pub fn set_tier(&mut self, tier: Tier) {
        tier.parts.set_budget(tier.budget);
        self.tier = Some(tier);
    }

    /// The disk, if there is one.
    #[must_use]
    pub fn tier(&self) -> Option<&Tier> {
        self.tier.as_ref()
    }

    /// The log of values, if there is one.
    #[must_use]
    pub fn store(&self) -> Option<&Arc<Store>> {
        self.tier.as_ref().map(|tier| &tier.store)
    }

    /// Totals of the values that have a record.
    #[must_use]
    pub fn cold(&self) -> Cold {
        let all = self.dbs.iter().flatten().filter_map(|db| db.accounts.as_ref());
        let parts = self.parts().map(|parts| parts.totals()).unwrap_or_default();
        let in_parts: usize = all.clone().map(|accounts| accounts.part_bytes).sum();
        let bytes = in_parts.saturating_sub(parts.cached + parts.changes);
        all.fold(Cold { bytes, clean_bytes: parts.cached, ..Cold::default() }, |sum, accounts| Cold {
            in_parts: sum.in_parts + accounts.totals.in_parts,
            keys: sum.keys + accounts.totals.keys,
            bytes: sum.bytes + accounts.totals.bytes,
            clean_bytes: sum.clean_bytes + accounts.totals.clean_bytes,
        })
    }

    /// Whether any value is only on disk, or in parts.
    #[must_use]
    pub fn uses_disk(&self) -> bool {
        let mut all = self.dbs.iter().flatten().filter_map(|db| db.accounts.as_ref());
        all.any(|accounts| accounts.totals.keys + accounts.totals.in_parts > 0)
    }

    /// The bytes that keys and values take, in memory and on disk together.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        self.used_memory() + self.tier.as_ref().map_or(0, |_| self.cold().bytes)
    }

    /// The page at the hand or behind it, and its position. The hand moves on. `None` at the end, from where it begins again.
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
