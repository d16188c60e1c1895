//! Compares the autoscaler with the HPA's algorithm. Run with `--nocapture` to see the figures.

use std::f64::consts::TAU;

use kv_sizing::{Bounds, Dimension, Policy, Size};

use crate::world::{Cluster, Controller, Demand, GI, Hpa, Operator, TICK};

const HOUR: u64 = 3600;

/// The load as a multiple of the base load, by the hour.
type Curve = fn(f64) -> f64;

const CURVES: [(&str, Curve); 4] = [
    ("daily curve", |hour| 2.0 - (hour / 24.0 * TAU).cos()),
    ("threefold step", |hour| if hour < 12.0 { 1.0 } else { 3.0 }),
    ("spike", |hour| if (12.0..12.25).contains(&hour) { 3.0 } else { 1.0 }),
    ("slow leak", |hour| 1.0 + hour / 12.0),
];

/// Data follows the curve by at most this multiple of the base load per second: tripling takes five minutes.
const DATA_SPEED: f64 = 2.0 / 300.0;

#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    minutes_over: f64,
    memory_hours: f64,
    /// Steps that were followed by an opposite one within an hour.
    reversals: usize,
}

/// Which part of the base load follows the curve.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Varies {
    Data,
    Requests,
    Both,
}

fn run(controller: &mut dyn Controller, start: Size, base: Demand, curve: Curve, varies: Varies) -> Outcome {
    let (mut cluster, mut outcome) = (Cluster::new(start), Outcome::default());
    let (mut rng, mut data) = (fastrand::Rng::with_seed(1), 1.0);
    let mut last_steps = std::collections::BTreeMap::new();
    while cluster.now < 24 * HOUR {
        let factor = curve(cluster.now as f64 / HOUR as f64);
        data += (factor - data).clamp(-DATA_SPEED * TICK as f64, DATA_SPEED * TICK as f64);
        let demand = Demand {
            bytes: base.bytes * if varies == Varies::Requests { 1.0 } else { data },
            cores: base.cores * if varies == Varies::Data { 1.0 } else { factor } * (0.9 + 0.2 * rng.f64()),
        };
        cluster.advance(demand);
        outcome.minutes_over += f64::from(u8::from(cluster.is_over_capacity(demand))) * TICK as f64 / 60.0;
        outcome.memory_hours += cluster.reserved() * TICK as f64 / HOUR as f64;
        let size = controller.decide(&cluster, demand);
        for dimension in Dimension::ALL.into_iter().filter(|one| size.get(*one) != cluster.size.get(*one)) {
            let grows = size.get(dimension) > cluster.size.get(dimension);
            let last = last_steps.insert(dimension, (cluster.now, grows));
            outcome.reversals +=
                usize::from(last.is_some_and(|(at, grew)| grew != grows && cluster.now - at < HOUR));
        }
        cluster.resize(size);
    }
    outcome
}

/// Returns the totals of the autoscaler and of the HPA over clusters of several sizes.
fn compare(curve: Curve, varies: Varies) -> [Outcome; 2] {
    let policy = Policy {
        shards: Some(Bounds { min: 2, max: 48 }),
        memory: Some(Bounds { min: GI, max: 16 * GI }),
        ..Policy::default()
    };
    let mut totals = [Outcome::default(); 2];
    for (gibibytes, cores) in [(4.0, 1.0), (8.0, 0.6), (6.0, 2.2), (16.0, 2.0), (20.0, 4.5)] {
        let base = Demand { bytes: gibibytes * GI as f64, cores };
        let shards = (cores / 0.7).max(gibibytes / 4.0 / 0.8 / 0.7).ceil() as u64;
        let start = Size { shards: shards.max(2), replicas_per_shard: 1, memory: 4 * GI, volume: 0 };
        let controllers: [&mut dyn Controller; 2] =
            [&mut Operator::new(policy, start), &mut Hpa { shards: 2..=48, recent: Vec::new() }];
        for (total, controller) in totals.iter_mut().zip(controllers) {
            let outcome = run(controller, start, base, curve, varies);
            total.minutes_over += outcome.minutes_over;
            total.memory_hours += outcome.memory_hours;
            total.reversals += outcome.reversals;
        }
    }
    totals
}

mod slow {
    use super::*;

    #[test]
    fn the_autoscaler_is_over_capacity_less_than_the_hpa_with_no_more_memory() {
        let mut failures = Vec::new();
        for (name, curve) in CURVES {
            let mut minutes = [0.0; 2];
            for varies in [Varies::Data, Varies::Requests, Varies::Both] {
                let [ours, hpa] = compare(curve, varies);
                println!("{name}, {varies:?}: {ours:.1?}, HPA: {hpa:.1?}");
                minutes = [minutes[0] + ours.minutes_over, minutes[1] + hpa.minutes_over];
                if ours.memory_hours > 1.1 * hpa.memory_hours || ours.reversals > 0 {
                    failures.push(format!("{name}, {varies:?}"));
                }
            }
            if minutes[0] > minutes[1] / 2.0 {
                failures.push(format!("{name}: {minutes:.1?} minutes over capacity"));
            }
        }
        assert_eq!(failures, [""; 0]);
    }
}
