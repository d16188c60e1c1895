//! Hashes.

mod loader;

use either::Either::{Left, Right};
use smallvec::SmallVec;

pub use self::loader::HashLoader;
use super::chunked::Chunked;
use super::compaction::{Mover, Progress, Within};
use super::element::Encoded;
use super::fields::Fields;
use super::large::Large;
use super::limits::Limits;
use super::packed::Packed;
use super::timed::Timed;
use super::traversal::{Element, Reader, Tap};
use super::{Seed, Shape, Text, WALK_FROM};

/// The bytes that a hash is estimated to take in addition to its block or table.
const OVERHEAD: usize = 16;

/// The shape of an [oversized](Timed::is_oversized) block. Older versions load such a disk record as a table.
const OVERSIZED: Shape = Shape::Table(Seed(0));

/// A map from fields to values. Fields may have a TTL. The methods of this type include expired fields,
/// whereas [`Unexpired`](super::Unexpired) hides them.
#[derive(Clone, Debug)]
pub struct Hash(Form);

/// A hash only moves to a later form. In particular, a table stays a table, because scan cursors depend on its seed.
#[derive(Clone, Debug)]
enum Form {
    Packed(Packed),
    Timed(Timed),
    Table(Box<Large<Fields>>),
}

impl Default for Hash {
    fn default() -> Self {
        Self(Form::Packed(Packed::default()))
    }
}

impl Hash {
    /// Creates an empty hash with the given encoding.
    pub(super) fn shaped(shape: Shape) -> Self {
        Self(match shape {
            Shape::Usual => Form::Packed(Packed::default()),
            Shape::Grown | OVERSIZED => Form::Timed(Timed::new(std::iter::empty(), shape == OVERSIZED)),
            Shape::Table(seed) => Form::Table(Box::new(Large::Whole(Fields::seeded(seed)))),
        })
    }

    pub(super) fn shape(&self) -> Shape {
        match &self.0 {
            Form::Timed(timed) if timed.is_oversized => OVERSIZED,
            Form::Timed(_) => Shape::Grown,
            _ => self.fields().map_or(Shape::Usual, |fields| Shape::Table(fields.seed())),
        }
    }

    pub(super) fn from_chunks(chunked: Chunked) -> Self {
        Self(Form::Table(Box::new(Large::Chunked(Box::new(chunked)))))
    }

    #[inline]
    pub(crate) fn chunked(&self) -> Option<&Chunked> {
        if let Form::Table(large) = &self.0 { large.chunked() } else { None }
    }

    pub(super) fn chunked_mut(&mut self) -> Option<&mut Chunked> {
        if let Form::Table(large) = &mut self.0 { large.chunked_mut() } else { None }
    }

    /// The block, if the hash uses a small encoding.
    #[inline]
    pub(super) fn block(&self) -> Option<&[u8]> {
        match &self.0 {
            Form::Packed(packed) => Some(packed.block()),
            Form::Timed(timed) => Some(timed.block()),
            Form::Table(_) => None,
        }
    }

    /// The table, if the hash uses the large encoding and is not chunked.
    #[inline]
    pub(super) fn fields(&self) -> Option<&Fields> {
        if let Form::Table(fields) = &self.0 { fields.whole() } else { None }
    }

