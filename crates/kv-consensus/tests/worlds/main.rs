//! Deterministic cluster simulation. Each seed defines a "world" that exercises elections by operators and
//! nodes, leases, quorum writes, and slot migration during scaling. Network links fail, and nodes crash,
//! freeze and lose data. All decisions are made by production code.
//!
//! Invariants checked throughout:
//! - Once a write is acknowledged in an epoch, none is acknowledged in an older epoch, and no slot is served
//!   by two shards (M).
//! - Each epoch has one config.
//! - A replica that does a partial resync has the same history as its upstream.
//! - No read is stale.
//!
//! Checked at the end: no guaranteed write is lost (L), each key exists exactly once (K), and the cluster
//! matches its spec (E). Each seed also simulates an archive (`backups.rs`). Loss reports must be accurate
//! and complete (`losses.rs`).
//!
//! `WORLD=7 cargo test -p kv-consensus --test worlds` replays one seed. `SEEDS=20000` sets the number of seeds,
//! and `FROM=20000` the first seed.

// Helper functions also panic to fail the test when an invariant is violated.
#![allow(clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod backups;
mod clients;
mod data;
mod disaster;
mod faults;
mod ledger;
mod losses;
mod moves;
mod moving;
mod node;
mod operator;
mod proposer;
mod reads;
mod world;

use std::num::NonZero;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use world::World;

const SEEDS: u64 = 200;

/// Stop after this many failing seeds.
const ENOUGH: usize = 8;

/// Returns how many writes were acknowledged, and how many reads were answered.
fn run(seed: u64) -> (u64, u64) {
    backups::run(seed);
    let world = simulate(World::new(seed));
    (world.ledger.acked, world.ledger.answered)
}

/// Runs a simulation with fault injection, then without faults until the cluster converges.
fn simulate(mut world: World) -> World {
    for _ in 0..800 {
        world.tick();
    }
    world.heal();
    let mut quiet = 0;
    for _ in 0..4000 {
        quiet = if world.tick() { quiet + 1 } else { 0 };
        if quiet == 60 {
            world.assert_all_kept();
            world.assert_losses_reported();
            return world;
        }
    }
    panic!("it does not become quiet: {:#?}\n{}", world.plans, world.history());
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

#[test]
fn every_world_is_safe_and_converges() {
    if let Some(seed) = number("WORLD") {
        run(seed);
        return;
    }
    let from = number("FROM").unwrap_or(0);
    let seeds = number("SEEDS").unwrap_or(SEEDS);
    let (next, acked, failed) = (AtomicU64::new(from), AtomicU64::new(0), Mutex::new(Vec::new()));
    let answered = AtomicU64::new(0);
    let work = || {
        while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < from + seeds)
        {
            match std::panic::catch_unwind(|| run(seed)) {
                Ok((writes, reads)) => {
                    acked.fetch_add(writes, Ordering::Relaxed);
                    answered.fetch_add(reads, Ordering::Relaxed);
                }
                Err(_) => {
                    let mut failed = failed.lock().expect("nobody panics with it");
                    failed.push(seed);
                    if failed.len() >= ENOUGH {
                        next.store(from + seeds, Ordering::Relaxed);
                    }
                }
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    std::thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(work)));
    let failed = failed.into_inner().expect("nobody panicked with it");
    assert!(
        failed.is_empty(),
        "replay with WORLD=N cargo test -p kv-consensus --test worlds, N one of {failed:?}"
    );
    let acked = acked.into_inner();
    assert!(
        acked > seeds * 50,
        "{acked} writes were acknowledged in {seeds} worlds: too few to tell anything"
    );
    let answered = answered.into_inner();
    assert!(
        answered > seeds * 50,
        "{answered} reads were answered in {seeds} worlds: too few to tell anything"
    );
}

#[test]
fn every_restart_that_loses_data_is_reported() {
    let from = number("FROM").unwrap_or(0);
    let seeds = number("WORLD").map_or(from..from + number("SEEDS").unwrap_or(SEEDS), |seed| seed..seed + 1);
    let mut lossy_restarts = 0;
    for seed in seeds.clone() {
        let mut world = World::new(seed);
        (world.climate.blackouts, world.climate.reshards, world.climate.disasters) = (true, false, false);
        let outcome = std::panic::catch_unwind(|| simulate(world));
        let world = outcome.unwrap_or_else(|_| panic!("replay with WORLD=N, N one of [{seed}]"));
        lossy_restarts += world.losses.values().map(losses::LossOracle::lossy_restarts).sum::<usize>();
    }
    println!("{lossy_restarts} restarts lost data");
    assert!(lossy_restarts >= seeds.count() / 2, "too few restarts lost data to test anything");
}
