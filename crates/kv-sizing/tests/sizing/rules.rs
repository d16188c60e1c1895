//! The autoscaler's rules, one situation at a time.

use kv_sizing::autoscaler::{Autoscaler, Situation, Verdict};
use kv_sizing::load::{Contents, Cpu, Hits, Load};
use kv_sizing::step::Obstacle;
use kv_sizing::{Bounds, Policy, Size};

use crate::world::{GI, Operator};

const START: Size = Size { shards: 2, replicas_per_shard: 1, memory: 5 * GI, volume: 0 };

fn policy() -> Policy {
    Policy {
        shards: Some(Bounds { min: 1, max: 8 }),
        replicas_per_shard: Some(Bounds { min: 1, max: 3 }),
        memory: Some(Bounds { min: GI, max: 10 * GI }),
        ..Policy::default()
    }
}

/// Shards that each hold this many Gi, with masters that are half busy.
fn load(shards: u64, gibibytes: f64) -> Load {
    let fullest_bytes = gibibytes * GI as f64;
    let cpu = Some(Cpu { master: 0.5, ..Cpu::default() });
    Load { shards, fullest_bytes, total_bytes: fullest_bytes * shards as f64, cpu, ..Load::default() }
}

/// The first verdict other than `Steady` within a day of constant load, and its time in seconds.
fn first(operator: &mut Operator, load: Load, adjust: impl Fn(&mut Situation<'_>)) -> Option<(u64, Verdict)> {
    let verdicts = (0..86_400).step_by(5).map(|seconds| (seconds, operator.evaluate(seconds, load, &adjust)));
    verdicts.into_iter().find(|(_, verdict)| *verdict != Verdict::Steady)
}

/// The size that the first step or announcement leads to.
fn first_step(start: Size, load: Load) -> Option<Size> {
    match first(&mut Operator::new(policy(), start), load, |_| ())?.1 {
        Verdict::Take(step) | Verdict::Announce(step) => Some(step.to),
        other => panic!("{other:?}"),
    }
}

fn obstacle(start: Size, load: Load) -> Obstacle {
    match first(&mut Operator::new(policy(), start), load, |_| ()) {
        Some((_, Verdict::Blocked(obstacle))) => obstacle,
        other => panic!("{other:?}"),
    }
}

#[test]
fn memory_grows_before_shards_are_added() {
    assert_eq!(first_step(START, load(2, 2.8)), None);
    assert_eq!(first_step(START, load(2, 3.5)), Some(Size { memory: 6400 << 20, ..START }));
    let largest = Size { memory: 10 * GI, ..START };
    assert_eq!(first_step(largest, load(2, 7.0)), Some(Size { shards: 3, ..largest }));
    assert_eq!(obstacle(Size { shards: 8, ..largest }, load(8, 7.0)).code(), "AtMaximum");
}

#[test]
fn a_short_scale_in_period_does_not_undo_a_step_that_recent_growth_still_requires() {
    let mut operator = Operator::new(Policy { shards: None, scale_in_after_ms: 10_000, ..policy() }, START);
    let mut has_shrunk = false;
    for seconds in 0..200 {
        let gibibytes = 0.5 + 0.04 * f64::from(seconds.min(60));
        if let Verdict::Take(step) = operator.evaluate(seconds as u64, load(2, gibibytes), |_| ()) {
            assert!(step.is_scale_in() || !has_shrunk, "at {seconds} s: {step}");
            has_shrunk |= step.is_scale_in();
        }
    }
    assert!(has_shrunk);
}

#[test]
fn a_cache_that_exceeds_its_first_limit_gets_the_memory_for_its_keys() {
    let cache = Load { contents: Contents::Cache(Hits::default()), ..load(2, 3.5) };
    assert_eq!(first_step(Size { memory: 0, ..START }, cache), Some(Size { memory: 6400 << 20, ..START }));
}

#[test]
fn a_slow_migration_starts_earlier() {
    let largest = Size { memory: 10 * GI, ..START };
    let size_at_step = |migration_rate: f64| {
        let mut operator = Operator::new(policy(), largest);
        let sizes = (0..3000).map(|seconds| (seconds, 4.0 + seconds as f64 / 1000.0));
        let mut steps = sizes.filter(|(seconds, size)| {
            operator.evaluate(*seconds, load(2, *size), |now| now.migration_rate = migration_rate)
                != Verdict::Steady
        });
        steps.next().unwrap().1
    };
    assert!(
        size_at_step(1e9) > 6.1 && size_at_step(3e6) < 5.5,
        "{} {}",
        size_at_step(1e9),
        size_at_step(3e6)
    );
}

#[test]
fn shards_are_not_added_for_one_slot() {
    let hot =
        Load { cpu: Some(Cpu { master: 0.9, hottest_slot: (77, 80), ..Cpu::default() }), ..load(2, 2.8) };
    assert_eq!(obstacle(START, hot), Obstacle::HotSlot { slot: 77, percent: 80 });
    let large = Load { largest_slot_bytes: 6e9, ..load(2, 7.0) };
    assert_eq!(obstacle(Size { memory: 10 * GI, ..START }, large).code(), "LargeSlot");
}

#[test]
fn a_single_server_gets_more_memory_but_no_second_shard() {
    let (one, full) = (Size { shards: 1, ..START }, Load { needs_one_server: true, ..load(1, 7.0) });
    assert_eq!(first_step(one, full), Some(Size { memory: 10 * GI, ..one }));
    assert_eq!(obstacle(Size { memory: 10 * GI, ..one }, full).code(), "SingleServerClients");
}

#[test]
fn replicas_are_added_for_reads_but_not_for_writes() {
    let busy = |replicas, replica_reads| Load {
        cpu: Some(Cpu { master: 0.5, replicas, replica_reads, ..Cpu::default() }),
        ..load(2, 2.8)
    };
    let two = Size { replicas_per_shard: 2, ..START };
    assert_eq!(first_step(START, busy(0.8, 0.7)), Some(two));
    assert_eq!(first_step(START, busy(0.8, 0.1)), None);
    assert_eq!(first_step(two, busy(0.4, 0.3)), None);
    assert_eq!(first_step(two, busy(0.2, 0.1)), Some(START));
}

#[test]
fn a_full_cache_is_sized_by_its_hit_rate() {
    let cache = |lookups, gained, lost| Load {
        contents: Contents::Cache(Hits { lookups, gained, lost }),
        ..load(2, 4.0)
    };
    assert_eq!(first_step(START, cache(100.0, 10.0, 20.0)), Some(Size { memory: 10 * GI, ..START }));
    assert_eq!(first_step(START, cache(100.0, 2.0, 5.0)), None);
    assert_eq!(first_step(START, cache(100.0, 0.0, 0.5)), Some(Size { memory: 2560 << 20, ..START }));
    assert_eq!(first_step(START, cache(0.0, 0.0, 0.0)), None, "an idle cache keeps its keys");
}

#[test]
fn tiered_data_keeps_its_memory_and_gets_shards_when_its_volumes_are_full() {
    let tiered = |gibibytes: f64| Load {
        contents: Contents::Tiered { bytes: gibibytes * GI as f64, capacity: 50.0 * GI as f64 },
        ..load(2, 0.5)
    };
    assert_eq!(first_step(START, tiered(60.0)), None);
    assert_eq!(first_step(START, tiered(90.0)), Some(Size { shards: 3, ..START }));
}

#[test]
fn a_scale_in_is_announced_after_the_whole_period_and_never_during_a_failure() {
    let mut operator = Operator::new(policy(), START);
    assert_eq!(first(&mut operator, load(2, 1.0), |now| now.is_healthy = false), None);
    assert_eq!(first(&mut operator, load(2, 1.0), |now| now.is_settled = false), None);
    // A new operator does not know what the load was.
    operator.autoscaler = Autoscaler::default();
    let Some((3600, Verdict::Announce(step))) = first(&mut operator, load(2, 1.0), |_| ()) else { panic!() };
    assert_eq!(
        step.to_string(),
        "memory per node from 5Gi to 1856Mi, because a smaller size was sufficient for 60 min"
    );
    assert_eq!(operator.evaluate(3655, load(2, 1.0), |_| ()), Verdict::Announce(step));
    assert_eq!(operator.evaluate(3660, load(2, 1.0), |_| ()), Verdict::Take(step));
}

#[test]
fn a_lower_maximum_applies_only_if_the_data_fits() {
    let above = Size { shards: 10, memory: 10 * GI, ..START };
    assert_eq!(first_step(above, load(10, 4.0)), Some(Size { shards: 8, ..above }));
    assert_eq!(first_step(above, load(10, 5.5)), None);
}

#[test]
fn nodes_that_cannot_load_their_data_get_twice_the_memory_each_minute() {
    let mut operator = Operator::new(policy(), Size { memory: GI, ..START });
    let mut memory_at = |seconds| {
        operator.evaluate(seconds, load(2, 0.0), |now| (now.load, now.is_out_of_memory) = (None, true));
        operator.size().memory / GI
    };
    assert_eq!([0, 30, 60, 120, 180, 240].map(&mut memory_at), [2, 2, 4, 8, 10, 10]);
}
