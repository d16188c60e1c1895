//! Compares each chunked collection with an in-memory collection that receives the same changes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use fastrand::Rng;
use kv_disk::Store;

use crate::command::Args;
use crate::command::chunks::missing;
use crate::keyspace::tier::{Relocation, Spilling, Tier};
use crate::keyspace::{At, Expire, Keyspace};
use crate::rdb::{self, AuxFields, ColdValues, Finisher, Format, RdbWriter};
use crate::value::chunked::*;
use crate::value::stream::{Marks, StreamId, Trim};
use crate::value::{Collection, End, Hash, Kind, List, Set, Stream, Unexpired, Value, ValueRef, ZSet};

const AT: At = At { db: 0, now: 1_900_000_000_000 };
const KEYS: [&[u8]; 5] = [b"hash", b"set", b"zset", b"list", b"stream"];

fn tiered(dir: &Path) -> (Keyspace, Tier) {
    let store = Store::open(dir, || {}).unwrap();
    let tier = Tier { parts: ChunkTable::new(Arc::clone(&store)), store, budget: Some(1 << 30) };
    tier.parts.set_all_cold(true);
    (blank(&tier), tier)
}

fn blank(tier: &Tier) -> Keyspace {
    let mut keyspace = Keyspace::new(1);
    keyspace.set_tier(tier.clone());
    keyspace
}

/// Returns either a short name, or a name that is too long for a small encoding and shares its prefix with
/// many others.
fn name(random: &mut Rng) -> Vec<u8> {
    match random.u16(..600) {
        number @ ..300 => number.to_string().into_bytes(),
        number => format!("{number:x>70}").into_bytes(),
    }
}

fn upsert<T: Collection, R: std::fmt::Debug>(
    keyspace: &mut Keyspace,
    key: &[u8],
    change: impl FnOnce(&mut T) -> R,
) -> Option<String> {
    keyspace.upsert_value(AT, key, change).ok().map(|result| format!("{result:?}"))
}

/// Performs the write or read derived from `seed`. Returns its result, or `None` if it failed.
fn act(keyspace: &mut Keyspace, seed: u64) -> Option<String> {
    let random = &mut Rng::with_seed(seed);
    let (key, kind, end) = (
        *random.choice(&KEYS).unwrap(),
        random.u8(..100),
        if random.bool() { End::Left } else { End::Right },
    );
    let names: Vec<_> = (0..random.usize(1..5)).map(|_| name(random)).collect();
    let (value, time) = (vec![b'v'; *random.choice(&[0, 3, 70, 400]).unwrap()], AT.now + random.u64(1..50));
    let score =
        *random.choice(&[f64::NEG_INFINITY, -2.5, -0.0, 0.0, 1.0, 1.0, 1.0, 7.25, f64::INFINITY]).unwrap();
    let each = names.iter().map(Vec::as_slice);
    match key {
        b"hash" => upsert(keyspace, key, |hash: &mut Hash| {
            let one = |field| match kind {
                ..40 => hash.set(field, &value),
                40..55 => hash.set_expiring(field, &value, time),
                55..65 => (hash.set_expiry(field, time), true).1,
                65..90 => hash.remove(field),
                _ => hash.get_expiring(field).is_some_and(|(own, at)| *own == *value || at > time),
            };
            (
                each.map(one).collect::<Vec<_>>(),
                hash.len(),
                hash.first_expiry(),
                hash.expired(AT.now + 3).count(),
            )
        }),
        b"set" => upsert(keyspace, key, |set: &mut Set| {
            let one = |member| match kind {
                ..50 => set.insert(member),
                50..85 => set.remove(member),
                _ => set.contains(member),
            };
            (each.map(one).collect::<Vec<_>>(), set.len())
        }),
        b"zset" => upsert(keyspace, key, |set: &mut ZSet| {
            let one = |member| {
                (if kind < 60 { set.set(member, score) } else { set.remove(member) }, set.locate(&names[0]))
            };
            let changed: Vec<_> = each.map(one).collect();
            let rank = set.rank_of_score(|own| own < score);
            if kind == 99 {
                set.remove_range(rank.min(3)..rank.min(80));
            }
            (changed, rank, format!("{:?}", set.range(rank..rank + 9).rev().collect::<Vec<_>>()))
        }),
        b"list" => upsert(keyspace, key, |list: &mut List| {
            let index = random.usize(..=list.len());
            let one = |item| match kind {
                ..55 => (list.push(end, item), 0).1,
                55..70 => list.pop(end).map_or(0, |item| item.len()),
                70..80 => (list.insert(index, item), 0).1,
                80..87 => list.set(index, &value).into(),
                87..98 => {
                    list.remove(end, usize::from(kind % 4) + 1, if kind % 2 == 0 { item } else { &value })
                }
                _ => (list.keep(index % 7..list.len().saturating_sub(index % 5)), 0).1,
            };
            (
                each.map(one).collect::<Vec<_>>(),
                list.len(),
                format!("{:?}", list.range(index..index + 5).collect::<Vec<_>>()),
            )
        }),
        _ => upsert(keyspace, key, |stream: &mut Stream| {
            let Marks { first, last, .. } = stream.marks();
            let id = StreamId { ms: random.u64(first.ms..=last.ms), seq: 0 };
            let done = match kind {
                ..75 => (stream.push(StreamId { ms: last.ms + 1, seq: 0 }, &[&names[0], &value]), 0).1,
                75..96 => stream.delete(id).into(),
                _ => stream.trim(Trim::Len(stream.len().saturating_sub(usize::from(kind % 4) * 7)), false, 0),
            };
            let ids = |entries: &mut dyn Iterator<Item = StreamId>| entries.take(30).collect::<Vec<_>>();
            let later = ids(&mut stream.entries(id, StreamId::MAX).map(|entry| entry.id));
            (
                done,
                stream.marks(),
                later,
                ids(&mut stream.entries_back(StreamId::MIN, id).map(|entry| entry.id)),
            )
        }),
    }
}

