//! The representation of collections that may be larger than memory. Elements are stored in chunks of a few
//! kilobytes, each of which can be in memory or on disk. Identifiers call a chunk a *part*, and a chunked
//! collection *parted*.
//!
//! | type | entry | main tree is sorted by | secondary tree is sorted by |
//! |---|---|---|---|
//! | hash | field, value | name hash | expiry time, for fields with a TTL |
//! | set | member | name hash | |
//! | sorted set | member, score | name hash | score |
//! | list | element | list position | |
//! | stream | block of entries | stream ID | |
//!
//! The trees stay in memory and take a few percent of the size of the elements. Clones share the trees, so
//! cloning is cheap. Snapshots read from a clone, and a failed change is rolled back.

mod block;
mod blocks;
mod leaf;
mod limit;
mod named;
mod reads;
mod sequence;
mod stored;
mod table;
mod tree;
mod walk;
mod whole;

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use kv_disk::{Locator, ReadError};

use block::{Content, Entry};
pub use leaf::Filter;
pub use limit::ReadLimit;
use reads::{Held, Reads};
pub use stored::{Assembly, StoredChunk};
pub use table::ChunkTable;
use tree::Tree;
use walk::Walk;
pub use whole::checked;

use super::stream::Node;
use super::traversal::{Element, Reader, Tap, TapCursor, Tapped};

/// The type of a chunked collection. The discriminants are stored in files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    List = 1,
    Hash = 2,
    Set = 3,
    ZSet = 4,
    Stream = 5,
}

/// A chunked collection.
#[derive(Debug)]
pub struct Chunked {
    of: Type,
    main: Tree,
    /// The secondary tree: the names of the entries that have a mark (an expiry time or score), sorted by
    /// that mark.
    marked: Tree,
    /// The earliest field expiry time of a hash, or 0.
    first_expiry: u64,
    reads: Reads,
    /// Stream blocks that readers have borrowed.
    nodes: Held<Node>,
    /// Set during a change that can be rolled back.
    undo: Option<Box<Undo>>,
    taps: Tapped<ChunkCursor>,
}

#[derive(Debug)]
struct Undo {
    /// The value of [`ChunkTable::failures`] when the change started.
    failures: u64,
    first_expiry: u64,
    /// The undo log of the first changes. For a few fields or members, it is cheaper than copying tree paths.
    steps: Vec<named::Step>,
    /// The size of the names and values in `steps`.
    logged_bytes: usize,
    /// A copy of the trees as they were after `steps`. Unlike the undo log, its chunks can be spilled.
    trees: Option<(Tree, Tree)>,
}

impl Clone for Chunked {
    fn clone(&self) -> Self {
        let Self { of, main, marked, first_expiry, reads, .. } = self;
        Self {
            main: main.clone(),
            marked: marked.clone(),
            first_expiry: *first_expiry,
            ..Self::new(*of, &reads.chunks)
        }
    }
}

/// Traversal state for chunked collections, which are read from a copy.
#[derive(Debug)]
struct ChunkCursor {
    tap: Tap,
    copy: Excerpt,
}

impl TapCursor for ChunkCursor {
    fn tap(&self) -> &Tap {
        &self.tap
    }
}

/// A point-in-time view of elements of a chunked collection, read incrementally.
#[derive(Debug)]
pub struct Excerpt {
    of: Type,
    tree: Tree,
    is_marked: bool,
    walk: Walk,
    /// A partly read chunk, and the positions of its unread elements.
    current: Option<(Content, Range<usize>)>,
    chunks: Arc<ChunkTable>,
}

