//! A counted B+-tree of (score, ID) pairs. It supports lookup by rank, and finding the rank of a pair.
//!
//! The tree does not define the order itself. Callers identify a position with a predicate that is true for
//! all pairs before it.

use std::ops::Range;

use arrayvec::ArrayVec;
use smallvec::SmallVec;

use super::compaction::{Mover, Progress};
use crate::prefetch;

/// Maximum number of pairs per leaf, and of children per inner node.
pub(super) const NODE_MAX: usize = 64;

/// A node smaller than this is merged with a neighbour if both together are small enough.
const NODE_MIN: usize = NODE_MAX / 4;

/// Maximum size of a merged node. It is below `NODE_MAX` so that the node is not split again immediately.
const MERGED_MAX: usize = NODE_MAX * 3 / 4;

/// A score and its member's ID. The score is stored as two halves, so that a pair takes only 12 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pair {
    score: [u32; 2],
    pub(super) id: u32,
}

impl Pair {
    /// A pair of a score and an id.
    pub(super) fn new(score: f64, id: u32) -> Self {
        let bits = score.to_bits();
        Self { score: [bits as u32, (bits >> u32::BITS) as u32], id }
    }

    pub(super) fn score(self) -> f64 {
        let [low, high] = self.score.map(u64::from);
        f64::from_bits(high << u32::BITS | low)
    }
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Vec<Pair>),
    Inner(Box<Inner>),
}

/// An inner node: its children, with the pair count and last pair of each subtree.
#[derive(Clone, Debug, Default)]
struct Inner {
    counts: Vec<u32>,
    lasts: Vec<Pair>,
    nodes: Vec<Node>,
}

/// Splits a full vector and returns the right part. The split is normally in the middle, but after an
/// insertion at either end, nearly all elements stay together.
fn split<T>(row: &mut Vec<T>, at: usize) -> Vec<T> {
    let half = match at {
        0 => 1,
        at if at + 1 == row.len() => at,
        _ => row.len() / 2,
    };
    row.split_off(half)
}

fn add<T>(row: &mut Vec<T>, at: usize, new: T) {
    row.insert(at.min(row.len()), new);
}

/// Prefetches the search paths for up to `N` scores, each in its own tree. All searches descend in lockstep,
/// one level at a time.
pub(super) fn warm<'a, const N: usize>(scores: impl Iterator<Item = (&'a Tree, f64)>) {
    let mut nodes: ArrayVec<_, N> = scores.take(N).map(|(tree, score)| (&tree.root, score)).collect();
    while !nodes.is_empty() {
        let mut inners: ArrayVec<(&Inner, f64), N> = ArrayVec::new();
        for (node, score) in nodes.drain(..) {
            match node {
                Node::Leaf(pairs) => prefetch::whole(pairs.as_slice()),
                Node::Inner(inner) => {
                    prefetch::whole::<Inner>(inner);
                    inners.push((inner, score));
                }
            }
        }
        for same in inners.chunk_by(|a, b| std::ptr::eq(a.0, b.0)) {
            same.first().into_iter().for_each(|(inner, _)| prefetch::whole(inner.lasts.as_slice()));
        }
        for (inner, score) in inners {
            let at = below(&inner.lasts, score);
            if let Some(node) = inner.nodes.get(at) {
                prefetch::whole(node);
                prefetch::whole(inner.counts.get(..=at).unwrap_or_default());
                nodes.push((node, score));
            }
        }
    }
}

/// Counts the pairs in a leaf that satisfy `before`. Prefetches the leaf first, because a binary search alone
/// would stall on each cache line in turn.
fn position(pairs: &[Pair], before: &impl Fn(Pair) -> bool) -> usize {
    prefetch::whole(pairs);
    pairs.partition_point(|pair| before(*pair))
}

/// Counts the pairs with a score below `score`. A binary search would need six dependent comparisons.
/// Instead, one round of independent comparisons finds the right group of eight pairs, and a second round
/// finds the position within it.
#[inline]
fn below(pairs: &[Pair], score: f64) -> usize {
    const STEP: usize = 8;
    let (steps, _) = pairs.as_chunks::<STEP>();
    let whole = STEP * steps.iter().map(|[.., last]| usize::from(last.score() < score)).sum::<usize>();
    let count = |some: &[Pair]| some.iter().map(|pair| usize::from(pair.score() < score)).sum::<usize>();
    let rest = pairs.get(whole..).unwrap_or_default();
    whole + rest.first_chunk::<STEP>().map_or_else(|| count(rest), |some| count(some))
}

