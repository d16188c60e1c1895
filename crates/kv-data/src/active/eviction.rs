//! Evicts keys from the local site only. See [`kv_crdt::Absent`] for the rules.

use kv_crdt::lifetime::{Record, rank, written};
use kv_crdt::{Atom, Cause, Change, Context, Delta, Place, Update, Wire, is_evictable};
use kv_types::slot::Slot;

use super::copy::removal;
use super::key::Key;
use super::stored::{Header, Name, is_primary_only};
use super::{Site, is_upgraded};
use crate::command::Ctx;
use crate::keyspace::{Active, Entry, Keyspace, Layer, Policy, Pool};

/// Eviction gives up after this many selected keys have turned out not to be evictable.
const MAX_ATTEMPTS: usize = 1024;

/// Returns the version vector that covers a slot's evicted writes, or `None` if nothing was evicted.
#[inline]
pub(super) fn evicted(keyspace: &Keyspace, slot: Slot) -> Option<&Context> {
    keyspace.active()?.evicted(slot)
}

/// Removes the metadata that remains after an evicted key's entry has been deleted.
pub(super) fn finish(keyspace: &mut Keyspace, slot: Slot, name: Name<'_>, header: &Header, atoms: &Context) {
    for layer in [Layer::Headers, Layer::Elements] {
        if name.entry(keyspace, layer).is_some() {
            name.remove(keyspace, layer);
        }
    }
    let Name { db, key } = name;
    if !is_upgraded(keyspace) {
        return keyspace.active_mut().add_absent(slot, |absent| absent.add_eviction(atoms, db, key));
    }
    let is_overwrite = |atom: &Atom<'_>| atom.is_value() && rank(atom) == atom.dot;
    let may_shorten_ttl = |atom: &Atom<'_>| written(atom) == atom.dot && header.lifetime().expiry() != 0;
    keyspace.active_mut().add_absent(slot, |absent| {
        absent.evicted.join(atoms);
        for atom in header.whole.atoms() {
            let cause = if is_overwrite(atom) { Cause::Replaced } else { Cause::Changed };
            absent.add_cause(cause, atom.dot, db, key);
        }
        header.seen.last_dots().iter().for_each(|dot| absent.add_cause(Cause::Changed, *dot, db, key));
        for (atom, _) in header.lifetime().ttl_writes().filter(|(atom, _)| may_shorten_ttl(atom)) {
            absent.add_cause(Cause::TtlChanged, atom.dot, db, key);
        }
    });
}

/// Whether a key may be evicted, regardless of the policy.
fn may_evict(keyspace: &Keyspace, name: Name<'_>, header: &Header) -> bool {
    if is_upgraded(keyspace) {
        // A chunked merge that is delivering the key would send the creation record again, but not the elements.
        let context = keyspace.active().and_then(|active| active.context(keyspace.groups().slot(name.key)));
        return header.lifetime().creations().all(|(dot, _)| context.is_some_and(|it| it.covers(dot)));
    }
    name.entry(keyspace, Layer::Keys).and_then(|entry| entry.value.string()).is_some_and(is_evictable)
        && header.whole.is_evictable()
        && !header.has_elements()
}

/// Drops the [tombstones](kv_crdt::Tombstone) older than the Unix time `before_ms`, then the oldest remaining
/// ones if they exceed `max_bytes`. Scans all tombstones whenever `before_ms` differs from the previous
/// call.
pub fn forget_tombstones(keyspace: &mut Keyspace, before_ms: u64, max_bytes: usize) {
    let active = keyspace.active_mut();
    active.expire_tombstones(before_ms);
    active.limit_tombstones(max_bytes);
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
        let (evicts_all_types, keeps_dumps) = (is_upgraded(keyspace), self.keeps_dumps());
        let allows = |entry: &Entry<'_>| match evicts_all_types {
            true => !entry.value.resident().is_some_and(is_primary_only),
            false => entry.value.resident_string().is_some_and(is_evictable),
        };
        let filter = (keeps_dumps || !evicts_all_types).then_some(&allows as &dyn Fn(&Entry<'_>) -> bool);
        for _ in 0..MAX_ATTEMPTS {
            let victim = keyspace.next_victim((policy, filter), samples, now, pool)?;
            if self.evict_key(keyspace, policy, victim.db, &victim.key) {
                return Some((victim.db, victim.key[..].into()));
            }
        }
        None
    }

    /// Whether lists and streams must stay. The primary's next write to an evicted one would replace it at all sites.
    fn keeps_dumps(&self) -> bool {
        self.has_lossless_peer && self.primary.is_none()
    }

    /// Evicts a key if its type and the policy allow it. Returns whether the key was evicted.
    pub fn evict_key(&mut self, keyspace: &mut Keyspace, policy: Policy, db: usize, key: &[u8]) -> bool {
        let name = Name { db, key };
        let header = name.header(keyspace).0;
        let is_needed = self.keeps_dumps()
            && header.whole.values().any(Atom::is_dump)
            && !name.is_last_writer_wins(keyspace);
        let is_evicted =
            !is_needed && may_evict(keyspace, name, &header) && keyspace.evict_key(policy, db, key);
        if is_evicted {
            self.note_eviction(keyspace, name, &header);
        }
        is_evicted
    }

    /// Evicts the part of a key that arrived after the rest was evicted. Returns whether that part was visible.
    ///
    /// TTL writes stay until they are [swept](Site::sweep_expiries): if this site has expired the key, they prove to
    /// the other sites that it did so without knowing of them.
    pub(super) fn evict_remainder(&mut self, ctx: &mut Ctx<'_>, name: Name<'_>) -> bool {
        let (header, slot) = (name.header(ctx.keyspace).0, ctx.keyspace.groups().slot(name.key));
        let was_visible = ctx.keyspace.evict_key(Policy::ANY, name.db, name.key);
        if !was_visible && header.kinds().next().is_some() {
            return false;
        }
        self.note_eviction(ctx.keyspace, name, &header);
        let ttls = header.lifetime().records().filter(|(_, record)| matches!(record, Record::Ttl { .. }));
        let change =
            Change { adds: ttls.map(|(atom, _)| atom.clone()).collect(), ..removal(Place::EXPIRY, []) };
        if !change.adds.is_empty() {
            let delta = Delta { changes: [change].into(), ..Delta::local(slot, name.db) };
            self.written.push(name.key, |out| delta.write_update(out));
            let mut key = Key::open(ctx.keyspace, name, slot, ctx.now);
            key.apply(ctx.keyspace, delta);
            key.close(ctx.keyspace);
        }
        was_visible
    }

    /// Evicts the atoms of a key whose entry has already been removed.
    pub(super) fn note_eviction(&mut self, keyspace: &mut Keyspace, name: Name<'_>, header: &Header) {
        let atoms = header.all_dots();
        let slot = keyspace.groups().slot(name.key);
        finish(keyspace, slot, name, header, &atoms);
        self.written.push(name.key, |out| Update::Eviction(slot, name.db, atoms).write(out));
    }
}
