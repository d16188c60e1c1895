//! Hash slots: which of the 16384 parts of the keyspace a key belongs to, and sets of them.
//!
//! Source: the Redis Cluster specification, "Key distribution model" and "Hash tags".

use std::cmp::Ordering;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use crc::{CRC_16_XMODEM, Crc, Table};
use serde::{Deserialize, Serialize, Serializer};

/// How many slots there are.
pub const SLOT_COUNT: u16 = 16384;

/// Uses the faster slice-by-16 table, since every command with a key computes a CRC.
static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);
const WORDS: usize = SLOT_COUNT as usize / 64;

/// A slot number, 0 to 16383.
pub type Slot = u16;

/// The slot of `key`: CRC16 of its hash tag, modulo 16384.
#[must_use]
pub fn key_slot(key: &[u8]) -> Slot {
    tag_slot(hash_tag(key))
}

/// The slot for a result of [`hash_tag`].
#[inline]
pub(crate) fn tag_slot(tag: &[u8]) -> Slot {
    CRC16.checksum(tag) % SLOT_COUNT
}

/// The part of `key` that is hashed: the text between the first `{` and the next `}` if there is any, or else the whole
/// key.
#[must_use]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    // Most keys have no tag. A loop without an early exit can be vectorized.
    if key.iter().fold(0, |found, &b| found | u8::from(b == b'{')) == 0 {
        return key;
    }
    let tag = key.iter().position(|&b| b == b'{').and_then(|open| {
        let rest = key.get(open + 1..)?;
        let close = rest.iter().position(|&b| b == b'}')?;
        rest.get(..close)
    });
    tag.filter(|tag| !tag.is_empty()).unwrap_or(key)
}

/// The slots of shard `index` when all slots are split evenly across `shards` shards. Shares differ by at
/// most one slot. Empty if there is no such shard.
#[must_use]
pub fn even_share(index: u16, shards: u16) -> SlotSet {
    if index >= shards {
        return SlotSet::default();
    }
    let bound = |i: u16| (u32::from(i) * u32::from(SLOT_COUNT) / u32::from(shards)) as u16;
    let mut share = SlotSet::default();
    // If there are more shards than slots, some get none.
    if let Some(last) = bound(index + 1).checked_sub(1) {
        share.insert_range(bound(index)..=last);
    }
    share
}

type Words = [u64; WORDS];

/// A set of slots, serialized as a list of ranges: `["0-5460", "7000"]`. The 2 kB bitmap is copy-on-write.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct SlotSet(Option<Arc<Words>>);

impl PartialEq for SlotSet {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || self.words() == other.words()
    }
}

impl Eq for SlotSet {}

impl Ord for SlotSet {
    fn cmp(&self, other: &Self) -> Ordering {
        self.words().cmp(other.words())
    }
}

impl PartialOrd for SlotSet {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl SlotSet {
    /// Every slot.
    #[must_use]
    pub fn all() -> Self {
        Self(Some(Arc::new([u64::MAX; WORDS])))
    }

    fn words(&self) -> &Words {
        const NONE: &Words = &[0; WORDS];
        self.0.as_deref().unwrap_or(NONE)
    }

    fn words_mut(&mut self) -> &mut Words {
        Arc::make_mut(self.0.get_or_insert_with(|| Arc::new([0; WORDS])))
    }

    /// Whether both sets share the same bitmap allocation.
    fn is_same(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (None, None) => true,
            (Some(own), Some(other)) => Arc::ptr_eq(own, other),
            _ => false,
        }
    }

