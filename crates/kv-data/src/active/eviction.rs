//! Evicts strings from the local site only. See [`kv_crdt::Absent`] for the rules.

use kv_core::slot::Slot;
use kv_crdt::{Context, Update, Wire, is_evictable};

use super::Site;
use super::stored::{Header, Name};
use crate::keyspace::{Active, Keyspace, Layer, Policy, Pool};

/// Maximum number of sampling rounds before eviction gives up because too few keys are evictable.
const MOST_DRAWS: usize = 32;

/// Returns the version vector that covers a slot's evicted writes, or `None` if nothing was evicted.
#[inline]
pub(super) fn evicted(keyspace: &Keyspace, slot: Slot) -> Option<&Context> {
    keyspace.active()?.evicted(slot)
}

/// Removes the metadata that remains after an evicted key's entry has been deleted.
pub(super) fn finish(keyspace: &mut Keyspace, slot: Slot, name: Name<'_>, atoms: &Context) {
    if name.entry(keyspace, Layer::Headers).is_some() {
        name.remove(keyspace, Layer::Headers);
    }
    keyspace.active_mut().add_absent(slot, |absent| absent.add_eviction(atoms, name.db, name.key));
}

/// Drops the [tombstones](kv_crdt::Tombstone) older than the Unix time `before_ms`, then the oldest remaining
/// ones if they exceed `most_bytes`. Scans all tombstones whenever `before_ms` differs from the previous
/// call.
pub fn forget_tombstones(keyspace: &mut Keyspace, before_ms: u64, most_bytes: usize) {
    let active = keyspace.active_mut();
    active.expire_tombstones(before_ms);
    active.limit_tombstones(most_bytes);
}

/// Memory used by all tombstones, in bytes.
#[must_use]
pub fn tombstones_memory(keyspace: &Keyspace) -> usize {
    keyspace.active().map_or(0, Active::tombstones_memory)
}

/// If an update creates its key with a value that may have lost a conflict to an evicted value, returns the key's
/// database. The caller should then evict the key again, because the other sites would return the winning value.
#[must_use]
pub fn may_have_lost(keyspace: &Keyspace, key: &[u8], update: &[u8]) -> Option<usize> {
    let latest = evicted(keyspace, Update::slot(update)?)?.last_dots().iter().max()?;
    let Ok(Update::Delta(delta)) = Update::decode(update) else { return None };
    let name = Name { db: delta.db, key };
    (delta.whole_value()?.dot < *latest && name.entry(keyspace, Layer::Keys).is_none()).then_some(name.db)
}

impl Site {
    /// Like [`Keyspace::evict`], but also appends the update for the replicas to [`Site::written`].
    pub fn evict(
        &mut self,
        keyspace: &mut Keyspace,
        policy: Policy,
        samples: usize,
        now: u64,
        pool: &mut Pool,
    ) -> Option<(usize, Box<[u8]>)> {
        (0..MOST_DRAWS).find_map(|_| {
            keyspace.draw_all(policy, samples, now, pool);
            std::iter::from_fn(|| pool.pop()).find(|(db, key)| self.evict_key(keyspace, policy, *db, key))
        })
    }

    /// Evicts a key if its type and the policy allow it. Returns whether the key was evicted.
    pub fn evict_key(&mut self, keyspace: &mut Keyspace, policy: Policy, db: usize, key: &[u8]) -> bool {
        let name = Name { db, key };
        let (header, entry) = (name.header(keyspace).0, name.entry(keyspace, Layer::Keys));
        let is_evicted = entry.and_then(|entry| entry.value.string()).is_some_and(is_evictable)
            && header.whole.is_evictable()
            && !header.has_elements()
            && keyspace.evict_key(policy, db, key);
        if is_evicted {
            self.note_eviction(keyspace, name, &header);
        }
        is_evicted
    }

    /// Evicts the atoms of a key whose entry has already been removed.
    pub(super) fn note_eviction(&mut self, keyspace: &mut Keyspace, name: Name<'_>, header: &Header) {
        let atoms = header.whole.atoms().iter().chain(header.expiry.atoms()).map(|atom| atom.dot).collect();
        let slot = keyspace.groups().slot(name.key);
        finish(keyspace, slot, name, &atoms);
        self.written.push(name.key, |out| Update::Eviction(slot, name.db, atoms).write(out));
    }
}
