//! Sorted sets.

use std::cmp::Ordering;
use std::ops::Range;

use either::Either;

use super::chunked::Chunked;
use super::compaction::{Mover, Progress, Within};
use super::element::Encoded;
use super::large::Large;
use super::limits::Limits;
use super::packed::Packed;
use super::scored::{self, Scored};
use super::traversal::{Reader, Tap};
use super::{Seed, Text, WALK_FROM};

/// Members with scores, ordered by score, then by member.
#[derive(Clone, Debug)]
pub struct ZSet(Form);

#[derive(Clone, Debug)]
enum Form {
    /// Members with their scores, in order.
    Packed(Packed),
    Scored(Box<Large<Scored>>),
}

impl Default for ZSet {
    fn default() -> Self {
        Self(Form::Packed(Packed::default()))
    }
}

impl ZSet {
    /// Creates an empty sorted set with the large encoding.
    pub(super) fn seeded(seed: Seed) -> Self {
        Self(Form::Scored(Box::new(Large::Whole(Scored::seeded(seed)))))
    }

    /// The hash seed, if the sorted set uses the large encoding and is not chunked.
    pub(super) fn seed(&self) -> Option<Seed> {
        self.in_memory().map(Scored::seed)
    }

    /// The members, if the sorted set uses the large encoding and is not chunked.
    pub(super) fn in_memory(&self) -> Option<&Scored> {
        if let Form::Scored(scored) = &self.0 { scored.whole() } else { None }
    }

    pub(super) fn from_chunks(chunked: Chunked) -> Self {
        Self(Form::Scored(Box::new(Large::Chunked(Box::new(chunked)))))
    }

    #[inline]
    #[doc(hidden)]
    pub fn chunked(&self) -> Option<&Chunked> {
        if let Form::Scored(large) = &self.0 { large.chunked() } else { None }
    }

    pub(super) fn chunked_mut(&mut self) -> Option<&mut Chunked> {
        if let Form::Scored(large) = &mut self.0 { large.chunked_mut() } else { None }
    }

    /// The packed block, if the sorted set uses the small encoding.
    #[inline]
    pub(super) fn packed(&self) -> Option<&Packed> {
        if let Form::Packed(packed) = &self.0 { Some(packed) } else { None }
    }

