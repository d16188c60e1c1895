//! What the keyspace of an active-active site has besides its keys. [`crate::active`] gives it its meaning.
//!
//! The atoms of a key are stored under the key's name in hidden databases, so snapshots, compaction and the count of memory cover them.
//! A key with a single atom needs none of that: its dot is in its entry.

use std::collections::VecDeque;

use kv_core::slot::{SLOT_COUNT, Slot, SlotSet};
use kv_crdt::protocol::Conflict;
use kv_crdt::{Absent, Clock, Context, Dot, Origin, Tombstone, Wire};

use super::{Address, EntryRef, ExpiryMode, Keyspace, Place, address_of, prefetch};

/// The most bytes of tombstones, whatever the memory. A snapshot writes them in one step.
const MOST_TOMBSTONES: usize = 16 * 1024 * 1024;

/// From about so many tombstones the age of the oldest eighth is estimated.
const SAMPLES: usize = 256;

/// A set of databases. Each has as many as clients see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Layer {
    /// What clients see.
    #[default]
    Keys,
    /// A string for each key, with its atoms that belong to no element.
    Headers,
    /// A hash for each key, with the atoms of each element.
    Elements,
    /// A hash for each key, with the records of removed increments.
    Resets,
}

impl Layer {
    pub(crate) const ALL: [Self; 4] = [Self::Keys, Self::Headers, Self::Elements, Self::Resets];
}

/// What a snapshot has of the slots besides their keys: what each knows, and the ranges of those that have caught up.
pub(crate) type StoredSlots = (Vec<(Slot, (Context, Option<Absent>))>, Vec<(Slot, Slot)>);

/// What the short way of a write reads of an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StringEntry<'a> {
    pub(super) key: &'a [u8],
    pub(crate) bytes: &'a [u8],
    pub(crate) expire_at: u64,
    pub(crate) dot: Option<Dot>,
}

/// Where an entry was found. It may have moved since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position(Address, Place);

/// The state of an active-active keyspace. It is dropped with the data, so that no context and no origin outlives its atoms.
#[derive(Debug, Default)]
pub(crate) struct Active {
    /// By slot. Those at the end that are empty are left out.
    slots: Vec<Known>,
    /// What these take on the heap.
    memory: usize,
    /// How many tombstones they have, and the Unix time before which those were last forgotten.
    tombstones: usize,
    forgotten_ms: u64,
    /// See [`kv_crdt::Update::CaughtUp`].
    pub(crate) caught_up: SlotSet,
    pub(crate) clock: Clock,
    /// `None` until the first write.
    pub(crate) origin: Option<Origin>,
    /// The latest last.
    pub(crate) conflicts: VecDeque<Conflict>,
    pub(crate) conflicts_total: u64,
    /// The keys that the search for expired ones has found.
    pub(crate) due: Vec<(usize, Box<[u8]>)>,
}

/// What a slot knows besides its atoms.
#[derive(Clone, Debug, Default)]
struct Known {
    context: Context,
    /// `None` until it has any.
    absent: Option<Box<Absent>>,
}

impl Known {
    /// About the bytes that it takes on the heap.
    #[inline]
    fn memory(&self) -> usize {
        let dots = |context: &Context| size_of_val(context.last_dots());
        let absent = |it: &Absent| {
            size_of::<Absent>()
                + dots(&it.evicted)
                + dots(&it.forgotten)
                + it.tombstones.capacity() * size_of::<Tombstone>()
        };
        dots(&self.context) + self.absent.as_deref().map_or(0, absent)
    }

    fn tombstones(&self) -> &[Tombstone] {
        self.absent.as_deref().map_or(&[], |absent| &absent.tombstones)
    }
}

impl Active {
    /// Loads what a write to a slot needs into the processor's caches.
    pub(super) fn warm(&self, slot: Slot) {
        self.slots.get(usize::from(slot)).into_iter().for_each(prefetch::whole);
    }

    #[inline]
    pub(crate) fn context(&self, slot: Slot) -> Option<&Context> {
        Some(&self.slots.get(usize::from(slot))?.context)
    }

    #[inline]
    pub(crate) fn absent(&self, slot: Slot) -> Option<&Absent> {
        self.slots.get(usize::from(slot))?.absent.as_deref()
    }

    /// The context of what a slot has evicted, unless that is nothing.
    #[inline]
    pub(crate) fn evicted(&self, slot: Slot) -> Option<&Context> {
        Some(&self.absent(slot)?.evicted).filter(|evicted| !evicted.is_empty())
    }

