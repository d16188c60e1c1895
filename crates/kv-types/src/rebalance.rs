//! Computes the slot migrations that give every shard its share of the slots.
//!
//! Migrations are always recomputed from the current slot assignment, so nothing has to be undone if the spec
//! changes midway or a migration fails.

use std::collections::BTreeMap;

use crate::load::Measure;
use crate::slot::SlotSet;

/// Slot rebalancing settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebalance {
    /// The quantity to balance across shards.
    pub strategy: Strategy,
    /// The shards' relative weights.
    pub weights: Weights,
    /// Maximum number of slots per batch, from 1 to 16384. All slots in a batch are paused together during
    /// the handover.
    pub batch_slots: u16,
    /// Maximum number of concurrent migrations. Each shard takes part in only one at a time.
    pub max_concurrent_moves: u16,
    /// Bandwidth limit per migration in bytes per second; `None` for no limit.
    pub max_bytes_per_second: Option<u64>,
    /// If true, no new batch starts.
    pub paused: bool,
    /// How scale-out treats clients that use a single-shard cluster like a standalone server.
    pub single_server_clients: SingleServerClients,
    /// Scale-in is delayed until no higher shard count has been requested for this many milliseconds. Until
    /// then, the operator plans with the old `shards`.
    pub stabilization_ms: u64,
}

impl Default for Rebalance {
    fn default() -> Self {
        Self {
            strategy: Strategy::default(),
            weights: Weights::default(),
            batch_slots: 1024,
            max_concurrent_moves: 1,
            max_bytes_per_second: None,
            paused: false,
            single_server_clients: SingleServerClients::default(),
            stabilization_ms: 0,
        }
    }
}

/// How to treat non-cluster-aware clients that send cross-slot requests when scaling out to a second shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SingleServerClients {
    /// Block slot migration while such clients are active.
    #[default]
    Protect,
    /// Migrate slots anyway, and reject cross-slot commands from then on.
    Refuse,
}

/// The quantity to balance across shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// The number of slots, see [`moves`].
    #[default]
    Slots,
    /// Memory usage; see [`load::moves`](crate::load::moves).
    Memory,
    /// Command rate; see [`load::moves`](crate::load::moves).
    Commands,
}

impl Strategy {
    /// The per-slot load that the strategy balances, or `None` if it only counts slots.
    #[must_use]
    pub fn measure(self) -> Option<Measure> {
        match self {
            Self::Slots => None,
            Self::Memory => Some(Measure::Bytes),
            Self::Commands => Some(Measure::Commands),
        }
    }
}

/// Relative weights by shard index. A shard with twice the weight gets twice the share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weights(BTreeMap<u16, u16>);

impl Weights {
    /// The highest weight. The lowest is 1, which is also the default.
    pub const MOST: u16 = 100;

    /// The weight of a shard.
    #[must_use]
    pub fn of(&self, shard: u16) -> u64 {
        self.0.get(&shard).copied().map_or(1, |weight| u64::from(weight.clamp(1, Self::MOST)))
    }

    /// The share of each shard in `total`, rounded down.
    #[doc(hidden)]
    pub fn shares(&self, total: u64, shards: u16) -> BTreeMap<u16, u64> {
        let sum: u128 = (0..shards).map(|shard| u128::from(self.of(shard))).sum();
        let share = |shard| u128::from(total) * u128::from(self.of(shard)) / sum;
        (0..shards).map(|shard| (shard, u64::try_from(share(shard)).unwrap_or(total))).collect()
    }
}

impl FromIterator<(u16, u16)> for Weights {
    fn from_iter<I: IntoIterator<Item = (u16, u16)>>(weights: I) -> Self {
        Self(weights.into_iter().collect())
    }
}

/// A planned slot migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The slots to migrate.
    pub slots: SlotSet,
    /// Index of the source shard.
    pub from: u16,
    /// Index of the target shard.
    pub to: u16,
}

/// Returns the migrations that distribute the slots in `owned` across shards `0..shards` in proportion to
/// their weights, to within one slot.
///
/// As few slots as possible move, and none moves twice. Higher-numbered shards give up all their slots.
/// Unowned slots are left alone.
#[must_use]
pub fn moves(owned: &BTreeMap<u16, SlotSet>, shards: u16, weights: &Weights) -> Vec<Move> {
    let quotas = quotas(owned, shards, weights);
    let quota = |shard: u16| quotas.get(&shard).copied().unwrap_or(0);
    let none = SlotSet::default();
    let mut surplus = owned.iter().filter_map(|(&from, slots)| {
        let more = slots.len().saturating_sub(quota(from));
        (more > 0).then(|| (from, slots.clone().split_highest(more)))
    });
    let mut moves: Vec<Move> = Vec::new();
    let mut rest: Option<(u16, SlotSet)> = None;
    for to in 0..shards {
        let mut lacks = quota(to).saturating_sub(owned.get(&to).unwrap_or(&none).len());
        while lacks > 0 {
            let Some((from, mut slots)) = rest.take().or_else(|| surplus.next()) else { return moves };
            let kept = slots.split_highest(slots.len().saturating_sub(lacks));
            lacks -= slots.len();
            moves.push(Move { slots, from, to });
            rest = Some((from, kept)).filter(|(_, kept)| !kept.is_empty());
        }
    }
    moves
}

