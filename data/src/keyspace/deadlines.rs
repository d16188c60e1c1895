//! Names in the order of the times at which they are due: the fields of a hash, and the keys of such hashes.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use smallvec::SmallVec;

use super::compaction::{Mover, Progress, address};
use super::value::Name;

/// The memory of an entry, besides the bytes of its name.
const OVERHEAD: usize = 48;

/// The memory of the first block of the tree, which has room for 11 entries.
const LEAF: usize = 280;

/// How far a compaction has come.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Position {
    #[default]
    Start,
    After((u64, Name)),
    End,
}

/// Names with times in Unix milliseconds. The time 0 means never, and is not stored.
#[derive(Clone, Debug, Default)]
pub(super) struct Deadlines {
    entries: BTreeSet<(u64, Name)>,
    memory: usize,
}

impl Deadlines {
    /// The number of names.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Bytes that the entries take.
    pub(super) fn memory(&self) -> usize {
        if self.entries.is_empty() { 0 } else { self.memory + LEAF.saturating_sub(self.len() * OVERHEAD) }
    }

    /// Changes the time of a name.
    #[inline]
    pub(super) fn change(&mut self, name: &[u8], before: u64, after: u64) {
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

    /// The earliest time; 0 if there is none.
    pub(super) fn first(&self) -> u64 {
        self.entries.first().map_or(0, |(time, _)| *time)
    }

    /// All times and names, the earliest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.entries.iter().map(|(time, name)| (*time, name.bytes()))
    }

    /// The names whose time is before `now`, the earliest first.
    pub(super) fn due(&self, now: u64) -> impl Iterator<Item = &[u8]> {
        self.iter().take_while(move |(time, _)| *time < now).map(|(_, name)| name)
    }

    /// Continues to compact. The blocks of a B-tree cannot be moved, so the entries in them are removed and added again.
    pub(super) fn compact(&mut self, at: &mut Position, mover: &mut Mover<'_>) -> Progress {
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
