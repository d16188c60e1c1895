//! Measures slot load in bytes or commands, and distributes slots so that no shard has much more than its
//! share of the load.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::rebalance::{Move, Weights};
use crate::slot::{SLOT_COUNT, Slot, SlotSet};

/// What the load of a slot is measured in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Bytes of keys and values.
    Bytes,
    /// Commands per minute on the slot's keys.
    Commands,
}

impl Measure {
    /// A base cost added to each slot's load, so that lightly loaded slots are balanced by count and small
    /// changes cause no migration.
    const fn of_slot(self) -> u64 {
        match self {
            Self::Bytes => 16 * 1024,
            Self::Commands => 60,
        }
    }

    /// A shard's load may differ from its target by the target divided by this number. That allows 10% for
    /// bytes, and 20% for commands, which fluctuate more.
    const fn tolerance(self) -> u64 {
        match self {
            Self::Bytes => 10,
            Self::Commands => 5,
        }
    }
}

/// The loads of a shard's slots, as reported by its master.
///
/// Adjacent slots are aggregated into runs, so a few dozen numbers are usually enough. A slot with much more
/// load than the others gets its own run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SlotLoads(Vec<Run>);

/// A run's last slot, total load and highest per-slot load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Run(Slot, u64, u64);

/// Slots whose total load is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The slots in ascending order.
    pub slots: Vec<Slot>,
    /// The load of all slots.
    pub load: u64,
    /// The highest load of any one slot.
    pub largest: u64,
}

/// A run holds at most `1 / PARTS` of the total load, unless it is a single slot.
const PARTS: u64 = 32;

/// This many consecutive idle slots get their own run. A run does not say which of its slots carry the load,
/// so a shard could otherwise give away only a few of them at a time.
const STRETCH: Slot = 256;

/// Loads are capped at this value so that sums do not overflow.
const MAX: u64 = u64::MAX >> 16;

impl SlotLoads {
    /// Aggregates per-slot loads into runs.
    #[must_use]
    pub fn new(load: impl Fn(Slot) -> u64) -> Self {
        let max = (0..SLOT_COUNT).map(&load).fold(0, u64::saturating_add) / PARTS;
        let (mut runs, mut run, mut idle) = (Vec::new(), Run::default(), 0);
        for slot in 0..SLOT_COUNT {
            let more = load(slot);
            let ends = run.1 > 0 && run.1.saturating_add(more) > max;
            if ends || more > 0 && run.1 == 0 && idle >= STRETCH {
                runs.push(std::mem::take(&mut run));
            }
            idle = if more > 0 { 0 } else { idle + 1 };
            if idle == STRETCH && run.1 > 0 {
                let Run(_, load, largest) = std::mem::take(&mut run);
                runs.push(Run(slot - idle, load, largest));
            }
            run = Run(slot, run.1.saturating_add(more), run.2.max(more));
        }
        runs.extend((run.1 > 0).then_some(run));
        Self(runs)
    }

    /// The load of all slots.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().map(|run| run.1).fold(0, u64::saturating_add)
    }

    /// The highest load of any one slot.
    #[doc(hidden)]
    pub fn largest(&self) -> u64 {
        self.0.iter().map(|run| run.2).max().unwrap_or(0)
    }

    /// A run with a higher load than this has all of its load in its last slot.
    #[doc(hidden)]
    pub fn largest_shared_run(&self) -> u64 {
        self.total() / PARTS
    }

    /// Splits `slots`, which must be all of the shard's slots, into one piece per run.
    #[must_use]
    pub fn of(&self, slots: &SlotSet) -> Vec<Piece> {
        let slots: Vec<Slot> = slots.iter().collect();
        let mut rest = slots.as_slice();
        let mut pieces = Vec::new();
        for Run(last, load, largest) in self.0.iter().copied().chain([Run(SLOT_COUNT, 0, 0)]) {
            let (run, others) = rest.split_at(rest.partition_point(|slot| *slot <= last));
            pieces.extend((!run.is_empty()).then(|| Piece { slots: run.to_vec(), load, largest }));
            rest = others;
        }
        pieces
    }
}

