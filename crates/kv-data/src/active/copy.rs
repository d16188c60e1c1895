//! Copies a slot's CRDT state, either to a site that has missed updates or to the target of a slot migration.

use std::borrow::Cow;

use kv_crdt::chunk::pending_update;
use kv_crdt::{
    Absent, Atom, Change, Clear, Context, Delta, Dot, Missing, Place, Register, SlotCopy, Update, Wire,
};
use kv_types::slot::Slot;
use smallvec::{SmallVec, smallvec};

use super::join::{Join, Joined};
use super::stored::{Name, fill, kind_of, parse, shared, shown};
use super::{Updates, absent, context, pending, staging};
use crate::command::CommandError;
use crate::keyspace::{Keyspace, Layer, Policy};
use crate::transfer::CHUNK;

/// Maximum number of changes per update. Also the approximate number of elements visited per [`Walk`] step.
const MAX_CHANGES: usize = 256;

/// The number of a key's elements in a hidden layer that fill about one chunk.
pub(super) fn batch_size(keyspace: &Keyspace, name: Name<'_>, layer: Layer) -> usize {
    let entries = [Layer::Keys, layer].into_iter().filter_map(|layer| name.entry(keyspace, layer));
    let bytes: usize = entries.map(|entry| entry.value.memory()).sum();
    let average = bytes / name.hash(keyspace, layer).map_or(1, |hash| hash.len().max(1));
    (CHUNK / (1 + name.key.len() + average)).clamp(1, MAX_CHANGES)
}

