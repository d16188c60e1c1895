//! A counted B+-tree of chunks. It finds a chunk by key or by entry position without reading from disk.
//!
//! Clones of a tree share its nodes and chunks, with copy-on-write.

use std::ops::Range;
use std::sync::Arc;

use super::block::{Entry, Key};
use super::leaf::{ENTRIES, Leaf};
use super::reads::Reads;
use super::table::ChunkTable;

/// Maximum number of children per node.
const CHILDREN: usize = 32;

/// A separator key: greater than all entries before it, and less than or equal to all entries after it.
#[derive(Clone, Debug, Default)]
pub(super) struct Fence {
    order: u64,
    name: Option<Arc<[u8]>>,
}

impl Fence {
    pub(super) fn new((order, name): Key<'_>) -> Self {
        Self { order, name: (!name.is_empty()).then(|| name.into()) }
    }

    /// Returns the shortest separator between two adjacent entries.
    fn between(before: &Entry<'_>, behind: &Entry<'_>) -> Self {
        let common = before.name.iter().zip(behind.name).take_while(|(a, b)| a == b).count();
        let len = if before.order == behind.order { common + 1 } else { 0 };
        Self::new((behind.order, behind.name.get(..len).unwrap_or(behind.name)))
    }

    pub(super) fn key(&self) -> Key<'_> {
        (self.order, self.name.as_deref().unwrap_or_default())
    }
}

#[derive(Clone, Debug)]
enum Below {
    Node(Arc<Vec<Child>>),
    Leaf(Arc<Leaf>),
}

#[derive(Clone, Debug)]
struct Child {
    /// Unused for the first child of a node.
    fence: Fence,
    count: usize,
    below: Below,
}

impl Child {
    fn of_leaf(fence: Fence, leaf: Leaf) -> Self {
        Self { fence, count: leaf.len(), below: Below::Leaf(Arc::new(leaf)) }
    }

    fn of_node(children: Vec<Self>) -> Self {
        let fence = children.first().map(|first| first.fence.clone()).unwrap_or_default();
        Self { fence, count: total(&children), below: Below::Node(Arc::new(children)) }
    }

    fn leaf(&self) -> Option<&Leaf> {
        if let Below::Leaf(leaf) = &self.below { Some(leaf) } else { None }
    }
}

fn total(children: &[Child]) -> usize {
    children.iter().map(|child| child.count).sum()
}

/// Selects the chunk to descend to.
#[derive(Clone, Copy)]
pub(super) enum To<'a> {
    /// The chunk that contains this key, or would contain it. Positions are not computed during this descent.
    Key(Key<'a>),
    /// The chunk that contains this entry position, or the last chunk if the position is out of range.
    Position(usize),
    /// The chunk in which this predicate changes from true to false.
    Turn(&'a dyn Fn(Key<'_>) -> bool),
}

impl To<'_> {
    /// Returns the index of the child to descend into. Advances `start` from the first entry position of
    /// `children` to that of the child.
    fn child(self, children: &[Child], start: &mut usize) -> usize {
        let later = children.get(1..).unwrap_or_default();
        let index = match self {
            Self::Key(key) => return later.partition_point(|child| child.fence.key() <= key),
            Self::Turn(is_before) => later.partition_point(|child| is_before(child.fence.key())),
            Self::Position(position) => {
                let ends = children.iter().scan(*start, |end, child| {
                    *end += child.count;
                    Some(*end)
                });
                ends.take(later.len()).take_while(|end| *end <= position).count()
            }
        };
        *start += total(children.get(..index).unwrap_or_default());
        index
    }
}

/// A chunk and its location in the tree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spot<'a> {
    pub(super) leaf: &'a Leaf,
    /// The position of the chunk's first entry.
    pub(super) start: usize,
    pub(super) fence: Key<'a>,
}