/// Returns all elements of a value, in an order that does not depend on its encoding.
fn elements(value: ValueRef<'_>) -> Vec<String> {
    let sorted = |all: BTreeSet<String>| all.into_iter().collect();
    match value {
        ValueRef::Hash(hash) => {
            let expiring = hash.expiring().enumerate().map(|it| format!("{it:?}"));
            sorted(hash.entries().map(|it| format!("{it:?}")).chain(expiring).collect())
        }
        ValueRef::Set(set) => sorted(set.iter().map(|it| format!("{it:?}")).collect()),
        ValueRef::ZSet(set) => {
            set.iter().map(|(score, name)| format!("{score} {:?} {name:?}", set.score(&name))).collect()
        }
        ValueRef::List(list) => list.iter().chain(list.iter_back()).map(|it| format!("{it:?}")).collect(),
        ValueRef::Stream(stream) => {
            let entries = stream.entries(StreamId::MIN, StreamId::MAX);
            let entries =
                entries.map(|entry| format!("{:?} {:?}", entry.id, entry.fields().collect::<Vec<_>>()));
            entries.chain([format!("{:?}", stream.marks())]).collect()
        }
        ValueRef::Str { .. } | ValueRef::Module(_) => unreachable!(),
    }
}

fn content(keyspace: &Keyspace) -> Vec<Option<(usize, Vec<String>)>> {
    let of = |entry| {
        keyspace.with_resident(&entry, |entry| (entry.value.elements(), elements(entry.value))).unwrap()
    };
    KEYS.iter().map(|key| keyspace.peek_entry(AT, key).map(of)).collect()
}

/// Round-trips a keyspace's chunked collections through a snapshot. `meanwhile` runs between the write steps.
fn reloaded(keyspace: &mut Keyspace, aof_base: bool, mut meanwhile: impl FnMut(&mut Keyspace)) -> Keyspace {
    let aux = AuxFields { aof_base, ..AuxFields::default() };
    let mut writer = RdbWriter::for_keyspace(&aux, keyspace);
    let cold = ColdValues::for_snapshot(keyspace, &aux, &writer).unwrap();
    let values: Vec<_> = keyspace.iter(AT).map(|entry| cold.chunked(&writer, 0, &entry).unwrap()).collect();
    for mut value in values {
        while !value.step(&mut writer).unwrap() {
            meanwhile(keyspace);
        }
    }
    writer.finish();
    let mut finisher = Finisher::new(Format::default());
    let mut bytes = finisher.finish(writer.take(), true);
    bytes.extend(finisher.end());
    // Memory must be freed before the first collection is loaded, not after.
    let (tier, memory) = (keyspace.tier().unwrap(), keyspace.tier().unwrap().parts.memory());
    let prepare = |_: &AuxFields| {
        assert!(aof_base || tier.parts.memory() <= memory);
        Ok(())
    };
    rdb::load_prepared(bytes.as_slice(), blank(tier), prepare).unwrap().keyspace
}

