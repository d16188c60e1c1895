use std::collections::BTreeMap;

use kv_types::key_groups::KeyGroup;

use super::*;
use crate::keyspace::{At, Expire, Tracking};
use crate::value::{End, Hash, List, Set, Value, ValueRef, ZSet};

pub(super) const AT: At = At { db: 0, now: 1_900_000_000_000 };

pub(super) fn tiered(dir: &tempfile::TempDir) -> (Keyspace, Arc<Store>) {
    let (mut keyspace, store) =
        (Keyspace::new(2).tracking_as(Tracking::Recency), Store::open(dir.path(), || {}).unwrap());
    keyspace.set_tier(Tier {
        store: Arc::clone(&store),
        budget: None,
        parts: ChunkTable::new(Arc::clone(&store)),
    });
    (keyspace, store)
}

#[test]
fn strings_stay_right_and_every_record_is_counted_once_whatever_happens() {
    let dir = tempfile::tempdir().unwrap();
    let (mut keyspace, store) = tiered(&dir);
    let (mut random, mut model) = (fastrand::Rng::with_seed(1), BTreeMap::new());
    let (mut spilling, mut relocation, mut copied) = (Spilling::default(), None, 0);
    for round in 0..20_000_u64 {
        let (at, key) = (At { db: random.usize(..2), ..AT }, format!("a{}", random.u16(..400)).into_bytes());
        match random.u8(..100) {
            0..35 => {
                let value = vec![round as u8; *random.choice(&[10, 30, 300, 2000]).unwrap()];
                keyspace.set_str(
                    at,
                    &key,
                    &value,
                    if random.bool() { Expire::Never } else { Expire::At(u64::MAX) },
                );
                model.insert((at.db, key), value);
            }
            35..40 => assert_eq!(keyspace.remove(at, &key), model.remove(&(at.db, key)).is_some()),
            40..45 => {
                keyspace.load_value(at, &key).unwrap();
                keyspace.update_str(at, &key, |text| text.append(b"+")).unwrap();
                model.entry((at.db, key)).or_default().push(b'+');
            }
            45..50 => _ = keyspace.set_expire(at, &key, AT.now + round + 1),
            50..65 => {
                keyspace.load_value(at, &key).unwrap();
                assert_eq!(
                    keyspace.read_str(at, &key).unwrap(),
                    model.get(&(at.db, key.clone())).map(Vec::as_slice)
                );
            }
            65..70 => _ = keyspace.spill(&mut spilling, 1 << 20, true, AT.now),
            70..90 => _ = keyspace.spill_key(at.db, &key, true),
            90 if round % 7 == 0 => {
                let groups = if random.bool() { vec![KeyGroup::new("a", None)] } else { Vec::new() };
                keyspace.set_groups(groups.try_into().unwrap());
            }
            90..95 => keyspace.regroup(50),
            _ => {
                relocation = relocation.or_else(|| Relocation::begin(&store, 1 << 20));
                if let Some(bytes) = relocation.as_mut().and_then(|job| job.step(&mut keyspace)) {
                    (relocation, copied) = (None, copied + bytes);
                }
                while relocation.as_ref().is_some_and(Relocation::waits) {
                    relocation.as_mut().unwrap().step(&mut keyspace);
                    std::thread::yield_now();
                }
            }
        }
    }
    assert!(copied > 0 && keyspace.cold().keys > 100);
    drop(relocation);
    for ((db, key), value) in &model {
        keyspace.load_value(At { db: *db, ..AT }, key).unwrap();
        assert_eq!(keyspace.read_str(At { db: *db, ..AT }, key).unwrap(), Some(value.as_slice()));
    }
    assert_eq!((keyspace.cold().keys, keyspace.cold().bytes), (0, 0));
    drop(keyspace);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while store.space() != kv_disk::Space::default() {
        assert!(std::time::Instant::now() < deadline, "{:?}", store.space());
        std::thread::yield_now();
    }
}

#[test]
fn collections_keep_their_encoding_and_their_order() {
    let (mut hash, mut set, mut zset) = (Hash::default(), Set::default(), ZSet::default());
    let (mut list, mut numbers) = (List::default(), Set::default());
    for name in (0..1000).map(|n| format!("member:{n}").into_bytes()) {
        hash.set_expiring(&name, b"v", AT.now + 5);
        set.insert(&name);
        zset.set(&name, 1.0);
        list.push(End::Right, &name);
    }
    list.keep(0..500);
    [b"x", b"2", b"1"].iter().for_each(|member| _ = numbers.insert(*member));
    numbers.remove(b"x");
    let scanned = |keyspace: &Keyspace| {
        let (mut names, value) =
            (Vec::new(), keyspace.peek_entry(AT, b"k").unwrap().value.resident().unwrap());
        match value {
            ValueRef::Hash(hash) => _ = hash.scan(0, 1, |name, _| names.push(name.to_vec())),
            ValueRef::Set(set) => _ = set.scan(0, 1, |name| names.push(name.to_vec())),
            ValueRef::ZSet(set) => _ = set.scan(0, 1, |_, name| names.push(name.to_vec())),
            _ => {}
        }
        names.sort();
        (value.encoding(), value.elements(), names)
    };
    // Small hashes keep their encoding after the TTL or the long value that caused it is gone.
    let small = [(1, 1), (1, 0), (100, 1), (100, 0)].map(|(len, ttl)| {
        let mut hash = Hash::default();
        hash.set_expiring(b"f", &vec![b'v'; len], AT.now + 5);
        hash.set_expiring(b"f", b"v", ttl * (AT.now + 5));
        Value::from(hash)
    });
    assert_eq!(small.each_ref().map(Value::encoding), ["listpackex", "listpackex", "hashtable", "hashtable"]);
    for value in
        [Value::from(hash), set.into(), zset.into(), list.into(), numbers.into()].into_iter().chain(small)
    {
        let dir = tempfile::tempdir().unwrap();
        let (mut keyspace, _) = tiered(&dir);
        let name = value.type_name();
        keyspace.set_value(AT, b"k", value, Expire::Never);
        let before = scanned(&keyspace);
        keyspace.spill_key(0, b"k", true).unwrap();
        assert_eq!((keyspace.cold().keys, keyspace.peek_entry(AT, b"k").unwrap().type_name()), (1, name));
        assert_eq!(keyspace.load_value(AT, b"k"), Ok(Some(true)));
        assert_eq!(scanned(&keyspace), before, "{name}");
        keyspace.spill_key(0, b"k", false).unwrap();
        keyspace.remove(AT, b"k");
        assert!(!keyspace.has_expiring_fields());
    }
}

#[test]
fn a_load_leaves_memory_for_splitting_a_collection() {
    const BUDGET: usize = 8 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (mut keyspace, _) = tiered(&dir);
    keyspace.set_tier(Tier { budget: Some(BUDGET), ..keyspace.tier().unwrap().clone() });
    let (mut spilling, mut floor) = (Spilling::default(), 0);
    for key in 0..1000_u32 {
        keyspace.set_str(AT, &key.to_be_bytes(), &[7; 10_000], Expire::Never);
        keyspace.spill_loaded(&mut spilling, &mut floor, AT.now).unwrap();
        assert!(keyspace.used_memory() <= BUDGET / 4 * 3, "{}", keyspace.used_memory());
    }
}
