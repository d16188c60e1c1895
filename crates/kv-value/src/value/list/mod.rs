//! Lists.

mod chunks;

use std::ops::Range;

use either::Either;

pub(super) use self::chunks::Chunks;
use self::chunks::{has_room, push};
use super::Text;
use super::chunked::Chunked;
use super::compaction::{Mover, Progress, Within};
use super::element::Encoded;
use super::limits::Limits;
use super::packed::Packed;
use super::traversal::{ListCursor, Reader, Tap};

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The head.
    Left,
    /// The tail.
    Right,
}

/// A list of strings.
#[derive(Clone, Debug)]
pub struct List(Form);

#[derive(Clone, Debug)]
enum Form {
    One(Packed),
    Many(Box<Chunks>),
}

/// Whether a list with this many elements and bytes is within the limits divided by `part`.
fn is_small(limits: Limits, len: usize, bytes: usize, part: usize) -> bool {
    let (max, max_bytes) = limits.list();
    len <= max / part && bytes <= max_bytes / part
}

impl Default for List {
    fn default() -> Self {
        Self(Form::One(Packed::default()))
    }
}

impl List {
    pub(super) fn from_chunks(chunked: Chunked) -> Self {
        let mut chunks = Box::<Chunks>::default();
        (chunks.is_large, chunks.chunked) = (true, Some(Box::new(chunked)));
        Self(Form::Many(chunks))
    }

    /// The chunks, if the list has several and is not tiered.
    pub(super) fn in_memory(&self) -> Option<&Chunks> {
        match &self.0 {
            Form::Many(chunks) if chunks.chunked.is_none() => Some(chunks),
            _ => None,
        }
    }

    #[inline]
    #[doc(hidden)]
    pub fn chunked(&self) -> Option<&Chunked> {
        if let Form::Many(chunks) = &self.0 { chunks.chunked.as_deref() } else { None }
    }

    #[inline]
    pub(super) fn chunked_mut(&mut self) -> Option<&mut Chunked> {
        if let Form::Many(chunks) = &mut self.0 { chunks.chunked.as_deref_mut() } else { None }
    }

    /// Converts a tiered list back to the small encoding, at the same threshold as an in-memory list.
    pub(super) fn unchunk_if_small(&mut self) {
        let is_small =
            |chunked: &&Chunked| is_small(Limits::current(), chunked.len(), chunked.packed_bytes(), 2);
        if let Some(chunked) = self.chunked().filter(is_small).filter(|chunked| !chunked.is_traversed()) {
            let mut small = Self::default();
            if chunked.try_each_item(|item| small.push(End::Right, item)) {
                *self = small;
            }
        }
    }

