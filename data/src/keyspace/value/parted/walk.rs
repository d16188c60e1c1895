//! Goes through the entries at a range of positions.

use std::ops::Range;

use super::block::{Content, Entry};
use super::leaf::Leaf;
use super::parts::Parts;
use super::reads::Reads;
use super::tree::{To, Tree};

/// A walk keeps its first parts in memory. The others would only push out what is used more often.
const CACHED: usize = 4;
/// The most parts that the disk is asked for before they are needed.
const AHEAD: usize = 32;

/// The parts with the entries of a range, each with the positions of these entries in it.
#[derive(Clone, Debug)]
struct Leaves<'a> {
    tree: &'a Tree,
    rest: Range<usize>,
}

/// Takes the first or the last part off a range.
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
    /// The entries of a range. They are held in memory, so a [`Walk`] is better for many.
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

    /// Shows the entries of a range until `show` returns false, and holds none.
    pub(super) fn each(
        &self,
        reads: &Reads,
        range: Range<usize>,
        reverse: bool,
        mut show: impl FnMut(Entry<'_>) -> bool,
    ) {
        let mut walk = Walk::new(range, reverse);
        while let Some((leaf, within, caches)) = walk.next_leaf(self, &reads.parts) {
            let goes_on = match reads.content(leaf, caches) {
                Some(content) => walk.show(&content, within, &mut show),
                None => reads.is_probing(),
            };
            if !goes_on || (reads.is_probing() && walk.steps >= CACHED) {
                break;
            }
        }
    }
}

/// A position in a range of a tree that does not change.
#[derive(Clone, Debug)]
pub(super) struct Walk {
    rest: Range<usize>,
    reverse: bool,
    steps: usize,
    /// The part of `rest` that the disk was not asked for yet, and for how many parts it was.
    unasked: Range<usize>,
    asked: usize,
}

impl Walk {
    pub(super) fn new(range: Range<usize>, reverse: bool) -> Self {
        Self { rest: range.clone(), reverse, steps: 0, unasked: range, asked: 0 }
    }

    /// The next part, the positions in it, and whether it should stay in memory.
    pub(super) fn next_leaf<'a>(
        &mut self,
        tree: &'a Tree,
        parts: &Parts,
    ) -> Option<(&'a Leaf, Range<usize>, bool)> {
        let (leaf, within) = take(tree, &mut self.rest, self.reverse)?;
        self.steps += 1;
        while self.steps > CACHED
            && self.asked < self.steps + self.steps.min(AHEAD)
            && let Some((later, _)) = take(tree, &mut self.unasked, self.reverse)
        {
            self.asked += 1;
            parts.will_read(later.slot);
        }
        Some((leaf, within, self.steps <= CACHED))
    }

    /// Shows the entries at some positions of a part until `show` returns false. Returns whether it never did.
    pub(super) fn show(
        &self,
        content: &Content,
        within: Range<usize>,
        show: impl FnMut(Entry<'_>) -> bool,
    ) -> bool {
        let mut entries = content.entries().skip(within.start).take(within.len());
        if self.reverse { entries.collect::<Vec<_>>().into_iter().rev().all(show) } else { entries.all(show) }
    }
}