/// A change that only removes atoms.
pub(super) fn removal(place: Place<'_>, dots: impl IntoIterator<Item = Dot>) -> Change<'_> {
    Change { place, removes: dots.into_iter().collect(), adds: SmallVec::new() }
}

/// Iterates incrementally over the atoms of a slot. An atom that exists for the whole iteration is always
/// visited, regardless of concurrent changes.
#[derive(Debug, Default)]
pub struct Walk {
    /// The stored database being scanned, and the scan cursor within it.
    stored: usize,
    cursor: u64,
    /// The stored database at which the walk stops (exclusive), or `None` to scan through the last database.
    end: Option<usize>,
    /// Keys found by the scan but not yet visited, and the cursor into the elements of the last key.
    found: Vec<(Layer, usize, Box<[u8]>)>,
    within: u64,
}

impl Walk {
    /// Calls `show` for the next batch of registers. Atoms that share their bytes with the client-visible value are
    /// passed without those bytes. Returns false when the walk is complete.
    pub(super) fn step(
        &mut self,
        keyspace: &Keyspace,
        slot: Slot,
        mut show: impl FnMut(Layer, Name<'_>, Place<'_>, Register<'_>),
    ) -> bool {
        let Some((layer, db, key)) = self.found.last() else { return self.scan(keyspace, slot) };
        let (layer, name) = (*layer, Name { db: *db, key });
        self.within = match layer {
            Layer::Keys => {
                show(layer, name, Place::WHOLE, name.header(keyspace).0.whole);
                0
            }
            Layer::Headers => {
                show(layer, name, Place::EXPIRY, name.header(keyspace).0.expiry);
                0
            }
            Layer::Elements | Layer::Resets => name.hash(keyspace, layer).map_or(0, |hash| {
                hash.scan(self.within, batch_size(keyspace, name, layer), |field, atoms| {
                    parse(field, atoms)
                        .into_iter()
                        .for_each(|(place, atoms)| show(layer, name, place, atoms));
                })
            }),
            Layer::Staged | Layer::Removed => 0,
        };
        if self.within == 0 {
            self.found.pop();
        }
        true
    }

    /// Creates a walk that visits only the databases of `layer`.
    pub(super) fn only(keyspace: &Keyspace, layer: Layer) -> Self {
        Self {
            stored: keyspace.stored(layer, 0),
            end: Some(keyspace.stored(layer, keyspace.databases())),
            ..Self::default()
        }
    }

    fn scan(&mut self, keyspace: &Keyspace, slot: Slot) -> bool {
        let end = self.end.unwrap_or(keyspace.stored_databases());
        let next = (self.stored..end).find(|db| keyspace.slot_len(*db, slot) > 0);
        let Some((stored, &layer)) =
            next.and_then(|db| Some((db, Layer::ALL.get(db / keyspace.databases())?)))
        else {
            self.stored = end;
            return false;
        };
        let (db, cursor) =
            (stored % keyspace.databases(), if stored == self.stored { self.cursor } else { 0 });
        self.cursor = keyspace
            .scan_slot_entries(stored, slot, cursor, |entry| self.found.push((layer, db, entry.key.into())));
        self.stored = stored + usize::from(self.cursor == 0);
        true
    }

    /// Appends updates that send the next batch of atoms to the migration target. Returns the number of new
    /// keys in the batch, or `None` when the walk is complete.
    ///
    /// The target must already have received [`Updates::push_slot`] and every update since.
    pub fn send(&mut self, keyspace: &Keyspace, slot: Slot, out: &mut Updates) -> Option<u64> {
        let (mut patch, mut keys) = (Patch::new(slot, out), 0);
        let goes_on = self.step(keyspace, slot, |layer, name, place, register| {
            keys += u64::from(layer == Layer::Keys);
            let adds = with_bytes(keyspace, name, &place, register).map(Atom::into_owned).collect();
            patch.add(name, &place, SmallVec::new(), adds);
        });
        patch.end();
        goes_on.then_some(keys)
    }
}

/// Returns the atoms of a register, including the bytes that are stored only in the client-visible value.
pub(super) fn with_bytes<'a>(
    keyspace: &'a Keyspace,
    name: Name<'_>,
    place: &Place<'_>,
    register: Register<'_>,
) -> impl Iterator<Item = Atom<'a>> + use<'a> {
    let mut register: Register<'a> =
        register.into_atoms().map(|atom| -> Atom<'a> { atom.into_owned() }).collect();
    let value = name.entry(keyspace, Layer::Keys).map(|entry| entry.value);
    if let Some((dot, value)) = shared(&register).zip(value.filter(|value| kind_of(*value) == place.kind)) {
        fill(&mut register, dot, || shown(value, place).unwrap_or_default());
    }
    register.into_atoms()
}

/// Batches changes that do not originate from a write into one update per key.
pub(super) struct Patch<'u> {
    key: Vec<u8>,
    delta: Delta<'static>,
    out: &'u mut Updates,
}

impl<'u> Patch<'u> {
    pub(super) fn new(slot: Slot, out: &'u mut Updates) -> Self {
        Self { key: Vec::new(), delta: Delta::local(slot, 0), out }
    }

    fn begin(&mut self, name: Name<'_>) {
        if (self.delta.db, &*self.key) != (name.db, name.key) || self.delta.changes.len() >= MAX_CHANGES {
            self.end();
            self.delta.db = name.db;
            name.key.clone_into(&mut self.key);
        }
    }

    pub(super) fn add(
        &mut self,
        name: Name<'_>,
        place: &Place<'_>,
        removes: SmallVec<[Dot; 1]>,
        adds: SmallVec<[Atom<'static>; 1]>,
    ) {
        if !removes.is_empty() || !adds.is_empty() {
            self.begin(name);
            self.delta.changes.push(Change {
                place: Place::new(place.kind, place.name.to_vec()),
                removes,
                adds,
            });
        }
    }

    pub(super) fn end(&mut self) {
        if self.delta.clear.is_some() || !self.delta.changes.is_empty() {
            self.out.push(&self.key, |out| self.delta.write_update(out));
            self.delta.clear = None;
            self.delta.changes.clear();
        }
    }
}

/// Returns the state of a slot for a site whose version vector is `base`, or `None` if that site is up to date.
#[must_use]
pub fn copy(keyspace: &Keyspace, slot: Slot, base: Context) -> Option<SlotCopy<'_>> {
    let context = Some(context(keyspace, slot)).filter(|own| !base.covers_all(own))?;
    let (mut walk, mut live, mut missing) = (Walk::default(), Vec::new(), Vec::new());
    let mut show = |_, name: Name<'_>, place: Place<'_>, register: Register<'_>| {
        live.extend(register.atoms().iter().map(|atom| atom.dot));
        if register.atoms().iter().any(|atom| !base.covers(atom.dot)) {
            let atoms = with_bytes(keyspace, name, &place, register).filter(|atom| !base.covers(atom.dot));
            missing.extend(atoms.map(|atom| {
                let place = Place::new(place.kind, place.name.to_vec());
                Missing { db: name.db, key: Cow::Owned(name.key.to_vec()), place, atom }
            }));
        }
    };
    while walk.step(keyspace, slot, &mut show) {}
    live.sort_unstable();
    let absent = absent(keyspace, slot, &base);
    Some(SlotCopy { slot, base, context, absent, live, missing })
}

/// The approximate size of the result of [`copy`], in bytes.
#[must_use]
pub fn copy_size(keyspace: &Keyspace, slot: Slot, base: &Context) -> usize {
    let (mut walk, mut bytes) = (Walk::default(), 0);
    let mut show = |_, name: Name<'_>, place: Place<'_>, register: Register<'_>| {
        bytes += register.atoms().len() * Dot::BYTES;
        if register.atoms().iter().any(|atom| !base.covers(atom.dot)) {
            bytes += size_of::<Missing<'_>>() + name.key.len() + name.visible_bytes(keyspace, &place);
        }
    };
    while walk.step(keyspace, slot, &mut show) {}
    bytes
}

