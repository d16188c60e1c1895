//! Sets.

use either::Either;

use super::chunked::Chunked;
use super::compaction::{Mover, Progress, Within};
use super::element::Encoded;
use super::fields::Fields;
use super::intset::IntSet;
use super::large::Large;
use super::limits::Limits;
use super::packed::Packed;
use super::traversal::{Element, Reader, Tap};
use super::{Seed, Text, WALK_FROM};
use crate::resp::parse_i64;

/// A set of strings.
#[derive(Clone, Debug)]
pub struct Set(Form);

/// The set encodings, from smallest to largest. A set never converts back to a smaller encoding.
#[derive(Clone, Debug)]
enum Form {
    Integers(IntSet),
    Packed(Packed),
    Table(Box<Large<Fields>>),
}

impl Default for Set {
    fn default() -> Self {
        Self(Form::Integers(IntSet::default()))
    }
}

impl Set {
    /// Creates an empty set with the large encoding.
    pub(super) fn seeded(seed: Seed) -> Self {
        Self(Form::Table(Box::new(Large::Whole(Fields::seeded(seed)))))
    }

    /// Creates an empty set with the packed encoding rather than the integer encoding.
    pub(super) fn of_texts() -> Self {
        Self(Form::Packed(Packed::default()))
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

    /// The packed block, if the set uses the packed encoding.
    #[inline]
    pub(super) fn packed(&self) -> Option<&Packed> {
        if let Form::Packed(packed) = &self.0 { Some(packed) } else { None }
    }

    /// The table, if the set uses the large encoding and is not chunked.
    #[inline]
    pub(super) fn fields(&self) -> Option<&Fields> {
        if let Form::Table(fields) = &self.0 { fields.whole() } else { None }
    }

    /// Number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Integers(integers) => integers.len(),
            Form::Packed(packed) => packed.len(),
            Form::Table(members) => members.len(),
        }
    }

    /// Whether the set has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether `member` is in the set.
    #[must_use]
    pub fn contains(&self, member: &[u8]) -> bool {
        match &self.0 {
            Form::Integers(integers) => parse_i64(member).is_some_and(|number| integers.contains(number)),
            Form::Packed(packed) => packed.find(&Encoded::text(member)).is_some(),
            Form::Table(members) => members.contains(member),
        }
    }

    /// Adds a member. Returns whether it is new.
    pub fn insert(&mut self, member: &[u8]) -> bool {
        self.insert_within(Limits::current(), member)
    }

    pub(super) fn insert_within(&mut self, limits: Limits, member: &[u8]) -> bool {
        match &mut self.0 {
            Form::Integers(integers) => {
                let number = parse_i64(member);
                if number.is_some_and(|number| integers.contains(number)) {
                    return false;
                }
                let fits = integers.len() < limits.set_integers;
                if let Some(number) = number.filter(|_| fits) {
                    return integers.insert(number);
                }
                // A set with too many members for the integer encoding is also too large for the packed
                // encoding.
                self.grow(limits, member, number.is_none());
            }
            Form::Packed(packed) => {
                let element = Encoded::text(member);
                if packed.find(&element).is_some() {
                    return false;
                }
                if packed.len() < limits.set_entries && member.len() <= limits.set_value {
                    packed.push_back(&element);
                    return true;
                }
                self.grow(limits, member, false);
            }
            Form::Table(_) => {}
        }
        match &mut self.0 {
            Form::Integers(_) => false,
            Form::Packed(packed) => {
                packed.push_back(&Encoded::text(member));
                true
            }
            Form::Table(members) => members.set(member, &[]),
        }
    }

    /// Like [`Set::insert`] for a long member, which is not copied unless the set is tiered.
    #[doc(hidden)]
    pub fn insert_long(&mut self, member: Vec<u8>) {
        if !matches!(self.0, Form::Table(_)) {
            self.grow(Limits::current(), &member, false);
        }
        if let Form::Table(members) = &mut self.0 {
            members.set_long(member, Vec::new(), 0);
        }
    }

    /// Converts the set to the next encoding that can also hold `member`.
    fn grow(&mut self, limits: Limits, member: &[u8], may_pack: bool) {
        let longest = self.iter().map(|member| member.len()).fold(member.len(), usize::max);
        if may_pack && self.len() < limits.set_entries && longest <= limits.set_value {
            let mut packed = Packed::default();
            self.iter().for_each(|member| packed.push_back(&Encoded::text(&member)));
            self.0 = Form::Packed(packed);
        } else {
            let mut members = Box::<Large<Fields>>::default();
            self.iter().for_each(|member| _ = members.set(&member, &[]));
            self.0 = Form::Table(members);
        }
    }

    /// Removes a member. Returns whether it was present.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        match &mut self.0 {
            Form::Integers(integers) => parse_i64(member).is_some_and(|number| integers.remove(number)),
            Form::Packed(packed) => {
                let place = packed.find(&Encoded::text(member));
                place.map(|place| packed.remove(place)).is_some()
            }
            Form::Table(members) => members.remove(member),
        }
    }

    /// Removes and returns the member at `index`.
    pub fn take_nth(&mut self, index: usize) -> Option<Box<[u8]>> {
        let taken: Box<[u8]> = match &mut self.0 {
            Form::Integers(integers) => {
                let number = integers.nth(index)?;
                integers.remove(number);
                Text::from(number).into()
            }
            Form::Packed(packed) => {
                let (place, member) =
                    packed.places().nth(index).map(|(place, item)| (place, item.text().into()))?;
                packed.remove(place);
                member
            }
            Form::Table(members) => members.take_nth(index)?,
        };
        Some(taken)
    }

    /// The members in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = Text<'_>> {
        match &self.0 {
            Form::Integers(integers) => Either::Left(Either::Left(integers.iter().map(Text::from))),
            Form::Packed(packed) => Either::Left(Either::Right(packed.items().map(|item| item.text()))),
            Form::Table(members) => Either::Right(members.iter().map(text)),
        }
    }

    /// Returns the member at `index`. Any change to the set may change the indices.
    #[must_use]
    pub fn nth(&self, index: usize) -> Option<Text<'_>> {
        match &self.0 {
            Form::Integers(integers) => integers.nth(index).map(Text::from),
            Form::Packed(_) => self.iter().nth(index),
            Form::Table(members) => members.nth(index).map(text),
        }
    }

    /// Returns the members at `positions`, which must be in range and may contain duplicates.
    #[must_use]
    pub fn pick(&self, positions: &[usize]) -> Vec<Text<'_>> {
        let is_small = matches!(self.0, Form::Integers(_) | Form::Packed(_));
        if is_small || (positions.len() > self.len() / WALK_FROM && self.chunked().is_none()) {
            let all: Vec<_> = self.iter().collect();
            return positions.iter().filter_map(|index| all.get(*index).copied()).collect();
        }
        positions.iter().filter_map(|index| self.nth(*index)).collect()
    }

    /// Visits about `count` members. Returns the next cursor, or 0 at the end.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&[u8])) -> u64 {
        match &self.0 {
            Form::Integers(_) | Form::Packed(_) => {
                self.iter().for_each(|member| visit(&member));
                0
            }
            Form::Table(members) => members.scan(cursor, count, |member, _| visit(member)),
        }
    }

    pub(super) fn encoding(&self) -> &'static str {
        match self.0 {
            Form::Integers(_) => "intset",
            Form::Packed(_) => "listpack",
            Form::Table(_) => "hashtable",
        }
    }

    /// Whether the set is large enough for incremental traversal.
    pub(super) fn can_tap(&self) -> bool {
        matches!(self.0, Form::Table(_))
    }

    /// Starts an incremental traversal of the set.
    pub(super) fn set_tap(&mut self, tap: Tap) {
        if let Form::Table(members) = &mut self.0 {
            members.set_tap(tap, |member, _, _| Element::One(member));
        }
    }

    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        if let Form::Table(members) = &self.0 { members.tap(reader) } else { None }
    }

    /// Emits a few more members to a reader. Returns whether any remained.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        if let Form::Table(members) = &mut self.0 { members.visit_more(reader) } else { false }
    }

    /// Approximate number of allocations that the set owns.
    pub(super) fn blocks(&self) -> usize {
        match &self.0 {
            Form::Integers(_) | Form::Packed(_) => 1,
            Form::Table(_) => self.len(),
        }
    }

    pub(crate) fn memory(&self) -> usize {
        let form = match &self.0 {
            Form::Integers(integers) => integers.size(),
            Form::Packed(packed) => packed.size(),
            Form::Table(members) => members.memory(),
        };
        size_of::<Self>() + form
    }

    /// Computes [`Set::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        let Form::Table(members) = &self.0 else { return self.memory() };
        size_of::<Self>() + members.recounted()
    }

    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match &mut self.0 {
            Form::Integers(integers) => integers.compact(mover),
            Form::Packed(packed) => packed.compact(mover),
            Form::Table(members) => {
                mover.boxed(members);
                members.compact(at, mover)?;
            }
        }
        Progress::Continue(())
    }
}

fn text<'a>((member, _): (&'a [u8], &'a [u8])) -> Text<'a> {
    Text::Bytes(member)
}
