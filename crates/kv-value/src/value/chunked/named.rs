//! Chunked hashes, sets and sorted sets. The *mark* of a name is its expiry time in a hash, or its score in a
//! sorted set.

use std::ops::Range;

use super::block::{self, Content, Entry};
use super::tree::To;
use super::{Chunked, Type};

/// Width of a name's sort key in bits. A cursor needs one more bit and still fits in a JavaScript number.
const ORDER_BITS: u32 = 48;
/// Distinguishes chunked scan cursors from cursors issued before the collection was split into chunks.
const OWN_CURSOR: u64 = 1 << ORDER_BITS;
/// An undo log or a batch of removals is full once its names and values exceed this size.
const BUFFER_BYTES: usize = 256 << 10;
/// [`Chunked::fill`] sorts a collection with more than `SORTED_AT_ONCE` elements in `BUCKETS` passes.
const SORTED_AT_ONCE: usize = 16 << 10;
const BUCKETS: u8 = 8;

/// Hashes a name to its sort key. The hash is the same on all nodes, so elements sent by one node arrive
/// sorted at another. Colliding names simply end up adjacent.
fn order_of(name: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name) >> (u64::BITS - ORDER_BITS)
}

/// Divides the sort keys into [`BUCKETS`] consecutive ranges, and returns the range of a name.
fn bucket_of(name: &[u8]) -> u8 {
    (order_of(name) >> (ORDER_BITS - BUCKETS.ilog2())) as u8
}

/// Converts a score to an integer with the same sort order. Only a NaN would map to 0.
pub(super) fn mark_of(score: f64) -> u64 {
    let bits = score.to_bits();
    if score.is_sign_negative() { !bits } else { bits | 1 << 63 }
}

pub(super) fn score_of(mark: u64) -> f64 {
    f64::from_bits(if mark >> 63 == 0 { !mark } else { mark & !(1 << 63) })
}

fn entry<'a>(name: &'a [u8], mark: u64, value: &'a [u8]) -> Entry<'a> {
    Entry { order: order_of(name), name, mark, value, is_tombstone: false }
}

