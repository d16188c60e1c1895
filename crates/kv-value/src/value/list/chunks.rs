//! The representation of a list that needs more than one chunk.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::End;
use crate::value::Text;
use crate::value::chunked::Chunked;
use crate::value::element::Encoded;
use crate::value::packed::Packed;
use crate::value::snapshot::{ItemCursor, Snapshots};
use crate::value::traversal::{ListCursor, Tapped};

/// Size in bytes at which a chunk stops accepting elements. Operations within a chunk take linear time, so
/// this is lower than the size limit for small lists.
const CHUNK_BYTES: usize = 1024;

/// A list with at least this many chunks allocates its first and last chunks at full size, so that pushes and
/// pops do not reallocate.
pub(super) const MANY_CHUNKS: usize = 32;

/// A list of more than one chunk. No chunk is empty.
#[derive(Clone, Debug, Default)]
pub(in crate::value) struct Chunks {
    pub(super) chunks: VecDeque<Packed>,
    pub(super) len: usize,
    /// Total size of the chunks in bytes.
    pub(super) bytes: usize,
    /// Whether the list has exceeded the small-list limit.
    pub(super) is_large: bool,
    pub(super) taps: Tapped<ListCursor>,
    pub(in crate::value) snapshots: Snapshots<ItemCursor>,
    /// The tiered representation. If set, it holds all elements.
    pub(super) chunked: Option<Box<Chunked>>,
}

impl Drop for Chunks {
    fn drop(&mut self) {
        if self.snapshots.any() {
            std::mem::take(&mut self.snapshots).keep(self.bytes, std::mem::take(self));
        }
    }
}

pub(super) fn has_room(chunk: &Packed, element: &Encoded<'_>) -> bool {
    chunk.len() == 0 || chunk.size() + element.size() < CHUNK_BYTES
}

pub(super) fn push(chunk: &mut Packed, end: End, element: &Encoded<'_>) {
    match end {
        End::Left => chunk.push_front(element),
        End::Right => chunk.push_back(element),
    }
}

/// Packs `texts` into as few chunks as possible.
fn chunks<'a>(texts: impl Iterator<Item = Text<'a>>) -> Vec<Packed> {
    let mut chunks: Vec<Packed> = Vec::new();
    for text in texts {
        let element = Encoded::text(&text);
        match chunks.last_mut().filter(|chunk| has_room(chunk, &element)) {
            Some(chunk) => chunk.push_back(&element),
            None => {
                let mut chunk = Packed::default();
                chunk.push_back(&element);
                chunks.push(chunk);
            }
        }
    }
    chunks
}

impl From<Packed> for Chunks {
    fn from(chunk: Packed) -> Self {
        let (len, bytes) = (chunk.len(), chunk.size());
        let chunks = Some(chunk).filter(|chunk| chunk.len() > 0).into_iter().collect();
        let mut many = Self::default();
        (many.chunks, many.len, many.bytes) = (chunks, len, bytes);
        many
    }
}

impl Snapshots<ItemCursor> {
    #[inline]
    fn before_write(&mut self, index: usize, chunk: &Packed) {
        if self.any() {
            self.update(|cursor, saved| cursor.before_write(index, chunk, saved));
        }
    }

    fn shift(&mut self, index: usize, change: isize) {
        if self.any() {
            self.update(|cursor, _| {
                cursor.shift(index, change);
                Ok(())
            });
        }
    }
}

impl Chunks {
    pub(in crate::value) fn chunk(&self, index: usize) -> Option<&Packed> {
        self.chunks.get(index)
    }

    /// Takes the only chunk of a small list. Returns `None` if the list must keep the multi-chunk
    /// representation.
    pub(super) fn only(&mut self) -> Option<Packed> {
        let is_one = !self.is_large
            && self.chunks.len() <= 1
            && self.taps.all().next().is_none()
            && !self.snapshots.any();
        let mut only = is_one.then(|| self.chunks.pop_front().unwrap_or_default())?;
        only.tighten();
        Some(only)
    }

