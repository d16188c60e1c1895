//! Changes one key's CRDT entries (atoms) and keeps the client-visible value in sync with them.

use std::borrow::Cow;

use kv_crdt::lifetime::rank;
use kv_crdt::note::Note;
use kv_crdt::protocol::Conflict;
use kv_crdt::{Atom, Cause, Change, Clear, Content, Delta, Dot, Kind, Place, Register, Shown};
use kv_types::slot::Slot;

use super::MAX_CONFLICTS;
use super::copy::{removal, with_bytes};
use super::eviction::evicted;
use super::remainder;
use super::stored::{Header, Name, fill, parse, shared, shown};
use crate::command::Ctx;
use crate::keyspace::{At, Expire, Keyspace, Layer};
use crate::rdb::payload::restore;
use crate::value::{Hash, Set, ZSet};

/// Key and element names in a conflict record are truncated to this many bytes.
const SHOWN_NAME: usize = 256;

/// Maximum number of bytes that a clear copies in order to rebuild a collection.
const MAX_REBUILT: usize = 4 << 20;

/// A key whose atoms are being changed. [`Key::close`] stores the pending changes.
#[derive(Debug)]
pub(super) struct Key<'k> {
    pub name: Name<'k>,
    pub slot: Slot,
    now: u64,
    /// The key-level CRDT state. Unlike the stored header, this copy includes the records of counter resets.
    pub header: Header,
    was_stored: bool,
    had_resets: bool,
    /// Whether the key existed and was not a hidden [remainder].
    pub was_visible: bool,
    notes_conflicts: bool,
    /// The data type that clients see for this key.
    pub kind: Option<Kind>,
    /// The ID of the key-level atom whose bytes are stored only in the client-visible value.
    pub shared: Option<Dot>,
    /// The ID of the added atom whose value is in [`Layer::Staged`].
    pub staged: Option<Dot>,
    /// Whether a command has already updated the visible value, so that only the atoms need to change.
    pub is_done: bool,
    /// The note for the updates that are emitted for this key.
    pub note: Option<Note>,
    /// The previous value, if the command was an increment.
    pub before: Option<Vec<u8>>,
    /// `Some` if the whole-value register has changed. Holds the dot of the last value added to it, if any.
    whole_change: Option<Option<Dot>>,
    /// How the value has changed. Used for keyspace events.
    pub has_gained: bool,
    pub has_lost: bool,
    pub has_new_expiry: bool,
}

impl<'k> Key<'k> {
    #[inline]
    pub(super) fn open(keyspace: &Keyspace, name: Name<'k>, slot: Slot, now: u64) -> Self {
        let (mut header, was_stored) = name.header(keyspace);
        let had_resets = name.load(keyspace, Layer::Resets, &Place::WHOLE, &mut header.whole);
        let (kind, shared) = (header.kinds().next(), shared(&header.whole));
        Self {
            name,
            slot,
            now,
            was_visible: kind.is_some() && !remainder::is_hidden(keyspace, name, &header),
            header,
            was_stored,
            had_resets,
            notes_conflicts: true,
            kind,
            shared,
            staged: None,
            is_done: false,
            note: None,
            before: None,
            whole_change: None,
            has_gained: false,
            has_lost: false,
            has_new_expiry: false,
        }
    }

    /// Opens a key whose visible value already is, or is about to be, what the emitted updates describe.
    pub(super) fn for_upkeep(ctx: &Ctx<'_>, name: Name<'k>) -> Self {
        Self {
            is_done: true,
            ..Self::open(ctx.keyspace, name, ctx.keyspace.groups().slot(name.key), ctx.now)
        }
    }

    /// Whether the key was opened as a hidden [remainder], and still is one.
    #[inline]
    pub(super) fn is_hidden(&self, keyspace: &Keyspace) -> bool {
        !self.was_visible && remainder::is_hidden(keyspace, self.name, &self.header)
    }