/// Returns the updates that merge a slot copy. They must be [applied](super::apply) atomically. The result is
/// empty if the copy does not [fit](SlotCopy::fits).
///
/// # Errors
/// If the copy comes from a site with different key groups or more databases, or contains an undecodable
/// value.
pub fn merge(keyspace: &Keyspace, copy: &SlotCopy<'_>) -> Result<Updates, CommandError> {
    merge_at(keyspace, copy, Some(Policy::ANY))
}

/// Like [`merge`], at a site with this eviction policy.
pub(super) fn merge_at(
    keyspace: &Keyspace,
    copy: &SlotCopy<'_>,
    policy: Option<Policy>,
) -> Result<Updates, CommandError> {
    let (mut own, mut out) = (context(keyspace, copy.slot), Updates::default());
    if !copy.fits(&own) || own.covers_all(&copy.context) {
        return Ok(out);
    }
    let (mut walk, mut join) = (Walk::default(), Join::new(keyspace, copy, &own, policy));
    while walk.step(keyspace, copy.slot, |_, name, place, register| join.visit(name, &place, &register)) {}
    let Joined { changes, learnt, mut unshared } = join.finish(&[])?;
    // The tombstones go first, because they decide which of the arriving keys are hidden.
    if learnt != Absent::default() {
        out.push(b"", |out| Update::MoreAbsent(copy.slot, learnt).write(out));
    }
    let mut patch = Patch::new(copy.slot, &mut out);
    for ((db, key, place), change) in changes {
        patch.add(Name { db, key: &key }, &place, change.removes, change.adds);
    }
    patch.end();
    own.join(&copy.context);
    if !unshared.is_empty() {
        unshared.join(&pending(keyspace, copy.slot));
        out.push(b"", |out| out.extend(pending_update(copy.slot, &unshared)));
    }
    out.push(b"", |out| Update::Context(copy.slot, own).write(out));
    Ok(out)
}

/// Whether a merge would add more bytes than it removes.
#[must_use]
pub fn grows_by_merge(keyspace: &Keyspace, copy: &SlotCopy<'_>) -> bool {
    let size = |key: &[u8], place: &Place<'_>, atom: &Atom<'_>| {
        key.len() + place.name.len() + Dot::BYTES + atom.bytes().len()
    };
    let own = context(keyspace, copy.slot);
    let (mut walk, mut join, mut removed) = (Walk::default(), Join::new(keyspace, copy, &own, None), 0);
    let mut show = |_, name: Name<'_>, place: Place<'_>, register: Register<'_>| {
        let mut goes = |atom: &Atom<'_>| join.removes(name, place.kind, atom);
        if register.atoms().iter().any(&mut goes) {
            let atoms = with_bytes(keyspace, name, &place, register).filter(goes);
            removed += atoms.map(|atom| size(name.key, &place, &atom)).sum::<usize>();
        }
    };
    while walk.step(keyspace, copy.slot, &mut show) {}
    copy.adds(&own).map(|it| size(&it.key, &it.place, &it.atom)).sum::<usize>() > removed
}

/// Returns updates that remove a batch of keys from a slot that this shard does not own. They do not affect
/// other sites. The result is empty once all remaining keys can be deleted the ordinary way.
#[must_use]
pub fn purge(keyspace: &Keyspace, slot: Slot) -> Updates {
    const KEYS: usize = 64;
    let mut out = Updates::default();
    staging::discard(keyspace, slot, &mut out);
    let mut patch = Patch::new(slot, &mut out);
    for db in 0..keyspace.databases() {
        let keys = |layer| keyspace.iter_slot(keyspace.stored(layer, db), slot).take(KEYS);
        for name in keys(Layer::Headers).map(|entry| Name { db, key: entry.key }) {
            let seen = name.header(keyspace).0.all_dots();
            patch.begin(name);
            patch.delta.clear = Some(Clear { seen, spared: None });
        }
        for name in keys(Layer::Resets).map(|entry| Name { db, key: entry.key }) {
            for (field, atoms) in
                name.hash(keyspace, Layer::Resets).into_iter().flat_map(|hash| hash.iter()).take(MAX_CHANGES)
            {
                if let Some((place, resets)) = parse(&field, &atoms) {
                    patch.add(
                        name,
                        &place,
                        resets.atoms().iter().map(|atom| atom.dot).collect(),
                        smallvec![],
                    );
                }
            }
        }
    }
    patch.end();
    out
}
