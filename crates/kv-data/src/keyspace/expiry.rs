//! Key expiry.

use kv_types::slot::{SLOT_COUNT, Slot};
use kv_value::page::Page;

use super::{At, Keyspace};

/// What happens to an expired key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryMode {
    /// The key is removed when it is found, and recorded so that its removal can be propagated. Masters do this.
    #[default]
    Delete,
    /// The key is hidden, but kept until the master replicates its deletion. Used for client commands on
    /// replicas.
    Hide,
    /// The key is treated as live until it is explicitly removed. Used for commands from the master or from a
    /// file.
    Ignore,
}

/// The result of one expiry cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpirySearch {
    /// Number of keys with a TTL that were checked. Keys in slots where nothing is due are not counted.
    pub looked_at: usize,
    /// Number of expired keys that were removed.
    pub expired: usize,
    /// Whether the cycle reached the end of the last database, so that the next cycle starts over.
    pub round: bool,
}

impl std::ops::AddAssign for ExpirySearch {
    fn add_assign(&mut self, other: Self) {
        self.looked_at += other.looked_at;
        self.expired += other.expired;
        self.round |= other.round;
    }
}

/// Where the next [`Keyspace::expire_cycle`] continues.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpiryCursor {
    db: usize,
    slot: Slot,
    page: usize,
}

impl Keyspace {
    /// Removes expired keys. Checks at most about `budget` entries and slots, resuming where the previous
    /// call stopped. Does nothing unless the mode is [`ExpiryMode::Delete`].
    pub fn expire_cycle(&mut self, now: u64, budget: usize) -> ExpirySearch {
        let mut found = ExpirySearch::default();
        if self.expiry != ExpiryMode::Delete {
            return ExpirySearch { round: true, ..found };
        }
        let mut left = budget;
        while left > 0 && !found.round {
            let ExpiryCursor { db, slot, .. } = self.cursor;
            let next = self.dbs.get(db).and_then(Option::as_ref).and_then(|found| found.expiring.next(slot));
            let Some(next) = next else {
                found.round = db + 1 >= self.dbs.len();
                self.cursor = ExpiryCursor { db: if found.round { 0 } else { db + 1 }, slot: 0, page: 0 };
                continue;
            };
            if self.is_staged(next) {
                self.cursor = ExpiryCursor { db, slot: next + 1, page: 0 };
                left = left.saturating_sub(1);
                continue;
            }
            if next != slot {
                self.cursor = ExpiryCursor { db, slot: next, page: 0 };
            }
            let (page, cost) = self.expire_page(At { db, now });
            found += page;
            left = left.saturating_sub(cost);
        }
        found
    }

    /// Removes the expired keys in the page at the cursor and advances the cursor. Also returns the budget
    /// consumed.
    fn expire_page(&mut self, at: At) -> (ExpirySearch, usize) {
        let ExpiryCursor { slot, page, .. } = self.cursor;
        let next_slot = ExpiryCursor { db: at.db, slot: slot.saturating_add(1).min(SLOT_COUNT), page: 0 };
        let may_keep = self.is_active();
        let table = self.db_mut(at.db).and_then(|db| db.slot_mut(slot));
        let Some(table) = table.filter(|table| page > 0 || table.soonest < at.now) else {
            self.cursor = next_slot;
            return (ExpirySearch::default(), 1);
        };
        if page == 0 {
            // Reset the earliest expiry time. It is recomputed from the pages visited and from keys written during the
            // pass.
            table.soonest = u64::MAX;
        }
        let Some(found) = table.pages().get(page) else {
            self.cursor = next_slot;
            return (ExpirySearch::default(), 1);
        };
        let (mut keys, mut soonest): (Vec<Box<[u8]>>, _) = (Vec::new(), u64::MAX);
        let mut looked_at = 0;
        for entry in found.entries().filter(|entry| entry.expire_at != 0) {
            looked_at += 1;
            if entry.is_expired(at.now) {
                keys.push(entry.key.into());
            } else {
                soonest = soonest.min(entry.expire_at);
            }
        }
        let cost = found.len().max(1);
        // An active-active site may keep a key that is due, so the next cycle must visit it again.
        table.soonest = if keys.is_empty() || !may_keep { table.soonest.min(soonest) } else { 0 };
        self.cursor = ExpiryCursor { db: at.db, slot, page: page + 1 };
        let expired = keys.len();
        match &mut self.active {
            Some(active) => active.due.extend(keys.into_iter().map(|key| (at.db, key))),
            None => keys.iter().for_each(|key| self.expire_if_due(at, key)),
        }
        (ExpirySearch { looked_at, expired, round: false }, cost)
    }

    /// Estimates the average TTL of a database's expiring keys from a sample, in milliseconds. Returns 0 if
    /// no key has a TTL.
    #[must_use]
    pub fn mean_ttl(&self, db: usize, now: u64) -> u64 {
        /// Number of evenly spaced slots to sample, and the maximum number of entries sampled per slot.
        const SLOTS: usize = 256;
        const ENTRIES: usize = 100;
        let Some(db) = self.db(db) else { return 0 };
        let step = db.expiring.iter().count().div_ceil(SLOTS).max(1);
        let tables = db.expiring.iter().step_by(step).filter_map(|slot| db.slot(slot));
        let some = tables.flat_map(|table| table.pages().iter().flat_map(Page::entries).take(ENTRIES));
        let ttls = some.filter(|entry| entry.expire_at != 0).map(|entry| entry.expire_at.saturating_sub(now));
        let (count, sum) = ttls.fold((0_u128, 0), |(count, sum), ttl| (count + 1, sum + u128::from(ttl)));
        u64::try_from(sum / count.max(1)).unwrap_or(u64::MAX)
    }

    /// Whether [`Keyspace::take_expired`] or [`Keyspace::take_lapsed`] would return anything.
    #[inline]
    #[must_use]
    pub fn has_expired(&self) -> bool {
        !self.expired.is_empty() || !self.lapsed.is_empty()
    }

    /// Returns the expired keys removed since the last call. The caller must propagate their removal.
    pub fn take_expired(&mut self) -> Vec<(usize, Box<[u8]>)> {
        std::mem::take(&mut self.expired)
    }

    /// How many keys were removed because they had expired.
    #[must_use]
    pub fn expired_total(&self) -> u64 {
        self.expired_total
    }
}
