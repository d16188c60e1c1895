//! The form of a large sorted set: a row of numbered members, an index of their names, and a tree of their scores.

use std::num::NonZeroU32;
use std::ops::Range;

use arrayvec::ArrayVec;

use super::name::Name;
use super::part::{Reader, ScoresShown, Tap, Tapped};
use super::table::{Place, Slot, Table};
use super::tree::{self, NODE_MAX, Pair, Tree};
use super::{Seed, Text};
use crate::keyspace::compaction::{Mover, Progress, Within};
use crate::keyspace::prefetch;

/// Members in one piece of the row.
const PIECE: usize = 256;
/// The most members that are loaded into the processor's caches at the same time.
const WARMED: usize = 32;
/// A sorted set with fewer members stays in the caches by itself while it is used.
const COLD_FROM: usize = 20_000;

#[derive(Clone, Debug)]
struct Member {
    name: Name,
    /// No member has the score NaN. So a vacant place has a NaN, whose low bits are its index in [`Members::vacant`].
    score: f64,
}

impl Member {
    fn vacant(index: usize) -> Self {
        Self { name: Name::new(b""), score: f64::from_bits(f64::NAN.to_bits() | index as u64) }
    }

    /// The index in the list of vacant places, if this place is vacant.
    fn vacancy(&self) -> Option<usize> {
        self.score.is_nan().then_some(self.score.to_bits() as u32 as usize)
    }
}

/// Members, numbered from 0. They are stored in pieces, so growth never has to move all of them at once.
#[derive(Clone, Debug, Default)]
struct Members {
    pieces: Vec<Vec<Member>>,
    /// The number of places, including the vacant ones.
    places: usize,
    /// The numbers of removed members. To give another member such a number costs more than the removal itself, so they wait
    /// for new members while they are few.
    vacant: Vec<u32>,
    /// Bytes that the names have in blocks of their own.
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

    /// Adds a member, and returns its number.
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
                // The first piece grows step by step, because there may never be a second one.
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

    /// Takes a place off the list of vacant ones.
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

    /// Whether more than a quarter of the places are vacant.
    fn is_sparse(&self) -> bool {
        self.vacant.len() * 4 > self.places
    }

    /// Gives up the last place. Its member moves to the vacant place `to`, which is the last one itself if it has none.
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

/// An entry of the index: the hash of a name, and the member's number plus one.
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

/// Members with scores, found by name and by order. There can be 2^32 - 1 members, which take 200 GB.
#[derive(Clone, Debug, Default)]
pub(super) struct Scored {
    members: Members,
    index: Table<Handle>,
    tree: Tree,
    shown: Tapped<ScoresShown>,
    /// Members that were removed since one was added, or since the next removals were prepared.
    removed: u8,
}

/// Loads into the processor's caches what is needed to find these members; with `in_order` also their leaves of the tree.
/// Each pass needs the memory of the pass before it. Within a pass the loads are independent, so they run at the same time.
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

/// Whether a pair comes before this score and name.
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