impl Piece {
    /// Adds the per-slot base cost to the piece's load.
    fn counted(mut self, measure: Measure) -> Self {
        self.load = self.load.min(MAX) + measure.of_slot() * self.slots.len() as u64;
        self.largest = self.largest.min(MAX) + measure.of_slot();
        self
    }

    /// Splits off the highest `count` slots, estimating their load from the piece's average.
    #[must_use]
    pub fn split_off(&mut self, count: usize) -> Self {
        let all = self.slots.len().max(1) as u128;
        let slots = self.slots.split_off(self.slots.len().saturating_sub(count));
        let load = u128::from(self.load) * slots.len() as u128 / all;
        let load = u64::try_from(load).unwrap_or(self.load);
        self.load -= load;
        Self { slots, load, largest: self.largest }
    }
}

/// A shard's working state during rebalancing.
#[derive(Debug)]
struct Holder {
    index: u16,
    /// Target load.
    share: u64,
    /// Current load.
    load: u64,
    pieces: Vec<Piece>,
    /// Set if the shard is over its share but none of its slots fits in another shard.
    stuck: bool,
    measure: Measure,
}

impl Holder {
    fn new(measure: Measure, index: u16, share: u64, pieces: Vec<Piece>) -> Self {
        let load = pieces.iter().map(|piece| piece.load).sum();
        Self { index, share, load, pieces, stuck: false, measure }
    }

    fn over(&self) -> u64 {
        self.load.saturating_sub(self.share)
    }

    fn lacks(&self) -> u64 {
        self.share.saturating_sub(self.load)
    }

    /// Whether the shard is underloaded beyond the tolerance, or is overloaded beyond it and has slots that can
    /// migrate.
    fn is_far(&self) -> bool {
        let over = if self.stuck { 0 } else { self.over() };
        over.max(self.lacks()) > self.share / self.measure.tolerance()
    }

    /// Removes slots whose total load is at most `max`, even if a piece's load is concentrated in a few of
    /// its slots.
    ///
    /// The highest slots go first, to keep the rest contiguous. Slots whose individual load may exceed `max`
    /// are skipped. The pieces must be sorted; see [`Holder::sort`].
    fn give(&mut self, max: u64) -> Vec<Piece> {
        let (mut left, mut kept, mut given) = (max, Vec::new(), Vec::new());
        while let Some(mut piece) = self.pieces.pop() {
            if piece.load <= left {
                left -= piece.load;
                given.push(piece);
                continue;
            }
            let count = usize::try_from(left / piece.largest.max(1)).unwrap_or(usize::MAX);
            let fits = piece.largest <= max;
            if count > 0 {
                given.push(piece.split_off(count));
            }
            kept.push(piece);
            if fits {
                break;
            }
        }
        self.pieces.extend(kept.into_iter().rev());
        self.load -= given.iter().map(|piece| piece.load).sum::<u64>();
        given
    }

    /// Restores the order of the pieces after some were added.
    fn sort(&mut self) {
        self.pieces.sort_unstable_by_key(|piece| piece.slots.first().copied());
    }

    fn take(&mut self, pieces: Vec<Piece>) {
        self.load += pieces.iter().map(|piece| piece.load).sum::<u64>();
        self.pieces.extend(pieces);
    }
}

/// Whether [`moves`] would return nothing. Needs only each shard's total load and slot count.
#[must_use]
pub fn is_level(
    measure: Measure,
    loads: &BTreeMap<u16, (u64, usize)>,
    shards: u16,
    weights: &Weights,
) -> bool {
    let load = |(load, slots): (u64, usize)| load.min(MAX) + measure.of_slot() * slots as u64;
    let total = loads.values().copied().map(load).sum();
    let is_near = |(shard, share): (u16, u64)| {
        let load = loads.get(&shard).copied().map_or(0, load);
        !Holder { load, ..Holder::new(measure, shard, share, Vec::new()) }.is_far()
    };
    loads.range(shards..).all(|(_, (_, slots))| *slots == 0)
        && weights.shares(total, shards).into_iter().all(is_near)
}

