//! The large encoding of sorted sets: an array of members addressed by ID, a hash index on their names, and a
//! tree ordered by score.

use std::num::NonZeroU32;
use std::ops::Range;

use arrayvec::ArrayVec;

use super::compaction::{Mover, Progress, Within};
use super::name::Name;
use super::snapshot::{MemberCursor, Snapshots};
use super::table::{Place, Slot, Table};
use super::traversal::{Reader, ScoreCursor, Tap, Tapped};
use super::tree::{self, NODE_MAX, Pair, Tree};
use super::{Seed, Text};
use crate::prefetch;

/// Number of members in each fixed-size block of the member array.
const PIECE: usize = 256;
/// Maximum number of members prefetched at once.
const WARMED: usize = 32;
/// Sorted sets with fewer members stay in the CPU cache while in use, so they need no prefetching.
const COLD_FROM: usize = 20_000;

#[derive(Clone, Debug)]
struct Member {
    name: Name,
    /// NaN is never a valid score, so it marks a vacant slot. The NaN's low bits hold the slot's index in
    /// [`Members::vacant`].
    score: f64,
}

impl Member {
    fn vacant(index: usize) -> Self {
        Self { name: Name::new(b""), score: f64::from_bits(f64::NAN.to_bits() | index as u64) }
    }

    /// The slot's index in the free list, if the slot is vacant.
    fn vacancy(&self) -> Option<usize> {
        self.score.is_nan().then_some(self.score.to_bits() as u32 as usize)
    }
}

/// An array of members, indexed by ID. It is stored in fixed-size pieces, so growing never moves all members
/// at once.
#[derive(Clone, Debug, Default)]
struct Members {
    pieces: Vec<Vec<Member>>,
    /// The number of slots, including vacant ones.
    places: usize,
    /// Free list of member IDs. Renumbering a member to fill a gap costs more than the removal itself, so a
    /// limited number of gaps are left for new members.
    vacant: Vec<u32>,
    /// Heap memory owned by the names, in bytes.
    heap: usize,
}

impl Members {
    #[inline]
    fn get(&self, id: u32) -> Option<&Member> {
        self.pieces.get(id as usize / PIECE)?.get(id as usize % PIECE)
    }

    fn get_mut(&mut self, id: u32) -> Option<&mut Member> {
        self.pieces.get_mut(id as usize / PIECE)?.get_mut(id as usize % PIECE)
    }

    #[inline]
    fn name(&self, id: u32) -> &[u8] {
        self.get(id).map_or(&[], |member| member.name.bytes())
    }

    fn len(&self) -> usize {
        self.places - self.vacant.len()
    }

    /// Adds a member and returns its ID.
    fn add(&mut self, member: Member) -> u32 {
        self.heap += member.name.heap();
        let Some(&id) = self.vacant.last() else {
            self.push(member);
            return (self.places - 1) as u32;
        };
        self.occupy(id);
        if let Some(place) = self.get_mut(id) {
            *place = member;
        }
        id
    }

    fn push(&mut self, member: Member) {
        self.places += 1;
        match self.pieces.last_mut().filter(|piece| piece.len() < PIECE) {
            Some(piece) => piece.push(member),
            None => {
                // Grow the first block gradually, because a small set may never fill it.
                let mut piece = Vec::with_capacity(if self.pieces.is_empty() { 1 } else { PIECE });
                piece.push(member);
                self.pieces.push(piece);
            }
        }
    }

    fn remove(&mut self, id: u32) {
        let vacant = Member::vacant(self.vacant.len());
        let Some(member) = self.get_mut(id) else { return };
        self.heap -= std::mem::replace(member, vacant).name.heap();
        self.vacant.push(id);
    }

    /// Removes a slot from the free list.
    fn occupy(&mut self, id: u32) {
        let Some(index) = self.get(id).and_then(Member::vacancy) else { return };
        self.vacant.swap_remove(index);
        if let Some(moved) = self.vacant.get(index).copied().and_then(|moved| self.get_mut(moved)) {
            *moved = Member::vacant(index);
        }
        if self.vacant.capacity() > 4 * self.vacant.len() + PIECE {
            self.vacant.shrink_to(2 * self.vacant.len());
        }
    }

