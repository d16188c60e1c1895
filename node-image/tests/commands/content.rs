//! A comparable representation of a keyspace's contents, and consistency checks.

use std::collections::{BTreeMap, BTreeSet};

use kv_node::keyspace::{At, Keyspace, ResidentEntry};
use kv_node::persist::rdb::{AuxFields, Finisher, Format, RdbWriter};
use kv_node::types::bloom::Bloom;
use kv_node::value::stream::{Marks, StreamId};
use kv_node::value::{self, Collection, ValueRef, ZSet};
use kv_types::slot::SLOT_COUNT;

type Bytes = Vec<u8>;

/// A key's value. Scores are stored as bits to make them comparable, with -0 normalized to 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    Str(Bytes),
    List(Vec<Bytes>),
    Set(BTreeSet<Bytes>),
    /// Maps each field to its value and expiry time.
    Hash(BTreeMap<Bytes, (Bytes, u64)>),
    ZSet(BTreeMap<Bytes, u64>),
    Stream(Stream),
    /// The `DUMP` payload.
    Module(Bytes),
}

/// A stream's contents, excluding the consumers' seen times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stream {
    marks: Marks,
    entries: Vec<(StreamId, Vec<(Bytes, Bytes)>)>,
    groups: Vec<Group>,
}

/// A consumer group's name, position and consumers, and each pending entry's owner, delivery time and
/// delivery count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    name: Bytes,
    position: (StreamId, Option<u64>),
    consumers: Vec<Bytes>,
    pending: Vec<(StreamId, Bytes, u64, u64)>,
}

impl From<&value::Stream> for Stream {
    fn from(stream: &value::Stream) -> Self {
        let entries = stream.entries(StreamId::MIN, StreamId::MAX).map(|entry| {
            let fields = entry.fields().map(|(field, value)| (field.to_vec(), value.to_vec()));
            (entry.id, fields.collect())
        });
        let groups = stream.groups().map(|(name, group)| {
            let pending = group.pending().iter();
            let pending =
                pending.map(|(id, one)| (*id, one.consumer.to_vec(), one.delivered_at, one.deliveries));
            Group {
                name: name.to_vec(),
                position: (group.last, group.read),
                consumers: group.consumers().map(|(name, _)| name.to_vec()).collect(),
                pending: pending.collect(),
            }
        });
        Self { marks: stream.marks(), entries: entries.collect(), groups: groups.collect() }
    }
}

impl Content {
    /// The part of the value that readers see, which excludes a stream's groups and its metadata about
    /// deleted entries.
    pub fn visible(self) -> Self {
        match self {
            Self::Stream(Stream { entries, .. }) => {
                Self::Stream(Stream { marks: Marks::default(), entries, groups: Vec::new() })
            }
            other => other,
        }
    }
}

impl From<ValueRef<'_>> for Content {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Str { bytes, .. } => Self::Str(bytes.to_vec()),
            ValueRef::List(list) => Self::List(list.iter().map(|item| item.to_vec()).collect()),
            ValueRef::Set(set) => Self::Set(set.iter().map(|member| member.to_vec()).collect()),
            ValueRef::Hash(hash) => Self::Hash(
                hash.entries().map(|(field, value, time)| (field.to_vec(), (value.to_vec(), time))).collect(),
            ),
            ValueRef::ZSet(set) => Self::ZSet(
                set.iter().map(|(score, member)| (member.to_vec(), (score + 0.0).to_bits())).collect(),
            ),
            ValueRef::Stream(stream) => Self::Stream(stream.into()),
            ValueRef::Module(_) => Self::Module(kv_node::persist::rdb::payload::dump(value)),
        }
    }
}

/// Maps (database, key) to the value and expiry time. Includes expired keys.
pub type Contents = BTreeMap<(usize, Bytes), (Content, u64)>;

pub fn contents(keyspace: &Keyspace) -> Contents {
    let entries = entries(keyspace);
    entries
        .map(|(db, entry)| ((db, entry.key.to_vec()), (Content::from(entry.value), entry.expire_at)))
        .collect()
}

/// A key's value and expiry time in each database.
pub fn of_key(keyspace: &Keyspace, key: &[u8]) -> Vec<Option<(Content, u64)>> {
    let entry = |db| keyspace.peek_entry(At { db, now: 0 }, key).map(|entry| entry.resident().unwrap());
    (0..keyspace.databases())
        .map(|db| entry(db).map(|entry| (Content::from(entry.value), entry.expire_at)))
        .collect()
}

/// All entries with their databases, including expired ones.
fn entries(keyspace: &Keyspace) -> impl Iterator<Item = (usize, ResidentEntry<'_>)> {
    (0..keyspace.databases()).flat_map(move |db| {
        let next = move |slot: u16| keyspace.next_occupied_slot(db, slot).filter(|slot| *slot < SLOT_COUNT);
        let slots = std::iter::successors(next(0), move |slot| next(slot + 1));
        slots
            .flat_map(move |slot| keyspace.iter_slot(db, slot))
            .map(move |entry| (db, entry.resident().unwrap()))
    })
}