#[test]
fn chunks_behave_like_memory_and_every_record_is_counted_once() {
    let dir = tempfile::tempdir().unwrap();
    let ((mut keyspace, tier), mut plain) = (tiered(dir.path()), Keyspace::new(1));
    let (mut random, mut spilling, mut relocation, mut copied) =
        (Rng::with_seed(1), Spilling::default(), None, 0);
    let mut both = |keyspace: &mut Keyspace, plain: &mut Keyspace| {
        let seed = random.u64(..);
        assert_eq!(act(keyspace, seed).unwrap(), act(plain, seed).unwrap(), "seed {seed}");
        match random.u8(..16) {
            0 => tier.parts.spill_all(),
            1 if keyspace.cold().in_parts == KEYS.len() => {
                _ = keyspace.spill(&mut spilling, 1, random.bool(), AT.now)
            }
            2 => {
                relocation = relocation.take().or_else(|| Relocation::begin(&tier.store, 1 << 20));
                if let Some(bytes) = relocation.as_mut().and_then(|job| job.step(keyspace)) {
                    (relocation, copied) = (None, copied + bytes);
                }
            }
            _ => {}
        }
    };
    let rounds = if std::env::var_os("KV_TEST_LONG").is_some() { 4 } else { 2 };
    for round in 0..rounds {
        (0..2000).for_each(|_| both(&mut keyspace, &mut plain));
        let before = content(&plain);
        assert_eq!(content(&keyspace), before);
        assert_eq!(keyspace.cold().in_parts, KEYS.len());
        let loaded = reloaded(&mut keyspace, round % 2 == 0, |keyspace| both(keyspace, &mut plain));
        assert_eq!(content(&loaded), before, "round {round}");
        // Continue with the state that a restart would load.
        keyspace = reloaded(&mut keyspace, true, |_| {});
    }
    while let Some(job) = &mut relocation {
        if let Some(bytes) = job.step(&mut keyspace) {
            (relocation, copied) = (None, copied + bytes);
        }
        std::thread::yield_now();
    }
    assert!(copied > 0);
    drop((keyspace, relocation));
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while tier.store.space().live > 0 || tier.parts.memory() > 0 {
        assert!(std::time::Instant::now() < deadline, "{:?}", tier.store.space());
        std::thread::yield_now();
    }
}

/// Inverts every 700th byte of all segments. A second call repairs them.
fn flip(dir: &Path) {
    use std::os::unix::fs::FileExt;
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let (bytes, file) =
            (std::fs::read(&path).unwrap(), std::fs::File::options().write(true).open(&path).unwrap());
        (20..bytes.len()).step_by(700).for_each(|at| file.write_all_at(&[!bytes[at]], at as u64).unwrap());
    }
}

#[test]
fn a_change_with_an_unreadable_chunk_is_rolled_back_and_names_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let ((mut keyspace, tier), mut plain) = (tiered(dir.path()), Keyspace::new(1));
    let _segments_stay = tier.store.pin();
    (0..5000).for_each(|seed| assert_eq!(act(&mut keyspace, seed), act(&mut plain, seed)));
    let mut failed = BTreeSet::new();
    for round in 1..=10 {
        tier.parts.spill_all();
        tier.store.wait(0).unwrap();
        tier.parts.set_budget(None); // nothing is appended while the bytes are inverted
        flip(dir.path());
        for seed in round * 10_000..round * 10_000 + 200 {
            keyspace.begin_command();
            match (act(&mut keyspace, seed), keyspace.end_command(0, KEYS.into_iter())) {
                (Some(result), Ok(())) => assert_eq!(Some(result), act(&mut plain, seed), "seed {seed}"),
                (None, Err(error)) => {
                    let key = Rng::with_seed(seed).choice(&KEYS).unwrap().escape_ascii().to_string();
                    assert!(error.to_string().contains(&format!("key \"{key}\"")), "{error}");
                    failed.insert(key);
                }
                other => panic!("seed {seed}: {other:?}"),
            }
        }
        flip(dir.path());
        assert_eq!(content(&keyspace), content(&plain));
    }
    assert_eq!(failed.len(), KEYS.len(), "{failed:?}");
}

#[test]
fn a_scan_that_started_before_chunking_visits_all_remaining_elements() {
    let dir = tempfile::tempdir().unwrap();
    let ((_, tier), mut set) = (tiered(dir.path()), Set::default());
    (0..2000).for_each(|number| _ = set.insert(format!("member {number}").as_bytes()));
    let (mut value, mut shown, mut cursor) = (Value::from(set), BTreeSet::new(), 0);
    for step in 0.. {
        if step == 3 {
            value.split_into_chunks(&tier.parts).unwrap();
        }
        let set = Set::of_mut(&mut value).unwrap();
        cursor = set.scan(cursor, 7, |member| _ = shown.insert(member.to_vec()));
        if cursor == 0 {
            break;
        }
        (0..4).for_each(|more| _ = set.remove(format!("member {}", 1000 + step * 4 + more).as_bytes()));
        set.insert(format!("new {step}").as_bytes());
    }
    assert!((0..1000).all(|number| shown.contains(format!("member {number}").as_bytes())));
}

