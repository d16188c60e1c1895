//! Hashes.

use either::Either;

use super::element::Encoded;
use super::fields::Fields;
use super::large::Large;
use super::limits::Limits;
use super::packed::Packed;
use super::part::{Element, Reader, Tap};
use super::parted::Parted;
use super::{Seed, Text, WALK_FROM};
use crate::keyspace::compaction::{Mover, Progress, Within};

/// A map of fields to values. Fields may expire; the methods here include those that have, [`Unexpired`](super::Unexpired)
/// leaves them out.
#[derive(Clone, Debug)]
pub struct Hash(Form);

#[derive(Clone, Debug)]
enum Form {
    Packed(Packed),
    Table(Box<Large<Fields>>),
}

impl Default for Hash {
    fn default() -> Self {
        Self(Form::Packed(Packed::default()))
    }
}

impl Hash {
    /// A large one without fields.
    pub(super) fn seeded(seed: Seed) -> Self {
        Self(Form::Table(Box::new(Large::Whole(Fields::seeded(seed)))))
    }

    pub(super) fn of_parts(parted: Parted) -> Self {
        Self(Form::Table(Box::new(Large::Parted(Box::new(parted)))))
    }

    #[inline]
    pub(crate) fn parted(&self) -> Option<&Parted> {
        if let Form::Table(large) = &self.0 { large.parted() } else { None }
    }

    pub(super) fn parted_mut(&mut self) -> Option<&mut Parted> {
        if let Form::Table(large) = &mut self.0 { large.parted_mut() } else { None }
    }

    /// The block of a small one.
    #[inline]
    pub(super) fn packed(&self) -> Option<&Packed> {
        if let Form::Packed(packed) = &self.0 { Some(packed) } else { None }
    }

    /// The table of a large one that is not in parts.
    #[inline]
    pub(super) fn fields(&self) -> Option<&Fields> {
        if let Form::Table(fields) = &self.0 { fields.whole() } else { None }
    }