    /// Whether more than a quarter of the slots are vacant.
    fn is_sparse(&self) -> bool {
        self.vacant.len() * 4 > self.places
    }

    /// Drops the last slot, moving its member to the vacant slot `to`. If the last slot is vacant, `to` must
    /// be that slot.
    fn shorten(&mut self, to: u32) {
        self.occupy(to);
        let Some(last) = self.pieces.last_mut().and_then(Vec::pop) else { return };
        self.places -= 1;
        if let Some(place) = self.get_mut(to) {
            *place = last;
        }
        if self.pieces.last().is_some_and(Vec::is_empty) {
            self.pieces.pop();
        }
        if self.pieces.len() * 4 < self.pieces.capacity() {
            self.pieces.shrink_to(self.pieces.len() * 2);
        }
    }

    fn memory(&self) -> usize {
        let first = self.pieces.first().map_or(0, Vec::capacity);
        self.pieces.capacity() * size_of::<Vec<Member>>()
            + (first + self.pieces.len().saturating_sub(1) * PIECE) * size_of::<Member>()
            + self.vacant.capacity() * size_of::<u32>()
            + self.heap
    }
}

/// An index entry: the hash of a name, and the member's ID plus one.
#[derive(Clone, Copy, Debug, Default)]
struct Handle {
    hash: u32,
    number: Option<NonZeroU32>,
}

impl Handle {
    fn new(hash: u32, id: u32) -> Self {
        Self { hash, number: NonZeroU32::new(id.wrapping_add(1)) }
    }

    fn id(&self) -> Option<u32> {
        self.number.map(|number| number.get() - 1)
    }
}

impl Slot for Handle {
    fn hash(&self) -> Option<u32> {
        self.number.map(|_| self.hash)
    }

    fn is_empty(&self) -> bool {
        self.number.is_none()
    }
}

/// Scored members, searchable by name and by rank. Holds up to 2^32 - 1 members, which would take 200 GB.
#[derive(Clone, Debug, Default)]
pub(super) struct Scored {
    members: Members,
    index: Table<Handle>,
    tree: Tree,
    taps: Tapped<ScoreCursor>,
    pub(super) snapshots: Snapshots<MemberCursor>,
    /// Number of removals since the last insertion or the last prefetch for upcoming removals.
    removed: u8,
}

impl Drop for Scored {
    fn drop(&mut self) {
        if self.snapshots.any() {
            std::mem::take(&mut self.snapshots).keep(self.memory(), std::mem::take(self));
        }
    }
}

/// Prefetches the memory needed to look up `members`, including their tree leaves if `in_order` is set. Each
/// pass depends on the previous one, but the loads within a pass are independent and can overlap.
pub(super) fn warm<'a>(members: impl Iterator<Item = (&'a Scored, &'a [u8])>, in_order: bool) {
    let cold = members.filter(|(set, _)| set.len() >= COLD_FROM).take(WARMED);
    let hashes: ArrayVec<_, WARMED> = cold.map(|(set, name)| (set, set.index.hash(name))).collect();
    hashes.iter().filter_map(|(set, hash)| set.index.home(*hash)).for_each(prefetch::whole);
    let members = hashes.iter().filter_map(|(set, hash)| {
        let place = set.index.find(*hash, |handle| handle.hash == *hash)?;
        Some((set, set.members.get(set.index.get(place)?.id()?)?))
    });
    let members: ArrayVec<_, WARMED> = members.inspect(|(_, member)| prefetch::whole(*member)).collect();
    members.iter().for_each(|(_, member)| prefetch::start(member.name.bytes(), 1));
    if in_order {
        tree::warm::<WARMED>(members.iter().map(|(set, member)| (&set.tree, member.score)));
    }
}

