//! Checks the algebraic laws of merging on states produced by random writes and merges. Set `SEED` to vary
//! them.

use fastrand::Rng;
use kv_crdt::{Admission, Amount, Clock, Context, Kind, Missing, Place, Register, SlotCopy, Update, Wire};

use crate::model::Model;
use crate::sites::{Command, Master, Updates, number};

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;

fn cases() -> impl Iterator<Item = Rng> {
    let mut random = Rng::with_seed(number("SEED").unwrap_or(1));
    (0..1000).map(move |_| random.fork())
}

fn state(site: &Model) -> (Context, Vec<Missing<'static>>) {
    (site.context(0), site.atoms(0))
}

fn join(own: &Model, other: &Model) -> Model {
    let mut own = own.clone();
    if let Some(copy) = other.copy(0, own.context(0)) {
        let updates = own.merge(&SlotCopy::decode(&copy).expect("a copy"));
        updates.iter().for_each(|(key, update)| own.apply(*key, update, NOW));
    }
    own
}

/// Three sites that have written to one key and merged at random, and all their deltas.
fn history(random: &mut Rng) -> ([Model; 3], Updates) {
    let (mut sites, mut deltas) = ([(); 3].map(|()| Model::new(random.u64(..))), Updates::new());
    for _ in 0..random.usize(..30) {
        let (site, now) = (random.usize(..3), NOW + random.u64(..2 * HOUR));
        let (kind, element) = ([Kind::Hash, Kind::SortedSet][random.usize(..2)], random.usize(..2));
        let command = match random.u8(..10) {
            0 => Command::Set(random.u8(..).to_string(), 0),
            1 => Command::Put(kind, element, random.u8(..).to_string()),
            2 => Command::Increment(Kind::Whole, 0, random.i64(-9..9)),
            3 | 4 => Command::Increment(kind, element, random.i64(-9..9)),
            5 => Command::Expire(now + random.u64(..HOUR)),
            6 => Command::Delete,
            _ => {
                sites[site] = join(&sites[site], &sites[random.usize(..3)]);
                deltas.extend(sites[site].forget(now, [0, u64::MAX][random.usize(..2)]));
                continue;
            }
        };
        deltas.extend(sites[site].write(0, &command, now));
    }
    (sites, deltas)
}

#[test]
fn merging_is_idempotent() {
    for ([a, b, _], _) in cases().map(|mut random| history(&mut random)) {
        let Some(copy) = b.copy(0, Context::default()) else { continue };
        let (copy, once) = (SlotCopy::decode(&copy).expect("a copy"), join(&a, &b));
        assert_eq!(copy.adds(&once.context(0)).count(), 0);
        assert!(!once.atoms(0).iter().any(|missing| copy.lacks(missing.atom.dot)));
    }
}

#[test]
fn merging_is_commutative() {
    for ([a, b, _], _) in cases().map(|mut random| history(&mut random)) {
        assert_eq!(state(&join(&a, &b)), state(&join(&b, &a)));
    }
}

#[test]
fn merging_is_associative() {
    for ([a, b, c], _) in cases().map(|mut random| history(&mut random)) {
        assert_eq!(state(&join(&join(&a, &b), &c)), state(&join(&a, &join(&b, &c))));
    }
}

#[test]
fn deltas_in_any_order_and_repeated_give_what_merging_gives() {
    for mut random in cases() {
        let ([mut a, b, c], mut deltas) = history(&mut random);
        let merged = join(&join(&a, &b), &c);
        while deltas.iter().any(|(key, delta)| a.admit(*key, delta) == Admission::Apply) {
            random.shuffle(&mut deltas);
            for (key, delta) in &deltas {
                if a.admit(*key, delta) == Admission::Apply {
                    a.apply(*key, delta, NOW);
                }
            }
        }
        assert_eq!(state(&a), state(&merged));
    }
}

#[test]
fn a_write_wins_against_all_that_it_knew_of_whatever_its_clock_says() {
    for mut random in cases() {
        let ([a, b, _], _) = history(&mut random);
        let mut slow = join(&a, &b);
        slow.write(0, &Command::Set("last".into(), 0), NOW - HOUR);
        let view = join(&b, &slow).view(0).expect("the key");
        assert_eq!((view.values[0].as_deref(), view.expire_at), (Some(&b"last"[..]), 0));
    }
}

#[test]
fn of_writes_that_did_not_know_of_each_other_the_later_one_wins() {
    for mut random in cases() {
        let (mut early, mut late) = (Model::new(random.u64(..)), Model::new(random.u64(..)));
        (0..random.u8(1..)).for_each(|_| _ = early.write(0, &Command::Set("early".into(), 0), NOW));
        late.write(0, &Command::Set("late".into(), 0), NOW + 1);
        assert_eq!(join(&early, &late).view(0), late.view(0));
    }
}

#[test]
fn a_counter_shows_the_result_of_the_last_command_however_that_has_rounded() {
    for mut random in cases() {
        let (mut register, mut clock, mut sum) = (Register::default(), Clock::default(), 0.0);
        for _ in 0..10 {
            let by = (random.f64() - 0.5) * 10_f64.powi(random.i32(-3..18));
            sum += by;
            let (result, dot) = (sum.to_string().into_bytes(), clock.next(random.u32(..3), NOW));
            let change =
                register.increment(Place::WHOLE, Amount { integer: 0, float: by }, (&result, 0), dot);
            register.apply(&change.expect("a number"));
            assert_eq!(register.shown().expect("a counter").bytes(), result);
        }
    }
}

#[test]
fn updates_are_read_as_written_and_damaged_ones_cause_no_panic() {
    for mut random in cases() {
        let ([a, ..], deltas) = history(&mut random);
        for (_, bytes) in &deltas {
            assert_eq!(Update::decode(bytes).expect("an update").encode(), *bytes);
            assert!(Update::decode(&bytes[..random.usize(..bytes.len())]).is_err());
        }
        for mut bytes in deltas.into_iter().map(|(_, bytes)| bytes).chain(a.copy(0, Context::default())) {
            let at = random.usize(..bytes.len());
            bytes[at] = random.u8(..);
            _ = (Update::decode(&bytes), Update::route(&bytes), SlotCopy::decode(&bytes));
        }
    }
}