/// Slices of leaves, in order.
type Cuts<'a> = SmallVec<[&'a [Pair]; 4]>;

impl Inner {
    fn memory(&self) -> usize {
        size_of::<Self>()
            + self.counts.capacity() * size_of::<u32>()
            + self.lasts.capacity() * size_of::<Pair>()
            + self.nodes.capacity() * size_of::<Node>()
    }

    fn insert_child(&mut self, at: usize, node: Node) {
        let Some(last) = node.last() else { return };
        add(&mut self.counts, at, node.count() as u32);
        add(&mut self.lasts, at, last);
        add(&mut self.nodes, at, node);
    }

    fn remove_child(&mut self, at: usize) -> Option<Node> {
        (at < self.nodes.len()).then(|| {
            self.counts.remove(at);
            self.lasts.remove(at);
            self.nodes.remove(at)
        })
    }

    /// Updates the count and the last pair of a child.
    fn refresh(&mut self, at: usize, change: i32) {
        if let (Some(count), Some(place), Some(node)) =
            (self.counts.get_mut(at), self.lasts.get_mut(at), self.nodes.get(at))
        {
            *count = count.wrapping_add_signed(change);
            *place = node.last().unwrap_or(*place);
        }
    }

    /// The child that contains the first pair for which `before` is false, or the last child.
    fn child(&self, before: &impl Fn(Pair) -> bool) -> usize {
        self.lasts.partition_point(|last| before(*last)).min(self.nodes.len().saturating_sub(1))
    }

    /// Removes a child if it is empty, or merges it with a neighbour.
    fn tidy(&mut self, at: usize, bytes: &mut usize) {
        let len = |at: usize| self.nodes.get(at).map(Node::len);
        if len(at) == Some(0) {
            let gone = self.remove_child(at);
            *bytes -= gone.map_or(0, |node| node.own_memory());
            return;
        }
        if len(at).is_none_or(|len| len >= NODE_MIN) {
            return;
        }
        let together = |left: usize| len(left).zip(len(left + 1)).is_some_and(|(a, b)| a + b <= MERGED_MAX);
        let left = [Some(at), at.checked_sub(1)].into_iter().flatten().find(|left| together(*left));
        let Some(left) = left else { return };
        let (Some(mut a), Some(b)) = (self.remove_child(left), self.remove_child(left)) else { return };
        *bytes -= a.own_memory() + b.own_memory();
        a.append(b);
        *bytes += a.own_memory();
        self.insert_child(left, a);
    }
}

impl Node {
    /// Number of pairs, or of children.
    fn len(&self) -> usize {
        match self {
            Self::Leaf(pairs) => pairs.len(),
            Self::Inner(inner) => inner.nodes.len(),
        }
    }

    /// Number of pairs in this subtree.
    fn count(&self) -> usize {
        match self {
            Self::Leaf(pairs) => pairs.len(),
            Self::Inner(inner) => inner.counts.iter().map(|count| *count as usize).sum(),
        }
    }

    fn last(&self) -> Option<Pair> {
        match self {
            Self::Leaf(pairs) => pairs.last().copied(),
            Self::Inner(inner) => inner.lasts.last().copied(),
        }
    }

    /// Heap memory owned directly by this node, in bytes, excluding its descendants.
    fn own_memory(&self) -> usize {
        match self {
            Self::Leaf(pairs) => pairs.capacity() * size_of::<Pair>(),
            Self::Inner(inner) => inner.memory(),
        }
    }

    fn append(&mut self, right: Self) {
        match (self, right) {
            (Self::Leaf(a), Self::Leaf(b)) => a.extend(b),
            (Self::Inner(a), Self::Inner(b)) => {
                a.counts.extend(b.counts);
                a.lasts.extend(b.lasts);
                a.nodes.extend(b.nodes);
            }
            // Unreachable, because siblings always have the same height.
            _ => {}
        }
    }

