//! Storage layout of a key's atoms. An *atom* is an immutable CRDT entry, and its unique ID is a *dot*.
//!
//! A client-visible value is not stored twice: its atom is *shared*, meaning that it holds no bytes of its own. In the
//! key's visible data type, the winning atom of every register without increments is shared.

use std::borrow::Cow;

use kv_crdt::chunk::Location;
use kv_crdt::lifetime::{Lifetime, rank};
use kv_crdt::{Atom, Content, Context, Dot, Kind, Malformed, Place, Reader, Register, Wire};

use crate::keyspace::{At, Expire, Keyspace, Layer, ResidentEntry};
use crate::rdb::payload::dump;
use crate::value::{Hash, ValueRef};

/// A key together with its database number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name<'k> {
    pub db: usize,
    pub key: &'k [u8],
}

/// The key-level atoms of a key, plus a summary of its element atoms.
#[derive(Debug, Default)]
pub(super) struct Header {
    pub whole: Register<'static>,
    pub expiry: Register<'static>,
    /// A version vector that covers the writes to all of the key's elements.
    pub seen: Context,
    /// The number of live hash, set and sorted set registers, in that order.
    pub elements: [usize; 3],
    /// The number of element registers that contain increments.
    pub counters: usize,
}

/// Returns the CRDT data type that represents a value.
pub(super) const fn kind_of(value: ValueRef<'_>) -> Kind {
    match value {
        ValueRef::Hash(_) => Kind::Hash,
        ValueRef::Set(_) => Kind::Set,
        ValueRef::ZSet(_) => Kind::SortedSet,
        ValueRef::Str { .. } | ValueRef::List(_) | ValueRef::Stream(_) | ValueRef::Module(_) => Kind::Whole,
    }
}

/// Whether only the primary site may write a value of this type.
pub(super) fn is_primary_only(value: ValueRef<'_>) -> bool {
    is_dump(value) && !crate::types::is_last_writer_wins(value)
}

/// Whether a value has a non-mergeable type, which sites exchange as a `DUMP` payload.
pub(super) const fn is_dump(value: ValueRef<'_>) -> bool {
    matches!(kind_of(value), Kind::Whole) && !matches!(value, ValueRef::Str { .. })
}

/// Returns the bytes of the part of `value` that `place` identifies.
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

/// Returns the ID of the atom that is stored without its bytes while the register is visible to clients.
pub(super) fn shared(register: &Register<'_>) -> Option<Dot> {
    register.winner().filter(|_| !register.has_counts()).map(|atom| atom.dot)
}

/// Replaces the bytes of the value atom identified by `dot`.
pub(super) fn fill<'a>(register: &mut Register<'a>, dot: Dot, bytes: impl FnOnce() -> Cow<'a, [u8]>) {
    let found = register.values().find(|atom| atom.dot == dot).map(|atom| &atom.content);
    if let Some(&Content::Value { is_dump, expire_at, .. }) = found {
        register.insert(Atom { dot, content: Content::Value { bytes: bytes(), is_dump, expire_at } });
    }
}

