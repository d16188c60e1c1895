//! Snapshots of sorted sets. A change of score counts as a removal followed by an insertion.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

use super::{Cursor, Saved, Snapshots, Visit};
use crate::resp::Shortfall;
use crate::value::scored::Scored;
use crate::value::{Element, ValueRef, ZSet};

/// Maximum number of members to examine in one step.
const BATCH: usize = 256;

/// A score, which is never NaN, and a name.
#[derive(Debug, PartialEq)]
struct Member(f64, Box<[u8]>);

impl Eq for Member {}

impl Ord for Member {
    fn cmp(&self, other: &Self) -> Ordering {
        ZSet::order((self.0, &self.1), (other.0, &other.1))
    }
}

impl PartialOrd for Member {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The unread members are those in `ranks`, without `inserted` and with `removed`.
#[derive(Debug, Default)]
pub(in crate::value) struct MemberCursor {
    ranks: Range<usize>,
    reverse: bool,
    inserted: HashSet<Box<[u8]>>,
    removed: BTreeSet<Member>,
}

impl MemberCursor {
    pub(super) fn new(ranks: Range<usize>, reverse: bool) -> Self {
        Self { ranks, reverse, ..Self::default() }
    }

    pub(in crate::value) fn before_removal(
        &mut self,
        rank: usize,
        score: f64,
        name: &[u8],
        saved: &mut Saved,
    ) -> Result<(), Shortfall> {
        if rank < self.ranks.start {
            self.ranks = self.ranks.start - 1..self.ranks.end - 1;
        } else if rank < self.ranks.end {
            self.ranks.end -= 1;
            if self.inserted.remove(name) {
                saved.remove(name.len());
            } else {
                saved.add(name.len())?;
                self.removed.insert(Member(score, name.into()));
            }
        }
        Ok(())
    }

    pub(in crate::value) fn before_insertion(
        &mut self,
        rank: usize,
        name: &[u8],
        saved: &mut Saved,
    ) -> Result<(), Shortfall> {
        if rank <= self.ranks.start {
            self.ranks = self.ranks.start + 1..self.ranks.end + 1;
        } else if rank < self.ranks.end {
            saved.add(name.len())?;
            self.ranks.end += 1;
            self.inserted.insert(name.into());
        }
        Ok(())
    }
}

fn take<I: DoubleEndedIterator>(items: &mut I, reverse: bool) -> Option<I::Item> {
    if reverse { items.next_back() } else { items.next() }
}

impl Cursor for MemberCursor {
    type Collection = Scored;

    fn find(value: ValueRef<'_>) -> Option<(&Scored, &Snapshots<Self>)> {
        let ValueRef::ZSet(set) = value else { return None };
        set.in_memory().map(|scored| (scored, &scored.snapshots))
    }

    fn read(&mut self, live: &Scored, saved: &mut Saved, visit: Visit<'_>) -> bool {
        let (mut members, reverse) = (live.range(self.ranks.clone()), self.reverse);
        let mut next = take(&mut members, reverse);
        for _ in 0..BATCH {
            let comes_first = |old: &&Member| {
                next.is_none_or(|(score, name)| {
                    ZSet::order((old.0, &old.1), (score, &name)).is_gt() == reverse
                })
            };
            if let Some(Member(score, name)) = take(&mut self.removed.iter(), reverse).filter(comes_first) {
                if !visit(Element::Scored(name, *score)) {
                    break;
                }
                saved.remove(name.len());
                drop(if reverse { self.removed.pop_last() } else { self.removed.pop_first() });
                continue;
            }
            let Some((score, name)) = next else { return false };
            if !self.inserted.is_empty() && self.inserted.remove(&*name) {
                saved.remove(name.len());
            } else if !visit(Element::Scored(&name, score)) {
                break;
            }
            take(&mut self.ranks, reverse);
            next = take(&mut members, reverse);
        }
        true
    }
}
