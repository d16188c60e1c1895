//! Where the atoms of a key are stored.
//!
//! A value that clients see is not stored twice: its atom is *shared*, and has no bytes. That is the winner of each register without
//! increments, in the kind that the key shows.

use std::borrow::Cow;

use kv_crdt::{Atom, Content, Context, Dot, Kind, Malformed, Place, Reader, Register, Wire};

use crate::keyspace::value::Hash;
use crate::keyspace::{At, EntryRef, Expire, Keyspace, Layer, ValueRef};
use crate::rdb::dump::dump;

/// A key of a database.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name<'k> {
    pub db: usize,
    pub key: &'k [u8],
}

/// The atoms of a key that belong to no element, and a summary of the others.
#[derive(Debug, Default)]
pub(super) struct Header {
    pub whole: Register<'static>,
    pub expiry: Register<'static>,
    /// Has the dots of all elements.
    pub seen: Context,
    /// The number of live registers of a hash, a set and a sorted set.
    pub elements: [usize; 3],
    /// How many of them have increments.
    pub counters: usize,
}

/// The kind that a value has.
pub(super) const fn kind_of(value: ValueRef<'_>) -> Kind {
    match value {
        ValueRef::Hash(_) => Kind::Hash,
        ValueRef::Set(_) => Kind::Set,
        ValueRef::ZSet(_) => Kind::SortedSet,
        ValueRef::Str { .. } | ValueRef::List(_) | ValueRef::Stream(_) | ValueRef::Bloom(_) => Kind::Whole,
    }
}

/// Whether a value is of a type that does not merge.
pub(super) const fn is_dump(value: ValueRef<'_>) -> bool {
    matches!(kind_of(value), Kind::Whole) && !matches!(value, ValueRef::Str { .. })
}

/// The bytes that a value shows at a place.
pub(super) fn shown<'v>(value: ValueRef<'v>, place: &Place<'_>) -> Option<Cow<'v, [u8]>> {
    match (value, place.kind) {
        (ValueRef::Str { bytes, .. }, Kind::Whole) => Some(bytes.into()),
        (_, Kind::Whole) => is_dump(value).then(|| dump(value).into()),
        (ValueRef::Hash(hash), Kind::Hash) => Some(hash.get(&place.name)?.to_vec().into()),
        (ValueRef::Set(set), Kind::Set) => set.contains(&place.name).then(Cow::default),
        (ValueRef::ZSet(set), Kind::SortedSet) => {
            Some(set.score(&place.name)?.to_string().into_bytes().into())
        }
        _ => None,
    }
}

/// The atom of a register that is shared if the key shows its kind.
pub(super) fn shared(register: &Register<'_>) -> Option<Dot> {
    register.winner().filter(|_| !register.has_counts()).map(|atom| atom.dot)
}

/// Gives the value with this dot other bytes.
pub(super) fn fill<'a>(register: &mut Register<'a>, dot: Dot, bytes: impl FnOnce() -> Cow<'a, [u8]>) {
    let found = register.values().find(|atom| atom.dot == dot).map(|atom| &atom.content);
    if let Some(&Content::Value { is_dump, expire_at, .. }) = found {
        register.insert(Atom { dot, content: Content::Value { bytes: bytes(), is_dump, expire_at } });
    }
}

fn owned(register: Register<'_>) -> Register<'static> {
    register.into_atoms().map(Atom::into_owned).collect()
}

/// The name of a place in the hashes of the hidden layers.
fn field_of(place: &Place<'_>) -> Vec<u8> {
    [&[place.kind as u8], &*place.name].concat()
}

/// The place and the atoms in a field of a hidden hash.
pub(super) fn parse<'a>(field: &'a [u8], atoms: &'a [u8]) -> Option<(Place<'a>, Register<'a>)> {
    let (kind, name) = field.split_at_checked(1)?;
    Some((Place::new(Kind::decode(kind).ok()?, name), Register::decode(atoms).ok()?))
}

impl Header {
    pub(super) fn elements_of(&mut self, kind: Kind) -> Option<&mut usize> {
        self.elements.get_mut((kind as usize).checked_sub(1)?)
    }

    pub(super) fn is_live(&self, kind: Kind) -> bool {
        match (kind as usize).checked_sub(1) {
            None => self.whole.is_live(),
            Some(index) => self.elements.get(index).is_some_and(|count| *count > 0),
        }
    }

    /// The kinds that have atoms. The key shows the first.
    pub(super) fn kinds(&self) -> impl Iterator<Item = Kind> {
        Kind::VALUES.into_iter().filter(|kind| self.is_live(*kind))
    }

    pub(super) fn has_elements(&self) -> bool {
        self.elements != [0; 3]
    }