fn owned(register: Register<'_>) -> Register<'static> {
    register.into_atoms().map(Atom::into_owned).collect()
}

/// Encodes `place` as a hash field name for the hidden databases.
fn field_of(place: &Place<'_>) -> Vec<u8> {
    [&[place.kind as u8], &*place.name].concat()
}

/// Decodes a field of a hidden hash into a register's location within the key and the register's atoms.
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

    /// The data types for which the key has live data. Clients see only the first type.
    pub(super) fn kinds(&self) -> impl Iterator<Item = Kind> {
        Kind::VALUES.into_iter().filter(|kind| self.is_live(*kind))
    }

    pub(super) const fn lifetime(&self) -> Lifetime<'_, 'static, 'static> {
        Lifetime { whole: &self.whole, ttl: &self.expiry }
    }

    /// A version vector that covers all of the key's atoms except counter resets.
    pub(super) fn all_dots(&self) -> Context {
        let atoms =
            self.whole.atoms().iter().chain(self.expiry.atoms()).filter(|atom| atom.reset().is_none());
        atoms.map(|atom| atom.dot).chain(self.seen.last_dots().iter().copied()).collect()
    }

    pub(super) fn has_elements(&self) -> bool {
        self.elements != [0; 3]
    }

    /// Builds the header of a key whose only atom is stored inline in its entry.
    #[inline]
    fn of_entry(entry: &ResidentEntry<'_>) -> Option<Self> {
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

impl<'k> Name<'k> {
    /// Whether the visible value has a module type that every site may write.
    pub(super) fn is_last_writer_wins(self, keyspace: &Keyspace) -> bool {
        self.entry(keyspace, Layer::Keys).is_some_and(|entry| crate::types::is_last_writer_wins(entry.value))
    }

    pub(super) fn of(at: &'k Location) -> Self {
        Self { db: at.db, key: &at.key }
    }

    fn at(self, keyspace: &Keyspace, layer: Layer) -> At {
        At { db: keyspace.stored(layer, self.db), now: 0 }
    }

    /// Returns the key's entry in a layer, even if it has expired.
    #[inline]
    pub(super) fn entry(self, keyspace: &Keyspace, layer: Layer) -> Option<ResidentEntry<'_>> {
        keyspace.stored_entry(keyspace.stored(layer, self.db), self.key)
    }

    /// Returns the hash value stored under the key in a hidden layer.
    pub(super) fn hash(self, keyspace: &Keyspace, layer: Layer) -> Option<&Hash> {
        if let ValueRef::Hash(hash) = self.entry(keyspace, layer)?.value { Some(hash) } else { None }
    }

    /// Returns the header, excluding reset records, and whether it is stored in the header layer.
    #[inline]
    pub(super) fn header(self, keyspace: &Keyspace) -> (Header, bool) {
        if let Some(header) = self.entry(keyspace, Layer::Keys).as_ref().and_then(Header::of_entry) {
            return (header, false);
        }
        let bytes = self.entry(keyspace, Layer::Headers).and_then(|entry| entry.value.string());
        (bytes.and_then(|bytes| Header::decode(bytes).ok()).unwrap_or_default(), bytes.is_some())
    }

    /// Stores a header, which must not contain reset records. `was_stored` is the flag returned by
    /// [`Name::header`].
    #[inline]
    pub(super) fn store_header(self, keyspace: &mut Keyspace, header: &Header, was_stored: bool) {
        let only_whole = header.expiry.atoms().is_empty() && !header.has_elements();
        // An entry has no room for the rank of a rescued value, which decides conflicts and which TTL writes apply.
        let fits_entry = only_whole && matches!(header.whole.atoms(), [atom] if rank(atom) == atom.dot);
        let single = shared(&header.whole).filter(|_| fits_entry);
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

    /// Loads the register at `place` from a hidden layer into `to`. Returns whether any atoms were stored.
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

    /// All atoms at `place`. A shared atom has no bytes.
    pub(super) fn register(self, keyspace: &Keyspace, place: &Place<'_>) -> Register<'static> {
        let mut register = match place.kind {
            Kind::Whole => self.header(keyspace).0.whole,
            Kind::Expiry => return self.header(keyspace).0.expiry,
            _ => return self.element(keyspace, place),
        };
        self.load(keyspace, Layer::Resets, place, &mut register);
        register
    }

    /// The registers of the [`Location`] with this place.
    pub(super) fn registers(
        self,
        keyspace: &Keyspace,
        place: &Place<'static>,
    ) -> Vec<(Place<'static>, Register<'static>)> {
        let places = [place.clone()].into_iter().chain((place.kind == Kind::Whole).then_some(Place::EXPIRY));
        places.map(|place| (place.clone(), self.register(keyspace, &place))).collect()
    }

    /// The approximate size of the client-visible value, field or member at `place`.
    pub(super) fn visible_bytes(self, keyspace: &Keyspace, place: &Place<'_>) -> usize {
        let value = self.entry(keyspace, Layer::Keys).map(|entry| entry.value);
        place.name.len()
            + match value.filter(|value| kind_of(*value) == place.kind) {
                Some(ValueRef::Str { bytes, .. }) => bytes.len(),
                Some(ValueRef::Hash(hash)) => hash.get(&place.name).map_or(0, |bytes| bytes.len()),
                Some(value) if is_dump(value) => value.memory(),
                _ => 0,
            }
    }

    pub(super) fn any_element(self, keyspace: &Keyspace) -> Option<Location> {
        let (field, atoms) = self.hash(keyspace, Layer::Elements)?.iter().next()?;
        Some(Location::new(self.db, self.key, &parse(&field, &atoms)?.0))
    }

    /// Moves the key's value from a hidden layer to another layer without copying it.
    pub(super) fn relocate(self, keyspace: &mut Keyspace, from: Layer, to: Layer, expire: Expire, now: u64) {
        let (source, target) = (self.at(keyspace, from), At { now, ..self.at(keyspace, to) });
        if let Some((value, _)) = keyspace.aside(true, |keyspace| keyspace.take_value(source, self.key)) {
            keyspace.aside(to != Layer::Keys, |keyspace| keyspace.set_value(target, self.key, value, expire));
        }
    }

    /// Returns the next batch of the element places that satisfy `wanted`, and advances the scan cursor. Start
    /// with `Some(0)`. A place can be returned more than once.
    pub(super) fn next_places(
        self,
        keyspace: &Keyspace,
        cursor: &mut Option<u64>,
        wanted: impl Fn(Kind, &Register<'_>) -> bool,
    ) -> Option<Vec<Place<'static>>> {
        let (mut found, count) = (Vec::new(), super::copy::batch_size(keyspace, self, Layer::Elements));
        let next = self.hash(keyspace, Layer::Elements)?.scan((*cursor)?, count, |field, atoms| {
            let place = parse(field, atoms).filter(|(place, register)| wanted(place.kind, register));
            found.extend(place.map(|(place, _)| Place::new(place.kind, place.name.into_owned())));
        });
        *cursor = Some(next).filter(|next| *next != 0);
        Some(found)
    }

    /// Replaces the register at `place` in a hidden layer.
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
        // Cannot fail, because these layers contain only hashes.
        let _ = keyspace.aside(true, |keyspace| keyspace.upsert_value(at, self.key, change));
    }

    /// Returns the locations of the key's registers in a hidden layer that satisfy `wanted`.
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
