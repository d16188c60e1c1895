//! An index of the fields of a large hash, ordered by expiry time.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use smallvec::SmallVec;

use super::compaction::{Mover, Progress, address};
use super::name::Name;

/// Memory overhead per entry, excluding the name.
const OVERHEAD: usize = 48;

/// Size of the first B-tree node, which holds up to 11 entries.
const LEAF: usize = 280;

/// The progress of a defragmentation pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Position {
    #[default]
    Start,
    After((u64, Name)),
    End,
}

/// Names with expiry times in Unix milliseconds. A time of 0 means no expiry and is not stored.
#[derive(Clone, Debug, Default)]
pub struct Deadlines {
    entries: BTreeSet<(u64, Name)>,
    memory: usize,
}

impl Deadlines {
    /// The number of names.
    #[inline]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Memory used by the entries, in bytes.
    pub fn memory(&self) -> usize {
        if self.entries.is_empty() { 0 } else { self.memory + LEAF.saturating_sub(self.len() * OVERHEAD) }
    }

    /// Changes the expiry time of a name.
    #[inline]
    pub fn change(&mut self, name: &[u8], before: u64, after: u64) {
        if before != after {
            self.reorder(name, before, after);
        }
    }

    fn reorder(&mut self, name: &[u8], before: u64, after: u64) {
        let mut entry = (before, Name::new(name));
        if before != 0 && self.entries.remove(&entry) {
            self.memory -= name.len() + OVERHEAD;
        }
        entry.0 = after;
        if after != 0 && self.entries.insert(entry) {
            self.memory += name.len() + OVERHEAD;
        }
    }

    /// The earliest expiry time, or 0 if the index is empty.
    pub(crate) fn first(&self) -> u64 {
        self.entries.first().map_or(0, |(time, _)| *time)
    }

    /// Iterates over all expiry times and names, earliest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.entries.iter().map(|(time, name)| (*time, name.bytes()))
    }

    /// Resumes defragmentation. B-tree nodes cannot be moved directly, so their entries are removed and
    /// reinserted.
    pub fn compact(&mut self, at: &mut Position, mover: &mut Mover<'_>) -> Progress {
        const BATCH: usize = 256;
        loop {
            let from = match &*at {
                Position::Start => Unbounded,
                Position::After(entry) => Excluded(entry),
                Position::End => return Progress::Continue(()),
            };
            let batch: SmallVec<[_; 8]> = self.entries.range((from, Unbounded)).take(BATCH).collect();
            let inside = batch.iter().flat_map(|entry| [address(*entry), address(entry.1.bytes())]);
            let moves = mover.takes_tree(batch.len(), inside);
            *at = batch.get(BATCH - 1).map_or(Position::End, |last| Position::After((*last).clone()));
            let copies: Vec<_> = batch.into_iter().take_while(|_| moves).cloned().collect();
            if copies.len() == self.entries.len() {
                self.entries = copies.into_iter().collect();
            } else {
                copies.iter().for_each(|entry| _ = self.entries.remove(entry));
                copies.into_iter().for_each(|entry| _ = self.entries.insert(entry));
            }
            mover.go_on()?;
        }
    }
}
