//! Finds the keys to evict by sweeping over the pages of all databases.
//!
//! Reading a whole page costs little more than reading one of its keys, so a batch scores the keys of several pages and
//! selects the worst of them. Each *round* visits every key once, regardless of the size of its slot or database. The
//! keyspace is divided among several hands, so that a batch never consists of a single slot's keys. Rounds overlap,
//! because a hand whose range has grown would otherwise finish alone, and compare only new keys.
//!
//! Evicting from one page and inserting into another copies both pages. A new key therefore replaces a key of its own
//! page if that key scores higher than most keys of the last batch. The random policies have no scores, and replace a
//! key unless its slot receives new keys much more often than its size explains.

use std::cmp::Ordering;

use arrayvec::ArrayVec;
use kv_types::slot::{SLOT_COUNT, Slot};
use kv_value::page::entry::Meta;
use smallvec::SmallVec;

use super::eviction::{By, Policy};
use super::table::Place;
use super::{At, Entry, Keyspace, Page, address_of};

const HANDS: usize = 8;

/// The number of keys that a batch compares.
const BATCH: usize = 256;

/// The number of evictable keys that a hand visits before the other hands continue.
const STEP: usize = BATCH / HANDS;

/// If few keys are evictable, a batch stops after visiting this many.
const MAX_VISITED: usize = 4096;

/// If few of its keys are evictable, a hand visits at most this many before the other hands continue.
const LONGEST_STEP: usize = MAX_VISITED / HANDS;

/// A batch gives up after its filter has rejected this many keys, or every refused write would repeat a whole round.
const MAX_REJECTED: usize = 16 * MAX_VISITED;

/// How long the scores of a batch are taken to represent the keyspace, in milliseconds.
const BATCH_LIFETIME_MS: u64 = 100;

/// Under a random policy, this many times the keys of a batch may be replaced by new keys until the next batch.
const RANDOM_NEIGHBORS: usize = 4;

/// Under a random policy, a slot of ordinary size may receive new keys this many times as often as its share of all keys.
const RANDOM_BURST: usize = 8;

/// Restricts which keys are evictable, in addition to the policy.
pub(crate) type Filter<'a> = Option<&'a dyn Fn(&Entry<'_>) -> bool>;

/// The position of a page, in the order of the sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PageAt {
    db: u32,
    slot: Slot,
    page: u32,
}

/// The pages that one hand has yet to visit in this round.
#[derive(Clone, Debug)]
struct Hand {
    next: PageAt,
    end: PageAt,
    /// The estimated number of evictable keys that the hand has visited in this round.
    visited: f64,
    /// Whether the hand belongs to the previous round.
    is_late: bool,
}

/// A key that may be evicted. Its location is only a hint, since the page can change.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    score: u64,
    /// A random number that orders equal scores.
    lot: u16,
    at: PageAt,
    index: u16,
}

// Both orders are single integers, because comparing those needs no branches.
impl Candidate {
    fn rank(&self) -> u128 {
        u128::from(self.score) << 16 | u128::from(self.lot)
    }

    fn position(&self) -> u128 {
        let PageAt { db, slot, page } = self.at;
        u128::from(db) << 64
            | u128::from(u64::from(slot) << 48 | u64::from(page) << 16 | u64::from(self.index))
    }
}

/// A key that was selected for eviction, and its current location.
#[doc(hidden)]
#[derive(Debug)]
pub struct Victim {
    pub db: usize,
    pub key: SmallVec<[u8; 64]>,
    pub(super) slot: Slot,
    pub(super) place: Place,
}

/// Selects the keys with a higher eviction score, and a share of those with an equal one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cutoff {
    pub score: u64,
    pub share_of_ties: f64,
}

/// The position of the sweep, and the keys that it has selected for eviction.
#[derive(Debug, Default)]
pub struct Pool {
    hands: ArrayVec<Hand, { 2 * HANDS }>,
    /// The [progress](Self::progress) at which the next round starts.
    next_round: f64,
    candidates: Vec<Candidate>,
    /// The lowest score that the last batch has selected.
    cutoff: u64,
    /// The page that contained the last key returned.
    last: Option<PageAt>,
    neighbors: Neighbors,
}

impl Pool {
    /// The number of evictable keys that the leading hand has visited in this round.
    fn progress(&self) -> f64 {
        self.hands.iter().map(|hand| hand.visited).fold(0.0, f64::max)
    }
}

/// The conditions for evicting a key from a new key's page.
#[derive(Debug, Default)]
struct Neighbors {
    /// The score that the key must exceed. Equal scores are left to the sweep, which is fair to all slots.
    above: u64,
    /// The number of such evictions until the next batch. The limit ensures that the sweep visits all keys.
    left: usize,
    until_ms: u64,
    /// The page that contained the last such key.
    last: Option<PageAt>,
    /// The number of new keys under a random policy, and that number at each slot's last new key.
    arrivals: u32,
    last_arrivals: Vec<u32>,
}

