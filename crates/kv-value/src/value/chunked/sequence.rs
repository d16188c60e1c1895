//! Chunked lists. List entries have no keys, so a chunk must be read before it can be modified.

use std::ops::Range;

use super::Chunked;
use super::block::{Content, Entry};
use super::leaf::Leaf;
use super::tree::To;
use crate::value::End;

/// Minimum overhead of a list entry, in bytes.
const HEAD: usize = 11;

fn entry(item: &[u8]) -> Entry<'_> {
    Entry { value: item, ..Entry::default() }
}

impl Chunked {
    /// Adds elements at the end.
    pub(super) fn append<'a>(&mut self, items: impl Iterator<Item = &'a [u8]>) {
        self.main.extend(&self.reads.chunks, items.map(entry));
    }

    /// Approximate size that the elements would have in an in-memory list, in bytes.
    pub(in crate::value) fn packed_bytes(&self) -> usize {
        self.main.bytes().saturating_sub((HEAD - 1) * self.len())
    }

    /// The size of the chunks that hold the elements in an index range. Reads nothing from disk.
    pub fn range_bytes(&self, mut range: Range<usize>) -> usize {
        let mut bytes = 0;
        while range.start < range.end.min(self.len())
            && let Some(spot) = self.main.spot(To::Position(range.start))
        {
            bytes += spot.leaf.bytes;
            range.start = spot.end();
        }
        bytes
    }

    /// Iterates over the elements in an index range.
    pub(in crate::value) fn items(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.main.range(&self.reads, range).map(|entry| entry.value)
    }

    /// Visits the elements in an index range until `visit` returns false, without pinning them in memory.
    pub(in crate::value) fn each_item(
        &self,
        range: Range<usize>,
        reverse: bool,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) {
        self.main.each(&self.reads, range, reverse, |entry| visit(entry.value));
    }

    /// Loads the chunks that hold the elements in an index range.
    pub fn touch_items(&self, range: Range<usize>) {
        self.each_item(range, false, |_| true);
    }

    /// Replaces the elements at `positions`, which must lie in one chunk, with at most one element. Returns
    /// `None` if the chunk cannot be read.
    pub(in crate::value) fn splice(&mut self, positions: Range<usize>, item: Option<&[u8]>) -> Option<()> {
        let to = To::Position(positions.start);
        let content = match self.main.spot(to) {
            Some(spot) => self.reads.content(spot.leaf, false)?,
            None => Content::default(),
        };
        self.main.change(&self.reads.chunks, to, |leaf, start| {
            leaf.splice(&content, positions.start - start..positions.end - start, item.map(entry));
        });
        Some(())
    }

    /// Inserts an element at `index`, or at the end if the list is shorter.
    pub(in crate::value) fn insert(&mut self, index: usize, item: &[u8]) {
        let index = index.min(self.len());
        self.splice(index..index, Some(item));
    }

    /// Visits all elements. Returns false if a chunk cannot be read, without recording a failure for the
    /// collection.
    pub(in crate::value) fn try_each_item(&self, mut visit: impl FnMut(&[u8])) -> bool {
        let mut position = 0;
        while let Some(spot) = self.main.spot(To::Position(position)).filter(|spot| position < spot.end()) {
            let Ok(content) = self.chunks().read(spot.leaf.slot, false) else { return false };
            content.entries().for_each(|entry| visit(entry.value));
            position = spot.end();
        }
        true
    }

    /// Removes all elements outside a range of positions.
    pub(in crate::value) fn keep(&mut self, range: Range<usize>) {
        let end = range.end.min(self.len());
        self.cut(end..self.len()).and_then(|()| self.cut(0..range.start.min(end)));
    }

    /// Pops an element from the given end.
    pub(in crate::value) fn pop(&mut self, end: End) -> Option<Box<[u8]>> {
        let index = if end == End::Left { 0 } else { self.len().checked_sub(1)? };
        let mut taken = None;
        self.each_item(index..index + 1, false, |item| taken.replace(item.into()).is_none());
        taken.filter(|_| self.splice(index..index + 1, None).is_some())
    }

    /// Removes the elements in an index range. Chunks that are removed entirely are not read.
    fn cut(&mut self, mut range: Range<usize>) -> Option<()> {
        while !range.is_empty() {
            let spot = self.main.spot(To::Position(range.start))?;
            let some = range.start..range.end.min(spot.end());
            range.end -= some.len();
            if some.len() == spot.leaf.len() {
                self.main.change(&self.reads.chunks, To::Position(some.start), |leaf, _| {
                    (leaf.count, leaf.bytes) = (0, 0)
                });
            } else {
                self.splice(some, None)?;
            }
        }
        Some(())
    }

    /// Removes up to `limit` elements equal to `item`, searching from an end. Returns how many it removed.
    pub(in crate::value) fn remove_equal(&mut self, from: End, limit: usize, item: &[u8]) -> usize {
        let (mut removed, mut rest) = (0, 0..self.len());
        while removed < limit && !rest.is_empty() {
            let to = To::Position(if from == End::Left { rest.start } else { rest.end - 1 });
            let Some(spot) = self.main.spot(to) else { break };
            let Some(content) = self.reads.content(spot.leaf, false) else { break };
            let (start, end, mut entries) = (spot.start, spot.end(), content.entries().collect::<Vec<_>>());
            let equal = entries.iter().filter(|entry| entry.value == item).count();
            let count = equal.min(limit - removed);
            let (goes, mut seen) = (if from == End::Left { 0..count } else { equal - count..equal }, 0..);
            entries
                .retain(|entry| entry.value != item || !seen.next().is_some_and(|nth| goes.contains(&nth)));
            if count > 0 {
                let chunks = &self.reads.chunks;
                self.main.change(chunks, to, |leaf, _| *leaf = Leaf::of(chunks, &entries));
            }
            // If chunks were merged, some elements are compared twice. This is harmless, because the matches
            // among them are already gone.
            rest = if from == End::Left { end - count..self.len() } else { 0..start };
            removed += count;
        }
        removed
    }
}
