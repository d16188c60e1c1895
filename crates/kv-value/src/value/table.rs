//! A hash table that uses linear hashing to grow and shrink in small steps at any size.
//!
//! The table consists of segments of about a hundred elements, selected by the low bits of the hash. As the
//! table grows, segments are split one at a time, so no operation moves more than a few hundred elements.
//! Each segment uses linear probing, starting from a home position given by the high bits of the hash.

use std::hash::{BuildHasher, Hasher as _};

use super::Seed;
use super::compaction::{Mover, Progress};

/// A segment is split when the average number of elements per segment exceeds this.
const SPLIT_ABOVE: usize = 128;

/// Two segments are merged when the average number of elements per segment falls below this.
const MERGE_BELOW: usize = 32;

/// Minimum number of slots per segment.
const SLOTS_MIN: usize = 4;

/// A table slot, which holds one element or is empty.
pub(super) trait Slot: Default {
    /// The hash of the element, or `None` if there is none.
    fn hash(&self) -> Option<u32>;

    /// Whether the slot is empty.
    fn is_empty(&self) -> bool;
}

/// The position of an element. It is valid until the next change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    segment: usize,
    slot: usize,
}

#[derive(Clone, Debug, Default)]
struct Segment<S> {
    slots: Box<[S]>,
    len: usize,
}

/// Returns the next larger segment capacity. All capacities match allocator size classes.
fn larger(slots: usize) -> usize {
    slots + (1 << slots.max(SLOTS_MIN).ilog2()) / 4
}

/// Returns the segment capacity for `len` elements, with some headroom.
fn fitting(len: usize) -> usize {
    let mut slots = SLOTS_MIN;
    while slots * 5 < len * 8 {
        slots = larger(slots);
    }
    slots
}

/// Returns the home position of a hash in a segment of `slots` slots.
fn home(hash: u32, slots: usize) -> usize {
    ((u64::from(hash) * slots as u64) >> u32::BITS) as usize
}

impl<S: Slot> Segment<S> {
    fn with_slots(slots: usize) -> Self {
        Self { slots: std::iter::repeat_with(S::default).take(slots).collect(), len: 0 }
    }

    fn is_full(&self) -> bool {
        self.len * 6 >= self.slots.len() * 5
    }

    /// Probes from the hash's home position and returns the first position that satisfies `stop`.
    fn probe(&self, hash: u32, mut stop: impl FnMut(&S) -> bool) -> Option<usize> {
        let home = home(hash, self.slots.len());
        let (before, from) = self.slots.split_at_checked(home)?;
        let found = from.iter().position(&mut stop).map(|index| home + index);
        found.or_else(|| before.iter().position(stop))
    }

    fn find(&self, hash: u32, is: impl Fn(&S) -> bool) -> Option<usize> {
        let found = self.probe(hash, |slot| slot.is_empty() || is(slot))?;
        self.slots.get(found).is_some_and(|slot| !slot.is_empty()).then_some(found)
    }

    /// Adds a new element. There must be an empty slot.
    fn put(&mut self, hash: u32, element: S) {
        if let Some(slot) = self.probe(hash, S::is_empty).and_then(|found| self.slots.get_mut(found)) {
            // The slot is empty, so its old content need not be dropped.
            std::mem::forget(std::mem::replace(slot, element));
            self.len += 1;
        }
    }

    fn grow_if_full(&mut self) {
        if self.is_full() {
            self.resize(larger(larger(self.slots.len())));
        }
    }

    fn resize(&mut self, slots: usize) {
        let old = std::mem::replace(self, Self::with_slots(slots));
        self.absorb(old);
    }

    /// Adds all elements of another segment. There must be room for them.
    fn absorb(&mut self, mut other: Self) {
        for slot in &mut other.slots {
            if let Some(hash) = slot.hash() {
                self.put(hash, std::mem::take(slot));
            }
        }
    }

