//! Plans slot migrations so that no shard has much more than its share of data or commands.

use std::collections::BTreeMap;

use kv_types::load::{self, Measure, Piece};
use kv_types::rebalance::{self, Move};
use kv_types::slot::SlotSet;

use crate::side::Side;
use crate::view::View;

/// The desired migrations, given the slot assignment `owned`.
///
/// A running migration continues even if the load of its slots has changed. New ones start only when every
/// slot's load is known, except those that drain a retiring shard.
pub(super) fn moves(measure: Measure, views: &[View<'_>], mut owned: BTreeMap<u16, SlotSet>) -> Vec<Move> {
    let Some(spec) = views.first().map(|view| view.spec) else { return Vec::new() };
    let mut moves = Vec::new();
    for view in views.iter().filter(|view| view.index < spec.shards) {
        let Some(import) = Side::of(view).and_then(|side| side.importing()) else { continue };
        let Some(source) = owned.get_mut(&import.from).filter(|own| own.is_superset(&import.slots)) else {
            continue;
        };
        *source = std::mem::take(source).without(&import.slots);
        let target = owned.entry(view.index).or_default();
        *target = std::mem::take(target).union(&import.slots);
        moves.push(Move { slots: import.slots.clone(), from: import.from, to: view.index });
    }
    let weights = &spec.rebalance.weights;
    if loads(measure, views, &owned)
        .is_some_and(|loads| load::is_level(measure, &loads, spec.shards, weights))
    {
        return moves;
    }
    if let Some(pieces) = pieces(measure, views, &owned) {
        moves.extend(load::moves(measure, pieces, spec.shards, weights));
    } else if measure == Measure::Commands
        && views.iter().filter_map(Side::of).any(|side| side.still_counts())
    {
        // Measuring command rates takes minutes, so shards that are being removed are drained without that measurement.
        let by_number = rebalance::moves(&owned, spec.shards, weights);
        moves.extend(by_number.into_iter().filter(|one| one.from >= spec.shards));
    }
    moves
}

/// Each shard's load and slot count. `None` if slots are being migrated or a master has not reported its
/// load.
fn loads(
    measure: Measure,
    views: &[View<'_>],
    owned: &BTreeMap<u16, SlotSet>,
) -> Option<BTreeMap<u16, (u64, usize)>> {
    let load = |view: &View<'_>| {
        let config = view.config.filter(|config| config.given.is_empty())?;
        let is_whole = owned.get(&view.index) == Some(&config.slots);
        let load = if config.slots.is_empty() { 0 } else { Side::of(view)?.loads(measure)?.total() };
        is_whole.then_some((view.index, (load, config.slots.len())))
    };
    views.iter().map(load).collect()
}

/// The load of the slots of each shard in `owned`; `None` if a master has not reported the load of its current slots.
fn pieces(
    measure: Measure,
    views: &[View<'_>],
    owned: &BTreeMap<u16, SlotSet>,
) -> Option<BTreeMap<u16, Vec<Piece>>> {
    // After a migration, both masters may report the slots. Use the new owner's report.
    let taken = |slots: &SlotSet| {
        views.iter().any(|view| view.config.is_some_and(|config| config.slots.is_superset(slots)))
    };
    let mut pieces: BTreeMap<u16, Vec<Piece>> = BTreeMap::new();
    for view in views {
        let config = view.config?;
        let given = config.given.iter().map(|given| &given.slots);
        let reported = given.clone().fold(config.slots.clone(), SlotSet::union);
        if reported.is_empty() {
            continue;
        }
        let elsewhere = given.filter(|slots| taken(slots)).fold(SlotSet::default(), SlotSet::union);
        for mut piece in Side::of(view)?.loads(measure)?.of(&reported) {
            // Slots being migrated count towards their target shard.
            while let Some(last) = piece.slots.last() {
                let owns = |(_, own): &(&u16, &SlotSet)| own.contains(*last);
                let itself = owned.get_key_value(&view.index).filter(owns);
                let (owner, own) = itself.or_else(|| owned.iter().find(owns))?;
                let gone = elsewhere.contains(*last);
                let same = |slot: &&u16| own.contains(**slot) && elsewhere.contains(**slot) == gone;
                let count = piece.slots.iter().rev().take_while(same).count();
                let part = piece.split_off(count);
                if !gone {
                    pieces.entry(*owner).or_default().push(part);
                }
            }
        }
    }
    pieces.values_mut().for_each(|pieces| pieces.sort_unstable_by_key(|piece| piece.slots.first().copied()));
    Some(pieces)
}