/// How many slots each shard should serve.
///
/// Shares are rounded down, and the remainder goes to shards that already exceed their share, to minimize
/// migration. That choice is stable while slots migrate, so a running migration remains wanted until it
/// completes.
fn quotas(owned: &BTreeMap<u16, SlotSet>, shards: u16, weights: &Weights) -> BTreeMap<u16, usize> {
    let total: usize = owned.values().map(SlotSet::len).sum();
    let len = |shard: u16| owned.get(&shard).map_or(0, SlotSet::len);
    let shares = weights.shares(total as u64, shards).into_iter();
    let mut shares: Vec<(u16, usize)> = shares.map(|(shard, share)| (shard, share as usize)).collect();
    let more = total - shares.iter().map(|(_, share)| share).sum::<usize>();
    shares.sort_by_key(|&(shard, share)| len(shard) <= share);
    let quota = |(place, (shard, share))| (shard, share + usize::from(place < more));
    shares.into_iter().enumerate().map(quota).collect()
}

impl Move {
    /// Estimates the size of the migrated slots, given that the source holds `bytes` in `slots` slots.
    #[must_use]
    pub fn share_of(&self, bytes: u64, slots: usize) -> u64 {
        bytes.saturating_mul(self.slots.len() as u64) / (slots as u64).max(1)
    }