    /// Removes the element at `index`, and shifts the following elements back towards their home positions.
    fn take(&mut self, index: usize) -> Option<S> {
        let slots = self.slots.len();
        let taken = self.slots.get_mut(index).map(std::mem::take)?;
        self.len -= 1;
        let (mut free, mut next) = (index, index);
        loop {
            next = if next + 1 == slots { 0 } else { next + 1 };
            let Some(hash) = self.slots.get(next).and_then(|slot| slot.hash()) else { break };
            // Compare the element's distance from its home position with its distance from the free slot.
            let behind = |from: usize| if next >= from { next - from } else { next + slots - from };
            if behind(home(hash, slots)) >= behind(free) {
                self.slots.swap(free, next);
                free = next;
            }
        }
        Some(taken)
    }
}

/// A table of elements.
#[derive(Clone, Debug)]
pub(super) struct Table<S> {
    segments: Vec<Segment<S>>,
    /// Total number of slots in all segments.
    slots: usize,
    len: usize,
    pub(super) seed: Seed,
}

impl<S: Slot> Default for Table<S> {
    fn default() -> Self {
        let segments = vec![Segment::with_slots(SLOTS_MIN)];
        Self { segments, slots: SLOTS_MIN, len: 0, seed: Seed::default() }
    }
}