impl Excerpt {
    /// Emits the elements of the next chunk. Returns false if none remains.
    pub fn step(&mut self, mut visit: impl FnMut(Element<'_>)) -> Result<bool, ReadError> {
        self.read(|element| {
            visit(element);
            true
        })
    }

    /// Like [`Excerpt::step`]. If `visit` returns false, the next call starts with the same element.
    pub fn read(&mut self, mut visit: impl FnMut(Element<'_>) -> bool) -> Result<bool, ReadError> {
        if self.current.is_none()
            && let Some((leaf, within, caches)) = self.walk.next_leaf(&self.tree, &self.chunks)
        {
            self.current = Some((self.chunks.read(leaf.slot, caches)?, within));
        }
        let Some((content, unread)) = &mut self.current else { return Ok(false) };
        let is_complete = self.walk.visit(content, unread.clone(), |entry| {
            visit(element(self.of, self.is_marked, entry))
                && if self.walk.reverse { unread.next_back() } else { unread.next() }.is_some()
        });
        self.current.take_if(|_| is_complete);
        Ok(true)
    }

    /// The bytes that the next step reads from disk.
    pub fn next_read(&self) -> usize {
        let leaf = self.walk.peek(&self.tree).filter(|_| self.current.is_none());
        leaf.and_then(|leaf| self.chunks.get(leaf.slot, false).missing()).map_or(0, Locator::size)
    }

    /// This excerpt's share of the bytes of a partly read chunk.
    pub fn retained(&self) -> usize {
        let blocks =
            self.current.iter().flat_map(|(content, _)| content.stored.iter().chain(&content.changes));
        blocks.map(|block| block.len() / Arc::strong_count(block)).sum()
    }
}

impl Drop for Excerpt {
    /// The excerpt may hold the last reference to a large collection, which is slow to free.
    fn drop(&mut self) {
        const LARGE: usize = 16 << 20;
        if self.tree.bytes() > LARGE && !self.tree.is_shared() {
            let tree = std::mem::take(&mut self.tree);
            // If the thread cannot be spawned, the tree is freed here.
            let _ = std::thread::Builder::new().name("kv-lazy-free".into()).spawn(move || drop(tree));
        }
    }
}

fn element(of: Type, is_marked: bool, entry: Entry<'_>) -> Element<'_> {
    match of {
        Type::List | Type::Stream => Element::One(entry.value),
        Type::Set => Element::One(entry.name),
        Type::Hash if entry.mark == 0 => Element::Pair(entry.name, entry.value),
        Type::Hash => Element::Expiring(entry.name, entry.value, entry.mark),
        Type::ZSet => {
            Element::Scored(entry.name, named::score_of(if is_marked { entry.order } else { entry.mark }))
        }
    }
}

impl Chunked {
    pub fn new(of: Type, chunks: &Arc<ChunkTable>) -> Self {
        let (main, marked, nodes, taps) = Default::default();
        Self { of, main, marked, first_expiry: 0, reads: Reads::new(chunks), nodes, undo: None, taps }
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.main.len()
    }

    /// Total size of all chunks in bytes, whether in memory or on disk.
    pub fn bytes(&self) -> usize {
        self.main.bytes() + self.marked.bytes()
    }

    pub fn chunks(&self) -> &Arc<ChunkTable> {
        &self.reads.chunks
    }

    /// The ID that identifies this collection in [`ChunkTable::failure_since`].
    pub fn id(&self) -> usize {
        self.reads.id()
    }

    /// Whether any chunk data is pinned in memory because readers have borrowed it.
    pub fn holds_chunks(&self) -> bool {
        self.reads.holds_any() || !self.nodes.is_empty()
    }

    pub fn release(&mut self) {
        self.reads.release();
        self.nodes = Held::default();
        self.forget_readers();
    }

    /// Runs `read` without disk access, and returns the slots and records of the chunks that were not in
    /// memory.
    pub fn probe(&self, read: impl FnOnce()) -> Vec<(u32, Locator)> {
        self.reads.probe(read)
    }

    /// Whether a read has failed since the current change started.
    pub(super) fn has_failed(&self) -> bool {
        self.undo.as_ref().is_some_and(|undo| undo.failures != self.chunks().failures())
    }

    pub fn begin_change(&mut self) {
        self.release();
        let trees =
            matches!(self.of, Type::List | Type::Stream).then(|| (self.main.clone(), self.marked.clone()));
        let (failures, first_expiry) = (self.chunks().failures(), self.first_expiry);
        self.undo =
            Some(Box::new(Undo { failures, first_expiry, trees, steps: Vec::new(), logged_bytes: 0 }));
    }

    /// Ends the change, rolling it back if a read has failed. Returns whether the change was kept.
    pub fn end_change(&mut self) -> bool {
        self.release();
        let has_failed = self.has_failed();
        if let Some(undo) = self.undo.take().filter(|_| has_failed) {
            if let Some(trees) = undo.trees {
                (self.main, self.marked) = trees;
            }
            undo.steps.into_iter().rev().for_each(|step| self.take_back(&step));
            self.first_expiry = undo.first_expiry;
        }
        !has_failed
    }

    /// Returns a view of the elements in an index range. Sorted sets are in score order.
    pub fn excerpt(&self, range: Range<usize>, reverse: bool) -> Excerpt {
        self.excerpt_of(self.of == Type::ZSet, Walk::new(range, reverse))
    }

    fn excerpt_of(&self, is_marked: bool, walk: Walk) -> Excerpt {
        let tree = if is_marked { &self.marked } else { &self.main };
        Excerpt {
            of: self.of,
            tree: tree.clone(),
            is_marked,
            walk,
            current: None,
            chunks: Arc::clone(self.chunks()),
        }
    }

    /// Visits all elements without pinning them in memory.
    pub fn each(&self, mut visit: impl FnMut(Element<'_>)) {
        self.main.each(&self.reads, 0..self.len(), false, |entry| {
            visit(element(self.of, false, entry));
            true
        });
    }

    /// Returns a view of all elements. Names are in hash order, which is the fastest insertion order for a
    /// receiver that also uses chunks.
    pub fn all(&self) -> Excerpt {
        self.excerpt_of(false, Walk::new(0..self.len(), false))
    }

    /// The maximum size of a reply that is built in one step: `usual`, or the chunk size in tests.
    pub fn short_reply(&self, usual: usize) -> usize {
        if self.chunks().is_all_cold() { self.chunks().chunk_bytes() } else { usual }
    }

    pub(super) fn set_tap(&mut self, tap: Tap) {
        let copy = self.all();
        self.taps.set(ChunkCursor { tap, copy });
    }

    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        self.taps.tap(reader)
    }

    /// Whether a snapshot or slot migration is traversing the collection.
    pub(super) fn is_traversed(&self) -> bool {
        self.taps.is_set()
    }

    /// Emits the next chunk to a reader. Returns false if none remains.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        let Some(ChunkCursor { tap, copy }) = self.taps.get(reader) else { return false };
        let step = copy.step(|element| tap.visit(std::iter::once(element)));
        let more = step.map_err(|error| tap.fail(error)) == Ok(true);
        self.forget_readers();
        more
    }

    /// Drops the copies held for finished readers, because they keep disk records alive.
    pub(super) fn forget_readers(&mut self) {
        self.taps.all().for_each(drop);
    }
}