/// Returns the migrations that give every shard approximately its share of the load. Empty if the cluster is
/// already balanced.
///
/// Shards with an index of `shards` or higher give up all their slots. Apart from that, no source drops below
/// its share and no target exceeds it, however the load is distributed within a piece. Slots therefore never
/// have to move back.
#[must_use]
pub fn moves(
    measure: Measure,
    owned: BTreeMap<u16, Vec<Piece>>,
    shards: u16,
    weights: &Weights,
) -> Vec<Move> {
    let counted = |(shard, pieces): (u16, Vec<Piece>)| {
        (shard, pieces.into_iter().map(|piece| piece.counted(measure)).collect())
    };
    let mut owned: BTreeMap<u16, Vec<Piece>> = owned.into_iter().map(counted).collect();
    let total = owned.values().flatten().map(|piece| piece.load).sum();
    let retiring = owned.split_off(&shards);
    let shares = weights.shares(total, shards).into_iter();
    let holder =
        |(index, share)| Holder::new(measure, index, share, owned.remove(&index).unwrap_or_default());
    let mut holders: Vec<Holder> = shares.map(holder).collect();
    let mut moves = Vec::new();
    for (from, pieces) in retiring {
        empty(Holder::new(measure, from, 0, pieces), &mut holders, &mut moves);
    }
    // From here on, a shard that receives slots never gives any away.
    holders.iter_mut().for_each(Holder::sort);
    level(&mut holders, &mut moves);
    moves
}

/// Moves all slots of a retiring shard to the shards furthest below their share.
fn empty(mut from: Holder, holders: &mut [Holder], moves: &mut Vec<Move>) {
    while !from.pieces.is_empty() {
        let room = |holder: &&mut Holder| (holder.lacks(), Reverse(holder.load), Reverse(holder.index));
        let Some(to) = holders.iter_mut().max_by_key(room) else { return };
        let mut given = from.give(to.lacks());
        if given.is_empty() {
            // No shard has room for this slot, but it must go somewhere.
            given.extend(from.pieces.last_mut().map(|piece| piece.split_off(1)));
            from.pieces.retain(|piece| !piece.slots.is_empty());
        }
        moves.push(to_move(&given, from.index, to.index));
        to.take(given);
    }
}

/// Moves slots from the most overloaded to the most underloaded shards until all are within tolerance.
fn level(holders: &mut [Holder], moves: &mut Vec<Move>) {
    let max_of = |holders: &[Holder], amount: fn(&Holder) -> u64| {
        let amounts = holders.iter().map(amount).enumerate().filter(|(_, amount)| *amount > 0);
        amounts.max_by_key(|&(place, amount)| (amount, Reverse(place))).map(|(place, _)| place)
    };
    while holders.iter().any(Holder::is_far) {
        let source = max_of(holders, |holder| if holder.stuck { 0 } else { holder.over() });
        let (Some(from), Some(to)) = (source, max_of(holders, Holder::lacks)) else { return };
        let Ok([source, target]) = holders.get_disjoint_mut([from, to]) else { return };
        let given = source.give(source.over().min(target.lacks()));
        if given.is_empty() {
            source.stuck = true;
        } else {
            moves.push(to_move(&given, source.index, target.index));
            target.take(given);
        }
    }
}