    /// Appends the [`StoredSlots`] of those that were ever written, without a copy of all tombstones in between.
    pub(crate) fn write_slots(&self, out: &mut Vec<u8>) {
        let written = || (0..SLOT_COUNT).zip(&self.slots).filter(|(_, known)| !known.context.is_empty());
        out.reserve(self.memory);
        written().count().write(out);
        for (slot, known) in written() {
            (slot, (known.context.clone(), known.absent.as_deref().cloned())).write(out);
        }
        Vec::from_iter(self.caught_up.ranges().iter().map(|range| (range.first, range.last))).write(out);
    }

    pub(crate) fn set_caught_up(&mut self, first: Slot, last: Slot, are: bool) {
        for slot in first..=last {
            if are { self.caught_up.insert(slot) } else { self.caught_up.remove(slot) }
        }
    }

    #[inline]
    fn extend_to(&mut self, slot: Slot) {
        if self.slots.len() <= usize::from(slot) {
            self.slots.resize((usize::from(slot) + 1).next_power_of_two(), Known::default());
        }
    }

    fn change(&mut self, slot: Slot, change: impl FnOnce(&mut Known)) {
        self.extend_to(slot);
        if let Some(known) = self.slots.get_mut(usize::from(slot)) {
            self.memory -= known.memory();
            self.tombstones -= known.tombstones().len();
            change(known);
            self.tombstones += known.tombstones().len();
            self.memory += known.memory();
        }
    }

    /// Adds the last dot of a write. A [removal](kv_crdt::Delta::is_removal) names its database and key.
    #[inline]
    pub(crate) fn add_write(&mut self, slot: Slot, dot: Dot, removed: Option<(usize, &[u8])>) {
        self.clock.observe(dot.time);
        let is_own = self.origin == Some(dot.origin);
        self.extend_to(slot);
        if let Some(Known { context, .. }) = self.slots.get_mut(usize::from(slot)) {
            self.memory -= size_of_val(context.last_dots());
            if is_own {
                context.add_own(dot)
            } else {
                context.add(dot)
            }
            self.memory += size_of_val(context.last_dots());
        }
        if let Some((db, key)) = removed {
            self.add_absent(slot, |absent| absent.add_tombstone(dot, db, key));
        }
    }

    pub(crate) fn add_absent(&mut self, slot: Slot, add: impl FnOnce(&mut Absent)) {
        self.change(slot, |known| add(known.absent.get_or_insert_default()));
        self.limit_tombstones(MOST_TOMBSTONES);
    }

    pub(crate) fn set_absent(&mut self, slot: Slot, new: Absent) {
        self.change(slot, |known| known.absent = (new != Absent::default()).then(|| Box::new(new)));
        self.limit_tombstones(MOST_TOMBSTONES);
    }

    pub(crate) fn tombstones_memory(&self) -> usize {
        self.tombstones * size_of::<Tombstone>()
    }

    /// Forgets the tombstones from before a Unix time, unless that is the time of the last call.
    pub(crate) fn expire_tombstones(&mut self, before_ms: u64) {
        if std::mem::replace(&mut self.forgotten_ms, before_ms) != before_ms {
            self.forget(|dot| dot.unix_ms() < before_ms);
        }
    }

    /// If the tombstones take more than so many bytes, forgets the oldest of all slots, down to about 7/8 of that.
    pub(crate) fn limit_tombstones(&mut self, most_bytes: usize) {
        let most = most_bytes / size_of::<Tombstone>();
        while self.tombstones > most {
            let (all, step) =
                (self.slots.iter().flat_map(Known::tombstones), self.tombstones.div_ceil(SAMPLES));
            let mut samples: Vec<_> = all.step_by(step).map(|it| it.dot()).collect();
            samples.sort_unstable();
            let Some(&last) = samples.iter().rev().take((most - most / 8) / step + 1).next_back() else {
                return;
            };
            self.forget(|dot| dot <= last);
        }
    }

    fn forget(&mut self, is_old: impl Fn(Dot) -> bool) {
        for slot in (0..SLOT_COUNT).take(self.slots.len()) {
            self.change(slot, |known| known.absent.iter_mut().for_each(|absent| absent.forget(&is_old)));
        }
    }

    /// Replaces a context. A slot may come back from another shard without writes of this node, which then needs a new origin.
    pub(crate) fn set_context(&mut self, slot: Slot, new: Context) {
        let written = |origin| self.context(slot).map_or(0, |old| old.time_of(origin));
        self.origin = self.origin.filter(|origin| new.time_of(*origin) >= written(*origin));
        self.clock.observe(new.latest());
        self.change(slot, |known| known.context = new);
    }

    pub(super) fn memory(&self) -> usize {
        self.slots.len() * size_of::<Known>() + self.memory
    }
}