    /// Inserts a pair after all pairs that satisfy `before`. Returns the new right sibling if the node was
    /// split.
    fn insert(&mut self, before: &impl Fn(Pair) -> bool, new: Pair, bytes: &mut usize) -> Option<Self> {
        let old = self.own_memory();
        let right = match self {
            Self::Leaf(pairs) => {
                let at = position(pairs, before);
                if pairs.len() == pairs.capacity() {
                    // A leaf never has more pairs than this before it is split.
                    pairs.reserve_exact((pairs.len() / 4 + 4).min(NODE_MAX + 1 - pairs.len()));
                }
                pairs.insert(at, new);
                (pairs.len() > NODE_MAX).then(|| Self::Leaf(split(pairs, at)))
            }
            Self::Inner(inner) => {
                let at = inner.child(before);
                let right = inner.nodes.get_mut(at).and_then(|node| node.insert(before, new, bytes));
                match right {
                    None => {
                        inner.refresh(at, 1);
                        None
                    }
                    Some(right) => {
                        inner.refresh(at, 1 - right.count() as i32);
                        inner.insert_child(at + 1, right);
                        (inner.nodes.len() > NODE_MAX).then(|| {
                            let nodes = split(&mut inner.nodes, at + 1);
                            let keep = inner.nodes.len();
                            let (counts, lasts) = (inner.counts.split_off(keep), inner.lasts.split_off(keep));
                            Self::Inner(Box::new(Inner { counts, lasts, nodes }))
                        })
                    }
                }
            }
        };
        *bytes = *bytes + self.own_memory() + right.as_ref().map_or(0, Self::own_memory) - old;
        right
    }

    /// Removes the first pair for which `before` is false.
    fn remove(&mut self, before: &impl Fn(Pair) -> bool, bytes: &mut usize) -> Option<Pair> {
        match self {
            Self::Leaf(pairs) => {
                let at = position(pairs, before);
                (at < pairs.len()).then(|| pairs.remove(at))
            }
            Self::Inner(inner) => {
                let at = inner.child(before);
                let removed = inner.nodes.get_mut(at)?.remove(before, bytes)?;
                inner.refresh(at, -1);
                inner.tidy(at, bytes);
                Some(removed)
            }
        }
    }

    /// Changes the ID of the first pair for which `before` is false.
    fn set_id(&mut self, before: &impl Fn(Pair) -> bool, id: u32) {
        match self {
            Self::Leaf(pairs) => {
                let at = position(pairs, before);
                pairs.get_mut(at).into_iter().for_each(|pair| pair.id = id);
            }
            Self::Inner(inner) => {
                let at = inner.child(before);
                inner.nodes.get_mut(at).into_iter().for_each(|node| node.set_id(before, id));
                inner.refresh(at, 0);
            }
        }
    }

    /// Counts the pairs that satisfy `before`.
    fn rank(&self, before: &impl Fn(Pair) -> bool) -> usize {
        match self {
            Self::Leaf(pairs) => position(pairs, before),
            Self::Inner(inner) => {
                let at = inner.child(before);
                let whole: usize = inner.counts.iter().take(at).map(|count| *count as usize).sum();
                whole + inner.nodes.get(at).map_or(0, |node| node.rank(before))
            }
        }
    }

    /// Visits pairs in order, starting at the first for which `before` is false, until `visit` returns false.
    /// Returns whether the walk should continue.
    fn walk(&self, before: &impl Fn(Pair) -> bool, visit: &mut impl FnMut(Pair) -> bool) -> bool {
        match self {
            Self::Leaf(pairs) => pairs.iter().skip(position(pairs, before)).all(|pair| visit(*pair)),
            Self::Inner(inner) => {
                inner.nodes.iter().skip(inner.child(before)).all(|node| node.walk(before, visit))
            }
        }
    }

    /// Appends the leaf slices that cover a rank range to `cuts`.
    fn cut<'a>(&'a self, range: Range<usize>, cuts: &mut Cuts<'a>) {
        match self {
            Self::Leaf(pairs) => cuts.extend(pairs.get(range.start..range.end.min(pairs.len()))),
            Self::Inner(inner) => {
                let mut start = 0;
                for (node, count) in inner.nodes.iter().zip(&inner.counts) {
                    let end = start + *count as usize;
                    if start >= range.end {
                        break;
                    }
                    if end > range.start {
                        node.cut(range.start.saturating_sub(start)..range.end.min(end) - start, cuts);
                    }
                    start = end;
                }
            }
        }
    }

    /// Defragments the nodes after the first `skipped` pairs, and adds the number of pairs visited to `done`.
    fn compact(&mut self, mut skipped: usize, done: &mut usize, mover: &mut Mover<'_>) -> Progress {
        let inner = match self {
            Self::Leaf(pairs) => {
                mover.vec(pairs);
                *done += pairs.len().saturating_sub(skipped).max(1);
                return mover.go_on();
            }
            Self::Inner(inner) => inner,
        };
        if skipped == 0 {
            mover.boxed(inner);
            mover.vec(&mut inner.counts);
            mover.vec(&mut inner.lasts);
            mover.vec(&mut inner.nodes);
        }
        for (node, count) in inner.nodes.iter_mut().zip(&inner.counts) {
            match skipped.checked_sub(*count as usize) {
                Some(rest) => skipped = rest,
                None => node.compact(std::mem::take(&mut skipped), done, mover)?,
            }
        }
        Progress::Continue(())
    }
}