/// Returns a predicate that tests whether a pair sorts before `score` and `name`.
fn is_before(members: &Members, score: f64, name: &[u8]) -> impl Fn(Pair) -> bool {
    move |pair| match pair.score().partial_cmp(&score) {
        Some(std::cmp::Ordering::Equal) | None => members.name(pair.id) < name,
        Some(order) => order.is_lt(),
    }
}

impl Scored {
    pub(super) fn seeded(seed: Seed) -> Self {
        let mut scored = Self::default();
        scored.index.seed = seed;
        scored
    }

    pub(super) fn seed(&self) -> Seed {
        self.index.seed
    }

    /// Number of members.
    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    fn find(&self, hash: u32, name: &[u8]) -> Option<(Place, u32)> {
        let is = |handle: &Handle| {
            handle.hash == hash && handle.id().is_some_and(|id| self.members.name(id) == name)
        };
        let place = self.index.find(hash, is)?;
        Some((place, self.index.get(place)?.id()?))
    }

    /// The score of a member.
    pub(super) fn score(&self, name: &[u8]) -> Option<f64> {
        let (_, id) = self.find(self.index.hash(name), name)?;
        self.members.get(id).map(|member| member.score)
    }

    /// Sets a member's score and returns the previous score.
    pub(super) fn set(&mut self, name: &[u8], score: f64) -> Option<f64> {
        self.before(name, Some(score));
        let hash = self.index.hash(name);
        let Some((_, id)) = self.find(hash, name) else {
            let id = self.members.add(Member { name: Name::new(name), score });
            self.removed = 0;
            self.index.insert_new(hash, Handle::new(hash, id));
            self.tree.insert(is_before(&self.members, score, name), Pair::new(score, id));
            return None;
        };
        let before = self.members.get(id)?.score;
        if before != score {
            self.tree.remove(is_before(&self.members, before, name));
            self.tree.insert(is_before(&self.members, score, name), Pair::new(score, id));
            self.members.get_mut(id)?.score = score;
        }
        Some(before)
    }

    /// Like [`Scored::set`], but does not copy the name.
    pub(super) fn set_long(&mut self, name: Vec<u8>, score: f64) {
        self.remove(&name);
        self.before(&name, Some(score));
        let hash = self.index.hash(&name);
        let id = self.members.add(Member { name: Name::Long(Box::new(name.into())), score });
        self.index.insert_new(hash, Handle::new(hash, id));
        self.tree.insert(is_before(&self.members, score, self.members.name(id)), Pair::new(score, id));
    }

    /// Removes a member and returns its score.
    pub(super) fn remove(&mut self, name: &[u8]) -> Option<f64> {
        self.before(name, None);
        let (place, id) = self.find(self.index.hash(name), name)?;
        let score = self.members.get(id)?.score;
        self.tree.remove(is_before(&self.members, score, name));
        self.index.remove(place);
        self.members.remove(id);
        while self.members.is_sparse() {
            let last = (self.members.places - 1) as u32;
            let is_vacant = self.members.get(last)?.vacancy().is_some();
            let to = if is_vacant { last } else { *self.members.vacant.last()? };
            if to != last {
                self.renumber(last, to)?;
            }
            self.members.shorten(to);
        }
        self.removed += 1;
        if usize::from(self.removed) == WARMED {
            self.removed = 0;
            self.prepare_removals(score);
        }
        Some(score)
    }

    /// Called after a run of removals. If the last removal took the lowest score, prefetches the next lowest
    /// members.
    fn prepare_removals(&self, last_score: f64) {
        let lowest: ArrayVec<Pair, WARMED> = self.tree.range(0..WARMED).collect();
        if lowest.first().is_some_and(|pair| last_score <= pair.score()) {
            self.warm_members(&lowest);
            warm(lowest.iter().map(|pair| (self, self.members.name(pair.id))), false);
        }
    }

    /// Prefetches the members of `pairs` in one batch.
    fn warm_members(&self, pairs: &[Pair]) {
        pairs.iter().filter_map(|pair| self.members.get(pair.id)).for_each(prefetch::whole);
    }