impl Spot<'_> {
    pub(super) fn end(&self) -> usize {
        self.start + self.leaf.len()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Tree {
    root: Arc<Vec<Child>>,
    len: usize,
    bytes: usize,
}

impl Tree {
    /// The number of entries.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Total size of all entries in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the root is still shared with a clone.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.root) > 1
    }

    /// Finds a chunk. Returns `None` if the tree is empty.
    pub(super) fn spot(&self, to: To<'_>) -> Option<Spot<'_>> {
        let (mut children, mut start, mut fence) = (&self.root, 0, Key::default());
        loop {
            let index = to.child(children, &mut start);
            let child = children.get(index)?;
            fence = if index > 0 { child.fence.key() } else { fence };
            match &child.below {
                Below::Node(below) => children = below,
                Below::Leaf(leaf) => return Some(Spot { leaf, start, fence }),
            }
        }
    }

    /// Sets or removes the entry with `key`. Succeeds even if the chunk cannot be read from disk. `old` is the size of
    /// the current entry.
    pub(super) fn put(
        &mut self,
        chunks: &Arc<ChunkTable>,
        key: Key<'_>,
        old: Option<usize>,
        new: Option<Entry<'_>>,
    ) {
        self.change(chunks, To::Key(key), |leaf, _| leaf.put(key, old, new));
    }

    /// Calls `change` with a chunk and the position of its first entry, then removes, splits or merges the
    /// chunk as needed.
    pub(super) fn change(
        &mut self,
        chunks: &Arc<ChunkTable>,
        to: To<'_>,
        change: impl FnOnce(&mut Leaf, usize),
    ) {
        if self.root.is_empty() {
            self.push(Fence::default(), Leaf::of(chunks, &[]));
        }
        let bytes = &mut self.bytes;
        descend(Arc::make_mut(&mut self.root), to, 0, |children, index, start| {
            let Some(Child { count, below: Below::Leaf(leaf), .. }) = children.get_mut(index) else { return };
            let leaf = Arc::make_mut(leaf);
            let before = leaf.bytes;
            change(leaf, start);
            (*count, *bytes) = (leaf.len(), (*bytes + leaf.bytes).saturating_sub(before));
            if leaf.count == 0 {
                children.remove(index);
            } else if leaf.overflows(0, 0) {
                rebuild(chunks, children, index..index + 1);
            } else if leaf.bytes < before && leaf.is_sparse(None, 8) {
                merge(chunks, children, index);
            }
        });
        self.tidy_root();
        chunks.make_room();
    }

    /// Appends a chunk.
    pub(super) fn push(&mut self, fence: Fence, leaf: Leaf) {
        self.bytes += leaf.bytes;
        let child = Child::of_leaf(fence, leaf);
        descend(Arc::make_mut(&mut self.root), To::Position(usize::MAX), 0, |children, _, _| {
            children.push(child)
        });
        self.tidy_root();
    }

    /// Appends entries as new chunks, leaving free space in each.
    pub(super) fn extend<'a>(&mut self, chunks: &Arc<ChunkTable>, entries: impl Iterator<Item = Entry<'a>>) {
        let (mut entries, mut some) = (entries.peekable(), Vec::new());
        while let Some(first) = entries.next() {
            let fence = some.last().map(|last| Fence::between(last, &first)).unwrap_or_default();
            let mut bytes = first.size();
            some.clear();
            some.push(first);
            while some.len() < ENTRIES * 3 / 4
                && let Some(entry) =
                    entries.next_if(|entry| bytes + entry.size() <= chunks.chunk_bytes() * 3 / 4)
            {
                bytes += entry.size();
                some.push(entry);
            }
            self.push(fence, Leaf::of(chunks, &some));
            chunks.make_room();
        }
    }

    fn tidy_root(&mut self) {
        self.len = total(&self.root);
        if self.root.len() > CHILDREN {
            let mut above = vec![Child::of_node(std::mem::take(Arc::make_mut(&mut self.root)))];
            tidy_node(&mut above, 0);
            self.root = Arc::new(above);
        }
        while let [Child { below: Below::Node(only), .. }] = self.root.as_slice() {
            self.root = Arc::clone(only);
        }
    }

    /// Counts the entries that satisfy `is_before`, which must be true for a prefix of the keys and false for
    /// the rest.
    pub(super) fn rank(&self, reads: &Reads, is_before: &dyn Fn(Key<'_>) -> bool) -> usize {
        let Some(spot) = self.spot(To::Turn(is_before)) else { return 0 };
        let content = reads.content(spot.leaf, true).unwrap_or_default();
        spot.start
            + content.entries().take(spot.leaf.len()).take_while(|entry| is_before(entry.key())).count()
    }
}

/// Descends to the lowest inner node, calls `change` on it, then rebalances its ancestors. `change` also
/// receives the chunk's index and first entry position.
fn descend(
    children: &mut Vec<Child>,
    to: To<'_>,
    mut start: usize,
    change: impl FnOnce(&mut Vec<Child>, usize, usize),
) {
    let index = to.child(children, &mut start);
    let Some(Child { below: Below::Node(below), .. }) = children.get_mut(index) else {
        return change(children, index, start);
    };
    descend(Arc::make_mut(below), to, start, change);
    tidy_node(children, index);
}

/// Recounts the entries of an inner child node. Removes the node if it is empty, and splits it if it is
/// overfull.
fn tidy_node(children: &mut Vec<Child>, index: usize) {
    let Some(Child { count, below: Below::Node(below), .. }) = children.get_mut(index) else { return };
    if below.is_empty() {
        return drop(children.remove(index));
    }
    let behind = (below.len() > CHILDREN).then(|| {
        let below = Arc::make_mut(below);
        let behind = below.split_off(below.len() / 2);
        below.shrink_to_fit();
        Child::of_node(behind)
    });
    *count = total(below);
    if let Some(behind) = behind {
        children.reserve_exact(1);
        children.insert(index + 1, behind);
    }
}

/// Merges a chunk with the next one if both are small. Skips the chunks at either end of a node, because
/// queue workloads drain them anyway.
fn merge(chunks: &Arc<ChunkTable>, children: &mut Vec<Child>, index: usize) {
    let leaf = |index: usize| children.get(index).and_then(Child::leaf);
    if index > 0 && leaf(index + 1).is_some_and(|next| next.is_sparse(leaf(index), 2)) {
        rebuild(chunks, children, index..index + 2);
    }
}

/// Redistributes the entries of a range of chunks over as many chunks as they need. Changes nothing if a
/// chunk cannot be read.
fn rebuild(chunks: &Arc<ChunkTable>, children: &mut Vec<Child>, range: Range<usize>) -> Option<()> {
    let old = children.get(range.clone())?;
    let contents: Vec<_> =
        old.iter().map(|child| chunks.read(child.leaf()?.slot, false).ok()).collect::<Option<_>>()?;
    let entries: Vec<_> = contents.iter().flat_map(|content| content.entries()).collect();
    let mut new = Vec::new();
    halve(chunks, old.first()?.fence.clone(), &entries, &mut new);
    children.reserve_exact(new.len().saturating_sub(range.len()));
    children.splice(range, new).for_each(drop);
    Some(())
}

fn halve(chunks: &Arc<ChunkTable>, fence: Fence, entries: &[Entry<'_>], out: &mut Vec<Child>) {
    let bytes: usize = entries.iter().map(Entry::size).sum();
    if entries.len() < 2 || (entries.len() <= ENTRIES && bytes <= chunks.chunk_bytes()) {
        return out.push(Child::of_leaf(fence, Leaf::of(chunks, entries)));
    }
    let middles = entries.iter().scan(0, |end, entry| {
        *end += entry.size();
        Some(*end - entry.size() / 2)
    });
    let half = middles.take_while(|middle| *middle <= bytes / 2).count().clamp(1, entries.len() - 1);
    let (left, right) = entries.split_at(half);
    halve(chunks, fence, left, out);
    let fence = left.last().zip(right.first()).map(|(last, first)| Fence::between(last, first));
    halve(chunks, fence.unwrap_or_default(), right, out);
}
