//! The packed encoding for small collections, which stores all elements in one block.
//!
//! The header holds a two-byte count and a two-byte hint: the offset of a group near the end, if known. It is
//! followed by groups of two elements. Each group has one byte with the two four-bit element codes, then the
//! bytes of both elements. Hashes and sorted sets store one pair per group. In lists and sets, one of the two
//! elements may be absent.
//!
//! A frequently modified block may have spare capacity at its end. A bit in the offset field flags this, and
//! the block's last two bytes hold the number of spare bytes.

use std::ops::Range;

use super::End;
use super::compaction::Mover;
use super::element::{ABSENT, Encoded, Item, size_at};

/// Size of the header, which holds the count and the offset hint.
const HEADER: usize = 4;
/// Flag in the last header byte: the block has spare capacity.
const HAS_SPARE: u8 = 0x80;

/// Two elements, and their range in the block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group<'a> {
    start: usize,
    end: usize,
    pub(super) first: Item<'a>,
    pub(super) second: Item<'a>,
}

impl Group<'_> {
    /// The range of the group in the block.
    pub(super) fn range(&self) -> Range<usize> {
        self.start..self.end
    }

    fn place(&self, second: bool) -> Place {
        let middle = self.start + 1 + self.first.bytes.len();
        let (start, end) = if second { (middle, self.end) } else { (self.start + 1, middle) };
        Place { group: self.start, start, end, second }
    }
}

/// The position of one element in the block. It is valid until the next change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    group: usize,
    start: usize,
    end: usize,
    second: bool,
}

struct Groups<'a> {
    block: &'a [u8],
    at: usize,
}

impl<'a> Iterator for Groups<'a> {
    type Item = Group<'a>;

    fn next(&mut self) -> Option<Group<'a>> {
        let (head, mut rest) = self.block.get(self.at..)?.split_first()?;
        let first = Item::take(head & 15, &mut rest)?;
        let second = Item::take(head >> 4, &mut rest)?;
        let start = self.at;
        self.at = self.block.len() - rest.len();
        Some(Group { start, end: self.at, first, second })
    }
}

/// Elements in one block. An empty collection takes no memory.
#[derive(Clone, Debug, Default)]
pub(super) struct Packed(Box<[u8]>);

impl Packed {
    /// Creates a block with one element, in the element's own buffer.
    pub(super) fn from_element(mut text: Vec<u8>) -> Self {
        let element = Encoded::text(&text);
        let mut prefix = Self::default();
        prefix.splice(HEADER..HEADER, &[&[element.code | ABSENT << 4], element.head()]);
        prefix.count(1);
        // An integer has no body.
        text.truncate(element.body.len());
        text.reserve_exact(prefix.0.len());
        text.splice(..0, prefix.0);
        Self(text.into_boxed_slice())
    }

    /// Returns the whole block, including spare capacity, without reading its memory.
    #[inline]
    pub(super) fn block(&self) -> &[u8] {
        &self.0
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        self.0.get(..self.size()).unwrap_or_default()
    }

    /// Number of elements, or of pairs in a block of pairs.
    pub(super) fn len(&self) -> usize {
        match *self.0 {
            [a, b, ..] => u16::from_le_bytes([a, b]).into(),
            _ => 0,
        }
    }

    /// Size of the block in bytes, excluding spare capacity.
    #[inline]
    pub(super) fn size(&self) -> usize {
        match *self.0 {
            [_, _, _, HAS_SPARE..=u8::MAX, .., a, b] => {
                self.0.len() - usize::from(u16::from_le_bytes([a, b]))
            }
            _ => self.0.len(),
        }
    }

    /// Reserves capacity so that the contents can shrink or grow up to `max` bytes without reallocating. The
    /// capacity is kept until [`Packed::tighten`] is called or the contents outgrow it.
    pub(super) fn widen(&mut self, max: usize) {
        let size = self.size();
        if size == self.0.len() && (HEADER..=max).contains(&size) {
            let mut block = std::mem::take(&mut self.0).into_vec();
            block.reserve_exact(max + 2 - size);
            block.resize(max + 2, 0);
            self.0 = block.into_boxed_slice();
            self.note_size(size);
        }
    }