    pub(super) fn push(&mut self, end: End, element: &Encoded<'_>) {
        let last = match end {
            End::Left => 0,
            End::Right => self.chunks.len().saturating_sub(1),
        };
        self.len += 1;
        self.widen(last);
        if let Some(chunk) = self.chunks.get_mut(last).filter(|chunk| has_room(chunk, element)) {
            self.taps.all().for_each(|cursor| cursor.before(last, chunk));
            self.snapshots.before_write(last, chunk);
            self.bytes -= chunk.size();
            push(chunk, end, element);
            self.bytes += chunk.size();
            return;
        }
        self.chunks.get_mut(last).into_iter().for_each(Packed::tighten);
        let mut chunk = Packed::default();
        push(&mut chunk, end, element);
        self.bytes += chunk.size();
        let index = if end == End::Left { 0 } else { self.chunks.len() };
        self.insert(index, chunk);
    }

    /// Reserves spare capacity in an end chunk for repeated pushes and pops. Skips chunks with a few large
    /// elements, which would not benefit.
    fn widen(&mut self, index: usize) {
        let is_long = self.chunks.len() >= MANY_CHUNKS;
        if let Some(chunk) =
            self.chunks.get_mut(index).filter(|chunk| is_long && chunk.size() < chunk.len() * CHUNK_BYTES / 4)
        {
            chunk.widen(CHUNK_BYTES);
        }
    }

    fn insert(&mut self, index: usize, chunk: Packed) {
        self.chunks.insert(index, chunk);
        self.note_inserted(index);
    }

    /// Tells traversals and snapshots that a chunk was inserted at `index`.
    fn note_inserted(&mut self, index: usize) {
        self.taps.all().for_each(|cursor| cursor.added(index));
        self.snapshots.shift(index, 1);
    }

    pub(super) fn pop(&mut self, end: End) -> Option<Box<[u8]>> {
        let index = if end == End::Left { 0 } else { self.chunks.len().checked_sub(1)? };
        if self.is_oversized(index) {
            let text = self.chunk(index)?.first()?.1.text().into();
            self.remove(index);
            return Some(text);
        }
        self.widen(index);
        self.change(index, |chunk| {
            let (place, item) = if end == End::Left { chunk.first()? } else { chunk.last()? };
            let text = item.text().into();
            chunk.remove(place);
            Some(text)
        })?
    }

    /// Returns the chunk that holds the element at `index`, and the position within that chunk. Searches from
    /// the nearer end.
    pub(in crate::value) fn locate(&self, index: usize) -> Option<(usize, usize)> {
        if index < self.len / 2 {
            let mut left = index;
            for (chunk, packed) in self.chunks.iter().enumerate() {
                if left < packed.len() {
                    return Some((chunk, left));
                }
                left -= packed.len();
            }
            return None;
        }
        let mut end = self.len;
        for (chunk, packed) in self.chunks.iter().enumerate().rev() {
            end = end.checked_sub(packed.len())?;
            if index >= end {
                return (index < self.len).then_some((chunk, index - end));
            }
        }
        None
    }

    /// Changes a chunk, and updates the totals. The chunk is split if it becomes far too large, and removed if it
    /// becomes empty.
    pub(super) fn change<R>(&mut self, index: usize, change: impl FnOnce(&mut Packed) -> R) -> Option<R> {
        let chunk = self.chunks.get_mut(index)?;
        self.taps.all().for_each(|cursor| cursor.before(index, chunk));
        self.snapshots.before_write(index, chunk);
        self.len -= chunk.len();
        self.bytes -= chunk.size();
        let result = change(chunk);
        self.len += chunk.len();
        self.bytes += chunk.size();
        if chunk.len() == 0 {
            self.replace(index..index + 1, Vec::new());
        } else if chunk.size() > 2 * CHUNK_BYTES && chunk.len() > 1 {
            let parts = chunks(chunk.items().map(|item| item.text()));
            self.replace(index..index + 1, parts);
        } else if chunk.size() < CHUNK_BYTES / 4 {
            self.merge(index);
        }
        Some(result)
    }

    /// Removes a whole chunk. Unlike [`Chunks::change`], this does not copy the chunk for a traversal.
    pub(super) fn remove(&mut self, index: usize) {
        self.len -= self.chunks.get(index).map_or(0, Packed::len);
        self.replace(index..index + 1, Vec::new());
    }

    /// Whether a chunk consists of one element that is too long to share a chunk.
    pub(super) fn is_oversized(&self, index: usize) -> bool {
        self.chunks.get(index).is_some_and(|chunk| chunk.size() > 2 * CHUNK_BYTES && chunk.len() == 1)
    }