    /// Changes a member's ID in the index and in the tree.
    fn renumber(&mut self, old: u32, new: u32) -> Option<()> {
        let (name, score) = (self.members.name(old), self.members.get(old)?.score);
        let hash = self.index.hash(name);
        let place = self.index.find(hash, |handle| handle.id() == Some(old))?;
        self.tree.set_id(is_before(&self.members, score, name), new);
        *self.index.get_mut(place)? = Handle::new(hash, new);
        Some(())
    }

    /// Called before a member is added, changed or removed. `new` is its new score.
    #[inline]
    fn before(&mut self, name: &[u8], new: Option<f64>) {
        if self.snapshots.any() {
            self.update_snapshots(name, new);
        }
        if self.taps.is_set() {
            let score = self.score(name);
            self.taps.all().for_each(|cursor| cursor.before(name, score));
        }
    }

    #[cold]
    fn update_snapshots(&self, name: &[u8], new: Option<f64>) {
        let old = self.locate(name);
        if old.map(|(_, score)| score) == new {
            return;
        }
        if let Some((rank, score)) = old {
            self.snapshots.update(|cursor, saved| cursor.before_removal(rank, score, name, saved));
        }
        if let Some(score) = new {
            let moves_up = old.is_some_and(|(_, old)| old < score);
            let rank = self.tree.rank(is_before(&self.members, score, name)) - usize::from(moves_up);
            self.snapshots.update(|cursor, saved| cursor.before_insertion(rank, name, saved));
        }
    }

    /// Starts an incremental traversal of all members.
    pub(super) fn set_tap(&mut self, tap: Tap) {
        self.taps.set(ScoreCursor::new(tap));
    }