    /// Number of fields.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.len(),
            Form::Timed(timed) => timed.len(),
            Form::Table(fields) => fields.len(),
        }
    }

    /// Whether the hash has no fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of a field.
    #[must_use]
    pub fn get(&self, field: &[u8]) -> Option<Text<'_>> {
        match &self.0 {
            Form::Packed(packed) => packed.find_pair(&Encoded::text(field)).map(|pair| pair.second.text()),
            Form::Timed(timed) => timed.find(field).map(|entry| entry.value()),
            Form::Table(fields) => fields.get(field).map(Text::Bytes),
        }
    }

    /// Sets a field and clears its TTL. Returns whether the field is new.
    pub fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.set_within(Limits::current(), field, value)
    }

    pub(super) fn set_within(&mut self, limits: Limits, field: &[u8], value: &[u8]) -> bool {
        self.set_expiring_within(limits, field, value, 0)
    }

    /// Sets a field and its expiry time in Unix milliseconds (0 for no TTL). Returns whether the field is
    /// new.
    pub fn set_expiring(&mut self, field: &[u8], value: &[u8], expire_at: u64) -> bool {
        self.set_expiring_within(Limits::current(), field, value, expire_at)
    }

    #[inline]
    pub(super) fn set_expiring_within(
        &mut self,
        limits: Limits,
        field: &[u8],
        value: &[u8],
        expire_at: u64,
    ) -> bool {
        if expire_at != 0 || limits.is_long_in_hash(field, value) {
            self.make_timed();
        }
        match &mut self.0 {
            Form::Packed(packed) => {
                let key = Encoded::text(field);
                if let Some(range) = packed.find_pair(&key).map(|pair| pair.range()) {
                    packed.replace_second(range, &Encoded::text(value));
                    return false;
                }
                if packed.len() < limits.hash_entries {
                    packed.push_pair(&key, &Encoded::text(value));
                    return true;
                }
            }
            Form::Timed(timed) => {
                if let Some(is_new) = timed.set(limits, field, value, expire_at) {
                    self.grow_if_too_large();
                    return is_new;
                }
            }
            Form::Table(_) => {}
        }
        self.table().is_some_and(|fields| fields.set_expiring(field, value, expire_at))
    }

    /// Like [`Hash::set_expiring`] for a long field or value, which is not copied unless the hash is tiered.
    #[doc(hidden)]
    pub fn set_long(&mut self, field: Vec<u8>, value: Vec<u8>, expire_at: u64) {
        if let Some(fields) = self.table() {
            fields.set_long(field, value, expire_at);
        }
    }

    /// Sets the expiry time of an existing field, where 0 removes the TTL.
    pub fn set_expiry(&mut self, field: &[u8], expire_at: u64) {
        if let Form::Table(fields) = &mut self.0 {
            return fields.set_expiry(field, expire_at);
        }
        let changed = self.get_expiring(field).filter(|(_, time)| *time != expire_at);
        let Some(value) = changed.map(|(value, _)| SmallVec::<[u8; 64]>::from_slice(&value)) else { return };
        self.make_timed();
        if let Form::Timed(timed) = &mut self.0 {
            timed.insert(field, &value, expire_at);
        }
        self.grow_if_too_large();
    }

    /// Returns a field's value and expiry time (0 if it has no TTL).
    #[must_use]
    pub fn get_expiring(&self, field: &[u8]) -> Option<(Text<'_>, u64)> {
        match &self.0 {
            Form::Packed(_) => self.get(field).map(|value| (value, 0)),
            Form::Timed(timed) => timed.find(field).map(|entry| (entry.value(), entry.expire_at())),
            Form::Table(fields) => fields.get_expiring(field).map(|(value, time)| (Text::Bytes(value), time)),
        }
    }

    /// Returns a field's expiry time (0 if it has no TTL), without pinning its value in memory.
    #[doc(hidden)]
    pub fn expiry(&self, field: &[u8]) -> Option<u64> {
        match self.chunked() {
            Some(chunked) => chunked.mark(field),
            None => self.get_expiring(field).map(|(_, time)| time),
        }
    }

    /// Iterates over the fields with their values and expiry times (0 for no TTL), in no particular order.
    pub fn entries(&self) -> impl Iterator<Item = (Text<'_>, Text<'_>, u64)> {
        match &self.0 {
            Form::Packed(packed) => {
                Left(packed.pairs().map(|(field, value)| (field.text(), value.text(), 0)))
            }
            Form::Timed(timed) => Right(Left(
                timed.entries().map(|entry| (Text::Bytes(entry.field()), entry.value(), entry.expire_at())),
            )),
            Form::Table(fields) => Right(Right(
                fields.entries().map(|(field, value, time)| (Text::Bytes(field), Text::Bytes(value), time)),
            )),
        }
    }

    /// The earliest field expiry time, or 0 if no field has a TTL.
    #[inline]
    #[must_use]
    pub fn first_expiry(&self) -> u64 {
        match &self.0 {
            Form::Packed(_) => 0,
            Form::Timed(timed) => timed.first_expiry(),
            Form::Table(fields) => fields.first_expiry(),
        }
    }

    /// Iterates over the fields with a TTL as (expiry time, field) pairs, earliest first.
    pub fn expiring(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let fields = match &self.0 {
            Form::Packed(_) => None,
            Form::Timed(timed) => {
                let all = timed.entries().map(|entry| (entry.expire_at(), entry.field()));
                Some(Left(all.take_while(|(time, _)| *time != 0)))
            }
            Form::Table(fields) => Some(Right(fields.expiring())),
        };
        fields.into_iter().flatten()
    }

    /// Iterates over the fields that have expired by `now`, earliest first.
    pub fn expired(&self, now: u64) -> impl Iterator<Item = &[u8]> {
        let due = (1..now).contains(&self.first_expiry()).then(|| self.expiring()).into_iter().flatten();
        due.take_while(move |(time, _)| *time < now).map(|(_, field)| field)
    }

    /// Converts the hash to an encoding that can store expiry times and long elements, if necessary.
    #[inline]
    fn make_timed(&mut self) {
        if matches!(self.0, Form::Packed(_)) {
            self.0 = Form::Timed(Timed::new(self.entries(), false));
        }
    }

    fn grow_if_too_large(&mut self) {
        if matches!(&self.0, Form::Timed(timed) if timed.is_too_large()) {
            self.grow();
        }
    }

    /// Converts the hash to a table before `count` fields are set, if they are more than a small encoding can hold. Each
    /// would otherwise need a linear search.
    #[inline]
    #[doc(hidden)]
    pub fn prepare_for_fields(&mut self, count: usize) {
        if count > 1 && count > Limits::current().hash_entries {
            self.table();
        }
    }

    /// Converts the hash to a table, if necessary.
    #[inline]
    fn table(&mut self) -> Option<&mut Large<Fields>> {
        if !matches!(self.0, Form::Table(_)) {
            self.grow();
        }
        if let Form::Table(fields) = &mut self.0 { Some(fields) } else { None }
    }

    fn grow(&mut self) {
        let mut fields = Box::<Large<Fields>>::default();
        for (field, value, expire_at) in self.entries() {
            fields.set_expiring(&field, &value, expire_at);
        }
        self.0 = Form::Table(fields);
    }

    /// Removes a field. Returns whether it existed.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        match &mut self.0 {
            Form::Packed(packed) => {
                let range = packed.find_pair(&Encoded::text(field)).map(|pair| pair.range());
                range.map(|range| packed.remove_pair(range)).is_some()
            }
            Form::Timed(timed) => timed.remove(field),
            Form::Table(fields) => fields.remove(field),
        }
    }

    /// The fields and their values in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Text<'_>, Text<'_>)> {
        match &self.0 {
            Form::Packed(packed) => Left(packed.pairs().map(|(field, value)| (field.text(), value.text()))),
            Form::Timed(timed) => {
                Right(Left(timed.entries().map(|entry| (Text::Bytes(entry.field()), entry.value()))))
            }
            Form::Table(fields) => Right(Right(fields.iter().map(texts))),
        }
    }

    /// Returns the field at `index`. Any change to the hash may change the indices.
    #[must_use]
    pub fn nth(&self, index: usize) -> Option<(Text<'_>, Text<'_>)> {
        match &self.0 {
            Form::Packed(_) | Form::Timed(_) => self.iter().nth(index),
            Form::Table(fields) => fields.nth(index).map(texts),
        }
    }

    /// Returns the fields at `positions`, which must be in range and may contain duplicates.
    #[must_use]
    pub fn pick(&self, positions: &[usize]) -> Vec<(Text<'_>, Text<'_>)> {
        let is_small = !matches!(self.0, Form::Table(_));
        if is_small || (positions.len() > self.len() / WALK_FROM && self.chunked().is_none()) {
            let all: Vec<_> = self.iter().collect();
            return positions.iter().filter_map(|index| all.get(*index).copied()).collect();
        }
        positions.iter().filter_map(|index| self.nth(*index)).collect()
    }

    /// Visits about `count` fields. Returns the next cursor, or 0 at the end.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&[u8], &[u8])) -> u64 {
        match &self.0 {
            Form::Packed(_) | Form::Timed(_) => {
                self.iter().for_each(|(field, value)| visit(&field, &value));
                0
            }
            Form::Table(fields) => fields.scan(cursor, count, visit),
        }
    }

    pub(super) fn encoding(&self) -> &'static str {
        match &self.0 {
            Form::Packed(_) => "listpack",
            Form::Timed(timed) if !timed.is_oversized => "listpackex",
            Form::Timed(_) | Form::Table(_) => "hashtable",
        }
    }

    /// Whether the hash is large enough for incremental traversal.
    pub(super) fn can_tap(&self) -> bool {
        matches!(self.0, Form::Table(_))
    }

    /// Starts an incremental traversal of the hash.
    pub(super) fn set_tap(&mut self, tap: Tap) {
        if let Form::Table(fields) = &mut self.0 {
            fields.set_tap(tap, |field, value, expire_at| match expire_at {
                0 => Element::Pair(field, value),
                _ => Element::Expiring(field, value, expire_at),
            });
        }
    }

    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        if let Form::Table(fields) = &self.0 { fields.tap(reader) } else { None }
    }

    /// Emits a few more fields to a reader. Returns whether any remained.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        if let Form::Table(fields) = &mut self.0 { fields.visit_more(reader) } else { false }
    }

    /// Approximate number of allocations that the hash owns.
    pub(super) fn blocks(&self) -> usize {
        match &self.0 {
            Form::Packed(_) | Form::Timed(_) => 1,
            Form::Table(_) => self.len(),
        }
    }

    pub(crate) fn memory(&self) -> usize {
        let form = match &self.0 {
            Form::Packed(packed) => packed.size(),
            Form::Timed(timed) => timed.block().len(),
            Form::Table(fields) => fields.memory(),
        };
        OVERHEAD + form
    }

    /// Computes [`Hash::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        let Form::Table(fields) = &self.0 else { return self.memory() };
        OVERHEAD + fields.recounted()
    }

    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match &mut self.0 {
            Form::Packed(packed) => packed.compact(mover),
            Form::Timed(timed) => timed.compact(mover),
            Form::Table(fields) => {
                mover.boxed(fields);
                fields.compact(at, mover)?;
            }
        }
        Progress::Continue(())
    }
}

fn texts<'a>((field, value): (&'a [u8], &'a [u8])) -> (Text<'a>, Text<'a>) {
    (Text::Bytes(field), Text::Bytes(value))
}