    /// Number of members.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.len(),
            Form::Scored(scored) => scored.len(),
        }
    }

    /// Whether the sorted set has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the sorted set uses the large encoding.
    #[doc(hidden)]
    pub fn is_large(&self) -> bool {
        matches!(self.0, Form::Scored(_))
    }

    /// Compares two members by score, then by name.
    #[must_use]
    pub fn order(a: (f64, &[u8]), b: (f64, &[u8])) -> Ordering {
        a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal).then_with(|| a.1.cmp(b.1))
    }

    /// Prefetches `members` in one batch, including their neighbours if `in_order` is set.
    #[doc(hidden)]
    pub fn warm<'a>(members: impl Iterator<Item = (&'a Self, &'a [u8])>, in_order: bool) {
        let large = members.filter_map(|(set, name)| match &set.0 {
            Form::Packed(_) => None,
            Form::Scored(scored) => Some((scored.whole()?, name)),
        });
        scored::warm(large, in_order);
    }

    /// The score of a member.
    #[must_use]
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        match &self.0 {
            Form::Packed(packed) => packed.find_pair(&Encoded::text(member)).map(|pair| pair.second.score()),
            Form::Scored(scored) => scored.score(member),
        }
    }

    /// Sets a member's score, which must not be NaN. Returns the previous score.
    pub fn set(&mut self, member: &[u8], score: f64) -> Option<f64> {
        self.set_within(Limits::current(), member, score)
    }

    pub(super) fn set_within(&mut self, limits: Limits, member: &[u8], score: f64) -> Option<f64> {
        debug_assert!(!score.is_nan(), "a score must not be NaN");
        // This turns -0 into 0.
        let score = score + 0.0;
        if let Form::Packed(packed) = &mut self.0 {
            let name = Encoded::text(member);
            let found = packed.find_pair(&name).map(|pair| (pair.range(), pair.second.score()));
            if let Some((range, before)) = found {
                if before != score {
                    packed.remove_pair(range);
                    insert(packed, member, score);
                }
                return Some(before);
            }
            if packed.len() < limits.zset_entries && member.len() <= limits.zset_value {
                insert(packed, member, score);
                return None;
            }
        }
        self.large()?.set(member, score)
    }

    /// Like [`ZSet::set`] for a long member, which is not copied unless the sorted set is tiered.
    #[doc(hidden)]
    pub fn set_long(&mut self, member: Vec<u8>, score: f64) {
        match self.large() {
            Some(Large::Whole(scored)) => scored.set_long(member, score + 0.0),
            _ => _ = self.set(&member, score),
        }
    }

    /// Converts the sorted set to the large encoding if necessary.
    #[inline]
    fn large(&mut self) -> Option<&mut Large<Scored>> {
        if let Form::Packed(packed) = &self.0 {
            let mut scored = Box::<Large<Scored>>::default();
            for (name, score) in packed.pairs() {
                scored.set(&name.text(), score.score());
            }
            self.0 = Form::Scored(scored);
        }
        if let Form::Scored(scored) = &mut self.0 { Some(scored) } else { None }
    }

    /// Removes a member and returns its score.
    pub fn remove(&mut self, member: &[u8]) -> Option<f64> {
        match &mut self.0 {
            Form::Packed(packed) => {
                let found = packed.find_pair(&Encoded::text(member));
                let (range, score) = found.map(|pair| (pair.range(), pair.second.score()))?;
                packed.remove_pair(range);
                Some(score)
            }
            Form::Scored(scored) => scored.remove(member),
        }
    }

    /// Removes the members in a rank range and returns the number removed.
    #[doc(hidden)]
    pub fn remove_range(&mut self, range: Range<usize>) -> usize {
        let before = self.len();
        if let Some(chunked) = self.chunked_mut() {
            chunked.remove_scored(range);
        } else {
            // Members must be copied to be removed. Batches keep the copies small.
            const BATCH_BYTES: usize = 32 << 10;
            loop {
                let (mut batch, mut bytes) = (Vec::<Box<[u8]>>::new(), 0);
                for (_, member) in self.range(range.start..range.end - (before - self.len())) {
                    bytes += member.len() + size_of::<Box<[u8]>>();
                    batch.push(member.into());
                    if bytes >= BATCH_BYTES {
                        break;
                    }
                }
                batch.iter().for_each(|member| _ = self.remove(member));
                if bytes < BATCH_BYTES {
                    break;
                }
            }
        }
        before - self.len()
    }

    /// Returns the zero-based rank of `member`, in ascending score order.
    #[must_use]
    pub fn rank(&self, member: &[u8]) -> Option<usize> {
        self.locate(member).map(|(rank, _)| rank)
    }

    /// Returns the ascending rank and the score of `member`.
    #[must_use]
    pub fn locate(&self, member: &[u8]) -> Option<(usize, f64)> {
        match &self.0 {
            Form::Packed(packed) => packed.position(&Encoded::text(member)).zip(self.score(member)),
            Form::Scored(scored) => scored.locate(member),
        }
    }

    /// Counts the members whose score satisfies `before`, which must be true for the lowest scores and false
    /// for the rest.
    pub fn rank_of_score(&self, before: impl Fn(f64) -> bool) -> usize {
        match &self.0 {
            Form::Packed(packed) => packed.pairs().take_while(|(_, score)| before(score.score())).count(),
            Form::Scored(scored) => scored.rank_of_score(before),
        }
    }

    /// Scans a score range in ascending order. Calls `visit` for each member whose score passes `test`, until
    /// `visit` returns false. The names of other members are not read.
    pub fn search<'a, T>(
        &'a self,
        scores: Range<f64>,
        test: impl Fn(f64) -> Option<T>,
        mut visit: impl FnMut(T, Text<'a>) -> bool,
    ) {
        match &self.0 {
            Form::Packed(packed) => {
                let mut within = packed.pairs().filter(|(_, score)| scores.contains(&score.score()));
                within.all(|(name, score)| test(score.score()).is_none_or(|found| visit(found, name.text())));
            }
            Form::Scored(scored) => scored.search(scores, test, visit),
        }
    }

    /// Visits the members in a rank range with their scores, highest first if `reverse` is set. Faster than
    /// [`ZSet::range`].
    pub fn each(&self, range: Range<usize>, reverse: bool, mut visit: impl FnMut(f64, &[u8])) {
        match &self.0 {
            Form::Packed(_) if reverse => {
                self.range(range).rev().for_each(|(score, name)| visit(score, &name))
            }
            Form::Packed(packed) => {
                let pairs = packed.pairs().skip(range.start).take(range.len());
                pairs.for_each(|(name, score)| visit(score.score(), &name.text()));
            }
            Form::Scored(scored) => scored.each(range, reverse, visit),
        }
    }

    /// Counts the members that satisfy `before`, which must be true for a prefix of the sorted members and
    /// false for the rest.
    pub fn partition_point(&self, before: impl Fn(f64, &[u8]) -> bool) -> usize {
        match &self.0 {
            Form::Packed(packed) => {
                packed.pairs().take_while(|(name, score)| before(score.score(), &name.text())).count()
            }
            Form::Scored(scored) => scored.rank(before),
        }
    }

    /// Iterates over the members in a rank range with their scores, lowest first.
    pub fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = (f64, Text<'_>)> {
        match &self.0 {
            Form::Packed(packed) => {
                let pairs: Vec<_> = packed.pairs().skip(range.start).take(range.len()).collect();
                Either::Left(pairs.into_iter().map(|(name, score)| (score.score(), name.text())))
            }
            Form::Scored(scored) => Either::Right(scored.range(range)),
        }
    }

    /// All members with their scores, lowest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (f64, Text<'_>)> {
        self.range(0..self.len())
    }

    /// Returns the member with ascending rank `index`.
    #[must_use]
    pub fn nth(&self, index: usize) -> Option<(f64, Text<'_>)> {
        self.range(index..index.saturating_add(1)).next()
    }

    /// Returns the members at `positions`, which must be in range and may contain duplicates.
    #[must_use]
    pub fn pick(&self, positions: &[usize]) -> Vec<(f64, Text<'_>)> {
        let is_small = matches!(self.0, Form::Packed(_));
        if is_small || (positions.len() > self.len() / WALK_FROM && self.chunked().is_none()) {
            let all: Vec<_> = self.iter().collect();
            return positions.iter().filter_map(|index| all.get(*index).copied()).collect();
        }
        positions.iter().filter_map(|index| self.nth(*index)).collect()
    }

    /// Visits about `count` members. Returns the next cursor, or 0 at the end.
    pub fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(f64, &[u8])) -> u64 {
        match &self.0 {
            Form::Packed(_) => {
                self.iter().for_each(|(score, member)| visit(score, &member));
                0
            }
            Form::Scored(scored) => scored.scan(cursor, count, visit),
        }
    }

    pub(super) fn encoding(&self) -> &'static str {
        match self.0 {
            Form::Packed(_) => "listpack",
            Form::Scored(_) => "skiplist",
        }
    }

    /// Starts an incremental traversal of the sorted set.
    pub(super) fn set_tap(&mut self, tap: Tap) {
        if let Form::Scored(scored) = &mut self.0 {
            scored.set_tap(tap);
        }
    }

    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        if let Form::Scored(scored) = &self.0 { scored.tap(reader) } else { None }
    }

    /// Emits a few more members to a reader. Returns whether any remained.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        if let Form::Scored(scored) = &mut self.0 { scored.visit_more(reader) } else { false }
    }

    /// Approximate number of allocations that the sorted set owns.
    pub(super) fn blocks(&self) -> usize {
        match &self.0 {
            Form::Packed(_) => 1,
            Form::Scored(_) => self.len(),
        }
    }

    pub(crate) fn memory(&self) -> usize {
        let form = match &self.0 {
            Form::Packed(packed) => packed.size(),
            Form::Scored(scored) => scored.memory(),
        };
        size_of::<Self>() + form
    }

    /// Computes [`ZSet::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        match &self.0 {
            Form::Packed(_) => self.memory(),
            Form::Scored(scored) => size_of::<Self>() + scored.recounted(),
        }
    }

    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match &mut self.0 {
            Form::Packed(packed) => packed.compact(mover),
            Form::Scored(scored) => {
                mover.boxed(scored);
                scored.compact(at, mover)?;
            }
        }
        Progress::Continue(())
    }
}

/// Inserts a new pair at its sorted position.
fn insert(packed: &mut Packed, member: &[u8], score: f64) {
    let after = |name: &[u8], other: f64| ZSet::order((other, name), (score, member)).is_gt();
    let at = packed.offset_where(|name, other| after(&name.text(), other.score()));
    packed.insert_pair(at, &Encoded::text(member), &Encoded::score(score));
}