impl Neighbors {
    /// Counts a new key in `slot`, and returns the number of new keys since the slot's previous one.
    fn note_arrival(&mut self, slot: Slot) -> usize {
        self.last_arrivals.resize(SLOT_COUNT.into(), 0);
        self.arrivals = self.arrivals.wrapping_add(1);
        let last = self
            .last_arrivals
            .get_mut(usize::from(slot))
            .map_or(0, |it| std::mem::replace(it, self.arrivals));
        self.arrivals.wrapping_sub(last) as usize
    }
}

impl Keyspace {
    /// Returns the next key to evict, or `None` if no evictable key was found. One in
    /// `samples` keys is selected.
    pub(crate) fn next_victim(
        &mut self,
        (policy, filter): (Policy, Filter<'_>),
        samples: usize,
        now: u64,
        pool: &mut Pool,
    ) -> Option<Victim> {
        let mut is_fresh = false;
        loop {
            let next = pool.candidates.pop();
            if let Some(done) = pool.last.take_if(|last| next.is_none_or(|next| next.at != *last)) {
                self.shrink_page(done);
            }
            let Some(Candidate { at, index, .. }) = next else {
                if std::mem::replace(&mut is_fresh, true) {
                    return None;
                }
                self.select((policy, filter), samples, now, pool);
                continue;
            };
            // Each of the last candidates prefetches a part of the next batch, or one command would wait for all of it.
            if let Some(hand) = pool.hands.get(pool.candidates.len()) {
                self.warm_step(policy, hand.clone(), pool.progress() + STEP as f64);
            }
            let page =
                self.page_at(at).filter(|page| usize::from(index) < page.len() && !self.is_staged(at.slot));
            let is_still_due = |entry: &Entry<'_>| {
                let meta = Meta { expire_at: entry.expire_at, access: entry.access };
                self.score(policy, meta, now).is_some_and(|score| score >= pool.cutoff)
            };
            if let Some(entry) = page.and_then(|page| page.entry(index.into())).filter(is_still_due) {
                pool.last = Some(at);
                let place = Place { page: at.page as usize, index: index.into() };
                return Some(Victim {
                    db: at.db as usize,
                    key: SmallVec::from_slice(entry.key),
                    slot: at.slot,
                    place,
                });
            }
        }
    }

    /// Returns a key that is due for eviction and is in the page to which the missing `key` would be added.
    pub(super) fn victim_near(
        &mut self,
        policy: Policy,
        at: At,
        key: &[u8],
        pool: &mut Pool,
    ) -> Option<Victim> {
        let rules = &mut pool.neighbors;
        rules.last.take().into_iter().for_each(|page| self.shrink_page(page));
        let lot = if policy.by == By::Chance { self.random.f64() } else { 0.0 };
        let db = self.db(at.db).filter(|_| rules.left > 0 && at.now <= rules.until_ms)?;
        let address = address_of(self.memo.recall(at.db, key), db, key);
        let (slot, (pages, hash)) = (address.slot, db.pages(address)?);
        let (page, tag) = pages.home(hash).filter(|(page, tag)| page.find(*tag, key).is_none())?;
        let score = |index| self.score(policy, page.meta(index)?, at.now);
        let found = if policy.by == By::Chance {
            // Otherwise, related keys would evict each other, and a database without new keys would keep its memory.
            let (gap, total) = (rules.note_arrival(slot), self.total());
            let burst = if pages.len() <= 8 + 2 * total / usize::from(SLOT_COUNT) { RANDOM_BURST } else { 1 };
            let is_fair = (gap * pages.len() * burst) as f64 >= lot * total as f64
                && (hash.order() >> 8) as usize % total.max(1) < db.len();
            page.neighbors(tag).find(|index| is_fair && score(*index).is_some())
        } else {
            let (mut highest, mut found) = (rules.above, None);
            for index in page.neighbors(tag) {
                let score = score(index).unwrap_or(0);
                if score > highest {
                    (highest, found) = (score, Some(index));
                }
            }
            found
        };
        let index = found.filter(|_| !self.is_staged(slot))?;
        page.warm_all_of(index);
        let place = Place { page: pages.page_of(hash), index };
        rules.left -= 1;
        rules.last = Some(PageAt { db: at.db as u32, slot, page: place.page as u32 });
        Some(Victim { db: at.db, key: SmallVec::from_slice(page.key(index)?), slot, place })
    }

    /// Frees the space of evicted keys, which no longer counts as used.
    fn shrink_page(&mut self, at: PageAt) {
        if self.page_at(at).is_some_and(Page::has_garbage) {
            let db = self.db_mut(at.db as usize);
            db.and_then(|db| db.change_page(at.slot, at.page as usize, Page::shrink_to_fit));
        }
    }

