//! Evicts strings from this site alone. [`kv_crdt::Absent`] has the rules.

use kv_core::slot::Slot;
use kv_crdt::{Context, Update, Wire, is_evictable};

use super::Site;
use super::stored::{Header, Name};
use crate::keyspace::{Active, Keyspace, Layer, Policy, Pool};

/// How often keys are drawn before a site gives up, since it has too few that it may evict.
const MOST_DRAWS: usize = 32;

/// The context of what a slot has evicted, unless that is nothing.
#[inline]
pub(super) fn evicted(keyspace: &Keyspace, slot: Slot) -> Option<&Context> {
    keyspace.active()?.evicted(slot)
}

/// Removes what is left of an evicted key besides its entry.
pub(super) fn finish(keyspace: &mut Keyspace, slot: Slot, name: Name<'_>, atoms: &Context) {
    if name.entry(keyspace, Layer::Headers).is_some() {
        name.remove(keyspace, Layer::Headers);
    }
    keyspace.active_mut().add_absent(slot, |absent| absent.add_eviction(atoms, name.db, name.key));
}

/// Forgets the [tombstones](kv_crdt::Tombstone) from before a Unix time, and the oldest of the others if they take more than so many bytes.
/// With another time than before, it visits all of them.
pub fn forget_tombstones(keyspace: &mut Keyspace, before_ms: u64, most_bytes: usize) {
    let active = keyspace.active_mut();
    active.expire_tombstones(before_ms);
    active.limit_tombstones(most_bytes);
}

/// The bytes of all tombstones.
#[must_use]
pub fn tombstones_memory(keyspace: &Keyspace) -> usize {
    keyspace.active().map_or(0, Active::tombstones_memory)
}

/// The database in which an update creates its key with a value that may have lost against an evicted one. The key is then best evicted
/// again, since the other sites would show the winner.
#[must_use]
pub fn may_have_lost(keyspace: &Keyspace, key: &[u8], update: &[u8]) -> Option<usize> {
    let latest = evicted(keyspace, Update::slot(update)?)?.last_dots().iter().max()?;
    let Ok(Update::Delta(delta)) = Update::decode(update) else { return None };
    let name = Name { db: delta.db, key };
    (delta.whole_value()?.dot < *latest && name.entry(keyspace, Layer::Keys).is_none()).then_some(name.db)
}

impl Site {
    /// Like [`Keyspace::evict`]. It adds the update for the replicas to [`Site::written`].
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

    /// Evicts a key if its type and the policy allow it, and returns whether it has.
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

    /// Evicts the atoms of a key that has no entry any more.
    pub(super) fn note_eviction(&mut self, keyspace: &mut Keyspace, name: Name<'_>, header: &Header) {
        let atoms = header.whole.atoms().iter().chain(header.expiry.atoms()).map(|atom| atom.dot).collect();
        let slot = keyspace.groups().slot(name.key);
        finish(keyspace, slot, name, &atoms);
        self.written.push(name.key, |out| Update::Eviction(slot, name.db, atoms).write(out));
    }
}
