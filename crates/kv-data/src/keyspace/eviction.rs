//! Evicts keys when memory usage exceeds `maxmemory`. The [sweep](super::sweep) selects them.

use super::sweep::Victim;
use super::{Address, At, Change, Keyspace, Place, Pool, Tracking};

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

impl Keyspace {
    /// Evicts one of the worst keys under the policy, comparing `samples` keys for each eviction. Returns `None` if no key
    /// is evictable.
    #[doc(hidden)]
    pub fn evict_next(
        &mut self,
        policy: Policy,
        samples: usize,
        now: u64,
        pool: &mut Pool,
    ) -> Option<Victim> {
        let victim = self.next_victim((policy, None), samples, now, pool)?;
        self.evict_victim(policy, victim)
    }

    /// If `key` is missing, tries to evict a key whose space it can take when it is created.
    #[doc(hidden)]
    pub fn evict_neighbor(&mut self, policy: Policy, at: At, key: &[u8], pool: &mut Pool) -> Option<Victim> {
        let victim = self.victim_near(policy, at, key, pool)?;
        self.evict_victim(policy, victim)
    }

    fn evict_victim(&mut self, policy: Policy, victim: Victim) -> Option<Victim> {
        let address = self.db(victim.db)?.address(victim.slot, &victim.key);
        self.evict_at(policy, (victim.db, &victim.key), address, victim.place).then_some(victim)
    }

    /// Evicts a key if the policy allows it. Returns whether the key was evicted.
    pub(crate) fn evict_key(&mut self, policy: Policy, db: usize, key: &[u8]) -> bool {
        let Some((address, place, entry)) = self.locate(db, key) else { return false };
        let is_spared = (policy.volatile && entry.expire_at == 0) || self.is_staged(address.slot);
        !is_spared && self.evict_at(policy, (db, key), address, place)
    }

    /// An active-active site with an eviction policy also keeps tombstones for removed elements.
    #[doc(hidden)]
    pub fn set_has_eviction_policy(&mut self, has_policy: bool) {
        self.accesses.has_eviction_policy = has_policy;
    }

    pub(crate) fn has_eviction_policy(&self) -> bool {
        self.accesses.has_eviction_policy
    }

    fn evict_at(
        &mut self,
        policy: Policy,
        (db, key): (usize, &[u8]),
        address: Address,
        place: Place,
    ) -> bool {
        self.watches.mark(db, key, Change::Removed);
        let Some(gone) = self.writable(db).and_then(|(found, seen)| found.remove(seen, address, place))
        else {
            return false;
        };
        self.accesses.is_evicting = true;
        self.freer.value(gone.object, self.freer.lazily.eviction);
        if matches!(self.accesses.tracking, Tracking::Frequency { .. }) {
            if self.accesses.history.needs_size() {
                self.accesses.history.resize(self.evictable_len(policy), self.used_memory());
            }
            self.accesses.history.note_eviction(address.hash());
        }
        if let Some(mut estimator) = self.accesses.estimator.take_if(|it| it.samples(address.hash())) {
            estimator.note_eviction(
                (db, address.hash()),
                gone.expire_at,
                (self.total(), self.used_memory()),
                self.accesses.tracking,
            );
            self.accesses.estimator = Some(estimator);
        }
        true
    }
}