    /// Returns the cutoff that selects about `share` of the evictable keys, or `None` if no such key was found.
    pub(super) fn cutoff_for(
        &mut self,
        share: f64,
        policy: Policy,
        now: u64,
        pool: &mut Pool,
    ) -> Option<Cutoff> {
        self.collect((policy, None), (1, MAX_VISITED), now, pool, |_, _| {});
        let last = pool.candidates.len().checked_sub(1)?;
        let rank = ((pool.candidates.len() as f64 * share) as usize).min(last);
        let score = pool.candidates.select_nth_unstable_by_key(last - rank, |it| it.score).1.score;
        let count = |order| pool.candidates.iter().filter(|it| it.score.cmp(&score) == order).count() as f64;
        let wanted = pool.candidates.len() as f64 * share;
        Some(Cutoff { score, share_of_ties: (wanted - count(Ordering::Greater)) / count(Ordering::Equal) })
    }

    /// A key's eviction score, or `None` if the policy spares the key. Higher scores are evicted first.
    #[inline]
    pub(super) fn score(&self, policy: Policy, meta: Meta, now: u64) -> Option<u64> {
        (!policy.volatile || meta.expire_at != 0).then(|| match policy.by {
            By::Use => self.accesses.tracking.score(meta.access, now, self.accesses.history.generation()),
            By::Expiry => u64::MAX - meta.expire_at,
            By::Chance => 0,
        })
    }