    /// Whether `slot` is in the set.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.words().get(usize::from(slot) / 64).is_some_and(|word| word >> (slot % 64) & 1 == 1)
    }

    /// Adds `slot`. A number above 16383 is ignored.
    pub fn insert(&mut self, slot: Slot) {
        if let Some(word) = self.words_mut().get_mut(usize::from(slot) / 64) {
            *word |= 1 << (slot % 64);
        }
    }

    /// Adds all slots of `range`.
    fn insert_range(&mut self, range: RangeInclusive<Slot>) {
        let mut from = *range.start();
        for word in self.words_mut().iter_mut().skip(usize::from(from) / 64) {
            if from > *range.end() {
                return;
            }
            let last = (from | 63).min(*range.end());
            *word |= u64::MAX >> (63 - (last - from)) << (from % 64);
            from = last + 1;
        }
    }

    /// Removes `slot`.
    pub fn remove(&mut self, slot: Slot) {
        if self.contains(slot)
            && let Some(word) = self.words_mut().get_mut(usize::from(slot) / 64)
        {
            *word &= !(1 << (slot % 64));
        }
    }

    /// How many slots are in the set.
    #[must_use]
    pub fn len(&self) -> usize {
        self.words().iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Whether no slot is in the set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|words| words.iter().all(|&word| word == 0))
    }

    /// Whether the two sets share no slot.
    #[must_use]
    pub fn is_disjoint(&self, other: &Self) -> bool {
        self.0.is_none()
            || other.0.is_none()
            || self.words().iter().zip(other.words()).all(|(a, b)| a & b == 0)
    }

    /// Whether all slots of `other` are in this set.
    #[must_use]
    pub fn is_superset(&self, other: &Self) -> bool {
        other.0.is_none()
            || self.is_same(other)
            || self.words().iter().zip(other.words()).all(|(a, b)| b & !a == 0)
    }

    /// The slots of this set and of `other`.
    #[must_use]
    pub fn union(mut self, other: &Self) -> Self {
        if self.0.is_none() {
            return other.clone();
        }
        if !self.is_superset(other) {
            self.words_mut().iter_mut().zip(other.words()).for_each(|(a, b)| *a |= b);
        }
        self
    }

    /// The slots that are in both sets.
    #[must_use]
    pub fn intersection(mut self, other: &Self) -> Self {
        if !other.is_superset(&self) {
            self.words_mut().iter_mut().zip(other.words()).for_each(|(a, b)| *a &= b);
        }
        self
    }

    /// The slots of this set that are not in `other`.
    #[must_use]
    pub fn without(mut self, other: &Self) -> Self {
        if other.is_superset(&self) {
            return Self::default();
        }
        if !self.is_disjoint(other) {
            self.words_mut().iter_mut().zip(other.words()).for_each(|(a, b)| *a &= !b);
        }
        self
    }

    /// Removes and returns the highest `count` slots, or all slots if there are fewer.
    #[must_use]
    pub fn split_highest(&mut self, count: usize) -> Self {
        let (mut split, mut left) = (Self::default(), count);
        for (word, taken) in self.words_mut().iter_mut().zip(split.words_mut()).rev() {
            let all = *word;
            // Clear the lowest set bits until at most `left` remain.
            *taken = (left..all.count_ones() as usize).fold(all, |rest, _| rest & rest.wrapping_sub(1));
            *word = all & !*taken;
            left -= taken.count_ones() as usize;
        }
        split
    }

    /// The slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        self.words().iter().zip((0..SLOT_COUNT).step_by(64)).flat_map(|(&word, start)| {
            let mut rest = word;
            std::iter::from_fn(move || {
                let next = (rest != 0).then(|| start + rest.trailing_zeros() as Slot);
                rest &= rest.wrapping_sub(1);
                next
            })
        })
    }

    /// The set as inclusive ranges in ascending order.
    #[must_use]
    pub fn ranges(&self) -> Vec<SlotRange> {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for (&word, start) in self.words().iter().zip((0..SLOT_COUNT).step_by(64)) {
            let mut at = 0;
            // A run of set bits extends the previous range if the two are adjacent.
            while let Some(rest) = word.checked_shr(at).filter(|&rest| rest != 0) {
                at += rest.trailing_zeros();
                let length = (word >> at).trailing_ones();
                let (first, last) = (start + at as Slot, start + (at + length) as Slot - 1);
                at += length;
                match ranges.last_mut() {
                    Some(range) if range.last + 1 == first => range.last = last,
                    _ => ranges.push(SlotRange { first, last }),
                }
            }
        }
        ranges
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::default();
        let words = set.words_mut();
        for slot in slots {
            if let Some(word) = words.get_mut(usize::from(slot) / 64) {
                *word |= 1 << (slot % 64);
            }
        }
        set
    }
}