    /// Number of fields.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.len(),
            Form::Table(fields) => fields.len(),
        }
    }

    /// Whether it has no fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of a field.
    #[must_use]
    pub fn get(&self, field: &[u8]) -> Option<Text<'_>> {
        match &self.0 {
            Form::Packed(packed) => packed.find_pair(&Encoded::text(field)).map(|pair| pair.second.text()),
            Form::Table(fields) => fields.get(field).map(Text::Bytes),
        }
    }

    /// Sets a field, which then does not expire. Returns whether it is a new one.
    pub fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.set_within(Limits::current(), field, value)
    }

    pub(super) fn set_within(&mut self, limits: Limits, field: &[u8], value: &[u8]) -> bool {
        if let Form::Packed(packed) = &mut self.0 {
            if field.len().max(value.len()) <= limits.hash_value {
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
            self.grow();
        }
        let Form::Table(fields) = &mut self.0 else { return false };
        fields.set(field, value)
    }

    /// Sets a field, and when it expires in Unix milliseconds (0: never). Returns whether it is a new one.
    pub fn set_expiring(&mut self, field: &[u8], value: &[u8], expire_at: u64) -> bool {
        match expire_at {
            0 => self.set(field, value),
            _ => self.table().is_some_and(|fields| fields.set_expiring(field, value, expire_at)),
        }
    }

    /// Sets when a field expires (0: never), if it exists.
    pub fn set_expiry(&mut self, field: &[u8], expire_at: u64) {
        if let Some(fields) = self.table() {
            fields.set_expiry(field, expire_at);
        }
    }

    /// The value of a field, and when it expires (0: never).
    #[must_use]
    pub fn get_expiring(&self, field: &[u8]) -> Option<(Text<'_>, u64)> {
        match &self.0 {
            Form::Packed(_) => self.get(field).map(|value| (value, 0)),
            Form::Table(fields) => fields.get_expiring(field).map(|(value, time)| (Text::Bytes(value), time)),
        }
    }

    /// The fields with their values, and when they expire (0: never), in no particular order.
    pub fn entries(&self) -> impl Iterator<Item = (Text<'_>, Text<'_>, u64)> {
        match &self.0 {
            Form::Packed(_) => Either::Left(self.iter().map(|(field, value)| (field, value, 0))),
            Form::Table(fields) => Either::Right(
                fields.entries().map(|(field, value, time)| (Text::Bytes(field), Text::Bytes(value), time)),
            ),
        }
    }

    /// When the first field expires; 0 if none does.
    #[inline]
    #[must_use]
    pub fn first_expiry(&self) -> u64 {
        if let Form::Table(fields) = &self.0 { fields.first_expiry() } else { 0 }
    }

    /// The fields that expire, each after its time, the earliest first.
    pub fn expiring(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let table = if let Form::Table(fields) = &self.0 { Some(fields) } else { None };
        table.into_iter().flat_map(|fields| fields.expiring())
    }

    /// The fields that have expired at `now`, the earliest first.
    pub fn expired(&self, now: u64) -> impl Iterator<Item = &[u8]> {
        let due = (1..now).contains(&self.first_expiry()).then(|| self.expiring()).into_iter().flatten();
        due.take_while(move |(time, _)| *time < now).map(|(_, field)| field)
    }

    /// Makes the hash a table, because only a table has room for times.
    fn table(&mut self) -> Option<&mut Large<Fields>> {
        if matches!(self.0, Form::Packed(_)) {
            self.grow();
        }
        if let Form::Table(fields) = &mut self.0 { Some(fields) } else { None }
    }

    /// Changes from the packed form to a table.
    fn grow(&mut self) {
        let mut fields = Box::<Large<Fields>>::default();
        for (field, value) in self.iter() {
            fields.set(&field, &value);
        }
        self.0 = Form::Table(fields);
    }

    /// Removes a field. Returns whether there was one.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        match &mut self.0 {
            Form::Packed(packed) => {
                let range = packed.find_pair(&Encoded::text(field)).map(|pair| pair.range());
                range.map(|range| packed.remove_pair(range)).is_some()
            }
            Form::Table(fields) => fields.remove(field),
        }
    }

    /// The fields and their values in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Text<'_>, Text<'_>)> {
        match &self.0 {
            Form::Packed(packed) => {
                Either::Left(packed.pairs().map(|(field, value)| (field.text(), value.text())))
            }
            Form::Table(fields) => Either::Right(fields.iter().map(texts)),
        }
    }

    /// The field at a position below the length. Any change of the hash can change positions.
    #[must_use]
    pub fn nth(&self, index: usize) -> Option<(Text<'_>, Text<'_>)> {
        match &self.0 {
            Form::Packed(_) => self.iter().nth(index),
            Form::Table(fields) => fields.nth(index).map(texts),
        }
    }

    /// The fields at these positions below the length. A position may occur more than once.
    #[must_use]
    pub fn pick(&self, positions: &[usize]) -> Vec<(Text<'_>, Text<'_>)> {
        let is_small = matches!(self.0, Form::Packed(_));
        if is_small || (positions.len() > self.len() / WALK_FROM && self.parted().is_none()) {
            let all: Vec<_> = self.iter().collect();
            return positions.iter().filter_map(|index| all.get(*index).copied()).collect();
        }
        positions.iter().filter_map(|index| self.nth(*index)).collect()
    }

    /// Shows about `count` fields. Returns the next cursor, or 0 at the end.
    pub fn scan(&self, cursor: u64, count: usize, mut show: impl FnMut(&[u8], &[u8])) -> u64 {
        match &self.0 {
            Form::Packed(_) => {
                self.iter().for_each(|(field, value)| show(&field, &value));
                0
            }
            Form::Table(fields) => fields.scan(cursor, count, show),
        }
    }

    pub(super) fn encoding(&self) -> &'static str {
        match self.0 {
            Form::Packed(_) => "listpack",
            Form::Table(_) => "hashtable",
        }
    }

    /// Whether the hash is large enough to be shown in parts.
    pub(super) fn can_tap(&self) -> bool {
        matches!(self.0, Form::Table(_))
    }

    /// Begins to show the hash in parts.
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

    /// Shows a few more fields. Returns whether any were left.
    pub(super) fn show_more(&mut self, reader: Reader) -> bool {
        if let Form::Table(fields) = &mut self.0 { fields.show_more(reader) } else { false }
    }

    /// About how many blocks of memory the hash has.
    pub(super) fn blocks(&self) -> usize {
        match &self.0 {
            Form::Packed(_) => 1,
            Form::Table(_) => self.len(),
        }
    }

    pub(super) fn memory(&self) -> usize {
        let form = match &self.0 {
            Form::Packed(packed) => packed.size(),
            Form::Table(fields) => fields.memory(),
        };
        size_of::<Self>() + form
    }

    /// Computes [`Hash::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        let Form::Table(fields) = &self.0 else { return self.memory() };
        size_of::<Self>() + fields.recounted()
    }

    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match &mut self.0 {
            Form::Packed(packed) => packed.compact(mover),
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