    /// Inserts a chunk of new elements.
    pub(super) fn add(&mut self, index: usize, chunk: Packed) {
        self.len += chunk.len();
        self.replace(index..index, vec![chunk]);
    }

    fn replace(&mut self, range: Range<usize>, parts: Vec<Packed>) {
        for _ in range.clone() {
            if let Some(chunk) = self.chunks.remove(range.start) {
                self.discard(range.start, chunk);
            }
        }
        for chunk in parts.into_iter().rev() {
            self.bytes += chunk.size();
            self.insert(range.start, chunk);
        }
    }

    /// Accounts for a chunk that was removed at `index`, and passes it to the traversals and snapshots that need it.
    fn discard(&mut self, index: usize, chunk: Packed) {
        self.snapshots.before_write(index, &chunk);
        self.snapshots.shift(index, -1);
        self.bytes -= chunk.size();
        if self.taps.is_set() {
            let chunk = Arc::new(chunk);
            self.taps.all().for_each(|cursor| cursor.removed(index, &chunk));
        }
    }

    /// Removes up to `limit` elements equal to `element`, searching from the given end. Returns how many were removed.
    pub(super) fn remove_equal(&mut self, from: End, limit: usize, element: &Encoded<'_>) -> usize {
        // The searched chunks are set aside, so that removing a chunk does not shift the others.
        let (mut searched, mut removed, is_left) = (Vec::<Packed>::new(), 0, from == End::Left);
        while removed < limit
            && let Some(mut chunk) = if is_left { self.chunks.pop_front() } else { self.chunks.pop_back() }
        {
            if chunk.find(element).is_none() {
                searched.push(chunk);
                continue;
            }
            let index = if is_left { searched.len() } else { self.chunks.len() };
            if chunk.len() == 1 {
                removed += 1;
                self.discard(index, chunk);
                continue;
            }
            self.taps.all().for_each(|cursor| cursor.before(index, &chunk));
            self.snapshots.before_write(index, &chunk);
            self.bytes -= chunk.size();
            removed += chunk.remove_equal(from, limit - removed, element);
            self.bytes += chunk.size();
            if chunk.len() == 0 {
                self.discard(index, chunk);
            } else if let Some(other) =
                searched.pop_if(|other| other.size() + chunk.size() <= CHUNK_BYTES / 2)
            {
                let (index, both) =
                    if is_left { (index - 1, [other, chunk]) } else { (index, [chunk, other]) };
                let mut merged = Packed::default();
                both.iter()
                    .flat_map(Packed::items)
                    .for_each(|item| merged.push_back(&Encoded::text(&item.text())));
                both.into_iter().for_each(|chunk| self.discard(index, chunk));
                self.bytes += merged.size();
                self.note_inserted(index);
                searched.push(merged);
            } else {
                searched.push(chunk);
            }
        }
        for chunk in searched.into_iter().rev() {
            if is_left { self.chunks.push_front(chunk) } else { self.chunks.push_back(chunk) }
        }
        self.len -= removed;
        removed
    }

    /// Merges a chunk with the next one if both are small. The first and last chunks are never merged,
    /// because they usually grow again.
    fn merge(&mut self, index: usize) {
        let size = |index: usize| self.chunks.get(index).map_or(CHUNK_BYTES, Packed::size);
        if index == 0 || index + 2 >= self.chunks.len() || size(index) + size(index + 1) > CHUNK_BYTES / 2 {
            return;
        }
        let both = self.chunks.range(index..index + 2).flat_map(Packed::items);
        let parts = chunks(both.map(|item| item.text()));
        self.replace(index..index + 2, parts);
    }

    /// Removes all elements outside a range of positions.
    pub(super) fn keep(&mut self, range: Range<usize>) {
        let end = range.end.min(self.len);
        for (from, mut surplus) in [(End::Right, self.len - end), (End::Left, range.start.min(end))] {
            while surplus > 0 {
                let left = from == End::Left;
                let index = if left { 0 } else { self.chunks.len().saturating_sub(1) };
                let Some(chunk) = self.chunks.get(index) else { break };
                let cut = surplus.min(chunk.len());
                let kept = if left { cut..chunk.len() } else { 0..chunk.len() - cut };
                if kept.is_empty() {
                    self.remove(index);
                } else {
                    self.change(index, |chunk| chunk.keep(kept));
                }
                surplus -= cut;
            }
        }
    }
}
