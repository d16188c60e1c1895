//! Iteration over a range of entry positions.

use std::ops::Range;

use super::block::{Content, Entry};
use super::leaf::Leaf;
use super::reads::Reads;
use super::table::ChunkTable;
use super::tree::{To, Tree};

/// A walk caches only this many leading chunks. Caching the rest would just displace hotter data.
const CACHED: usize = 4;
/// Maximum readahead, in chunks.
const AHEAD: usize = 32;

/// Iterates over the chunks that cover a range, yielding each with the matching positions inside it.
#[derive(Clone, Debug)]
struct Leaves<'a> {
    tree: &'a Tree,
    rest: Range<usize>,
}

/// Consumes the first or last chunk of a range.
fn take<'a>(tree: &'a Tree, rest: &mut Range<usize>, from_end: bool) -> Option<(&'a Leaf, Range<usize>)> {
    rest.end = rest.end.min(tree.len());
    let position = if from_end { rest.clone().next_back() } else { rest.clone().next() }?;
    let spot = tree.spot(To::Position(position))?;
    let within = rest.start.saturating_sub(spot.start)..rest.end.min(spot.end()) - spot.start;
    *rest = if from_end { rest.start..spot.start } else { spot.end()..rest.end };
    Some((spot.leaf, within))
}

impl<'a> Iterator for Leaves<'a> {
    type Item = (&'a Leaf, Range<usize>);

    fn next(&mut self) -> Option<Self::Item> {
        take(self.tree, &mut self.rest, false)
    }
}

impl DoubleEndedIterator for Leaves<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        take(self.tree, &mut self.rest, true)
    }
}

impl Tree {
    /// Iterates over the entries in a range. They are pinned in memory, so prefer a [`Walk`] for large
    /// ranges.
    pub(super) fn range<'a>(
        &'a self,
        reads: &'a Reads,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = Entry<'a>> + Clone {
        let mut count = 0;
        Leaves { tree: self, rest: range }.flat_map(move |(leaf, within)| {
            count += 1;
            let content = reads.content(leaf, count <= CACHED).unwrap_or_default();
            reads.hold(content.entries().skip(within.start).take(within.len())).collect::<Vec<_>>()
        })
    }

    /// Visits the entries in a range until `visit` returns false, without pinning them in memory.
    pub(super) fn each(
        &self,
        reads: &Reads,
        range: Range<usize>,
        reverse: bool,
        mut visit: impl FnMut(Entry<'_>) -> bool,
    ) {
        let mut walk = Walk::new(range, reverse);
        while let Some((leaf, within, caches)) = walk.next_leaf(self, &reads.chunks) {
            let goes_on = match reads.content(leaf, caches) {
                Some(content) => walk.visit(&content, within, &mut visit),
                None => reads.is_probing(),
            };
            if !goes_on || (reads.is_probing() && walk.steps >= CACHED) {
                break;
            }
        }
    }
}

/// A cursor over a range of a tree. The tree must not change during the walk.
#[derive(Clone, Debug)]
pub(super) struct Walk {
    rest: Range<usize>,
    pub(super) reverse: bool,
    steps: usize,
    /// The range for which readahead has not started yet, and the number of chunks already read ahead.
    unasked: Range<usize>,
    requested: usize,
}

impl Walk {
    pub(super) fn new(range: Range<usize>, reverse: bool) -> Self {
        Self { rest: range.clone(), reverse, steps: 0, unasked: range, requested: 0 }
    }

    /// Returns the next chunk without advancing.
    pub(super) fn peek<'a>(&self, tree: &'a Tree) -> Option<&'a Leaf> {
        take(tree, &mut self.rest.clone(), self.reverse).map(|(leaf, _)| leaf)
    }

    /// Returns the next chunk, the positions to visit in it, and whether it should be cached.
    pub(super) fn next_leaf<'a>(
        &mut self,
        tree: &'a Tree,
        chunks: &ChunkTable,
    ) -> Option<(&'a Leaf, Range<usize>, bool)> {
        let (leaf, within) = take(tree, &mut self.rest, self.reverse)?;
        self.steps += 1;
        while self.steps > CACHED
            && self.requested < self.steps + self.steps.min(AHEAD)
            && let Some((later, _)) = take(tree, &mut self.unasked, self.reverse)
        {
            self.requested += 1;
            chunks.will_read(later.slot);
        }
        Some((leaf, within, self.steps <= CACHED))
    }

    /// Visits a chunk's entries at the positions `within` until `visit` returns false. Returns whether the
    /// walk should continue.
    pub(super) fn visit(
        &self,
        content: &Content,
        within: Range<usize>,
        visit: impl FnMut(Entry<'_>) -> bool,
    ) -> bool {
        let mut entries = content.entries().skip(within.start).take(within.len());
        if self.reverse {
            entries.collect::<Vec<_>>().into_iter().rev().all(visit)
        } else {
            entries.all(visit)
        }
    }
}