    /// Number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::One(chunk) => chunk.len(),
            Form::Many(chunks) => chunks.chunked.as_deref().map_or(chunks.len, Chunked::len),
        }
    }

    /// Whether the list has no elements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Pushes an element onto the given end.
    pub fn push(&mut self, end: End, item: &[u8]) {
        self.push_within(Limits::current(), end, item);
    }

    /// Appends a long element without copying it, unless the list is tiered.
    #[doc(hidden)]
    pub fn push_long(&mut self, item: Vec<u8>) {
        if self.chunked().is_some() {
            return self.push(End::Right, &item);
        }
        self.change(Limits::current(), |chunks| {
            chunks.chunks.back_mut().into_iter().for_each(Packed::tighten);
            chunks.add(chunks.chunks.len(), Packed::from_element(item));
        });
    }

    pub(super) fn push_within(&mut self, limits: Limits, end: End, item: &[u8]) {
        let element = Encoded::text(item);
        if let Form::One(chunk) = &mut self.0
            && is_small(limits, chunk.len() + 1, chunk.size() + element.size(), 1)
            && has_room(chunk, &element)
        {
            return push(chunk, end, &element);
        }
        if let Some(chunked) = self.chunked_mut() {
            return chunked.insert(if end == End::Left { 0 } else { usize::MAX }, item);
        }
        self.change(limits, |chunks| chunks.push(end, &element));
    }

    /// Applies `change` to the multi-chunk representation, then picks the representation that fits the new
    /// size. A large list only becomes small again at half the limit.
    fn change<R>(&mut self, limits: Limits, change: impl FnOnce(&mut Chunks) -> R) -> R {
        match &mut self.0 {
            Form::One(chunk) => {
                let mut chunks = Box::new(Chunks::from(std::mem::take(chunk)));
                let result = change(&mut chunks);
                chunks.is_large = !is_small(limits, chunks.len, chunks.bytes, 1);
                self.0 = match chunks.only() {
                    Some(chunk) => Form::One(chunk),
                    None => Form::Many(chunks),
                };
                result
            }
            Form::Many(chunks) => {
                let result = change(chunks);
                let part = if chunks.is_large { 2 } else { 1 };
                chunks.is_large = !is_small(limits, chunks.len, chunks.bytes, part);
                if let Some(chunk) = chunks.only() {
                    self.0 = Form::One(chunk);
                } else if chunks.chunks.capacity() > 64 && chunks.chunks.len() < chunks.chunks.capacity() / 4
                {
                    chunks.chunks.shrink_to(chunks.chunks.len() * 2);
                }
                result
            }
        }
    }

    /// Pops an element from the given end.
    pub fn pop(&mut self, end: End) -> Option<Box<[u8]>> {
        self.pop_within(Limits::current(), end)
    }

    pub(super) fn pop_within(&mut self, limits: Limits, end: End) -> Option<Box<[u8]>> {
        match &mut self.0 {
            Form::One(chunk) => {
                let (place, item) = if end == End::Left { chunk.first()? } else { chunk.last()? };
                let text = item.text().into();
                chunk.remove(place);
                Some(text)
            }
            Form::Many(chunks) => match &mut chunks.chunked {
                Some(chunked) => chunked.pop(end),
                None => self.change(limits, |chunks| chunks.pop(end)),
            },
        }
    }

    /// The element at `index`.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<Text<'_>> {
        self.range(index..index.saturating_add(1)).next()
    }

    /// Replaces the element at `index`. Returns false if the index is out of range.
    pub fn set(&mut self, index: usize, item: &[u8]) -> bool {
        self.set_within(Limits::current(), index, item)
    }

    pub(super) fn set_within(&mut self, limits: Limits, index: usize, item: &[u8]) -> bool {
        if let Some(chunked) = self.chunked_mut() {
            return index < chunked.len() && chunked.splice(index..index + 1, Some(item)).is_some();
        }
        self.change(limits, |chunks| {
            let Some((chunk, position)) = chunks.locate(index) else { return false };
            if chunks.is_oversized(chunk) {
                chunks.remove(chunk);
                chunks.add(chunk, Packed::from_element(item.to_vec()));
                return true;
            }
            let replaced = chunks.change(chunk, |chunk| {
                let (place, _) = chunk.places().nth(position)?;
                chunk.replace(place, &Encoded::text(item));
                Some(())
            });
            replaced.flatten().is_some()
        })
    }

    /// Inserts an element at `index`, or at the end if the list is shorter.
    pub fn insert(&mut self, index: usize, item: &[u8]) {
        self.insert_within(Limits::current(), index, item);
    }

    pub(super) fn insert_within(&mut self, limits: Limits, index: usize, item: &[u8]) {
        if let Some(chunked) = self.chunked_mut() {
            return chunked.insert(index, item);
        }
        let element = Encoded::text(item);
        self.change(limits, |chunks| match chunks.locate(index) {
            None => chunks.push(End::Right, &element),
            Some((chunk, _)) if chunks.is_oversized(chunk) => {
                chunks.add(chunk, Packed::from_element(item.to_vec()))
            }
            Some((chunk, position)) => {
                chunks.change(chunk, |chunk| {
                    let place = chunk.places().nth(position);
                    place
                        .map(|(place, _)| place)
                        .into_iter()
                        .for_each(|place| chunk.insert_before(place, &element));
                });
            }
        });
    }

    /// Removes up to `limit` elements equal to `item`, searching from `from`. Returns how many it removed.
    pub fn remove(&mut self, from: End, limit: usize, item: &[u8]) -> usize {
        self.remove_within(Limits::current(), from, limit, item)
    }

    pub(super) fn remove_within(&mut self, limits: Limits, from: End, limit: usize, item: &[u8]) -> usize {
        if let Some(chunked) = self.chunked_mut() {
            return chunked.remove_equal(from, limit, item);
        }
        self.change(limits, |chunks| chunks.remove_equal(from, limit, &Encoded::text(item)))
    }

    /// Removes all elements outside a range of positions.
    pub fn keep(&mut self, range: Range<usize>) {
        self.keep_within(Limits::current(), range);
    }

    pub(super) fn keep_within(&mut self, limits: Limits, range: Range<usize>) {
        match &mut self.0 {
            Form::One(chunk) => chunk.keep(range),
            Form::Many(chunks) => match &mut chunks.chunked {
                Some(chunked) => chunked.keep(range),
                None => self.change(limits, |chunks| chunks.keep(range)),
            },
        }
    }

    fn chunks(&self) -> impl DoubleEndedIterator<Item = &Packed> {
        match &self.0 {
            Form::One(chunk) => Either::Left(std::iter::once(chunk)),
            Form::Many(chunks) => Either::Right(chunks.chunks.iter()),
        }
    }

    /// The elements from head to tail.
    pub fn iter(&self) -> impl Iterator<Item = Text<'_>> {
        match self.chunked() {
            Some(chunked) => Either::Left(chunked.items(0..chunked.len()).map(Text::Bytes)),
            None => Either::Right(self.chunks().flat_map(Packed::items).map(|item| item.text())),
        }
    }

    /// The elements from tail to head.
    pub fn iter_back(&self) -> impl Iterator<Item = Text<'_>> {
        if let Some(chunked) = self.chunked() {
            return Either::Left(chunked.items(0..chunked.len()).rev().map(Text::Bytes));
        }
        let items =
            self.chunks().rev().flat_map(move |chunk| chunk.items().collect::<Vec<_>>().into_iter().rev());
        Either::Right(items.map(|item| item.text()))
    }

    /// Visits elements from the given end until `visit` returns false. Unlike the iterators, this does not pin
    /// tiered chunks in memory.
    #[doc(hidden)]
    pub fn search(&self, from: End, mut visit: impl FnMut(&[u8]) -> bool) {
        match (self.chunked(), from) {
            (Some(chunked), _) => chunked.each_item(0..chunked.len(), from == End::Right, visit),
            (None, End::Left) => _ = self.iter().all(|item| visit(&item)),
            (None, End::Right) => _ = self.iter_back().all(|item| visit(&item)),
        }
    }

    /// The bytes of the in-memory chunks that hold the `count` elements at one end.
    #[doc(hidden)]
    pub fn chunk_bytes(&self, end: End, count: usize) -> usize {
        let mut chunks = match &self.0 {
            Form::One(chunk) => return chunk.size(),
            Form::Many(many) => many.chunks.iter(),
        };
        let (mut bytes, mut elements) = (0, 0);
        while elements < count
            && let Some(chunk) = if end == End::Left { chunks.next() } else { chunks.next_back() }
        {
            bytes += chunk.size();
            elements += chunk.len();
        }
        bytes
    }

    /// Iterates over the elements in an index range.
    pub fn range(&self, range: Range<usize>) -> impl Iterator<Item = Text<'_>> {
        if let Some(chunked) = self.chunked() {
            return Either::Left(chunked.items(range).map(Text::Bytes));
        }
        let (chunk, skip) = match &self.0 {
            Form::One(_) => (0, range.start),
            Form::Many(chunks) => chunks.locate(range.start).unwrap_or((chunks.chunks.len(), 0)),
        };
        let chunks = match &self.0 {
            Form::One(chunk) => Either::Left(std::iter::once(chunk)),
            Form::Many(chunks) => Either::Right(chunks.chunks.range(chunk..)),
        };
        Either::Right(chunks.flat_map(Packed::items).skip(skip).take(range.len()).map(|item| item.text()))
    }

    pub(super) fn encoding(&self) -> &'static str {
        if self.is_large() { "quicklist" } else { "listpack" }
    }

    /// Whether the list has exceeded the small-list limit.
    pub(super) fn is_large(&self) -> bool {
        matches!(&self.0, Form::Many(chunks) if chunks.is_large)
    }

    /// Marks the list as large until it shrinks to half the limit.
    pub(super) fn make_large(&mut self) {
        let mut chunks = match std::mem::take(self).0 {
            Form::One(chunk) => Box::new(Chunks::from(chunk)),
            Form::Many(chunks) => chunks,
        };
        chunks.is_large = true;
        self.0 = Form::Many(chunks);
    }

    /// Whether the list is large enough for incremental traversal.
    pub(super) fn can_tap(&self) -> bool {
        matches!(self.0, Form::Many(_))
    }

    /// Starts an incremental traversal of the list.
    pub(super) fn set_tap(&mut self, tap: Tap) {
        if let Some(chunked) = self.chunked_mut() {
            chunked.set_tap(tap);
        } else if let Form::Many(chunks) = &mut self.0 {
            chunks.taps.set(ListCursor::new(tap, chunks.chunks.len()));
        }
    }

    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        let Form::Many(chunks) = &self.0 else { return None };
        chunks.chunked.as_deref().map_or(chunks.taps.tap(reader), |chunked| chunked.tap(reader))
    }

    /// Emits the next few chunks to a reader. Returns whether any remained.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        const CHUNKS: usize = 16;
        let Form::Many(chunks) = &mut self.0 else { return false };
        if let Some(chunked) = &mut chunks.chunked {
            return chunked.visit_more(reader);
        }
        let Some(cursor) = chunks.taps.get(reader) else { return false };
        (0..CHUNKS).take_while(|_| cursor.visit_next(&chunks.chunks)).count() > 0
    }

    /// Approximate number of allocations that the list owns.
    pub(super) fn blocks(&self) -> usize {
        match &self.0 {
            Form::One(_) => 1,
            Form::Many(chunks) => chunks.chunked.as_deref().map_or(chunks.chunks.len(), Chunked::len),
        }
    }

    pub(crate) fn memory(&self) -> usize {
        let form = match &self.0 {
            Form::One(chunk) => chunk.size(),
            Form::Many(chunks) => {
                let chunked = chunks.chunked.as_deref().map_or(0, size_of_val);
                size_of::<Chunks>() + chunks.chunks.capacity() * size_of::<Packed>() + chunks.bytes + chunked
            }
        };
        size_of::<Self>() + form
    }

    /// Computes [`List::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        let Form::Many(chunks) = &self.0 else { return self.memory() };
        assert_eq!(chunks.len, self.iter().count());
        assert!(chunks.chunks.iter().all(|chunk| chunk.len() > 0));
        let mut inner = chunks.chunks.iter().skip(1).rev().skip(1);
        assert!(inner.all(|chunk| chunk.block().len() == chunk.size()), "only the ends have spare bytes");
        let bytes: usize = chunks.chunks.iter().map(Packed::size).sum();
        self.memory() - chunks.bytes + bytes
    }

    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match &mut self.0 {
            Form::One(chunk) => chunk.compact(mover),
            Form::Many(chunks) => {
                if let Some(chunked) = &mut chunks.chunked {
                    chunked.forget_readers();
                    return Progress::Continue(());
                }
                if at.index == 0 {
                    mover.boxed(chunks);
                    mover.deque(&mut chunks.chunks);
                }
                mover.each(&mut at.index, &mut chunks.chunks, |mover, chunk| chunk.compact(mover))?;
            }
        }
        Progress::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::chunks::MANY_CHUNKS;
    use super::*;

    #[test]
    fn the_ends_of_a_long_list_take_every_change() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut list, mut model) = (List::default(), VecDeque::<Vec<u8>>::new());
        for round in 0..30_000 {
            let len = if random.u8(..) == 0 { 1500 } else { random.usize(..40) };
            let item = vec![random.u8(b'0'..); len];
            let (is_left, near) = (random.bool(), random.usize(..10));
            let (end, index) =
                if is_left { (End::Left, near) } else { (End::Right, model.len().saturating_sub(near + 1)) };
            match if model.len() < 2500 { 0 } else { random.u8(..9) } {
                0..3 => {
                    list.push(end, &item);
                    model.insert(if is_left { 0 } else { model.len() }, item);
                }
                3 => {
                    list.insert(index, &item);
                    model.insert(index, item);
                }
                4 => {
                    assert!(list.set(index, &item));
                    model[index] = item;
                }
                _ => assert_eq!(
                    list.pop(end).map(Vec::from),
                    if is_left { model.pop_front() } else { model.pop_back() }
                ),
            }
            if round % 1000 == 999 {
                assert!(list.iter().map(|item| item.to_vec()).eq(model.iter().cloned()));
                assert_eq!(list.recounted(), list.memory());
            }
        }
        assert!(list.blocks() >= MANY_CHUNKS);
    }
}