fn to_move(pieces: &[Piece], from: u16, to: u16) -> Move {
    Move { slots: pieces.iter().flat_map(|piece| &piece.slots).copied().collect(), from, to }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::slot::even_share;

    /// The true load of each slot, and the slots of each shard.
    #[derive(Clone, Debug)]
    struct Data {
        bytes: Vec<u64>,
        owned: BTreeMap<u16, SlotSet>,
    }

    impl Data {
        fn exact(&self) -> BTreeMap<u16, Vec<Piece>> {
            let piece = |slot: Slot| {
                let bytes = self.bytes[usize::from(slot)];
                Piece { slots: vec![slot], load: bytes, largest: bytes }
            };
            self.owned.iter().map(|(shard, slots)| (*shard, slots.iter().map(piece).collect())).collect()
        }

        /// The loads as nodes report them.
        fn reported(&self) -> BTreeMap<u16, Vec<Piece>> {
            let bytes =
                |slots: &SlotSet, slot| if slots.contains(slot) { self.bytes[usize::from(slot)] } else { 0 };
            let loads = |slots: &SlotSet| SlotLoads::new(|slot| bytes(slots, slot)).of(slots);
            self.owned.iter().map(|(shard, slots)| (*shard, loads(slots))).collect()
        }

        fn counted(&self, slots: &SlotSet) -> u64 {
            slots.iter().map(|slot| self.bytes[usize::from(slot)] + Measure::Bytes.of_slot()).sum()
        }

        fn apply(&mut self, Move { slots, from, to }: &Move) {
            let source = self.owned.get_mut(from).unwrap();
            assert!(source.is_superset(slots), "what is moved is the source's");
            *source = source.clone().without(slots);
            let target = self.owned.entry(*to).or_default();
            *target = std::mem::take(target).union(slots);
        }

        /// Finds a shard that exceeds its share by more than the tolerance even though one of its slots would
        /// fit elsewhere.
        fn too_full(&self, shards: u16, weights: &Weights, tolerance: f64) -> Option<u16> {
            let total: u64 = self.owned.values().map(|slots| self.counted(slots)).sum();
            let shares = weights.shares(total, shards);
            let load = |shard: u16| self.owned.get(&shard).map_or(0, |slots| self.counted(slots));
            let room = (0..shards).map(|shard| shares[&shard].saturating_sub(load(shard))).max().unwrap();
            (0..shards).find(|shard| {
                let over = load(*shard).saturating_sub(shares[shard]);
                let lightest = self.owned.get(shard).into_iter().flat_map(SlotSet::iter);
                let lightest =
                    lightest.map(|slot| self.bytes[usize::from(slot)] + Measure::Bytes.of_slot()).min();
                over as f64 > shares[shard] as f64 * tolerance
                    && lightest.is_some_and(|light| light <= over.min(room))
            })
        }
    }

    /// Generates slots of similar size, with a few much larger ones.
    fn any_data() -> impl Strategy<Value = Data> {
        let heavy = prop::collection::vec((0..SLOT_COUNT, 1u64..1 << 32), 0..20);
        (0u64..1 << 22, heavy, 1u16..12, any::<u64>()).prop_map(|(mean, heavy, shards, seed)| {
            let mut state = seed | 1;
            let mut next = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                state >> 33
            };
            let mut bytes: Vec<u64> = (0..SLOT_COUNT).map(|_| mean / 2 + next() % (mean + 1)).collect();
            heavy.into_iter().for_each(|(slot, more)| bytes[usize::from(slot)] += more);
            let owned = (0..shards).map(|shard| (shard, even_share(shard, shards))).collect();
            Data { bytes, owned }
        })
    }

    fn any_weights() -> impl Strategy<Value = Weights> {
        prop::collection::btree_map(0u16..12, 1u16..5, 0..4).prop_map(|weights| weights.into_iter().collect())
    }

    #[test]
    fn a_heavy_slot_stands_alone() {
        let bytes = |slot| if slot == 7000 { 1 << 30 } else { 1000 };
        let loads = SlotLoads::new(bytes);
        let text = serde_json::to_string(&loads).unwrap();
        assert_eq!(text, "[[6999,7000000,1000],[7000,1073741824,1073741824],[16383,9383000,1000]]");
        let reported = loads.of(&SlotSet::from_iter([1, 7000, 16383]));
        let reported: Vec<_> = reported.into_iter().map(|piece| (piece.slots, piece.load)).collect();
        assert_eq!(reported, [(vec![1], 7_000_000), (vec![7000], 1 << 30), (vec![16383], 9_383_000)]);
    }

    #[test]
    fn without_data_slots_are_dealt_out_by_their_number() {
        let owned = BTreeMap::from([(0, SlotLoads::default().of(&SlotSet::all()))]);
        let lens: Vec<_> =
            moves(Measure::Bytes, owned, 4, &Weights::default()).iter().map(|one| one.slots.len()).collect();
        assert_eq!(lens, [4096, 4096, 4096]);
    }

    #[test]
    fn few_commands_move_nothing_and_a_hot_shard_gives() {
        let moved = |commands: u64| {
            let per_slot = commands / 8192;
            let piece =
                |slots: SlotSet, load| vec![Piece { slots: slots.iter().collect(), load, largest: per_slot }];
            let owned =
                [(0, piece((0..8192).collect(), commands)), (1, piece((8192..SLOT_COUNT).collect(), 0))];
            let moves = moves(Measure::Commands, BTreeMap::from(owned), 2, &Weights::default());
            moves.iter().map(|one| (one.from, one.slots.len())).collect::<Vec<_>>()
        };
        assert_eq!(moved(8192 * 15), [], "within a fifth");
        let [(0, slots)] = moved(8192 * 60 * 100)[..] else { panic!("shard 0 gives") };
        assert!((4000..4096).contains(&slots), "{slots}");
    }

    #[test]
    fn slots_with_nothing_in_them_are_told_from_a_heavy_one_nearby() {
        let loads = SlotLoads::new(|slot| if slot % 1024 == 100 { 1 << 20 } else { 0 });
        let pieces = loads.of(&(0..SLOT_COUNT).collect());
        let mut heavy = pieces.iter().filter(|piece| piece.load > 0);
        assert!(heavy.all(|piece| piece.slots.len() <= usize::from(STRETCH)), "{pieces:?}");
        assert_eq!(pieces.iter().map(|piece| piece.slots.len()).sum::<usize>(), usize::from(SLOT_COUNT));
    }

    proptest! {
        #[test]
        fn few_numbers_tell_of_all(data in any_data()) {
            let loads = SlotLoads::new(|slot| data.bytes[usize::from(slot)]);
            let stretches = u64::from(SLOT_COUNT / STRETCH);
            prop_assert!(loads.0.len() as u64 <= 2 * PARTS + 1 + 2 * stretches);
            prop_assert_eq!(loads.total(), data.bytes.iter().sum::<u64>());
        }

        #[test]
        fn moves_end_with_fair_shares_and_nothing_moves_then(
            mut data in any_data(), shards in 1u16..12, weights in any_weights(),
        ) {
            let plan = moves(Measure::Bytes, data.exact(), shards, &weights);
            prop_assert_eq!(&plan, &moves(Measure::Bytes, data.exact(), shards, &weights));
            let total: u64 = data.owned.values().map(|slots| data.counted(slots)).sum();
            let shares = weights.shares(total, shards);
            let before = data.clone();
            plan.iter().for_each(|one| data.apply(one));
            for (shard, slots) in &before.owned {
                let (had, has) = (before.counted(slots), data.counted(&data.owned[shard]));
                let share = shares.get(shard).copied().unwrap_or(0);
                prop_assert!(has >= had.min(share), "shard {shard} gave more than it had to");
            }
            prop_assert_eq!(data.too_full(shards, &weights, 0.1), None);
            prop_assert!(data.owned.range(shards..).all(|(_, slots)| slots.is_empty()));
            prop_assert!(moves(Measure::Bytes, data.exact(), shards, &weights).is_empty());
            let level = |data: &Data| {
                let load = |slots: &SlotSet| slots.iter().map(|slot| data.bytes[usize::from(slot)]).sum();
                let loads = data.owned.iter().map(|(shard, slots)| (*shard, (load(slots), slots.len()))).collect();
                is_level(Measure::Bytes, &loads, shards, &weights)
            };
            prop_assert!(!level(&before) || plan.is_empty());
        }
    }

    proptest! {
        // Each case runs a few hundred plans over all slots.
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Rebalancing batch by batch from reported loads terminates and never moves a slot back.
        #[test]
        fn what_nodes_tell_is_enough(
            mut data in any_data(), shards in 1u16..12, weights in any_weights(), batch in 500usize..5000,
        ) {
            let (mut gave, mut took, mut rounds) = (Vec::new(), Vec::new(), 0);
            while let Some(next) = moves(Measure::Bytes, data.reported(), shards, &weights).into_iter().next() {
                let next = next.batch(batch);
                data.apply(&next);
                if next.from < shards {
                    gave.push(next.from);
                    took.push(next.to);
                }
                rounds += 1;
                prop_assert!(rounds < 500, "it does not end");
            }
            prop_assert!(gave.iter().all(|shard| !took.contains(shard)), "{gave:?} gave, {took:?} took");
            prop_assert_eq!(data.too_full(shards, &weights, 0.2), None);
        }
    }
}
