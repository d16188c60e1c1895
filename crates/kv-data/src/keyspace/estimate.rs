//! Estimates the hits that a cache would have with less or more memory.
//!
//! With more memory, a miss would be a hit if few keys had been evicted since its key was. The estimator therefore keeps
//! a sample of the evicted keys in order, chosen by their hash. With half the memory, a hit would be a miss if its key is
//! among those that the policy would evict to get there.
//!
//! Source: Waldspurger et al., "Efficient MRC construction with SHARDS", FAST 2015 (sampling by hash).

use std::collections::VecDeque;

use super::eviction::{By, Policy};
use super::sweep::Cutoff;
use super::{Address, At, Keyspace, Place, Pool, Tracking, address_of};

/// The sample is sized so that it has at most this many keys for each `maxmemory` of evicted keys.
const SAMPLED: usize = 1024;

/// At most one in 2 to this power of the keys is sampled, because each sampled miss searches the sample.
const LEAST_BITS: u32 = 2;

/// A larger LFU cache does better than one that also keeps its most recently evicted keys. This factor is fitted to
/// public web, database and block storage traces.
const LFU_ADVANTAGE: f64 = 1.3;

/// How the number of hits would differ with another `maxmemory`. Counts only [reads](Keyspace::set_reading).
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HitEstimates {
    pub lost_at_half: u64,
    pub gained_at_double: u64,
    pub gained_at_quadruple: u64,
}

#[derive(Debug)]
struct Evicted {
    db: usize,
    hash: u64,
    expire_at: u64,
}

#[derive(Debug)]
pub(super) struct Estimator {
    policy: Policy,
    maxmemory: usize,
    /// The sampled keys, most recently evicted first.
    evicted: VecDeque<Evicted>,
    /// One in 2 to this power of the keys is sampled.
    bits: u32,
    /// The number of sampled keys that another `maxmemory` would hold.
    depth: f64,
    /// The keys that would not fit in half the memory.
    half_cutoff: Option<Cutoff>,
    sweep: Pool,
}

fn is_sampled(hash: u64, bits: u32) -> bool {
    (hash >> 8).trailing_zeros() >= bits
}

impl Estimator {
    /// Removes a key from the sample. Returns the number of unexpired keys that were evicted after it, unless the key
    /// is missing or has expired.
    fn take(&mut self, hash: u64, now: u64) -> Option<usize> {
        let is_alive = |key: &Evicted| key.expire_at == 0 || now <= key.expire_at;
        let position = self.evicted.iter().position(|key| key.hash == hash)?;
        self.evicted.remove(position).filter(is_alive)?;
        Some(self.evicted.iter().take(position).filter(|key| is_alive(key)).count())
    }

    #[inline]
    pub(super) fn samples(&self, hash: u64) -> bool {
        is_sampled(hash, self.bits)
    }

    /// Removes a database's keys from the sample, because a flush would have removed them from a larger cache too.
    pub(super) fn forget_evicted(&mut self, db: usize) {
        self.evicted.retain(|key| key.db != db);
    }

    /// Records the eviction of a [sampled](Self::samples) key from a keyspace with this many `keys` and `bytes`.
    pub(super) fn note_eviction(
        &mut self,
        (db, hash): (usize, u64),
        expire_at: u64,
        (keys, bytes): (usize, usize),
        tracking: Tracking,
    ) {
        let advantage = if matches!(tracking, Tracking::Frequency { .. }) { LFU_ADVANTAGE } else { 1.0 };
        let fitting = advantage * keys as f64 * self.maxmemory as f64 / bytes.max(1) as f64;
        let bits = (fitting as usize).div_ceil(SAMPLED).next_power_of_two().ilog2().max(LEAST_BITS);
        if bits > self.bits {
            self.evicted.retain(|key| is_sampled(key.hash, bits));
            self.bits = bits;
        } else if bits + 1 < self.bits {
            // A denser sample would lack most of the earlier keys.
            self.evicted.clear();
            self.bits = bits;
        }
        self.depth = fitting / (1_u64 << self.bits) as f64;
        self.take(hash, 0);
        self.evicted.push_front(Evicted { db, hash, expire_at });
        self.evicted.truncate((3.0 * self.depth) as usize);
    }
}

