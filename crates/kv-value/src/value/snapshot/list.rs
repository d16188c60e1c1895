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
    /// The indices of the unchanged chunks.
    live: Range<usize>,
}

impl Run {
    fn new(live: Range<usize>) -> Self {
        Self { saved: VecDeque::new(), live }
    }

    fn live_with(&self, offset: isize) -> Range<usize> {
        self.live.start.wrapping_add_signed(offset)..self.live.end.wrapping_add_signed(offset)
    }

    fn shifted(self, offset: isize) -> Self {
        Self { live: self.live_with(offset), ..self }
    }
}

/// The runs form a gap buffer, so a command that changes many chunks in order visits each run only once.
#[derive(Debug)]
pub(in crate::value) struct ItemCursor {
    /// The runs before the latest change.
    before: VecDeque<Run>,
    /// The remaining runs. Their indices are relative to `offset`, and may wrap around.
    after: VecDeque<Run>,
    offset: isize,
    /// The position of the next element in the first chunk.
    position: usize,
    /// The number of unread elements.
    left: usize,
}

impl ItemCursor {
    pub(super) fn new(chunks: &Chunks, range: Range<usize>) -> Option<Self> {
        let ((first, position), (last, _)) =
            (chunks.locate(range.start)?, chunks.locate(range.end.checked_sub(1)?)?);
        let before = [Run::new(first..last + 1)].into();
        Some(Self { before, after: VecDeque::new(), offset: 0, position, left: range.len() })
    }

    /// Whether the chunk at `index` is unread and unchanged.
    fn is_live(&self, index: usize) -> bool {
        [(&self.before, 0), (&self.after, self.offset)].into_iter().any(|(runs, offset)| {
            let at = runs.partition_point(|run| run.live_with(offset).end <= index);
            runs.get(at).is_some_and(|run| run.live_with(offset).contains(&index))
        })
    }

    /// Moves the gap to `index`, and splits a run that has chunks on both sides of it.
    fn split(&mut self, index: usize) {
        while let Some(run) = self.after.pop_front_if(|run| run.live_with(self.offset).start <= index) {
            self.before.push_back(run.shifted(self.offset));
        }
        while let Some(mut run) = self.before.pop_back_if(|run| run.live.end > index) {
            if run.live.start < index {
                let rest = Run::new(index..std::mem::replace(&mut run.live.end, index));
                self.before.push_back(std::mem::replace(&mut run, rest));
            }
            self.after.push_front(run.shifted(-self.offset));
        }
    }

    /// Called before the chunk at `index` is changed or removed.
    pub(in crate::value) fn before_write(
        &mut self,
        index: usize,
        chunk: &Packed,
        saved: &mut Saved,
    ) -> Result<(), Shortfall> {
        if !self.is_live(index) {
            return Ok(());
        }
        saved.add(chunk.size())?;
        self.split(index);
        let mut runs = self.after.iter_mut();
        let Some(run) = runs.next() else { return Ok(()) };
        run.saved.push_back(chunk.clone());
        run.live.start = run.live.start.wrapping_add(1);
        // Merging keeps the number of runs small while the list is trimmed from its tail. A run with more saved
        // chunks is not merged, because they could be moved again and again.
        if let Some(next) = runs.next().filter(|_| run.live.start == run.live.end && run.saved.len() == 1) {
            run.saved.drain(..).for_each(|chunk| next.saved.push_front(chunk));
            self.after.pop_front();
        }
        Ok(())
    }

    /// Called when a chunk is inserted at `index` (`change` is 1), or a chunk that was saved is removed there (-1).
    pub(in crate::value) fn shift(&mut self, index: usize, change: isize) {
        self.split(index);
        self.offset += change;
    }
}

impl Cursor for ItemCursor {
    type Collection = Chunks;

    fn find(value: ValueRef<'_>) -> Option<(&Chunks, &Snapshots<Self>)> {
        let ValueRef::List(list) = value else { return None };
        list.in_memory().map(|chunks| (chunks, &chunks.snapshots))
    }

    fn read(&mut self, live: &Chunks, saved: &mut Saved, visit: Visit<'_>) -> bool {
        if self.before.is_empty() {
            self.before.extend(self.after.pop_front().map(|run| run.shifted(self.offset)));
        }
        let Some(run) = self.before.front_mut() else { return false };
        let Some(chunk) = run.saved.front().or_else(|| live.chunk(run.live.clone().next()?)) else {
            self.before.pop_front();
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