/// An ordered tree of pairs.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    root: Node,
    /// Memory used by all nodes, in bytes.
    bytes: usize,
}

impl Default for Tree {
    fn default() -> Self {
        Self { root: Node::Leaf(Vec::new()), bytes: 0 }
    }
}

impl Tree {
    /// Inserts a pair after all pairs that satisfy `before`.
    pub(super) fn insert(&mut self, before: impl Fn(Pair) -> bool, new: Pair) {
        let Some(right) = self.root.insert(&before, new, &mut self.bytes) else { return };
        let left = std::mem::replace(&mut self.root, Node::Leaf(Vec::new()));
        let mut inner = Inner::default();
        inner.insert_child(0, left);
        inner.insert_child(1, right);
        self.bytes += inner.memory();
        self.root = Node::Inner(Box::new(inner));
    }

    /// Removes the first pair for which `before` is false.
    pub(super) fn remove(&mut self, before: impl Fn(Pair) -> bool) {
        self.root.remove(&before, &mut self.bytes);
        if let Node::Inner(inner) = &mut self.root
            && inner.nodes.len() <= 1
        {
            self.bytes -= inner.memory();
            self.root = inner.remove_child(0).unwrap_or(Node::Leaf(Vec::new()));
        }
    }

    /// Changes the ID of the first pair for which `before` is false.
    pub(super) fn set_id(&mut self, before: impl Fn(Pair) -> bool, id: u32) {
        self.root.set_id(&before, id);
    }

    /// Counts the pairs that satisfy `before`.
    pub(super) fn rank(&self, before: impl Fn(Pair) -> bool) -> usize {
        self.root.rank(&before)
    }

    /// Returns a pair's rank if it is the first pair with its score. This avoids comparing names.
    pub(super) fn rank_of_first(&self, pair: Pair) -> Option<usize> {
        let (mut node, mut rank) = (&self.root, 0);
        loop {
            match node {
                Node::Inner(inner) => {
                    let at = below(&inner.lasts, pair.score());
                    rank += inner.counts.get(..at)?.iter().sum::<u32>() as usize;
                    node = inner.nodes.get(at)?;
                }
                Node::Leaf(pairs) => {
                    let at = below(pairs, pair.score());
                    return (pairs.get(at)?.id == pair.id).then_some(rank + at);
                }
            }
        }
    }

    /// Visits pairs in order, starting at the first for which `before` is false, until `visit` returns false.
    pub(super) fn walk(&self, before: impl Fn(Pair) -> bool, mut visit: impl FnMut(Pair) -> bool) {
        self.root.walk(&before, &mut visit);
    }

    /// Iterates over the pairs in a rank range, in slices of at most [`NODE_MAX`].
    pub(super) fn slices(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &[Pair]> {
        let mut cuts = Cuts::new();
        if !range.is_empty() {
            self.root.cut(range, &mut cuts);
        }
        cuts.into_iter()
    }

    /// Iterates over the pairs in a rank range.
    pub(super) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = Pair> {
        self.slices(range).flatten().copied()
    }

    /// Memory used by all nodes, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes
    }

    /// Computes [`Tree::memory`] from scratch for tests, and checks the counts that nodes keep of their children.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        fn check(node: &Node) -> usize {
            let Node::Inner(inner) = node else { return node.own_memory() };
            assert!(inner.nodes.len() <= NODE_MAX);
            for (index, child) in inner.nodes.iter().enumerate() {
                assert!(child.len() > 0);
                assert_eq!(
                    (inner.counts[index] as usize, Some(inner.lasts[index])),
                    (child.count(), child.last())
                );
            }
            node.own_memory() + inner.nodes.iter().map(check).sum::<usize>()
        }
        check(&self.root)
    }

    /// Resumes defragmentation at the pair with rank `at`.
    pub(super) fn compact(&mut self, at: &mut usize, mover: &mut Mover<'_>) -> Progress {
        if *at >= self.root.count().max(1) {
            return Progress::Continue(());
        }
        self.root.compact(*at, at, mover)
    }
}