    /// Applies a delta to the key's CRDT state, and records the write in the slot's version vector.
    pub(super) fn apply(&mut self, keyspace: &mut Keyspace, delta: Delta<'_>) {
        let (before, cause, note) = (self.kind, tombstone(&delta), delta.note());
        if cause == Some(Cause::Expired) {
            self.note_outdated(keyspace);
        }
        let changes_elements = delta.changes.iter().any(is_element);
        let is_shrinking = keyspace.has_eviction_policy() && shrinks(&delta);
        let clashes = self.header.kinds().count().max(1);
        if let Some(clear) = &delta.clear {
            self.clear(keyspace, clear);
        }
        for change in delta.changes {
            if self.kind.is_none_or(|kind| !self.header.is_live(kind)) {
                let adds = change.adds.iter().any(|atom| atom.reset().is_none());
                let coming = Some(change.place.kind).filter(|kind| adds && *kind != Kind::Expiry);
                let next = self.header.kinds().next().or(coming);
                self.show(keyspace, next);
            }
            match change.place.kind {
                Kind::Whole => self.change_whole(change),
                Kind::Expiry => change_owned(&mut self.header.expiry, change),
                _ => self.change_element(keyspace, change),
            }
        }
        let kind = self.header.kinds().next();
        self.show(keyspace, kind);
        if self.header.kinds().count() > clashes {
            self.note_conflict(keyspace, None, true, kind != before);
        }
        if let Some(span) = &delta.span {
            if changes_elements && super::is_upgraded(keyspace) {
                // If the key is evicted, other sites must learn that removed elements are out of date too.
                self.header.seen.add(span.last);
            }
            let (active, Name { db, key }) = (keyspace.active_mut(), self.name);
            active.add_write(self.slot, span.last);
            if let Some(cause) = cause {
                active.add_absent(self.slot, |absent| {
                    absent.add_cause(cause, span.last, db, key);
                    if let Some(Note::Emptied(since) | Note::EmptiedAfterEviction(since)) = note {
                        absent.add_age(span.last, since);
                    }
                });
            } else if is_shrinking && active.is_upgraded {
                active.add_absent(self.slot, |absent| absent.add_shrinking(span.last, db, key));
            }
        }
    }

    /// Records the writes that determined an expired key's value and expiry time. A site that has missed them could
    /// otherwise keep or rescue an older value.
    fn note_outdated(&self, keyspace: &mut Keyspace) {
        let (has_evicted, Name { db, key }) = (evicted(keyspace, self.slot).is_some(), self.name);
        let value = self.header.whole.winner().filter(|atom| rank(atom) == atom.dot);
        let ttls = self.header.lifetime().ttl_writes().map(|(atom, _)| atom);
        keyspace.active_mut().add_absent(self.slot, |absent| {
            value.into_iter().for_each(|atom| absent.add_cause(Cause::Changed, atom.dot, db, key));
            for atom in ttls.chain(value).filter(|_| has_evicted) {
                absent.add_cause(Cause::Outdated, atom.dot, db, key);
            }
        });
    }

    fn change_whole(&mut self, mut change: Change<'_>) {
        let added = last_value(&change);
        self.whole_change = Some(added);
        if self.is_done && added.is_some() {
            self.shared = added;
            for atom in &mut change.adds {
                if let Content::Value { bytes, .. } = &mut atom.content {
                    *bytes = Cow::default();
                }
            }
        }
        change_owned(&mut self.header.whole, change);
    }

    fn clear(&mut self, keyspace: &mut Keyspace, clear: &Clear) {
        let atoms = self.header.whole.atoms().len();
        self.header.whole.retain(|atom| !clear.removes(Kind::Whole, atom));
        self.header.expiry.retain(|atom| !clear.removes(Kind::Expiry, atom));
        if self.header.whole.atoms().len() < atoms {
            self.whole_change = Some(None);
        }
        if !self.header.has_elements() {
            return;
        }
        if clear.spared.is_none_or(|kind| matches!(kind, Kind::Whole | Kind::Expiry))
            && clear.seen.covers_all(&self.header.seen)
        {
            return self.remove_elements(keyspace);
        }
        if let Some(survivors) = self.few_survivors(keyspace, clear) {
            let (kind, conflicts) = (self.kind, std::mem::replace(&mut self.notes_conflicts, false));
            self.remove_elements(keyspace);
            self.show(keyspace, kind);
            survivors.into_iter().for_each(|change| self.change_element(keyspace, change));
            (self.notes_conflicts, self.has_gained) = (conflicts, false);
            return;
        }
        let is_hit =
            |kind, register: &Register<'_>| register.atoms().iter().any(|atom| clear.removes(kind, atom));
        let mut cursor = Some(0);
        while let Some(places) = self.name.next_places(keyspace, &mut cursor, is_hit) {
            for place in places {
                let (kind, atoms) = (place.kind, self.name.element(keyspace, &place).into_atoms());
                let removed = atoms.filter(|atom| clear.removes(kind, atom)).map(|atom| atom.dot);
                self.change_element(keyspace, removal(place, removed));
            }
        }
    }

