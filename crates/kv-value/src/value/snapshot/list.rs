//! Snapshots of lists. A chunk is saved as a whole before it changes.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Cursor, Saved, Snapshots, Visit};
use crate::resp::Shortfall;
use crate::value::list::Chunks;
use crate::value::packed::Packed;
use crate::value::{Element, ValueRef};

/// Consecutive unread chunks.
#[derive(Debug)]
struct Run {
    /// Copies of the changed chunks that precede `live`.
    saved: VecDeque<Packed>,
    /// The current indices of the unchanged chunks.
    live: Range<usize>,
}

#[derive(Debug)]
pub(in crate::value) struct ItemCursor {
    runs: VecDeque<Run>,
    /// The position of the next element in the first chunk.
    position: usize,
    /// The number of unread elements.
    left: usize,
}

impl ItemCursor {
    pub(super) fn new(chunks: &Chunks, range: Range<usize>) -> Option<Self> {
        let ((first, position), (last, _)) =
            (chunks.locate(range.start)?, chunks.locate(range.end.checked_sub(1)?)?);
        let run = Run { saved: VecDeque::new(), live: first..last + 1 };
        Some(Self { runs: [run].into(), position, left: range.len() })
    }

    /// Makes sure that no run has chunks on both sides of `index`. Returns the first run that ends after `index`.
    fn split(&mut self, index: usize) -> usize {
        let at = self.runs.partition_point(|run| run.live.end <= index);
        let Some(run) = self.runs.get_mut(at).filter(|run| run.live.start < index) else { return at };
        let live = index..std::mem::replace(&mut run.live.end, index);
        self.runs.insert(at + 1, Run { saved: VecDeque::new(), live });
        at + 1
    }

    /// Called before the chunk at `index` is changed or removed.
    pub(in crate::value) fn before_write(
        &mut self,
        index: usize,
        chunk: &Packed,
        saved: &mut Saved,
    ) -> Result<(), Shortfall> {
        let at = self.split(index);
        let mut runs = self.runs.range_mut(at..);
        let Some(run) = runs.next().filter(|run| run.live.contains(&index)) else { return Ok(()) };
        saved.add(chunk.size())?;
        run.saved.push_back(chunk.clone());
        run.live.start += 1;
        // Merging keeps the number of runs small while the list is trimmed from its tail.
        if let Some(next) = runs.next().filter(|_| run.live.is_empty()) {
            run.saved.drain(..).rev().for_each(|chunk| next.saved.push_front(chunk));
            self.runs.remove(at);
        }
        Ok(())
    }

    /// Called when a chunk is inserted at `index` (`change` is 1), or a chunk that was saved is removed there (-1).
    pub(in crate::value) fn shift(&mut self, index: usize, change: isize) {
        let at = self.split(index);
        for Run { live, .. } in self.runs.range_mut(at..) {
            *live = live.start.saturating_add_signed(change)..live.end.saturating_add_signed(change);
        }
    }
}

impl Cursor for ItemCursor {
    type Collection = Chunks;

    fn find(value: ValueRef<'_>) -> Option<(&Chunks, &Snapshots<Self>)> {
        let ValueRef::List(list) = value else { return None };
        list.in_memory().map(|chunks| (chunks, &chunks.snapshots))
    }

    fn read(&mut self, live: &Chunks, saved: &mut Saved, visit: Visit<'_>) -> bool {
        let Some(run) = self.runs.front_mut() else { return false };
        let Some(chunk) = run.saved.front().or_else(|| live.chunk(run.live.clone().next()?)) else {
            self.runs.pop_front();
            return true;
        };
        for item in chunk.items().skip(self.position).take(self.left) {
            if !visit(Element::One(&item.text())) {
                return true;
            }
            (self.position, self.left) = (self.position + 1, self.left - 1);
        }
        self.position = 0;
        match run.saved.pop_front() {
            Some(chunk) => saved.remove(chunk.size()),
            None => run.live.start += 1,
        }
        self.left > 0
    }
}