    /// Replaces the pool's candidates with the worst keys of the next batch.
    fn select(&mut self, rules: (Policy, Filter<'_>), samples: usize, now: u64, pool: &mut Pool) {
        // Comparing more keys would not improve a random choice.
        let samples = if rules.0.by == By::Chance { samples.min(2) } else { samples };
        let (tracking, generation, mut aged) =
            (self.accesses.tracking, self.accesses.history.generation(), Vec::new());
        self.collect(rules, (samples, usize::MAX), now, pool, |candidate, meta| {
            aged.extend(tracking.aged(meta.access, now, generation).map(|access| (candidate, access)));
        });
        let candidates = &mut pool.candidates;
        let (count, samples) = (candidates.len(), samples.max(1));
        let Some(kept) = count.checked_sub((count / samples).max(1)) else { return };
        // Neighbors are compared with a lower cutoff, or few pages would have a key that qualifies.
        let wider = kept.min(count.saturating_sub(count * 5 / 2 / samples));
        let wider_cutoff = candidates.select_nth_unstable_by_key(wider, Candidate::rank).1.score;
        candidates.drain(..wider);
        pool.cutoff = candidates.select_nth_unstable_by_key(kept - wider, Candidate::rank).1.score;
        candidates.drain(..kept - wider);
        // Under LFU, a much lower score belongs to a key with more hits.
        pool.neighbors.above = wider_cutoff.max(pool.cutoff / 4 * 3);
        pool.neighbors.left = if rules.0.by == By::Chance { RANDOM_NEIGHBORS * count } else { count };
        pool.neighbors.until_ms = now + BATCH_LIFETIME_MS;
        // Removing an entry changes only the index of its page's last entry, so the highest index goes first.
        candidates.sort_unstable_by_key(Candidate::position);
        for (Candidate { score, at, index, .. }, access) in aged {
            if let Some(db) = self.db_mut(at.db as usize).filter(|_| score < pool.cutoff) {
                db.set_access(at.slot, Place { page: at.page as usize, index: index.into() }, access);
            }
        }
    }

    /// Replaces the pool's candidates with the evictable keys of the next batch, and calls `visit` for each. Visits up
    /// to `timeout` keys to find the first one.
    fn collect(
        &mut self,
        (policy, filter): (Policy, Filter<'_>),
        (samples, timeout): (usize, usize),
        now: u64,
        pool: &mut Pool,
        mut visit: impl FnMut(Candidate, Meta),
    ) {
        let (mut random, mut visited, mut has_started_round) = (self.random.fork(), 0, false);
        let (mut pages, mut rejected) = (Vec::with_capacity(BATCH / 4), 0);
        pool.candidates.clear();
        if !pool.hands.is_empty() && pool.progress() >= pool.next_round {
            self.start_round(policy, pool);
        }
        while pool.candidates.len() < BATCH / 2
            && rejected < MAX_REJECTED
            && visited < if pool.candidates.is_empty() { timeout } else { MAX_VISITED }
        {
            if pool.hands.is_empty() {
                if pool.candidates.len() >= samples || std::mem::replace(&mut has_started_round, true) {
                    break;
                }
                self.start_round(policy, pool);
            }
            // The hands keep in step whatever the size of their pages, so that they finish the round together.
            let goal = pool.progress() + STEP as f64;
            pool.hands.retain(|hand| self.advance(policy, hand, goal, |at, page| pages.push((at, page))));
            pages.iter().for_each(|(_, page)| page.warm_heads());
            for (at, page) in pages.drain(..) {
                visited += page.len().max(1);
                for (index, meta) in page.metas() {
                    let Some(score) = self.score(policy, meta, now) else { continue };
                    if filter.is_none_or(|allows| page.entry(index).is_some_and(|it| allows(&it))) {
                        let candidate = Candidate { score, lot: random.u16(..), at, index: index as u16 };
                        visit(candidate, meta);
                        pool.candidates.push(candidate);
                    } else {
                        rejected += 1;
                    }
                }
            }
        }
    }

    /// Starts a round, giving each new hand about the same number of evictable keys.
    fn start_round(&self, policy: Policy, pool: &mut Pool) {
        let (total, mut passed) = (self.evictable_len(policy), 0);
        let mut starts = ArrayVec::<PageAt, HANDS>::new();
        for (db, found) in (0..self.databases).filter_map(|db| Some((db as u32, self.db(db)?))) {
            let slots = found.slots_with(policy.volatile).iter();
            for (slot, table) in slots.filter_map(|slot| Some((slot, found.slot(slot)?))) {
                let keys = if policy.volatile { table.expiring } else { table.len() };
                while !starts.is_full()
                    && let Some(within) =
                        (starts.len() * total / HANDS).checked_sub(passed).filter(|it| *it < keys)
                {
                    starts.push(PageAt { db, slot, page: (within * table.pages().len() / keys) as u32 });
                }
                passed += keys;
            }
        }
        let ends =
            starts.iter().copied().skip(1).chain([PageAt { db: self.databases as u32, slot: 0, page: 0 }]);
        // A hand among many persistent keys needs several rounds for its range, so its successor continues from there.
        let hands = starts.iter().zip(ends).map(|(start, end)| {
            let unfinished = pool.hands.iter().filter(|hand| hand.is_late).map(|hand| hand.next);
            let next = unfinished.filter(|next| (*start..end).contains(next)).min().unwrap_or(*start);
            Hand { next, end, visited: 0.0, is_late: false }
        });
        let hands = ArrayVec::<Hand, HANDS>::from_iter(hands);
        pool.hands.retain(|hand| !hand.is_late);
        pool.hands.iter_mut().for_each(|hand| (hand.visited, hand.is_late) = (0.0, true));
        pool.hands.extend(hands);
        pool.next_round = (total / HANDS * 7 / 8).saturating_sub(STEP) as f64;
    }

    /// Prefetches the keys that the hand will visit next into the CPU cache.
    fn warm_step(&self, policy: Policy, mut hand: Hand, goal: f64) {
        let mut pages = ArrayVec::<&Page, STEP>::new();
        self.advance(policy, &mut hand, goal, |_, page| _ = pages.try_push(page));
        pages.into_iter().for_each(Page::warm_heads);
    }

    /// Visits pages until the hand has passed `goal` evictable keys. Returns false if the hand has finished its range.
    fn advance<'a>(
        &'a self,
        policy: Policy,
        hand: &mut Hand,
        goal: f64,
        mut visit: impl FnMut(PageAt, &'a Page),
    ) -> bool {
        let mut step = 0;
        while hand.visited < goal && step < LONGEST_STEP && hand.next < hand.end {
            let PageAt { db, slot, page } = hand.next;
            let slots = self.db(db as usize).map(|found| found.slots_with(policy.volatile));
            let is_wanted = slots.is_some_and(|slots| slots.contains(slot)) && !self.is_staged(slot);
            let table = self.db(db as usize).filter(|_| is_wanted).and_then(|found| found.slot(slot));
            if let Some(table) = table
                && let Some(found) = table.pages().get(page as usize)
            {
                found.warm_directory();
                let share =
                    if policy.volatile { table.expiring as f64 / table.len().max(1) as f64 } else { 1.0 };
                hand.visited += found.len() as f64 * share;
                step += found.len().max(1);
                visit(hand.next, found);
                hand.next.page = page + 1;
            } else {
                let next = slots.and_then(|slots| slots.next(slot + 1));
                self.db(db as usize).into_iter().for_each(|found| found.warm_slots_after(slot));
                hand.next = PageAt { db: db + u32::from(next.is_none()), slot: next.unwrap_or(0), page: 0 };
            }
        }
        hand.next < hand.end
    }

    fn page_at(&self, at: PageAt) -> Option<&Page> {
        self.db(at.db as usize)?.slot(at.slot)?.pages().get(at.page as usize)
    }

    pub(super) fn evictable_len(&self, policy: Policy) -> usize {
        (0..self.databases).map(|db| if policy.volatile { self.expiring_len(db) } else { self.len(db) }).sum()
    }
}