    fn remove_elements(&mut self, keyspace: &mut Keyspace) {
        (self.header.elements, self.header.counters) = Default::default();
        self.header.seen = Default::default();
        self.name.remove(keyspace, Layer::Elements);
        let kind = self.header.kinds().next();
        self.show(keyspace, kind);
    }

    /// If a clear leaves only a small part of a collection, returns the changes that add that part. Rebuilding the
    /// collection is then much faster than removing the other elements one by one.
    fn few_survivors(&self, keyspace: &Keyspace, clear: &Clear) -> Option<Vec<Change<'static>>> {
        let is_simple = !self.is_done && self.kind != Some(Kind::Whole) && self.header.kinds().eq(self.kind);
        let max = is_simple.then(|| self.header.elements.iter().sum::<usize>() / 4)?;
        let (mut survivors, mut bytes) = (Vec::new(), 0);
        for (field, atoms) in self.name.hash(keyspace, Layer::Elements)?.iter() {
            let (place, register) = parse(&field, &atoms)?;
            let survives = |atom: &Atom<'_>| !clear.removes(place.kind, atom);
            if register.atoms().iter().any(survives) {
                let mut change = removal(Place::new(place.kind, place.name.to_vec()), []);
                let atoms = with_bytes(keyspace, self.name, &place, register);
                change.adds.extend(atoms.filter(survives).map(Atom::into_owned));
                bytes += size_of::<Change<'_>>() + field.len();
                bytes += change.adds.iter().map(|atom| atom.bytes().len()).sum::<usize>();
                survivors.push(change);
            }
            if survivors.len() > max || bytes > MAX_REBUILT {
                return None;
            }
        }
        Some(survivors)
    }

    fn change_element(&mut self, keyspace: &mut Keyspace, change: Change<'_>) {
        let (place, is_shown) = (&change.place, self.kind == Some(change.place.kind));
        let mut register = self.name.element(keyspace, place);
        let (was_live, had_counts) = (register.is_live(), register.has_counts());
        let had_resets = register.atoms().iter().any(|atom| atom.reset().is_some());
        let old = shared(&register).filter(|_| is_shown);
        register.apply(&change);
        for atom in change.adds.iter().filter(|atom| atom.reset().is_none()) {
            self.header.seen.add(atom.dot);
        }
        let counters = &mut self.header.counters;
        *counters = (*counters + usize::from(register.has_counts())).saturating_sub(had_counts.into());
        if let Some(count) = self.header.elements_of(place.kind) {
            *count = (*count + usize::from(register.is_live())).saturating_sub(was_live.into());
        }
        if is_shown {
            self.follow(keyspace, place, &mut register, old, last_value(&change));
        }
        self.store_resets(keyspace, place, &mut register, had_resets);
        self.name.store(keyspace, Layer::Elements, place, &register);
    }

    /// Moves the records of counter resets from the register to the hidden database that stores them.
    fn store_resets(
        &self,
        keyspace: &mut Keyspace,
        place: &Place<'_>,
        register: &mut Register<'_>,
        had: bool,
    ) {
        if had || register.atoms().iter().any(|atom| atom.reset().is_some()) {
            let resets = register.atoms().iter().filter(|atom| atom.reset().is_some()).cloned().collect();
            self.name.store(keyspace, Layer::Resets, place, &resets);
            register.retain(|atom| atom.reset().is_none());
        }
    }

    /// Updates the visible value after a register has changed. `old` is the register's previous shared atom,
    /// and `added` is the newly added value.
    fn follow(
        &mut self,
        keyspace: &mut Keyspace,
        place: &Place<'_>,
        register: &mut Register<'_>,
        old: Option<Dot>,
        added: Option<Dot>,
    ) {
        let (new, has_rivals) = (shared(register), register.values().nth(1).is_some());
        if has_rivals {
            keyspace.active_mut().rivals += 1;
        }
        if let Some(old) = old.filter(|old| new != Some(*old) || has_rivals) {
            fill(register, old, || self.bytes_at(keyspace, place).into());
        }
        if let Some(added) = register.values().find(|atom| has_rivals && Some(atom.dot) == added)
            && register.values().any(|atom| atom.bytes() != added.bytes())
        {
            let is_of_types = register.values().any(|atom| atom.is_dump() != added.is_dump());
            let has_won = register.winner().is_some_and(|winner| winner.dot == added.dot);
            let element = (place.kind != Kind::Whole).then_some(&*place.name);
            self.note_conflict(keyspace, element, is_of_types, has_won);
        }
        if !self.is_done && (new.is_none() || new != old) {
            self.put(keyspace, place, register);
        }
        if let Some(new) = new.filter(|new| Some(*new) != old || has_rivals) {
            fill(register, new, Cow::default);
        }
    }

    /// Returns the client-visible bytes of the value, field or member that `place` identifies.
    fn bytes_at(&mut self, keyspace: &Keyspace, place: &Place<'_>) -> Vec<u8> {
        let now = || Some(shown(self.name.entry(keyspace, Layer::Keys)?.value, place)?.into_owned());
        self.before.take().or_else(now).unwrap_or_default()
    }

    /// Writes the client-visible value, field or member that `place` identifies.
    fn put(&mut self, keyspace: &mut Keyspace, place: &Place<'_>, register: &Register<'_>) {
        let (value, expire) =
            (register.shown(), Expire::time(kv_crdt::expiry(register, &self.header.expiry)));
        let (at, key, name) = (At { db: self.name.db, now: self.now }, self.name.key, &*place.name);
        if matches!(&value, Some(Shown::Atom(atom)) if Some(atom.dot) == self.staged) {
            self.has_gained = true;
            return self.name.relocate(keyspace, Layer::Staged, Layer::Keys, expire, self.now);
        }
        let is_dump = matches!(&value, Some(Shown::Atom(atom)) if atom.is_dump());
        let bytes = value.as_ref().map(Shown::bytes);
        let score = |bytes| str::from_utf8(bytes).ok()?.parse().ok().filter(|score: &f64| !score.is_nan());
        // The key cannot hold a value of another type, because `show` has removed it. Payloads from other
        // sites were validated on arrival.
        let has_changed = keyspace.aside(false, |keyspace| match (place.kind, bytes) {
            (Kind::Hash, Some(bytes)) => {
                keyspace.upsert_value(at, key, |hash: &mut Hash| hash.set(name, bytes)).is_ok()
            }
            (Kind::Hash, None) => {
                keyspace.modify_value(at, key, |hash: &mut Hash| hash.remove(name)) == Ok(Some(true))
            }
            (Kind::Set, Some(_)) => {
                keyspace.upsert_value(at, key, |set: &mut Set| set.insert(name)) == Ok(true)
            }
            (Kind::Set, None) => {
                keyspace.modify_value(at, key, |set: &mut Set| set.remove(name)) == Ok(Some(true))
            }
            (Kind::SortedSet, Some(bytes)) => keyspace
                .upsert_value(at, key, |set: &mut ZSet| set.set(name, score(bytes).unwrap_or(0.0)))
                .is_ok(),
            (Kind::SortedSet, None) => {
                keyspace.modify_value(at, key, |set: &mut ZSet| set.remove(name).is_some()) == Ok(Some(true))
            }
            (_, Some(bytes)) if is_dump => {
                restore(bytes).map(|restored| keyspace.set_value(at, key, restored.value, expire)).is_ok()
            }
            (_, Some(bytes)) => {
                keyspace.set_str(at, key, bytes, expire);
                true
            }
            (_, None) => false,
        });
        *if bytes.is_some() { &mut self.has_gained } else { &mut self.has_lost } |= has_changed;
    }

    /// Changes which data type is visible to clients. A whole value is written later, by [`Key::close`].
    fn show(&mut self, keyspace: &mut Keyspace, kind: Option<Kind>) {
        let Some(old) = Some(std::mem::replace(&mut self.kind, kind)).filter(|old| *old != kind) else {
            return;
        };
        for (place, mut register) in self.elements(keyspace, old) {
            if let Some(dot) = shared(&register) {
                fill(&mut register, dot, || self.bytes_at(keyspace, &place).into());
            }
            register.retain(|atom| atom.reset().is_none());
            self.name.store(keyspace, Layer::Elements, &place, &register);
        }
        if old.is_some() && !self.is_done {
            let at = At { db: self.name.db, now: self.now };
            keyspace.aside(false, |keyspace| keyspace.delete(at, self.name.key, true));
            self.has_lost = true;
        }
        for (place, mut register) in self.elements(keyspace, kind) {
            self.follow(keyspace, &place, &mut register, None, None);
            register.retain(|atom| atom.reset().is_none());
            self.name.store(keyspace, Layer::Elements, &place, &register);
        }
    }

    /// Returns the live element registers of the given data type.
    fn elements(&self, keyspace: &Keyspace, kind: Option<Kind>) -> Vec<(Place<'static>, Register<'static>)> {
        let Some(kind) = kind.filter(|kind| *kind != Kind::Whole && self.header.is_live(*kind)) else {
            return Vec::new();
        };
        let places = self.name.places(keyspace, Layer::Elements, |of, _| of == kind).into_iter();
        places
            .map(|place| (self.name.element(keyspace, &place), place))
            .map(|(atoms, place)| (place, atoms))
            .collect()
    }

    pub(super) fn note_conflict(
        &self,
        keyspace: &mut Keyspace,
        element: Option<&[u8]>,
        is_of_types: bool,
        lost_here: bool,
    ) {
        if !self.notes_conflicts || keyspace.is_arriving(self.slot) {
            return;
        }
        let text = |name: &[u8]| name.get(..SHOWN_NAME).unwrap_or(name).escape_ascii().to_string();
        let (time_ms, Name { db, key }, active) = (self.now, self.name, keyspace.active_mut());
        if active.conflicts.len() == MAX_CONFLICTS {
            active.conflicts.pop_front();
        }
        let (key, element) = (text(key), element.map(text));
        active.conflicts.push_back(Conflict { time_ms, db, key, element, is_of_types, lost_here });
        active.conflicts_total += 1;
    }

    /// Writes the whole value, the TTL and the header.
    pub(super) fn close(&mut self, keyspace: &mut Keyspace) {
        let (at, key) = (At { db: self.name.db, now: self.now }, self.name.key);
        let expire_at =
            remainder::entry_expiry(keyspace, (self.slot, self.name), &self.header, self.was_visible);
        if let Some(added) = self.whole_change {
            let mut whole = std::mem::take(&mut self.header.whole);
            self.follow(keyspace, &Place::WHOLE, &mut whole, self.shared, added);
            self.header.whole = whole;
        }
        if !self.is_done
            && self.name.entry(keyspace, Layer::Keys).is_some_and(|entry| entry.expire_at != expire_at)
        {
            keyspace.aside(false, |keyspace| keyspace.set_expire(at, key, expire_at));
            self.has_new_expiry = true;
        }
        let mut whole = std::mem::take(&mut self.header.whole);
        self.store_resets(keyspace, &Place::WHOLE, &mut whole, self.had_resets);
        self.header.whole = whole;
        if !self.header.has_elements() {
            self.header.seen = Default::default();
        }
        self.name.store_header(keyspace, &self.header, self.was_stored);
    }
}