#[test]
fn one_command_keeps_to_the_memory_whatever_it_reads_or_changes() {
    let dir = tempfile::tempdir().unwrap();
    let (mut keyspace, tier) = tiered(dir.path());
    tier.parts.set_all_cold(false);
    keyspace.set_tier(Tier { budget: Some(1 << 20), ..tier.clone() });
    let mut list = List::default();
    (0..20_000).for_each(|number| list.push(End::Right, format!("{:100}", number % 10).as_bytes()));
    keyspace.set_value(AT, b"list", list.into(), Expire::Never);
    keyspace.chunk_key_if_outgrown(0, b"list");
    let max = 1 << 19;
    assert!(keyspace.used_memory() < max, "{}", keyspace.used_memory());
    let removed = keyspace.modify_value(AT, b"list", |list: &mut List| {
        (list.remove(End::Left, usize::MAX, &format!("{:100}", 3).into_bytes()), tier.parts.memory())
    });
    let (removed, memory) = removed.unwrap().unwrap();
    assert!(removed == 2000 && memory < max, "{removed} {memory}");
}

#[test]
fn a_collection_that_is_sorted_in_several_passes_keeps_every_element_and_its_order() {
    let dir = tempfile::tempdir().unwrap();
    let (_, tier) = tiered(dir.path());
    tier.parts.set_all_cold(false);
    let mut set = ZSet::default();
    (0..20_000).for_each(|number| _ = set.set(format!("m{number}").as_bytes(), f64::from(number % 99 - 50)));
    let mut value = Value::from(set.clone());
    value.split_into_chunks(&tier.parts).unwrap();
    let chunked = ZSet::of(&value).unwrap();
    assert_eq!(chunked.len(), set.len());
    for (rank, (score, member)) in set.iter().enumerate() {
        assert_eq!(chunked.locate(&member), Some((rank, score)));
    }
}

#[test]
fn random_fields_leave_out_those_that_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let ((_, tier), mut hash) = (tiered(dir.path()), Hash::default());
    (0..600).for_each(|number| {
        _ = hash.set_expiring(number.to_string().as_bytes(), b"v", if number % 3 == 0 { 0 } else { 5 })
    });
    let mut value = Value::from(hash);
    value.split_into_chunks(&tier.parts).unwrap();
    let hash = Unexpired::new(Hash::of(&value).unwrap(), 10);
    assert_eq!(hash.pick(&(0..200).collect::<Vec<_>>()), hash.iter().collect::<Vec<_>>());
}

#[test]
fn a_look_at_a_request_holds_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut keyspace, tier) = tiered(dir.path());
    (0..2000).for_each(|seed| _ = act(&mut keyspace, seed));
    let look = |keyspace: &Keyspace| {
        let entry = keyspace.peek_entry(AT, b"stream").unwrap();
        let fetches = missing(
            keyspace,
            "xrange",
            Args::new(&[b"XRANGE", b"stream", b"-", b"+"]),
            1,
            &entry.resident().unwrap(),
        )
        .fetches;
        assert!(!entry.value.resident().unwrap().chunked().unwrap().holds_chunks());
        fetches
    };
    tier.parts.spill_all();
    let fetches = look(&keyspace);
    assert_eq!(fetches.len(), 1);
    fetches.into_iter().for_each(|fetch| keyspace.accept(fetch.run(), AT.now).unwrap());
    assert!(look(&keyspace).is_empty());
}

#[test]
fn a_damaged_hash_holds_up_neither_the_expiry_in_others_nor_another_thread() {
    let dir = tempfile::tempdir().unwrap();
    let (mut keyspace, tier) = tiered(dir.path());
    let fill = |keyspace: &mut Keyspace, key: &[u8], time| {
        upsert(keyspace, key, |hash: &mut Hash| {
            (0..300).for_each(|n| _ = hash.set_expiring(n.to_string().as_bytes(), &[0; 200], time))
        });
    };
    fill(&mut keyspace, b"damaged", 1);
    tier.parts.spill_all();
    tier.store.wait(0).unwrap();
    flip(dir.path());
    fill(&mut keyspace, b"sound", 2);
    (0..10).for_each(|_| _ = keyspace.expire_fields(AT.now, 100));
    assert!(keyspace.peek_entry(AT, b"sound").is_none() && tier.parts.failures() > 0);
    assert_eq!(std::thread::spawn(move || tier.parts.failures()).join().unwrap(), 0);
}

#[test]
fn defragmentation_moves_the_resident_chunks_and_changes_no_element() {
    let dir = tempfile::tempdir().unwrap();
    let (mut keyspace, tier) = tiered(dir.path());
    (0..500).for_each(|seed| _ = act(&mut keyspace, seed));
    let (before, mut pass) = (content(&keyspace), crate::keyspace::Compaction::default());
    while !keyspace.compact(&mut pass, 1000, &|_| true) {}
    assert!(pass.gained() as usize > tier.parts.totals().changes / 2);
    assert_eq!(content(&keyspace), before);
}