impl fmt::Display for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, range) in self.ranges().into_iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            write!(f, "{range}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{self}]")
    }
}

impl Serialize for SlotSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.ranges())
    }
}

impl TryFrom<Vec<String>> for SlotSet {
    type Error = InvalidSlotRange;

    fn try_from(ranges: Vec<String>) -> Result<Self, Self::Error> {
        let mut set = Self::default();
        for range in ranges {
            let SlotRange { first, last } = range.parse()?;
            set.insert_range(first..=last);
        }
        Ok(set)
    }
}

/// An inclusive range of slots, written `0-5460`, or `7` for a single slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// The lowest slot.
    pub first: Slot,
    /// The highest slot.
    pub last: Slot,
}

impl Serialize for SlotRange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// The string is not a valid slot range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a slot range is FIRST-LAST with 0 <= FIRST <= LAST <= 16383, not {0:?}")]
pub struct InvalidSlotRange(pub String);

impl FromStr for SlotRange {
    type Err = InvalidSlotRange;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || InvalidSlotRange(text.chars().take(64).collect());
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first = first.parse().map_err(|_| invalid())?;
        let last = last.parse().map_err(|_| invalid())?;
        if first <= last && last < SLOT_COUNT { Ok(Self { first, last }) } else { Err(invalid()) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        // From `CLUSTER KEYSLOT` of a Redis 7.0 server.
        for (key, slot) in [("foo", 12182), ("bar", 5061), ("somekey", 11058), ("", 0), ("123456789", 12739)]
        {
            assert_eq!(key_slot(key.as_bytes()), slot, "{key}");
        }
    }

    #[test]
    fn hash_tags() {
        for (key, tag) in [
            ("{user1000}.following", "user1000"),
            ("foo{}{bar}", "foo{}{bar}"),
            ("foo{{bar}}zap", "{bar"),
            ("foo{bar}{zap}", "bar"),
            ("foo{bar", "foo{bar"),
            ("}foo{", "}foo{"),
        ] {
            assert_eq!(hash_tag(key.as_bytes()), tag.as_bytes(), "{key}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn shares_cover_every_slot_once(shards in 1u16..=1024) {
            let shares: Vec<_> = (0..shards).map(|i| even_share(i, shards)).collect();
            prop_assert_eq!(shares.iter().map(SlotSet::len).sum::<usize>(), usize::from(SLOT_COUNT));
            let sizes = shares.iter().map(SlotSet::len);
            prop_assert!(sizes.clone().max().unwrap_or(0) - sizes.min().unwrap_or(0) <= 1);
            let union: SlotSet = shares.iter().flat_map(|s| s.iter().collect::<Vec<_>>()).collect();
            prop_assert_eq!(union, SlotSet::all());
        }
    }

    proptest! {
        #[test]
        fn a_set_reads_back_what_it_writes(slots in prop::collection::vec(0..SLOT_COUNT, 0..200)) {
            let set: SlotSet = slots.iter().copied().collect();
            let text = serde_json::to_string(&set).unwrap();
            prop_assert_eq!(serde_json::from_str::<SlotSet>(&text).unwrap(), set);
        }

        #[test]
        fn the_highest_slots_are_split_off(
            slots in prop::collection::btree_set(0..SLOT_COUNT, 0..300), count in 0..310_usize,
        ) {
            let set = SlotSet::from_iter(slots.iter().copied());
            let mut low = set.clone();
            let high = low.split_highest(count);
            prop_assert_eq!(high.len(), count.min(slots.len()));
            prop_assert!(high.is_empty() || low.iter().last() < high.iter().next());
            prop_assert_eq!(low.union(&high), set);
        }

        #[test]
        fn no_text_panics(text in ".*") {
            let _ = text.parse::<SlotRange>();
        }
    }
}