/// The tombstone that a write leaves, if any.
pub(super) fn tombstone(delta: &Delta<'_>) -> Option<Cause> {
    let adds_record =
        |change: &Change<'_>| change.place.kind == Kind::Expiry && change.adds.iter().any(Atom::is_value);
    match delta.note() {
        Some(Note::Expired(_)) => Some(Cause::Expired),
        Some(Note::Emptied(_)) => Some(Cause::Emptied),
        Some(Note::EmptiedAfterEviction(_)) => Some(Cause::Changed),
        Some(Note::Cleanup) => None,
        _ => (delta.is_removal() && !delta.changes.iter().any(adds_record)).then_some(Cause::Deleted),
    }
}

fn is_element(change: &Change<'_>) -> bool {
    !matches!(change.place.kind, Kind::Whole | Kind::Expiry)
}

/// Whether a write removes elements without replacing them. The losers of a conflict do not count, because every site
/// removes those itself.
fn shrinks(delta: &Delta<'_>) -> bool {
    if delta.note() == Some(Note::Cleanup) {
        return delta.clear.is_some();
    }
    let mut elements = delta.changes.iter().filter(|change| is_element(change));
    elements.any(|change| !change.removes.is_empty() && change.adds.iter().all(|atom| atom.reset().is_some()))
}

fn last_value(change: &Change<'_>) -> Option<Dot> {
    change.adds.iter().rfind(|atom| atom.is_value()).map(|atom| atom.dot)
}

#[inline]
fn change_owned(register: &mut Register<'static>, change: Change<'_>) {
    register.retain(|atom| !change.removes.contains(&atom.dot));
    change.adds.into_iter().map(Atom::into_owned).for_each(|atom| register.insert(atom));
}
