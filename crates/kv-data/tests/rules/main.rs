//! Seeded simulation of what the clients of active-active sites may rely on. The sites are real keyspaces, with
//! eviction, partitions that last for days, purged tombstones, failovers and changes of the primary.
//!
//! Equal data at all sites is only one of the checks: see [`story`] and [`queue`] for the others.
//!
//! `WORLD=7 cargo test -p kv-data --test rules -- --nocapture` replays one seed, `SEEDS=1000000` sets the number of
//! seeds, and `FROM=20000` sets the first seed.

// Any inconsistency in the simulation should panic and fail the test immediately.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod master;
mod queue;
mod story;
mod world;

use std::collections::BTreeMap;

use world::World;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// Returns the seeds that violate each rule, and how often each event occurred.
fn run(seeds: std::ops::Range<u64>, is_upgraded: bool) -> (BTreeMap<&'static str, Vec<u64>>, world::Tally) {
    let (mut violations, mut tally) = (BTreeMap::<_, Vec<_>>::new(), world::Tally::new());
    for seed in seeds {
        let mut world = World::new(seed, is_upgraded, number("WORLD").is_some() && is_upgraded);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| world.run()));
        if let Err(rule) = outcome.unwrap_or(Err("the simulation panics")) {
            violations.entry(rule).or_default().push(seed);
        }
        world.tally.into_iter().for_each(|(event, count)| *tally.entry(event).or_default() += count);
    }
    (violations, tally)
}

#[test]
fn every_world_follows_the_rules() {
    let (from, count) = (number("FROM").unwrap_or(0), number("SEEDS").unwrap_or(2000));
    let (violations, tally) = run(number("WORLD").map_or(from..from + count, |seed| seed..seed + 1), true);
    println!("{count} worlds: {tally:?}");
    let describe = |(rule, seeds): (_, &Vec<_>)| {
        format!("{rule} in {} worlds: {:?}", seeds.len(), &seeds[..seeds.len().min(8)])
    };
    assert!(
        violations.is_empty(),
        "replay with WORLD=N: {:#?}",
        Vec::from_iter(violations.iter().map(describe))
    );
    for event in world::EVENTS.into_iter().filter(|_| number("WORLD").is_none()) {
        assert!(tally.get(event).is_some_and(|times| *times >= count / 100), "too few of: {event}");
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