/// A snapshot of the keyspace.
pub fn snapshot(keyspace: &Keyspace, aux: &AuxFields) -> Vec<u8> {
    let mut writer = RdbWriter::for_keyspace(aux, keyspace);
    entries(keyspace).for_each(|(db, entry)| writer.write_entry(db, &entry));
    writer.finish();
    let mut finisher = Finisher::new(Format::default());
    let mut bytes = finisher.finish(writer.take(), false);
    bytes.extend(finisher.end());
    bytes
}

/// Panics unless counts, orderings and lookups are consistent with each other.
pub fn check(keyspace: &Keyspace) {
    for db in 0..keyspace.databases() {
        let all: Vec<_> = entries(keyspace).filter(|(of, _)| *of == db).map(|(_, entry)| entry).collect();
        assert_eq!(keyspace.len(db), all.len(), "number of keys");
        let expiring = all.iter().filter(|entry| entry.expire_at != 0).count();
        assert_eq!(keyspace.expiring_len(db), expiring, "number of keys that expire");
        let has_times = |entry: &&ResidentEntry<'_>| matches!(entry.value, ValueRef::Hash(hash) if hash.entries().any(|it| it.2 != 0));
        assert_eq!(
            keyspace.expiring_hashes(db),
            all.iter().filter(has_times).count(),
            "hashes whose fields expire"
        );
        for entry in all {
            let found =
                keyspace.peek_entry(At { db, now: 0 }, entry.key).expect("a key that is there is found");
            assert_eq!(Content::from(found.value.resident().unwrap()), Content::from(entry.value));
            check_value(entry.value);
        }
    }
    assert_eq!(keyspace.total() == 0, keyspace.used_memory() == 0, "no keys, no memory");
}

fn check_stream(stream: &value::Stream) {
    let all = || stream.entries(StreamId::MIN, StreamId::MAX).map(|entry| entry.id);
    let ids: Vec<_> = all().collect();
    let mut back: Vec<_> = stream.entries_back(StreamId::MIN, StreamId::MAX).map(|entry| entry.id).collect();
    back.reverse();
    assert!(ids.is_sorted_by(|a, b| a < b) && ids == back, "entries are in order from both ends");
    assert!(ids.iter().all(|id| stream.get(*id).is_some()), "entries are found");
    let marks = stream.marks();
    assert_eq!((marks.len, marks.first), (ids.len(), ids.first().copied().unwrap_or_default()));
    assert!(stream.top().is_none_or(|top| top <= marks.last));
    for (_, group) in stream.groups() {
        let own = group
            .consumers()
            .flat_map(|(name, consumer)| consumer.pending().iter().map(move |id| (*id, name.to_vec())));
        let own: BTreeMap<_, _> = own.collect();
        let all = group.pending().iter().map(|(id, one)| (*id, one.consumer.to_vec()));
        assert_eq!(own, all.collect(), "what is pending is with its consumer");
    }
}

/// Checks that a filter contains every added item, even after it grows.
fn check_bloom(mut bloom: Bloom) {
    const MOST: usize = 1 << 20;
    let added: Vec<_> = (0..8).map(|item| [item]).filter(|item| bloom.insert(item, MOST).is_ok()).collect();
    assert!(added.iter().all(|item| bloom.contains(item)));
    assert!(bloom.items() <= bloom.capacity());
}

fn check_value(value: ValueRef<'_>) {
    let len = match value {
        ValueRef::Str { .. } => return,
        ValueRef::Module(_) => return Bloom::of_ref(value).cloned().map_or((), check_bloom),
        ValueRef::Stream(stream) => return check_stream(stream),
        ValueRef::List(list) => {
            let items: Vec<_> = list.iter().map(|item| item.to_vec()).collect();
            assert!((0..list.len()).all(|i| list.get(i).is_some_and(|item| *item == *items[i])));
            let mut back: Vec<_> = list.iter_back().map(|item| item.to_vec()).collect();
            back.reverse();
            assert_eq!(items, back, "a list read from both ends");
            assert_eq!(items.len(), list.len());
            list.len()
        }
        ValueRef::Set(set) => {
            assert!(set.iter().all(|member| set.contains(&member)), "members are found");
            set.len()
        }
        ValueRef::Hash(hash) => {
            let found = |field: &[u8], value: &[u8]| hash.get(field).is_some_and(|got| *got == *value);
            assert!(hash.iter().all(|(field, value)| found(&field, &value)), "fields are found");
            hash.len()
        }
        ValueRef::ZSet(set) => {
            let pairs: Vec<_> = set.iter().map(|(score, member)| (score, member.to_vec())).collect();
            assert!(
                pairs.is_sorted_by(|a, b| ZSet::order((a.0, &a.1), (b.0, &b.1)).is_lt()),
                "members are in order"
            );
            for (rank, (score, member)) in pairs.iter().enumerate() {
                assert_eq!((set.rank(member), set.score(member)), (Some(rank), Some(*score)));
            }
            set.len()
        }
    };
    let distinct = match Content::from(value) {
        Content::Set(members) => members.len(),
        Content::Hash(fields) => fields.len(),
        Content::ZSet(members) => members.len(),
        _ => len,
    };
    assert_eq!(len, distinct, "members are counted, and none is there twice");
    assert!(len > 0, "no key holds an empty collection");
}