    /// Returns the handle of `reader`'s incremental traversal, if any.
    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        self.taps.tap(reader)
    }

    /// Emits the next batch of members to a reader. Returns whether any remained.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        const MEMBERS: usize = 256;
        let Some(cursor) = self.taps.get(reader) else { return false };
        let (members, tree) = (&self.members, &self.tree);
        let from = cursor.last.as_ref().map_or(0, |(score, name)| {
            let is_traversed = is_before(members, *score, name);
            tree.rank(|pair| {
                is_traversed(pair) || (pair.score() == *score && members.name(pair.id) == &**name)
            })
        });
        let mut pairs: Vec<_> = tree.range(from..from + MEMBERS).collect();
        // The cursor copies the last name, so a snapshot's batch must not end with a huge one.
        while reader == Reader::Snapshot
            && pairs.last().is_some_and(|pair| members.name(pair.id).len() >= super::LONG)
            && let Some(next) = tree.range(from + pairs.len()..from + pairs.len() + 1).next()
        {
            pairs.push(next);
        }
        // Prefetch the names, because they are scattered in memory.
        pairs.iter().filter_map(|pair| members.get(pair.id)).for_each(prefetch::whole);
        pairs.iter().for_each(|pair| prefetch::start(members.name(pair.id), 1));
        cursor.visit(pairs.iter().map(|pair| (pair.score(), members.name(pair.id))));
        from < members.len()
    }

    /// Counts the members that satisfy `before`, which must be true for a prefix of the sorted members and
    /// false for the rest.
    pub(super) fn rank(&self, before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.tree.rank(|pair| before(pair.score(), self.members.name(pair.id)))
    }

    /// Counts the members whose score satisfies `before`, without reading any names.
    pub(super) fn rank_of_score(&self, before: impl Fn(f64) -> bool) -> usize {
        self.tree.rank(|pair| before(pair.score()))
    }

    /// Returns a member's rank and score.
    pub(super) fn locate(&self, name: &[u8]) -> Option<(usize, f64)> {
        let (_, id) = self.find(self.index.hash(name), name)?;
        let score = self.members.get(id)?.score;
        let rank = self.tree.rank_of_first(Pair::new(score, id));
        Some((rank.unwrap_or_else(|| self.tree.rank(is_before(&self.members, score, name))), score))
    }

    /// See [`super::ZSet::search`].
    pub(super) fn search<'a, T>(
        &'a self,
        scores: Range<f64>,
        test: impl Fn(f64) -> Option<T>,
        mut visit: impl FnMut(T, Text<'a>) -> bool,
    ) {
        let mut visit = |pair: Pair| {
            test(pair.score()).is_none_or(|found| visit(found, Text::Bytes(self.members.name(pair.id))))
        };
        self.tree.walk(|pair| pair.score() < scores.start, |pair| pair.score() < scores.end && visit(pair));
    }

    /// Visits the members in a rank range with their scores.
    pub(super) fn each(&self, range: Range<usize>, reverse: bool, mut visit: impl FnMut(f64, &[u8])) {
        let mut slices = self.tree.slices(range);
        let mut names: ArrayVec<&[u8], NODE_MAX> = ArrayVec::new();
        while let Some(pairs) = if reverse { slices.next_back() } else { slices.next() } {
            names.clear();
            names.extend(pairs.iter().map(|pair| self.members.name(pair.id)));
            // Long names are separate allocations, so prefetch them.
            names.iter().filter_map(|name| name.first()).for_each(prefetch::whole);
            let members = pairs.iter().zip(&names);
            let visit = |(pair, name): (&Pair, &&[u8])| visit(pair.score(), name);
            if reverse { members.rev().for_each(visit) } else { members.for_each(visit) }
        }
    }

    /// Iterates over the members in a rank range with their scores, lowest first.
    pub(super) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = (f64, Text<'_>)> {
        self.tree.range(range).map(|pair| (pair.score(), Text::Bytes(self.members.name(pair.id))))
    }

    /// Visits about `count` members. Returns the next cursor, or 0 at the end.
    pub(super) fn scan(&self, cursor: u64, count: usize, mut visit: impl FnMut(f64, &[u8])) -> u64 {
        self.index.scan(cursor, count, |handle| {
            if let Some(member) = handle.id().and_then(|id| self.members.get(id)) {
                visit(member.score, member.name.bytes());
            }
        })
    }

    /// Memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Members>()
            + size_of::<Tree>()
            + self.members.memory()
            + self.index.memory()
            + self.tree.memory()
    }

    /// Computes [`Scored::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        let members = self.members.pieces.iter().flatten();
        let heap: usize = members.clone().map(|member| member.name.heap()).sum();
        assert_eq!((members.count(), self.index.len()), (self.members.places, self.len()));
        assert!(!self.members.is_sparse());
        for (score, name) in self.range(0..self.len()) {
            assert_eq!(self.score(&name), Some(score));
        }
        let slots: usize = self.members.pieces.iter().map(Vec::capacity).sum();
        let pieces = self.members.pieces.capacity() * size_of::<Vec<Member>>();
        for (index, id) in self.members.vacant.iter().enumerate() {
            assert_eq!(self.members.get(*id).and_then(Member::vacancy), Some(index));
        }
        let vacant = self.members.vacant.capacity() * size_of::<u32>();
        assert_eq!(self.members.memory(), pieces + slots * size_of::<Member>() + vacant + heap);
        self.memory() - self.index.memory() + self.index.recounted() - self.tree.memory()
            + self.tree.recounted()
    }

    /// Resumes defragmenting the members (`at.stage` is 0), the index (1) and the tree (2).
    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if at.stage == 0 {
            if at.index == 0 {
                mover.vec(&mut self.members.pieces);
                mover.vec(&mut self.members.vacant);
            }
            mover.each(&mut at.index, &mut self.members.pieces, |mover, piece| {
                mover.vec(piece);
                piece.iter_mut().for_each(|member| member.name.compact(mover));
            })?;
            (at.stage, at.index) = (1, 0);
        }
        if at.stage == 1 {
            self.index.compact(&mut at.index, mover)?;
            (at.stage, at.index) = (2, 0);
        }
        self.tree.compact(&mut at.index, mover)
    }
}