    /// Releases spare capacity.
    pub(super) fn tighten(&mut self) {
        if self.size() < self.0.len() {
            self.0 = self.bytes().into();
            self.0.get_mut(HEADER - 1).into_iter().for_each(|flags| *flags &= !HAS_SPARE);
        }
    }

    /// Marks the bytes from `size` onwards as spare. There must be at least two.
    fn note_size(&mut self, size: usize) {
        let spare = (self.0.len() - size) as u16;
        if let [_, _, _, flags, .., a, b] = &mut *self.0 {
            *flags |= HAS_SPARE;
            [*a, *b] = spare.to_le_bytes();
        }
    }

    fn groups(&self) -> Groups<'_> {
        Groups { block: self.bytes(), at: HEADER }
    }

    /// Iterates over a block that stores pairs.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (Item<'_>, Item<'_>)> {
        self.groups().map(|group| (group.first, group.second))
    }

    /// Returns the group that contains an element, and whether the element is second in that group.
    ///
    /// This is the hot path for small collections, so elements of up to eight bytes are compared as a single
    /// integer.
    fn search(&self, wanted: &Encoded<'_>, in_pairs: bool) -> Option<(Group<'_>, bool)> {
        let Some((mask, word)) = wanted.word() else {
            return self.groups().find_map(|group| match (wanted.is(group.first), wanted.is(group.second)) {
                (true, _) => Some((group, false)),
                (_, true) if !in_pairs => Some((group, true)),
                _ => None,
            });
        };
        let block = self.bytes();
        let is_at = |code: u8, at: usize| {
            code == wanted.code
                && match block.get(at..).and_then(|rest| rest.first_chunk()) {
                    Some(bytes) => u64::from_le_bytes(*bytes) & mask == word,
                    // Near the end of the block fewer than eight bytes may be left.
                    None => block.get(at..).is_some_and(|rest| {
                        rest.iter().zip(word.to_le_bytes()).take(wanted.size()).all(|(a, b)| *a == b)
                    }),
                }
        };
        let mut at = HEADER;
        while let Some(head) = block.get(at) {
            let (first, second) = (head & 15, head >> 4);
            let middle = at + 1 + size_at(block, at + 1, first);
            let second_is = !in_pairs && is_at(second, middle);
            if second_is || is_at(first, at + 1) {
                return Some((Groups { block, at }.next()?, second_is));
            }
            at = middle + size_at(block, middle, second);
        }
        None
    }

    /// The pair whose first element is `key`.
    pub(super) fn find_pair(&self, key: &Encoded<'_>) -> Option<Group<'_>> {
        self.search(key, true).map(|(group, _)| group)
    }

    /// The position of the pair whose first element is `key`.
    pub(super) fn position(&self, key: &Encoded<'_>) -> Option<usize> {
        self.groups().position(|group| key.is(group.first))
    }

    /// The offset of the first pair for which `is` is true, or the end of the block.
    pub(super) fn offset_where(&self, is: impl Fn(Item<'_>, Item<'_>) -> bool) -> usize {
        let found = self.groups().find(|group| is(group.first, group.second));
        found.map_or(self.size().max(HEADER), |group| group.start)
    }

    /// Appends a pair.
    pub(super) fn push_pair(&mut self, first: &Encoded<'_>, second: &Encoded<'_>) {
        self.insert_pair(self.size().max(HEADER), first, second);
    }

    /// Inserts a pair at offset `at`, which must be a group boundary or the end of the block.
    pub(super) fn insert_pair(&mut self, at: usize, first: &Encoded<'_>, second: &Encoded<'_>) {
        let head = first.code | second.code << 4;
        self.splice(at..at, &[&[head], first.head(), first.body, second.head(), second.body]);
        self.count(1);
    }

    /// Replaces the second element of the pair in `range`.
    pub(super) fn replace_second(&mut self, range: Range<usize>, second: &Encoded<'_>) {
        let group = Groups { block: self.bytes(), at: range.start }.next();
        if let Some(place) = group.map(|group| group.place(true)) {
            self.replace(place, second);
        }
    }

    pub(super) fn remove_pair(&mut self, range: Range<usize>) {
        self.splice(range, &[]);
        self.count(-1);
    }

    /// Iterates over the elements with their locations.
    pub(super) fn places(&self) -> impl Iterator<Item = (Place, Item<'_>)> {
        self.groups()
            .flat_map(|group| [(group.place(false), group.first), (group.place(true), group.second)])
            .filter(|(_, item)| item.is_present())
    }

    /// The elements.
    pub(super) fn items(&self) -> impl Iterator<Item = Item<'_>> {
        self.groups().flat_map(|group| [group.first, group.second]).filter(|item| item.is_present())
    }

    /// The first element.
    pub(super) fn first(&self) -> Option<(Place, Item<'_>)> {
        self.places().next()
    }

    /// The last element.
    pub(super) fn last(&self) -> Option<(Place, Item<'_>)> {
        let group = self.last_group()?;
        let second = group.second.is_present();
        Some((group.place(second), if second { group.second } else { group.first }))
    }

    /// Removes up to `limit` elements equal to `element`, searching from the given end. Returns how many were removed.
    pub(super) fn remove_equal(&mut self, from: End, limit: usize, element: &Encoded<'_>) -> usize {
        let equal: Vec<_> =
            self.places().filter(|(_, item)| element.is(*item)).map(|(place, _)| place).collect();
        let count = limit.min(equal.len());
        let spared = if from == End::Left { equal.len() - count } else { 0 };
        // Removing an element does not move the ones before it.
        equal.into_iter().rev().skip(spared).take(count).for_each(|place| self.remove(place));
        count
    }

    /// Returns the location of `element`.
    pub(super) fn find(&self, element: &Encoded<'_>) -> Option<Place> {
        self.search(element, false).map(|(group, second)| group.place(second))
    }

    /// The cached offset of a group at or near the end of the block, or 0 if unknown. Most changes reset this hint.
    fn known_last(&self) -> usize {
        match *self.0 {
            [_, _, a, b, ..] => u16::from_le_bytes([a, b & !HAS_SPARE]).into(),
            _ => 0,
        }
    }

    fn note_last(&mut self, at: usize) {
        if let [_, _, a, b, ..] = &mut *self.0 {
            let [low, high] = i16::try_from(at).unwrap_or(0).to_le_bytes();
            (*a, *b) = (low, high | *b & HAS_SPARE);
        }
    }

    fn last_group(&self) -> Option<Group<'_>> {
        Groups { block: self.bytes(), at: self.starts(self.known_last().max(HEADER)).last()? }.next()
    }

    /// Adds an element at the end.
    pub(super) fn push_back(&mut self, element: &Encoded<'_>) {
        let half = self.last_group().filter(|group| !group.second.is_present());
        let (place, end) = (half.map(|group| group.place(true)), self.size().max(HEADER));
        match place {
            Some(place) => self.fill(place, element),
            None => self.insert_group(end, element.code | ABSENT << 4, element),
        }
        self.note_last(place.map_or(end, |place| place.group));
    }

    /// Adds an element at the front.
    pub(super) fn push_front(&mut self, element: &Encoded<'_>) {
        match self.groups().next() {
            Some(group) if !group.first.is_present() => self.fill(group.place(false), element),
            _ => self.insert_group(HEADER, ABSENT | element.code << 4, element),
        }
    }

    /// Inserts an element before the one at `place`.
    pub(super) fn insert_before(&mut self, place: Place, element: &Encoded<'_>) {
        if !place.second {
            return self.insert_group(place.group, element.code | ABSENT << 4, element);
        }
        // The second element moves from this group to a new one.
        let Some(head) = self.0.get(place.group) else { return };
        let next = head >> 4 | ABSENT << 4;
        self.set_code(place, element.code);
        self.splice(place.start..place.start, &[element.head(), element.body, &[next]]);
        self.count(1);
    }

    pub(super) fn replace(&mut self, place: Place, element: &Encoded<'_>) {
        self.set_code(place, element.code);
        self.splice(place.start..place.end, &[element.head(), element.body]);
    }

    pub(super) fn remove(&mut self, place: Place) {
        self.set_code(place, ABSENT);
        let alone = self.0.get(place.group) == Some(&(ABSENT | ABSENT << 4));
        let start = if alone { place.group } else { place.start };
        let (known, was_last) = (self.known_last(), place.end == self.size());
        self.splice(start..place.end, &[]);
        self.count(-1);
        if known > place.group {
            self.note_last(known - (place.end - start));
        } else if known != 0 && known < self.size() {
            self.note_last(known);
        } else if was_last {
            self.note_last(self.near_end());
        }
    }

    /// Returns the offset of a group near the end, so that the next few pops can find the last group quickly.
    fn near_end(&self) -> usize {
        /// The group begins at least this many bytes before the end.
        const BEFORE: usize = 128;
        self.starts(HEADER).take_while(|start| start + BEFORE <= self.size()).last().unwrap_or(HEADER)
    }

    /// Iterates over the group offsets, starting with the group at `from`.
    fn starts(&self, from: usize) -> impl Iterator<Item = usize> {
        let (block, mut at) = (self.bytes(), from);
        std::iter::from_fn(move || {
            let head = block.get(at)?;
            let middle = at + 1 + size_at(block, at + 1, head & 15);
            Some(std::mem::replace(&mut at, middle + size_at(block, middle, head >> 4)))
        })
    }

    /// Removes all elements outside a range of positions.
    pub(super) fn keep(&mut self, range: Range<usize>) {
        /// Up to this many elements are removed one by one. For more it is faster to build a new block.
        const FEW: usize = 4;
        let end = range.end.min(self.len());
        let (front, back) = (range.start.min(end), self.len() - end);
        if front + back <= FEW {
            for from_back in std::iter::repeat_n(true, back).chain(std::iter::repeat_n(false, front)) {
                let outer = if from_back { self.last() } else { self.first() };
                let place = outer.map(|(place, _)| place);
                place.into_iter().for_each(|place| self.remove(place));
            }
            return;
        }
        let mut kept = Self::default();
        let items = self.items().take(end).skip(front);
        items.for_each(|item| kept.push_back(&Encoded::text(&item.text())));
        *self = kept;
    }

    fn fill(&mut self, place: Place, element: &Encoded<'_>) {
        self.replace(place, element);
        self.count(1);
    }

    /// Inserts a group with one element.
    fn insert_group(&mut self, at: usize, head: u8, element: &Encoded<'_>) {
        self.splice(at..at, &[&[head], element.head(), element.body]);
        self.count(1);
    }

    fn set_code(&mut self, place: Place, code: u8) {
        if let Some(head) = self.0.get_mut(place.group) {
            *head = if place.second { *head & 15 | code << 4 } else { *head & 0xf0 | code };
        }
    }

    fn count(&mut self, change: i16) {
        let count = (self.len() as u16).wrapping_add_signed(change);
        if count == 0 {
            self.0 = Box::default();
        } else if let [a, b, ..] = &mut *self.0 {
            [*a, *b] = count.to_le_bytes();
        }
    }

    /// Replaces a byte range of the block with `pieces`.
    fn splice(&mut self, range: Range<usize>, pieces: &[&[u8]]) {
        let added: usize = pieces.iter().map(|piece| piece.len()).sum();
        if added != range.len() {
            self.resize(range.clone(), added);
        }
        let mut target = self.0.get_mut(range.start..).unwrap_or_default();
        for piece in pieces.iter().filter(|piece| !piece.is_empty()) {
            let Some((place, rest)) = target.split_at_mut_checked(piece.len()) else { break };
            place.copy_from_slice(piece);
            target = rest;
        }
        self.note_last(0);
    }

    /// Resizes a byte range to `added` bytes, shifting the bytes that follow it.
    fn resize(&mut self, range: Range<usize>, added: usize) {
        let size = self.size();
        if size < self.0.len() && size + added - range.len() + 2 <= self.0.len() {
            self.0.copy_within(range.end..size, range.start + added);
            return self.note_size(size + added - range.len());
        }
        self.tighten();
        let mut block = std::mem::take(&mut self.0).into_vec();
        if block.is_empty() {
            block.reserve_exact(HEADER + added);
            block.resize(HEADER, 0);
        }
        let old = block.len();
        let new = old + added - range.len();
        block.reserve_exact(new.saturating_sub(old));
        block.resize(new.max(old), 0);
        block.copy_within(range.end..old, range.start + added);
        block.truncate(new);
        self.0 = block.into_boxed_slice();
    }

    pub(super) fn compact(&mut self, mover: &mut Mover<'_>) {
        self.tighten();
        mover.slice(&mut self.0);
    }
}