impl Keyspace {
    /// Whether this is the keyspace of an active-active site.
    #[inline(always)]
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Makes this the keyspace of an active-active site. It should be empty: no other site would get its keys.
    #[cold]
    pub fn activate(&mut self) {
        if self.active.is_none() {
            self.dbs.resize_with(self.databases * Layer::ALL.len(), || None);
            self.active = Some(Box::default());
        }
    }

    /// How many databases a snapshot has. Those after [`Keyspace::databases`] are hidden.
    #[must_use]
    pub fn stored_databases(&self) -> usize {
        self.dbs.len()
    }

    #[inline]
    pub(crate) fn active(&self) -> Option<&Active> {
        self.active.as_deref()
    }

    /// Activates the keyspace if need be: a replica learns of it from its stream.
    #[inline]
    pub(crate) fn active_mut(&mut self) -> &mut Active {
        if self.active.is_none() {
            self.activate();
        }
        self.active.get_or_insert_default()
    }

    /// The number under which a database is stored in a layer.
    #[inline]
    pub(crate) fn stored(&self, layer: Layer, db: usize) -> usize {
        layer as usize * self.databases + db
    }

    /// Bytes of a layer.
    pub(crate) fn layer_memory(&self, layer: Layer) -> usize {
        (0..self.databases).filter_map(|db| self.db(self.stored(layer, db))).map(|db| db.memory()).sum()
    }

    /// The entry of a key, also if it has expired.
    #[inline]
    pub(crate) fn stored_entry(&self, db: usize, key: &[u8]) -> Option<EntryRef<'_>> {
        self.db(db).filter(|db| db.len() > 0)?;
        self.locate(db, key).map(|(.., entry)| entry)
    }

    /// Gives the entry of a key a dot, or takes it away.
    pub(crate) fn set_dot(&mut self, db: usize, key: &[u8], dot: Option<Dot>) {
        if let Some((address, place, entry)) = self.locate(db, key)
            && entry.dot() != dot
            && let Some((db, seen)) = self.writable(db)
        {
            db.set_dot(seen, address, place, key, dot);
        }
    }

    /// Where the entry of a key is, also if it has expired.
    #[inline(always)]
    pub(crate) fn position(&self, db: usize, key: &[u8]) -> Option<Position> {
        let (noted, db) = (self.memo.recall(db, key), self.db(db)?);
        let address = address_of(noted, db, key);
        Some(Position(address, db.place(address, key)?.0))
    }

    /// The entry that is at a position now, if it is a string.
    #[inline(always)]
    pub(crate) fn string_at(&self, db: usize, Position(address, place): Position) -> Option<StringEntry<'_>> {
        self.db(db)?.slot(address.slot)?.pages().get(place.page)?.string_entry(place.index)
    }

    /// Gives the string of a key the dot that `make` returns for it and its slot. Returns false if there is none. One that is still at
    /// its `former` position needs no search.
    #[inline]
    pub(crate) fn stamp(
        &mut self,
        db: usize,
        key: &[u8],
        former: Option<Position>,
        make: impl FnOnce(&mut Active, Slot, StringEntry<'_>) -> Dot,
    ) -> bool {
        let Some(mut active) = self.active.take() else { return false };
        let found = if let Some(at) = former
            && let Some(entry) = self.string_at(db, at)
            && entry.key == key
        {
            Some((at, entry))
        } else {
            self.position(db, key).and_then(|at| Some((at, self.string_at(db, at)?)))
        };
        let found = found.map(|(at, entry)| (at, make(&mut active, at.0.slot, entry)));
        self.active = Some(active);
        if let Some((Position(address, place), dot)) = found
            && let Some((db, mut seen)) = self.writable(db)
            && !db.replace_dot(seen.again(), address.slot, place, dot)
        {
            db.set_dot(seen, address, place, key, Some(dot));
        }
        found.is_some()
    }

    /// Makes changes that count as no look-up, and for which expired keys exist. With `is_hidden` no watcher hears of them.
    pub(crate) fn aside<R>(&mut self, is_hidden: bool, change: impl FnOnce(&mut Self) -> R) -> R {
        let (lookups, touched) = (self.lookups, self.touched().len());
        let expiry = std::mem::replace(&mut self.expiry, ExpiryMode::Ignore);
        let result = change(self);
        (self.lookups, self.expiry) = (lookups, expiry);
        if is_hidden {
            self.watches.untouch(touched);
        }
        result
    }

    /// Whether the keys of a slot are arriving from another shard.
    pub(crate) fn is_arriving(&self, slot: Slot) -> bool {
        self.is_staged(slot)
    }
}