    /// Sets a member's score; returns the score that it had.
    pub(super) fn set(&mut self, name: &[u8], score: f64) -> Option<f64> {
        self.before(name);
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

    /// Removes a member; returns the score that it had.
    pub(super) fn remove(&mut self, name: &[u8]) -> Option<f64> {
        self.before(name);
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

    /// After many removals in a row, loads the lowest members if the last removal took the lowest score.
    fn prepare_removals(&self, last_score: f64) {
        let lowest: ArrayVec<Pair, WARMED> = self.tree.range(0..WARMED).collect();
        if lowest.first().is_some_and(|pair| last_score <= pair.score()) {
            self.warm_members(&lowest);
            warm(lowest.iter().map(|pair| (self, self.members.name(pair.id))), false);
        }
    }

    /// Loads the members of these pairs into the processor's caches, all at the same time.
    fn warm_members(&self, pairs: &[Pair]) {
        pairs.iter().filter_map(|pair| self.members.get(pair.id)).for_each(prefetch::whole);
    }

    /// Replaces the number of a member in the index and in the tree.
    fn renumber(&mut self, old: u32, new: u32) -> Option<()> {
        let (name, score) = (self.members.name(old), self.members.get(old)?.score);
        let hash = self.index.hash(name);
        let place = self.index.find(hash, |handle| handle.id() == Some(old))?;
        self.tree.set_id(is_before(&self.members, score, name), new);
        *self.index.get_mut(place)? = Handle::new(hash, new);
        Some(())
    }

    /// Called before a member is added, changed or removed.
    #[inline]
    fn before(&mut self, name: &[u8]) {
        if self.shown.is_set() {
            let score = self.score(name);
            self.shown.all().for_each(|shown| shown.before(name, score));
        }
    }

    /// Begins to show all members in parts.
    pub(super) fn set_tap(&mut self, tap: Tap) {
        self.shown.set(ScoresShown::new(tap));
    }

    /// The tap of a reader, if there is one.
    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        self.shown.tap(reader)
    }

    /// Shows the next members. Returns whether any were left.
    pub(super) fn show_more(&mut self, reader: Reader) -> bool {
        const MEMBERS: usize = 256;
        let Some(shown) = self.shown.get(reader) else { return false };
        let (members, tree) = (&self.members, &self.tree);
        let from = shown.last.as_ref().map_or(0, |(score, name)| {
            let is_shown = is_before(members, *score, name);
            tree.rank(|pair| is_shown(pair) || (pair.score() == *score && members.name(pair.id) == &**name))
        });
        let pairs: Vec<_> = tree.range(from..from + MEMBERS).collect();
        // The names are scattered in memory.
        pairs.iter().filter_map(|pair| members.get(pair.id)).for_each(prefetch::whole);
        pairs.iter().for_each(|pair| prefetch::start(members.name(pair.id), 1));
        shown.show(pairs.iter().map(|pair| (pair.score(), members.name(pair.id))));
        from < members.len()
    }

    /// How many members fulfil `before`, which must be true for the first members in order, and false for all others.
    pub(super) fn rank(&self, before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.tree.rank(|pair| before(pair.score(), self.members.name(pair.id)))
    }

    /// How many members have a score that fulfils `before`. No name is read.
    pub(super) fn rank_of_score(&self, before: impl Fn(f64) -> bool) -> usize {
        self.tree.rank(|pair| before(pair.score()))
    }

    /// How many members come before this one, and its score.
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
        mut show: impl FnMut(T, Text<'a>) -> bool,
    ) {
        let mut visit = |pair: Pair| {
            test(pair.score()).is_none_or(|found| show(found, Text::Bytes(self.members.name(pair.id))))
        };
        self.tree.walk(|pair| pair.score() < scores.start, |pair| pair.score() < scores.end && visit(pair));
    }

    /// Shows the members of a range of positions, with their scores.
    pub(super) fn each(&self, range: Range<usize>, reverse: bool, mut show: impl FnMut(f64, &[u8])) {
        let mut slices = self.tree.slices(range);
        let mut names: ArrayVec<&[u8], NODE_MAX> = ArrayVec::new();
        while let Some(pairs) = if reverse { slices.next_back() } else { slices.next() } {
            names.clear();
            names.extend(pairs.iter().map(|pair| self.members.name(pair.id)));
            // Long names have blocks of their own.
            names.iter().filter_map(|name| name.first()).for_each(prefetch::whole);
            let members = pairs.iter().zip(&names);
            let visit = |(pair, name): (&Pair, &&[u8])| show(pair.score(), name);
            if reverse { members.rev().for_each(visit) } else { members.for_each(visit) }
        }
    }

    /// The members of a range of positions, with their scores, lowest first.
    pub(super) fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = (f64, Text<'_>)> {
        self.tree.range(range).map(|pair| (pair.score(), Text::Bytes(self.members.name(pair.id))))
    }

    /// Shows about `count` members. Returns the next cursor, or 0 at the end.
    pub(super) fn scan(&self, cursor: u64, count: usize, mut show: impl FnMut(f64, &[u8])) -> u64 {
        self.index.scan(cursor, count, |handle| {
            if let Some(member) = handle.id().and_then(|id| self.members.get(id)) {
                show(member.score, member.name.bytes());
            }
        })
    }

    /// Bytes that it takes.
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

    /// Continues to compact the members (part 0), the index (1) and the tree (2).
    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if at.part == 0 {
            if at.index == 0 {
                mover.vec(&mut self.members.pieces);
                mover.vec(&mut self.members.vacant);
            }
            mover.each(&mut at.index, &mut self.members.pieces, |mover, piece| {
                mover.vec(piece);
                piece.iter_mut().for_each(|member| member.name.compact(mover));
            })?;
            (at.part, at.index) = (1, 0);
        }
        if at.part == 1 {
            self.index.compact(&mut at.index, mover)?;
            (at.part, at.index) = (2, 0);
        }
        self.tree.compact(&mut at.index, mover)
    }
}