    /// The header of a key whose only atom is in its entry.
    #[inline]
    fn of_entry(entry: &EntryRef<'_>) -> Option<Self> {
        let (bytes, is_dump, expire_at) = (Cow::default(), is_dump(entry.value), entry.expire_at);
        let mut header = Self::default();
        header
            .whole
            .insert(Atom { dot: entry.dot()?, content: Content::Value { bytes, is_dump, expire_at } });
        Some(header)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let from = &mut Reader(bytes);
        let (whole, expiry, seen) = (owned(from.read()?), owned(from.read()?), from.read()?);
        let elements = [from.read()?, from.read()?, from.read()?];
        Ok(Self { whole, expiry, seen, elements, counters: from.read()? })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        Wire::write(&self.whole, &mut out);
        Wire::write(&self.expiry, &mut out);
        self.seen.write(&mut out);
        self.elements.iter().chain([&self.counters]).for_each(|count| count.write(&mut out));
        out
    }
}

impl Name<'_> {
    fn at(self, keyspace: &Keyspace, layer: Layer) -> At {
        At { db: keyspace.stored(layer, self.db), now: 0 }
    }

    /// The entry of the key in a layer, also if it has expired.
    #[inline]
    pub(super) fn entry(self, keyspace: &Keyspace, layer: Layer) -> Option<EntryRef<'_>> {
        keyspace.stored_entry(keyspace.stored(layer, self.db), self.key)
    }

    /// The hash of the key in a hidden layer.
    pub(super) fn hash(self, keyspace: &Keyspace, layer: Layer) -> Option<&Hash> {
        if let ValueRef::Hash(hash) = self.entry(keyspace, layer)?.value { Some(hash) } else { None }
    }

    /// The header without the records of removals, and whether it is stored in its layer.
    #[inline]
    pub(super) fn header(self, keyspace: &Keyspace) -> (Header, bool) {
        if let Some(header) = self.entry(keyspace, Layer::Keys).as_ref().and_then(Header::of_entry) {
            return (header, false);
        }
        let bytes = self.entry(keyspace, Layer::Headers).and_then(|entry| entry.value.string());
        (bytes.and_then(|bytes| Header::decode(bytes).ok()).unwrap_or_default(), bytes.is_some())
    }

    /// Stores a header that has no records of removals. `was_stored` is what [`Name::header`] said.
    #[inline]
    pub(super) fn store_header(self, keyspace: &mut Keyspace, header: &Header, was_stored: bool) {
        let only_whole = header.expiry.atoms().is_empty() && !header.has_elements();
        let single = shared(&header.whole).filter(|_| only_whole && header.whole.atoms().len() == 1);
        keyspace.set_dot(self.db, self.key, single);
        let at = self.at(keyspace, Layer::Headers);
        if single.is_none() && (!only_whole || header.whole.is_live()) {
            keyspace.aside(true, |keyspace| keyspace.set_str(at, self.key, &header.encode(), Expire::Never));
        } else if was_stored {
            self.remove(keyspace, Layer::Headers);
        }
    }

    /// Removes the key from a hidden layer.
    pub(super) fn remove(self, keyspace: &mut Keyspace, layer: Layer) {
        let at = self.at(keyspace, layer);
        keyspace.aside(true, |keyspace| keyspace.delete(at, self.key, true));
    }

    /// Adds the atoms that a hidden layer has for a place. Returns whether there were any.
    #[inline]
    pub(super) fn load(
        self,
        keyspace: &Keyspace,
        layer: Layer,
        place: &Place<'_>,
        to: &mut Register<'_>,
    ) -> bool {
        let Some(bytes) = self.hash(keyspace, layer).and_then(|hash| hash.get(&field_of(place))) else {
            return false;
        };
        Register::decode(&bytes)
            .into_iter()
            .flat_map(Register::into_atoms)
            .for_each(|atom| to.insert(atom.into_owned()));
        true
    }

    /// All atoms of a field or member.
    pub(super) fn element<'a>(self, keyspace: &Keyspace, place: &Place<'_>) -> Register<'a> {
        let mut register = Register::default();
        self.load(keyspace, Layer::Elements, place, &mut register);
        self.load(keyspace, Layer::Resets, place, &mut register);
        register
    }

    /// Replaces the atoms that a hidden layer has for a place.
    pub(super) fn store(
        self,
        keyspace: &mut Keyspace,
        layer: Layer,
        place: &Place<'_>,
        atoms: &Register<'_>,
    ) {
        let (at, field) = (self.at(keyspace, layer), field_of(place));
        let change = |hash: &mut Hash| match atoms.atoms() {
            [] => hash.remove(&field),
            _ => hash.set(&field, &atoms.encode()),
        };
        // These layers have only hashes.
        let _ = keyspace.aside(true, |keyspace| keyspace.upsert(at, self.key, change));
    }

    /// The places of a hidden layer whose atoms are `wanted`.
    pub(super) fn places(
        self,
        keyspace: &Keyspace,
        layer: Layer,
        wanted: impl Fn(Kind, &Register<'_>) -> bool,
    ) -> Vec<Place<'static>> {
        let fields = self.hash(keyspace, layer).into_iter().flat_map(Hash::iter);
        let found = fields.filter_map(|(field, atoms)| {
            let (place, register) = parse(&field, &atoms)?;
            wanted(place.kind, &register).then(|| Place::new(place.kind, place.name.into_owned()))
        });
        found.collect()
    }
}
