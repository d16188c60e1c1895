//! Selects keys to evict when memory usage exceeds `maxmemory`.
//!
//! As in Redis, a few keys are sampled at random and the best candidate is evicted. The other candidates are
//! kept in a pool, which gives better choices than a single sample would.

use super::db::Address;
use super::table::Place;
use super::{At, Change, Keyspace, Tracking, Usage};
use crate::page::access;

/// Size of the candidate pool.
const POOL: usize = 16;

/// How keys are chosen (`maxmemory-policy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether only keys with a TTL are evicted.
    pub volatile: bool,
    /// The property by which keys are compared.
    pub by: By,
}

/// The property by which keys are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    /// Access recency or frequency, depending on [`Tracking`].
    Use,
    /// The expiry: the key that expires first is evicted first.
    Expiry,
    /// None: keys are evicted at random.
    Chance,
}

impl Policy {
    /// Allows any key to be evicted.
    pub(crate) const ANY: Self = Self { volatile: false, by: By::Chance };

    /// The policy with this name, or `None` for `noeviction`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let (scope, by) = name.split_once('-')?;
        let by = match by {
            "lru" | "lfu" => By::Use,
            "ttl" => By::Expiry,
            "random" => By::Chance,
            _ => return None,
        };
        Some(Self { volatile: scope == "volatile", by })
    }
}

/// A key that may be evicted.
#[derive(Debug)]
struct Candidate {
    idleness: u64,
    db: usize,
    key: Box<[u8]>,
}

/// The pool of eviction candidates, sorted with the best candidate last.
#[derive(Debug, Default)]
pub struct Pool(Vec<Candidate>);

impl Pool {
    /// Removes the best candidate and returns its database and key.
    pub(crate) fn pop(&mut self) -> Option<(usize, Box<[u8]>)> {
        self.0.pop().map(|best| (best.db, best.key))
    }

    fn offer(&mut self, idleness: u64, db: usize, key: &[u8]) {
        let at = self.0.partition_point(|other| other.idleness < idleness);
        // Keys usually differ in their last byte, so compare that first.
        let is_same =
            |other: &Candidate| other.key.last() == key.last() && other.db == db && *other.key == *key;
        if (at == 0 && self.0.len() == POOL) || self.0.iter().any(is_same) {
            return;
        }
        self.0.insert(at, Candidate { idleness, db, key: key.into() });
        if self.0.len() > POOL {
            self.0.remove(0);
        }
    }
}

impl Keyspace {
    /// Sets which access metadata is recorded from now on.
    pub fn track(&mut self, tracking: Tracking) {
        self.tracking = tracking;
    }

    /// Sets whether subsequent reads leave access metadata unchanged (`CLIENT NO-TOUCH`).
    #[inline]
    pub fn set_untouched(&mut self, untouched: bool) {
        self.untouched = untouched;
    }

    /// Which access metadata is recorded.
    #[must_use]
    pub fn tracking(&self) -> Tracking {
        self.tracking
    }

    /// Returns a key's access frequency from 0 to 255 (`OBJECT FREQ`), or `None` if the key does not exist.
    #[must_use]
    pub fn frequency(&self, at: At, key: &[u8]) -> Option<u32> {
        self.peek_entry(at, key).map(|entry| self.tracking.frequency(entry.access, at.now))
    }

    /// Seconds since a key was last used (`OBJECT IDLETIME`), or 0 if that is not recorded. `None` if there is no such
    /// key.
    #[must_use]
    pub fn idle_seconds(&self, at: At, key: &[u8]) -> Option<u32> {
        let entry = self.peek_entry(at, key)?;
        Some(entry.access.map_or(0, |account| access::idle_seconds(Some(account), at.now)))
    }

    /// Sets a key's access metadata, if that kind of metadata is tracked.
    pub fn set_usage(&mut self, at: At, key: &[u8], usage: Usage) {
        if let Some(account) = self.tracking.restored(Some(usage), at.now)
            && let Some((address, place, _)) = self.locate(at.db, key)
            && let Some(db) = self.db_mut(at.db)
        {
            db.set_access(address, place, account);
        }
    }

    pub(super) fn access_after(&mut self, before: Option<u32>, now: u64) -> Option<u32> {
        self.tracking.used(before, now, &mut self.random)
    }

    #[cold]
    pub(super) fn note_use(&mut self, at: At, address: Address, place: Place) {
        let before = self.db(at.db).and_then(|db| db.slot(address.slot)?.entry(place)?.access);
        if let Some(account) = self.access_after(before, at.now)
            && let Some(db) = self.db_mut(at.db)
        {
            db.set_access(address, place, account);
        }
    }

    /// Samples keys and evicts the best candidate under the policy. Returns its database and name, or `None`
    /// if no key is evictable.
    pub fn evict(
        &mut self,
        policy: Policy,
        samples: usize,
        now: u64,
        pool: &mut Pool,
    ) -> Option<(usize, Box<[u8]>)> {
        self.draw_all(policy, samples, now, pool);
        std::iter::from_fn(|| pool.pop()).find(|(db, key)| self.evict_key(policy, *db, key))
    }

    /// Samples keys from every database into the pool.
    pub(crate) fn draw_all(&mut self, policy: Policy, samples: usize, now: u64, pool: &mut Pool) {
        for db in 0..self.databases {
            self.draw(policy, samples, At { db, now }, pool);
        }
    }

    /// Evicts a key if the policy allows it. Returns whether the key was evicted.
    pub(crate) fn evict_key(&mut self, policy: Policy, db: usize, key: &[u8]) -> bool {
        let Some((address, place, entry)) = self.locate(db, key) else { return false };
        if (policy.volatile && entry.expire_at == 0)
            || (self.staged.is_some() && self.is_staged(self.groups.slot(key)))
        {
            return false;
        }
        self.watches.mark(db, key, Change::Removed);
        let gone = self.writable(db).and_then(|(found, seen)| found.remove(seen, address, place));
        gone.map(|gone| self.freer.value(gone.object, self.freer.lazily.eviction)).is_some()
    }

    fn draw(&mut self, policy: Policy, samples: usize, at: At, pool: &mut Pool) {
        let tracking = self.tracking;
        let mut random = self.random.clone();
        let count = if policy.volatile { self.expiring_len(at.db) } else { self.len(at.db) };
        let Some(db) = self.db(at.db).filter(|_| count > 0) else { return };
        for _ in 0..samples {
            let Some(entry) =
                db.sample(&mut random, policy.volatile, self.staged.as_deref(), self.is_active())
            else {
                continue;
            };
            let evicts_only_strings = self.active().is_some_and(|active| !active.is_upgraded);
            if evicts_only_strings && !entry.value.resident_string().is_some_and(kv_crdt::is_evictable) {
                continue;
            }
            let idleness = match policy.by {
                By::Use => tracking.idleness(entry.access, at.now),
                By::Expiry => u64::MAX - entry.expire_at,
                By::Chance => 0,
            };
            pool.offer(idleness, at.db, entry.key);
        }
        self.random = random;
    }
}
