//! Seeded simulation of what the clients of active-active sites may rely on. The sites are real keyspaces, with
//! eviction, partitions that last for days, purged tombstones, failovers and changes of the primary.
//!
//! Equal data at all sites is only one of the checks: see [`story`] and [`queue`] for the others.
//!
//! `WORLD=7 cargo test -p kv-data --test rules -- --nocapture` replays one seed, `SEEDS=1000000` sets the number of
//! seeds, and `FROM=20000` sets the first seed.

// Any inconsistency in the simulation should panic and fail the test immediately.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod cases;
mod master;
mod queue;
mod story;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Mutex;

use world::{Tally, World};

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// The seeds that violate each rule.
type Violations = BTreeMap<&'static str, Vec<u64>>;

/// Runs worlds on all cores. Returns the violations, and how often each event occurred.
fn run(seeds: Range<u64>, is_upgraded: bool) -> (Violations, Tally) {
    let (seeds, results) = (Mutex::new(seeds), Mutex::new((Violations::new(), Tally::new())));
    let is_traced = number("WORLD").is_some() && is_upgraded;
    let work = || {
        for seed in std::iter::from_fn(|| seeds.lock().expect("a lock").next()) {
            let mut world = World::new(seed, is_upgraded, is_traced);
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| world.run()));
            let (violations, tally) = &mut *results.lock().expect("a lock");
            if let Err(rule) = outcome.unwrap_or(Err("the simulation panics")) {
                violations.entry(rule).or_default().push(seed);
            }
            world.tally.into_iter().for_each(|(event, count)| *tally.entry(event).or_default() += count);
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..cores).for_each(|_| _ = scope.spawn(work)));
    results.into_inner().expect("a lock")
}

#[test]
fn every_world_follows_the_rules() {
    let (from, count) = (number("FROM").unwrap_or(0), number("SEEDS").unwrap_or(2000));
    let (violations, tally) = run(number("WORLD").map_or(from..from + count, |seed| seed..seed + 1), true);
    println!("{count} worlds: {tally:?}");
    let describe = |(rule, seeds): (_, &Vec<_>)| {
        format!("{rule} in {} worlds: {:?}", seeds.len(), &seeds[..seeds.len().min(40)])
    };
    assert!(
        violations.is_empty(),
        "replay with WORLD=N: {:#?}",
        Vec::from_iter(violations.iter().map(describe))
    );
    for event in world::EVENTS.into_iter().filter(|_| number("WORLD").is_none()) {
        assert!(tally.get(event).is_some_and(|times| *times >= count / 100), "too few of: {event}");
    }
    // The conditions of an exception are broad, so a frequent one may hide a bug.
    for (exception, worlds) in tally.iter().filter(|(event, _)| event.starts_with("exception")) {
        assert!(*worlds <= 5 + count / 125, "in {worlds} worlds, {exception}");
    }
}

#[test]
fn the_simulation_catches_the_behavior_of_sites_that_are_not_upgraded() {
    let (violations, _) = run(0..600, false);
    for rule in
        [story::LOST, story::MERGED_WITH_EXPIRED, queue::CONSUMED, world::UNEVICTABLE, world::LOSER_KEPT]
    {
        assert!(violations.contains_key(rule), "not caught: {rule}; caught: {:?}", violations.keys());
    }
}
