//! Which moves of slots are under way, and which begin. A shard takes part in one move at a time, and the spec limits the
//! number of moves.

use std::collections::BTreeSet;

use crate::plan::side::Side;
use crate::plan::view::View;
use crate::rebalance::Move;
use crate::shard::{ShardConfig, Transfer};
use crate::slot::SlotSet;

/// A move that is under way, or is to begin.
pub(super) enum Stage<'a> {
    /// The source has given the slots away, and still has the certificate.
    Given(&'a Transfer),
    /// Only the target, whose config this is, still has the certificate.
    Taken(&'a ShardConfig, &'a Transfer),
    /// The source owns the slots.
    Copying(Move),
}

impl Stage<'_> {
    /// The slots, the shard that has or had them, and the shard that gets them.
    pub(super) fn route(&self) -> (&SlotSet, u16, u16) {
        match self {
            Self::Given(transfer) | Self::Taken(_, transfer) => (&transfer.slots, transfer.from, transfer.to),
            Self::Copying(one) => (&one.slots, one.from, one.to),
        }
    }

    /// The slots and their way, as a [`Move`].
    pub(super) fn batch(&self) -> Move {
        let (slots, from, to) = self.route();
        Move { slots: slots.clone(), from, to }
    }
}

/// The moves that are under way or begin now, the oldest first. `wanted` are all moves that are still to be made.
///
/// A move that has begun goes on as long as it is wanted. If moves are `hindered`, no other one begins.
pub(super) fn schedule<'a>(views: &[View<'a>], wanted: &[Move], hindered: bool) -> Vec<Stage<'a>> {
    let Some(spec) = views.first().map(|view| &view.spec.rebalance) else { return Vec::new() };
    let mut stages = Stages::default();
    let configs = || views.iter().filter_map(|view| view.config);
    configs().flat_map(|config| &config.given).for_each(|given| stages.add(Stage::Given(given)));
    for config in configs() {
        config.taken.iter().for_each(|taken| stages.add(Stage::Taken(config, taken)));
    }
    for side in views.iter().filter_map(Side::of) {
        let Some(import) = side.importing() else { continue };
        let goes_on = import.error.is_none() || !hindered;
        let (from, to) = (import.from, side.index());
        let covers = |one: &&Move| (one.from, one.to) == (from, to) && one.slots.is_superset(&import.slots);
        match wanted.iter().find(covers).filter(|_| goes_on) {
            Some(_) => stages.add(Stage::Copying(Move { slots: import.slots.clone(), from, to })),
            // Nobody wants this import any more. Its master gives it up before it takes part in another move.
            None => _ = stages.busy.insert(to),
        }
    }
    let most = usize::from(spec.max_concurrent_moves);
    for next in wanted.iter().filter(|_| !hindered) {
        if stages.list.len() < most {
            stages.add(Stage::Copying(next.clone().batch(usize::from(spec.batch_slots))));
        }
    }
    stages.list
}

#[derive(Default)]
struct Stages<'a> {
    list: Vec<Stage<'a>>,
    /// The shards that take part in a move.
    busy: BTreeSet<u16>,
}

impl<'a> Stages<'a> {
    /// Adds a move, unless one of its shards takes part in another one.
    fn add(&mut self, stage: Stage<'a>) {
        let (_, from, to) = stage.route();
        if !self.busy.contains(&from) && !self.busy.contains(&to) {
            self.busy.extend([from, to]);
            self.list.push(stage);
        }
    }
}