impl<S: Slot> Table<S> {
    /// Number of elements.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Memory used by the table, in bytes, excluding memory that its elements own.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>() + self.segments.capacity() * size_of::<Segment<S>>() + self.slots * size_of::<S>()
    }

    /// The hash of a key in this table.
    pub(super) fn hash(&self, key: &[u8]) -> u32 {
        let mut state = self.seed.build_hasher();
        state.write(key);
        let hash = state.finish();
        (hash ^ hash >> 32) as u32
    }

    /// Returns the segment index for a hash in a table with `segments` segments.
    fn segment_of(hash: u32, segments: usize) -> usize {
        let mask = segments.next_power_of_two() - 1;
        let index = hash as usize & mask;
        if index < segments { index } else { index & (mask >> 1) }
    }

    /// The element with this hash for which `is` is true.
    pub(super) fn find(&self, hash: u32, is: impl Fn(&S) -> bool) -> Option<Place> {
        let segment = Self::segment_of(hash, self.segments.len());
        let slot = self.segments.get(segment)?.find(hash, is)?;
        Some(Place { segment, slot })
    }

    /// The slot at which the search for this hash begins.
    pub(super) fn home(&self, hash: u32) -> Option<&S> {
        let slots = &self.segments.get(Self::segment_of(hash, self.segments.len()))?.slots;
        slots.get(home(hash, slots.len()))
    }

    /// Returns the element at `place`.
    pub(super) fn get(&self, place: Place) -> Option<&S> {
        self.segments.get(place.segment)?.slots.get(place.slot)
    }

    /// Returns the element at `place`. It may only be replaced by an element with the same hash.
    pub(super) fn get_mut(&mut self, place: Place) -> Option<&mut S> {
        self.segments.get_mut(place.segment)?.slots.get_mut(place.slot)
    }

    /// Adds an element that is not in the table yet.
    pub(super) fn insert_new(&mut self, hash: u32, element: S) {
        let index = Self::segment_of(hash, self.segments.len());
        let Some(segment) = self.segments.get_mut(index) else { return };
        let old = segment.slots.len();
        segment.grow_if_full();
        self.slots += segment.slots.len() - old;
        segment.put(hash, element);
        self.len += 1;
        if self.len > self.segments.len() * SPLIT_ABOVE {
            self.split();
        }
    }

    /// Removes an element.
    pub(super) fn remove(&mut self, place: Place) -> Option<S> {
        let segment = self.segments.get_mut(place.segment)?;
        let element = segment.take(place.slot)?;
        let old = segment.slots.len();
        if segment.len * 4 < old && fitting(segment.len) < old {
            segment.resize(fitting(segment.len));
            self.slots -= old - segment.slots.len();
        }
        self.len -= 1;
        if self.len < (self.segments.len() - 1) * MERGE_BELOW {
            self.merge();
        }
        Some(element)
    }

    fn push_segment(&mut self, segment: Segment<S>) {
        self.slots += segment.slots.len();
        self.segments.push(segment);
    }

    /// Returns the segment from which segment `last` was split.
    fn other_half(last: usize) -> usize {
        last - (1 << last.ilog2())
    }

    /// Adds a segment by splitting an existing one in half.
    fn split(&mut self) {
        let new = self.segments.len();
        let index = Self::other_half(new);
        let Some(segment) = self.segments.get_mut(index) else { return };
        let mut whole = std::mem::take(segment);
        self.slots -= whole.slots.len();
        // About half of the elements move. Leave some headroom.
        let room = fitting(whole.len / 2 + whole.len / 16);
        let (mut stays, mut moves) = (Segment::with_slots(room), Segment::with_slots(room));
        for slot in &mut whole.slots {
            let Some(hash) = slot.hash() else { continue };
            let half = if Self::segment_of(hash, new + 1) == new { &mut moves } else { &mut stays };
            half.grow_if_full();
            half.put(hash, std::mem::take(slot));
        }
        self.slots += stays.slots.len();
        *segment = stays;
        self.push_segment(moves);
    }

    /// Removes the last segment. Its elements return to the segment from which it was split.
    fn merge(&mut self) {
        let Some(last) = self.segments.pop() else { return };
        let index = Self::other_half(self.segments.len());
        self.slots -= last.slots.len();
        let Some(segment) = self.segments.get_mut(index) else { return };
        let old = segment.slots.len();
        let wanted = fitting(segment.len + last.len);
        if wanted > old {
            segment.resize(wanted);
            self.slots += segment.slots.len() - old;
        }
        segment.absorb(last);
        if self.segments.len() * 4 < self.segments.capacity() {
            self.segments.shrink_to(self.segments.len() * 2);
        }
    }

    /// How many low bits of the hash all elements of this segment have in common.
    fn segment_bits(&self, hash: u32) -> u32 {
        let segments = self.segments.len();
        let all = segments.next_power_of_two();
        let (index, half) = (hash as usize & (all - 1), all / 2);
        let is_split = index < segments && (index >= half || index + half < segments);
        all.ilog2() - u32::from(!is_split)
    }

    /// Visits about `count` elements. Returns the next cursor, or 0 at the end.
    ///
    /// Elements are visited in bit-reversed hash order, in which each segment is contiguous. Resizing does
    /// not change this order, so an element that exists for the whole scan is always visited.
    pub(super) fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(&S)) -> u64 {
        let mut left = count.max(1);
        let mut cursor = cursor;
        while let Ok(from) = u32::try_from(cursor) {
            let hash = from.reverse_bits();
            let Some(segment) = self.segments.get(Self::segment_of(hash, self.segments.len())) else { break };
            let order = |slot: &S| slot.hash().map(u32::reverse_bits).filter(|order| *order >= from);
            let mut found: Vec<(u32, &S)> =
                segment.slots.iter().filter_map(|slot| Some((order(slot)?, slot))).collect();
            found.sort_unstable_by_key(|(order, _)| *order);
            let last = found.get(left - 1).map(|(order, _)| *order);
            let shown = found.iter().take_while(|(order, _)| last.is_none_or(|last| *order <= last));
            left = left.saturating_sub(shown.map(|(_, slot)| visit(slot)).count());
            let shift = u32::BITS - self.segment_bits(hash);
            cursor = match last {
                Some(last) => u64::from(last) + 1,
                None => ((cursor >> shift) + 1) << shift,
            };
            if left == 0 {
                break;
            }
        }
        if cursor > u64::from(u32::MAX) { 0 } else { cursor }
    }

    /// Computes [`Table::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        let slots: usize = self.segments.iter().map(|segment| segment.slots.len()).sum();
        let taken = |segment: &Segment<S>| segment.slots.iter().filter(|slot| !slot.is_empty()).count();
        assert!(self.segments.iter().all(|segment| segment.len == taken(segment)));
        assert_eq!(self.len, self.segments.iter().map(|segment| segment.len).sum::<usize>());
        self.memory() - self.slots * size_of::<S>() + slots * size_of::<S>()
    }

    /// Resumes defragmentation at segment `at`.
    pub(super) fn compact(&mut self, at: &mut usize, mover: &mut Mover<'_>) -> Progress
    where
        S: Clone,
    {
        if *at == 0 {
            mover.vec(&mut self.segments);
        }
        mover.each(at, &mut self.segments, |mover, segment| mover.slice(&mut segment.slots))
    }
}