    /// The first batch of a migration, with at most `max` slots. It takes the highest slots, so that the
    /// source's remaining slots stay contiguous.
    #[must_use]
    pub fn batch(mut self, max: usize) -> Self {
        if self.slots.len() > max {
            self.slots = self.slots.split_highest(max);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::strategy::Strategy;

    use super::*;
    use crate::slot::{SLOT_COUNT, even_share};

    fn apply(owned: &mut BTreeMap<u16, SlotSet>, Move { slots, from, to }: &Move) {
        let source = owned.get_mut(from).unwrap();
        assert!(source.is_superset(slots), "what is moved is the source shard's");
        *source = source.clone().without(slots);
        let target = owned.entry(*to).or_default();
        *target = std::mem::take(target).union(slots);
    }

    fn even(shards: u16) -> BTreeMap<u16, SlotSet> {
        (0..shards).map(|shard| (shard, even_share(shard, shards))).collect()
    }

    /// Generates a random slot assignment, with some slots left unassigned.
    fn any_owned() -> impl Strategy<Value = BTreeMap<u16, SlotSet>> {
        (1u16..12, any::<u64>()).prop_map(|(shards, seed)| {
            let mut owned: BTreeMap<u16, SlotSet> = (0..shards).map(|s| (s, SlotSet::default())).collect();
            let (mut state, mut shard) = (seed | 1, 0);
            for slot in 0..SLOT_COUNT {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                if state >> 58 == 0 {
                    shard = ((state >> 32) % u64::from(shards + 1)) as u16;
                }
                if let Some(slots) = owned.get_mut(&shard) {
                    slots.insert(slot);
                }
            }
            owned
        })
    }

    fn any_weights() -> impl Strategy<Value = Weights> {
        let some = prop::collection::btree_map(0u16..12, 1u16..=Weights::MOST, 0..12);
        prop_oneof![Just(Weights::default()), some.prop_map(|weights| weights.into_iter().collect())]
    }

    fn moved(moves: &[Move]) -> usize {
        moves.iter().map(|one| one.slots.len()).sum()
    }

    /// The minimum number of slots that must move: the shards' total shortfall from their shares. The shards
    /// furthest above their share may keep one extra slot.
    fn least(owned: &BTreeMap<u16, SlotSet>, shards: u16, weights: &Weights) -> usize {
        let total: usize = owned.values().map(SlotSet::len).sum();
        let sum: u64 = (0..shards).map(|s| weights.of(s)).sum();
        let shares = (0..shards).map(|s| total * weights.of(s) as usize / sum as usize);
        let more = total - shares.clone().sum::<usize>();
        let lens = (0..shards).map(|s| owned.get(&s).map_or(0, SlotSet::len));
        let mut over: Vec<isize> =
            lens.zip(shares).map(|(len, share)| len as isize - share as isize).collect();
        over.sort_unstable_by_key(|over| std::cmp::Reverse(*over));
        let lacks = |(place, over): (usize, isize)| (isize::from(place < more) - over).max(0) as usize;
        over.into_iter().enumerate().map(lacks).sum()
    }

    #[test]
    fn three_become_five_and_three_again() {
        let mut owned = even(3);
        for (shards, slots) in [(5, 6553), (3, 6553)] {
            let moves = moves(&owned, shards, &Weights::default());
            assert_eq!(moved(&moves), slots);
            moves.iter().for_each(|one| apply(&mut owned, one));
        }
        assert!(owned[&3].is_empty() && owned[&4].is_empty());
    }

    #[test]
    fn a_shard_of_twice_the_weight_gets_twice_as_many() {
        let mut owned = even(3);
        let weights = Weights::from_iter([(2, 2), (7, 9)]);
        moves(&owned, 3, &weights).iter().for_each(|one| apply(&mut owned, one));
        assert_eq!([0, 1, 2].map(|shard| owned[&shard].len()), [4096, 4096, 8192]);
    }

    #[test]
    fn a_thousand_shards_move_the_least_slots() {
        let owned = even(1000);
        let moves = moves(&owned, 1024, &Weights::default());
        assert_eq!(moved(&moves), least(&owned, 1024, &Weights::default()));
    }

    proptest! {
        #[test]
        fn moves_are_balanced_minimal_and_the_same_each_time(
            owned in any_owned(), shards in 1u16..12, weights in any_weights(),
        ) {
            let moves = moves(&owned, shards, &weights);
            prop_assert_eq!(&moves, &super::moves(&owned, shards, &weights));
            prop_assert_eq!(moved(&moves), least(&owned, shards, &weights));
            let mut after = owned.clone();
            moves.iter().for_each(|one| apply(&mut after, one));
            let total: usize = owned.values().map(SlotSet::len).sum();
            let sum: u64 = (0..shards).map(|shard| weights.of(shard)).sum();
            for shard in 0..shards {
                let len = after.get(&shard).map_or(0, SlotSet::len);
                let exact = total as f64 * weights.of(shard) as f64 / sum as f64;
                prop_assert!((len as f64 - exact).abs() <= 1.0, "shard {shard} has {len}, its share is {exact}");
            }
            prop_assert!(after.range(shards..).all(|(_, slots)| slots.is_empty()));
            prop_assert!(super::moves(&after, shards, &weights).is_empty());
        }

        /// Several migrations between disjoint pairs of shards run concurrently and finish in any order.
        #[test]
        fn what_is_under_way_stays_wanted_whatever_else_is_done(
            owned in any_owned(), shards in 1u16..12, weights in any_weights(), batch in 1usize..3000, seed in any::<usize>(),
        ) {
            let (mut now, mut total, mut seed) = (owned.clone(), 0, seed);
            let mut under_way: Vec<Move> = Vec::new();
            loop {
                let wanted = moves(&now, shards, &weights);
                for one in &under_way {
                    let covers = |other: &Move| {
                        (other.from, other.to) == (one.from, one.to) && other.slots.is_superset(&one.slots)
                    };
                    prop_assert!(wanted.iter().any(covers), "{one:?} is given up: {wanted:?}");
                }
                for next in wanted {
                    let shares = |one: &Move| [one.from, one.to].iter().any(|s| [next.from, next.to].contains(s));
                    if !under_way.iter().any(shares) {
                        under_way.push(next.batch(batch));
                    }
                }
                if under_way.is_empty() {
                    break;
                }
                seed = seed.rotate_left(7).wrapping_mul(31) ^ total;
                let done = under_way.swap_remove(seed % under_way.len());
                total += done.slots.len();
                apply(&mut now, &done);
            }
            prop_assert_eq!(total, least(&owned, shards, &weights));
        }

        #[test]
        fn from_every_state_in_between_it_goes_on_or_back(
            owned in any_owned(), shards in 1u16..12, weights in any_weights(), batch in 1usize..5000,
            stop in 0usize..12, back in 1u16..12, other in any_weights(),
        ) {
            let (mut now, mut total) = (owned.clone(), 0);
            for round in 0.. {
                let plan = moves(&now, shards, &weights);
                prop_assert_eq!(total + moved(&plan), least(&owned, shards, &weights), "it moves no slot twice");
                let Some(next) = plan.into_iter().next() else { break };
                if round == stop {
                    // The spec changes.
                    let plan = moves(&now, back, &other);
                    prop_assert_eq!(moved(&plan), least(&now, back, &other));
                    plan.iter().for_each(|one| apply(&mut now, one));
                    prop_assert!(moves(&now, back, &other).is_empty());
                    break;
                }
                let next = next.batch(batch);
                total += next.slots.len();
                apply(&mut now, &next);
            }
        }
    }
}