impl Keyspace {
    /// Starts estimating hits for a cache with this policy and `maxmemory`, or stops.
    #[doc(hidden)]
    pub fn estimate_hits(&mut self, cache: Option<(Policy, usize)>) {
        if self.accesses.estimator.as_ref().map(|it| (it.policy, it.maxmemory)) != cache {
            self.accesses.estimator = cache.map(|(policy, maxmemory)| {
                let (evicted, sweep) = Default::default();
                let (bits, half_cutoff) = (LEAST_BITS, None);
                Box::new(Estimator { policy, maxmemory, evicted, bits, depth: 0.0, half_cutoff, sweep })
            });
        }
    }

    /// The estimates since the last [reset](Self::reset_hit_estimates), or `None` if hits are not being estimated.
    #[doc(hidden)]
    #[must_use]
    pub fn hit_estimates(&self) -> Option<HitEstimates> {
        self.accesses.estimator.as_ref().map(|_| self.accesses.estimates)
    }

    #[doc(hidden)]
    pub fn reset_hit_estimates(&mut self) {
        self.accesses.estimates = HitEstimates::default();
    }

    /// Must be called periodically with the memory that counts towards `maxmemory`.
    #[doc(hidden)]
    pub fn review_hit_estimates(&mut self, counted: usize, now: u64) {
        let Some(mut estimator) = self.accesses.estimator.take() else { return };
        let (policy, excess) = (estimator.policy, counted.saturating_sub(estimator.maxmemory / 2));
        let evictable =
            self.used_memory() as f64 * self.evictable_len(policy) as f64 / self.total().max(1) as f64;
        let cutoff = (excess > 0 && policy.by == By::Use)
            .then(|| self.cutoff_for(excess as f64 / evictable.max(1.0), policy, now, &mut estimator.sweep));
        estimator.half_cutoff = cutoff.flatten();
        self.accesses.estimator = Some(estimator);
    }

    /// Records a lookup by a read command, before the key's access metadata is updated.
    #[inline(never)]
    pub(super) fn estimate_lookup(&mut self, at: At, key: &[u8], found: Option<(Address, Place)>) {
        match found {
            Some((address, place)) => {
                let is_lost = self.is_lost_at_half(at, address, place).unwrap_or(false);
                self.accesses.estimates.lost_at_half += u64::from(is_lost);
            }
            None => self.estimate_miss(at, key),
        }
    }

    fn is_lost_at_half(&mut self, at: At, address: Address, place: Place) -> Option<bool> {
        let estimator = self.accesses.estimator.as_deref()?;
        let cutoff = estimator.half_cutoff?;
        let meta = self.db(at.db)?.page(address.slot, place)?.meta(place.index)?;
        let score = self.score(estimator.policy, meta, at.now)?;
        Some(score > cutoff.score || (score == cutoff.score && self.random.f64() < cutoff.share_of_ties))
    }

    fn estimate_miss(&mut self, at: At, key: &[u8]) {
        if let Some(hash) = self.hash_of(at.db, key)
            && let Some(estimator) = self.accesses.estimator.as_mut().filter(|it| it.samples(hash))
            && let Some(later) = estimator.take(hash, at.now)
        {
            let weight = 1 << estimator.bits;
            self.accesses.estimates.gained_at_double +=
                if (later as f64) < estimator.depth { weight } else { 0 };
            self.accesses.estimates.gained_at_quadruple += weight;
        }
    }

    /// Records the deletion of a key, which a larger cache would have deleted too.
    #[inline(never)]
    pub(super) fn estimate_deletion(&mut self, db: usize, key: &[u8]) {
        if let Some(hash) = self.hash_of(db, key)
            && let Some(estimator) = self.accesses.estimator.as_mut().filter(|it| it.samples(hash))
        {
            estimator.take(hash, 0);
        }
    }

    fn hash_of(&self, db: usize, key: &[u8]) -> Option<u64> {
        Some(address_of(self.memo.recall(db, key), self.db(db)?, key).hash())
    }
}