/// Returns the secondary tree entry for a main tree entry.
fn by_mark(entry: Entry<'_>) -> Option<Entry<'_>> {
    (entry.mark != 0).then_some(Entry { order: entry.mark, name: entry.name, ..Entry::default() })
}

/// An undo log entry for a change to one field or member.
#[derive(Debug)]
pub(super) struct Step {
    name: Box<[u8]>,
    /// The previous expiry time or score, and the previous value.
    old: Option<(u64, Box<[u8]>)>,
    /// The new expiry time or score, and the new entry size.
    new: Option<(u64, usize)>,
}

impl Chunked {
    /// Fills an empty collection. Each element consists of a name, an expiry time or score, and a value. The members of
    /// a sorted set must be in score order.
    pub(super) fn fill<'a, I>(&mut self, elements: impl Fn() -> I)
    where
        I: Iterator<Item = (&'a [u8], u64, &'a [u8])>,
    {
        // Sorting all entries at once would need several times the memory of a collection of small elements.
        let buckets: Vec<u8> = elements().map(|(name, ..)| bucket_of(name)).collect();
        let per_pass = if buckets.len() > SORTED_AT_ONCE { 1 } else { BUCKETS };
        let sorted = (0..BUCKETS / per_pass).flat_map(|pass| {
            let selected = elements().zip(&buckets).filter(|(_, bucket)| **bucket / per_pass == pass);
            let mut entries: Vec<_> =
                selected.map(|((name, mark, value), _)| entry(name, mark, value)).collect();
            entries.sort_unstable_by_key(Entry::key);
            entries
        });
        self.main.extend(&self.reads.chunks, sorted);

        let marks = elements().filter(|(_, mark, _)| *mark != 0).map(|(name, mark, _)| (mark, name));
        let to_entry = |(order, name)| Entry { order, name, ..Entry::default() };
        if self.of == Type::ZSet {
            self.marked.extend(&self.reads.chunks, marks.map(to_entry));
        } else {
            let mut marks: Vec<_> = marks.collect();
            marks.sort_unstable();
            self.first_expiry = marks.first().map_or(0, |(time, _)| *time);
            self.marked.extend(&self.reads.chunks, marks.into_iter().map(to_entry));
        }
    }

    /// Returns enough of a chunk's content to look up `key`, or `None` if the chunk cannot be read.
    fn content_for(&self, key: block::Key<'_>) -> Option<Content> {
        let spot = self.main.spot(To::Key(key)).filter(|spot| spot.leaf.filter.may_have(key.0));
        let Some(spot) = spot else { return Some(Content::default()) };
        let slot = self.chunks().get(spot.leaf.slot, true);
        match slot.missing().is_none() || block::find(block::bytes(&slot.content.changes), key).0.is_some() {
            true => Some(slot.content),
            false => self.reads.content(spot.leaf, true),
        }
    }

    /// Returns the expiry time or encoded score of the field or member `name`, if it exists.
    pub(in crate::value) fn mark(&self, name: &[u8]) -> Option<u64> {
        let key = (order_of(name), name);
        self.content_for(key)?.find(key).map(|entry| entry.mark)
    }

    /// Returns the value of the field or member `name`, and its expiry time or encoded score.
    pub(in crate::value) fn get(&self, name: &[u8]) -> Option<(&[u8], u64)> {
        let key = (order_of(name), name);
        let content = self.content_for(key)?;
        let entry = content.find(key).filter(|entry| self.reads.allows(entry.size()))?;
        let held = self.reads.hold(std::iter::once(entry)).next();
        held.map(|entry| (entry.value, entry.mark))
    }

    /// The index of `name` in [`Chunked::names`].
    pub(in crate::value) fn position(&self, name: &[u8]) -> usize {
        let own = (order_of(name), name);
        self.main.rank(&self.reads, &|key| key <= own).saturating_sub(1)
    }

    /// Loads the chunk needed to look up `name`.
    pub fn touch(&self, name: &[u8]) {
        self.content_for((order_of(name), name));
    }

    /// Loads the chunks needed to set `name` to a value of `len` bytes or to a score, including any chunks
    /// that would be split.
    pub fn touch_to_set(&self, name: &[u8], len: usize, score: Option<f64>) {
        self.touch(name);
        let bytes = entry(name, score.map_or(0, mark_of), &[]).size() + len;
        let spots = [
            self.main.spot(To::Key((order_of(name), name))),
            score.and_then(|score| self.marked.spot(To::Key((mark_of(score), name)))),
        ];
        for spot in spots.into_iter().flatten().filter(|spot| spot.leaf.overflows(1, bytes)) {
            self.reads.content(spot.leaf, true);
        }
    }

    /// Loads the chunks that hold the first `count` names of a scan.
    pub fn touch_to_scan(&self, cursor: u64, count: usize) {
        let from = cursor.saturating_sub(OWN_CURSOR);
        let start = self.main.rank(&self.reads, &|(order, _)| order < from);
        self.main.each(&self.reads, start..start + count, false, |_| true);
    }

    /// Sets the mark (expiry time or score) and value of `name`, or removes it if `new` is `None`. Returns the previous
    /// mark.
    pub(in crate::value) fn set(&mut self, name: &[u8], new: Option<(u64, &[u8])>) -> Option<u64> {
        let key = (order_of(name), name);
        let content = self.content_for(key)?;
        let old = content.find(key);
        let old_mark = old.map(|old| old.mark);
        if old.map(|old| (old.mark, old.value)) == new {
            return old_mark;
        }
        let new = new.map(|(mark, value)| Entry { order: key.0, name, mark, value, is_tombstone: false });
        if self.undo.is_some() && new.is_some_and(|new| !self.allows_split(new)) {
            return None;
        }
        let measure = |entry: Entry<'_>| (entry.mark, entry.size());
        if let Some(undo) = self.undo.as_mut().filter(|undo| undo.trees.is_none()) {
            undo.logged_bytes += name.len() + old.map_or(0, |old| old.value.len());
            if undo.logged_bytes > BUFFER_BYTES {
                undo.trees = Some((self.main.clone(), self.marked.clone()));
            } else {
                let old = old.map(|old| (old.mark, old.value.into()));
                undo.steps.push(Step { name: name.into(), old, new: new.map(measure) });
            }
        }
        self.write(key, old.map(measure), new);
        if self.of == Type::Hash {
            self.note_expiry(old_mark.unwrap_or(0), new.map_or(0, |new| new.mark));
        }
        old_mark
    }

    /// Whether there is memory to split the chunks that receive `entry`, which copies any huge element in them. A refusal
    /// counts as a failed read.
    fn allows_split(&self, entry: Entry<'_>) -> bool {
        let spots = [
            self.main.spot(To::Key(entry.key())),
            by_mark(entry).and_then(|entry| self.marked.spot(To::Key(entry.key()))),
        ];
        spots
            .into_iter()
            .flatten()
            .all(|spot| spot.leaf.bytes < crate::value::LONG || self.reads.allows(spot.leaf.bytes))
    }

    /// Updates both trees. `old` is the mark (expiry time or score) and size of the current entry.
    fn write(&mut self, key: block::Key<'_>, old: Option<(u64, usize)>, new: Option<Entry<'_>>) {
        let chunks = &self.reads.chunks;
        self.main.put(chunks, key, old.map(|(_, size)| size), new);
        let old_mark = old.map_or(0, |(mark, _)| mark);
        if old_mark != new.map_or(0, |new| new.mark) {
            if let Some(gone) = by_mark(Entry { name: key.1, mark: old_mark, ..Entry::default() }) {
                self.marked.put(chunks, gone.key(), Some(gone.size()), None);
            }
            if let Some(added) = new.and_then(by_mark) {
                self.marked.put(chunks, added.key(), None, Some(added));
            }
        }
    }

    pub(super) fn take_back(&mut self, Step { name, old, new }: &Step) {
        self.write((order_of(name), name), *new, old.as_ref().map(|(mark, value)| entry(name, *mark, value)));
    }

    fn note_expiry(&mut self, old: u64, new: u64) {
        if new != 0 && (self.first_expiry == 0 || new <= self.first_expiry) {
            self.first_expiry = new;
        } else if old != 0 && old == self.first_expiry {
            let mut first = 0;
            self.marked
                .each(&self.reads, 0..1, false, |entry| std::mem::replace(&mut first, entry.order) == 0);
            self.first_expiry = first;
        }
    }

    /// The earliest field expiry time of a hash, or 0 if no field has a TTL.
    pub(in crate::value) fn first_expiry(&self) -> u64 {
        self.first_expiry
    }

    /// Iterates over the names in an index range with their values and their expiry times or scores, in no particular
    /// order.
    pub(in crate::value) fn names(&self, range: Range<usize>) -> impl Iterator<Item = (&[u8], &[u8], u64)> {
        self.main.range(&self.reads, range).map(|entry| (entry.name, entry.value, entry.mark))
    }

    /// Iterates over the hash fields with a TTL as (expiry time, field) pairs, earliest first.
    pub(in crate::value) fn expiring(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.marked.range(&self.reads, 0..self.marked.len()).map(|entry| entry.key())
    }

    /// Visits at least `count` names with their values and their expiry times or scores. Returns the next cursor, or 0
    /// at the end. A name that exists for the whole scan is always visited.
    pub(in crate::value) fn scan(
        &self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], &[u8], u64),
    ) -> u64 {
        let from = cursor.saturating_sub(OWN_CURSOR);
        let (mut shown, mut last, mut next) = (0, None, 0);
        let start = self.main.spot(To::Turn(&|key| key <= (from, &[]))).map_or(0, |spot| spot.start);
        self.main.each(&self.reads, start..self.len(), false, |entry| {
            if shown >= count.max(1) && last != Some(entry.order) {
                next = OWN_CURSOR + entry.order;
            } else if entry.order >= from {
                visit(entry.name, entry.value, entry.mark);
                (shown, last) = (shown + 1, Some(entry.order));
            }
            next == 0
        });
        next
    }

    /// The score of a member.
    pub(in crate::value) fn score(&self, name: &[u8]) -> Option<f64> {
        self.mark(name).map(score_of)
    }

    /// Sets a member's score, or removes the member if `score` is `None`. Returns the previous score.
    pub(in crate::value) fn set_score(&mut self, name: &[u8], score: Option<f64>) -> Option<f64> {
        self.set(name, score.map(|score| (mark_of(score), &[][..]))).map(score_of)
    }

    /// Removes the members in a rank range, in small batches to bound memory usage.
    pub(in crate::value) fn remove_scored(&mut self, mut range: Range<usize>) {
        const FEW: usize = 64;
        if let Some(undo) = self.undo.as_mut().filter(|_| range.len() > FEW) {
            undo.trees.get_or_insert_with(|| (self.main.clone(), self.marked.clone()));
        }
        while !range.is_empty() {
            let (mut some, mut bytes) = (Vec::<Box<[u8]>>::new(), 0);
            self.marked.each(&self.reads, range.start..range.end.min(range.start + FEW), false, |entry| {
                some.push(entry.name.into());
                bytes += entry.name.len();
                bytes <= BUFFER_BYTES
            });
            let len = some.len();
            if len == 0 || some.iter().filter(|name| self.set(name, None).is_some()).count() < len {
                return; // a chunk is unreadable
            }
            range.end -= len;
        }
    }

    /// Like [`Chunked::scan`], with scores.
    pub(in crate::value) fn scan_scores(
        &self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(f64, &[u8]),
    ) -> u64 {
        self.scan(cursor, count, |name, _, mark| visit(score_of(mark), name))
    }

    /// Counts the members that satisfy `before`, which must be true for a prefix of the sorted members and
    /// false for the rest.
    pub(in crate::value) fn rank(&self, before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.marked.rank(&self.reads, &|(mark, name)| before(score_of(mark), name))
    }

    /// Returns a member's rank and score.
    pub(in crate::value) fn locate(&self, name: &[u8]) -> Option<(usize, f64)> {
        let mark = self.mark(name)?;
        let through = self.marked.rank(&self.reads, &|key| key <= (mark, name));
        Some((through.saturating_sub(1), score_of(mark)))
    }

    /// Iterates over the members in a rank range with their scores, lowest first.
    pub(in crate::value) fn scored(
        &self,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = (f64, &[u8])> {
        self.marked.range(&self.reads, range).map(|entry| (score_of(entry.order), entry.name))
    }

    /// Visits the members in a rank range without pinning them in memory.
    pub(in crate::value) fn each_scored(
        &self,
        range: Range<usize>,
        reverse: bool,
        mut visit: impl FnMut(f64, &[u8]),
    ) {
        self.marked.each(&self.reads, range, reverse, |entry| {
            visit(score_of(entry.order), entry.name);
            true
        });
    }
}
