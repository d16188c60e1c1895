//! Seeded backup simulation. The real recorder and retention logic run against shards that write, fail over,
//! migrate slots and lose data, while the archiver is killed at random.
//!
//! Every advertised recovery point must restore exactly the data that the cluster had at its mark, and no
//! write that a failover discarded (P).

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kv_protocol::backup::catalog::{Index, Manifest, Moment, Replay, expired, first_needed};
use kv_protocol::backup::recorder::{Begun, Recorder};
use kv_protocol::backup::stream::{Head, Mark, SnapshotStart, confirmed};
use kv_types::slot::{SlotSet, even_share};

const SHARDS: usize = 3;
const NODES: usize = 3;
/// Each key has slots of its own.
const KEYS: u8 = 6;
/// Size of an encoded write: a key and a unique value. The value 0 deletes the key.
const WRITE: usize = 3;
const RETENTION_MS: u64 = 150;

type Data = BTreeMap<u8, u16>;

fn apply(mut data: Data, stream: &[u8]) -> Data {
    for write in stream.chunks(WRITE) {
        match u16::from_le_bytes([write[1], write[2]]) {
            0 => data.remove(&write[0]),
            value => data.insert(write[0], value),
        };
    }
    data
}

fn slots(keys: impl Iterator<Item = u8>) -> SlotSet {
    keys.fold(SlotSet::default(), |all, key| all.union(&even_share(key.into(), KEYS.into())))
}

#[derive(Default)]
struct Shard {
    head: Head,
    stream: Vec<u8>,
    /// Each replica's offset.
    replicas: [usize; NODES - 1],
    keys: BTreeSet<u8>,
}

impl Shard {
    fn data(&self) -> Data {
        apply(Data::new(), &self.stream)
    }

    fn write(&mut self, key: u8, value: u16) {
        self.stream.extend([key].into_iter().chain(value.to_le_bytes()));
    }

    fn mark(&self) -> Mark {
        let (replid, offset) = (self.head.replid.clone(), self.stream.len() as u64);
        let slots = slots(self.keys.iter().copied());
        Mark { replid, offset, slots, keys: self.data().len() as u64, ..Mark::default() }
    }
}

/// A migration: the key, its source and target, and the number of steps completed.
struct Move(u8, usize, usize, u8);

#[derive(Default)]
struct Store {
    segments: BTreeMap<u64, (Index, Vec<Vec<u8>>)>,
    snapshots: BTreeMap<(u64, String), Data>,
    backups: Vec<Manifest>,
}

/// The archiver's in-memory state, which is lost when it is killed.
#[derive(Default)]
struct Process {
    recorder: Recorder,
    snapshots: BTreeMap<u16, (Begun, Data)>,
    sealed: Option<(Index, Vec<Vec<u8>>)>,
    /// The first segment of the backup in progress.
    backup: Option<u64>,
}

struct World {
    random: Rng,
    now: u64,
    shards: [Shard; SHARDS],
    moving: Option<Move>,
    process: Process,
    store: Store,
    /// The cluster's data at each recovery point, with each shard's replication ID and offset at that time.
    truth: BTreeMap<u64, (Data, Vec<(u16, Mark)>)>,
    /// The replication IDs whose tail was discarded by a failover, with the offset of the cut.
    discarded: BTreeMap<String, u64>,
    /// The segment of every recovery point ever stored, keyed by time.
    moments: BTreeMap<u64, u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        let shard = |index: usize| Shard {
            head: Head { replid: format!("first of {index}"), ..Head::default() },
            keys: (0..KEYS).filter(|key| usize::from(*key) % SHARDS == index).collect(),
            ..Shard::default()
        };
        Self {
            random: Rng::with_seed(seed),
            now: 0,
            shards: std::array::from_fn(shard),
            moving: None,
            process: Process::default(),
            store: Store::default(),
            truth: BTreeMap::new(),
            discarded: BTreeMap::new(),
            moments: BTreeMap::new(),
        }
    }

    fn step(&mut self, has_faults: bool) {
        self.now += 1;
        let shard = self.random.usize(..SHARDS);
        match self.random.u8(..if has_faults { 100 } else { 93 }) {
            0..20 => self.write(shard),
            20..38 => self.replicate(shard),
            38..58 => self.read(shard),
            58..68 => self.snapshot(shard),
            68..76 => self.mark(),
            76..86 => self.store_segment(),
            86..90 => self.move_key(),
            90..92 => self.retain(),
            92 => _ = self.process.backup.get_or_insert_with(|| self.process.recorder.renew_snapshots()),
            93..97 => self.fail_over(shard),
            97 => self.lose_data(shard),
            98 => self.shards[shard].head.start = self.shards[shard].stream.len() as u64,
            _ => self.kill(),
        }
    }

    fn write(&mut self, shard: usize) {
        let is_held = |key: &u8| self.moving.as_ref().is_some_and(|moving| moving.0 == *key);
        let keys: Vec<_> = self.shards[shard].keys.iter().copied().filter(|key| !is_held(key)).collect();
        let value = if self.random.u8(..8) == 0 { 0 } else { self.now as u16 };
        self.random.choice(keys).into_iter().for_each(|key| self.shards[shard].write(key, value));
    }

    fn replicate(&mut self, shard: usize) {
        let Shard { stream, replicas, .. } = &mut self.shards[shard];
        let replica = &mut replicas[self.random.usize(..NODES - 1)];
        *replica = stream.len().min(*replica + WRITE * self.random.usize(1..8));
    }

    /// Promotes the replica with the newest data.
    fn fail_over(&mut self, shard: usize) {
        let kept = self.shards[shard].replicas.into_iter().max().unwrap_or(0);
        self.discarded.insert(self.shards[shard].head.replid.clone(), kept as u64);
        self.go_on_from(shard, kept);
    }

    /// Restarts the shard from old files. Data that it had confirmed must remain restorable.
    fn lose_data(&mut self, shard: usize) {
        let kept = WRITE * self.random.usize(..=self.shards[shard].stream.len() / WRITE);
        self.go_on_from(shard, kept);
    }

    fn go_on_from(&mut self, shard: usize, kept: usize) {
        let Shard { head, stream, replicas, .. } = &mut self.shards[shard];
        stream.truncate(kept);
        *replicas = replicas.map(|offset| offset.min(kept));
        head.previous = Some((std::mem::replace(&mut head.replid, self.now.to_string()), kept as u64));
        head.start = head.start.min(kept as u64);
    }

    fn move_key(&mut self) {
        let Some(Move(key, from, to, steps)) = self.moving.take() else {
            let (key, to) = (self.random.u8(..KEYS), self.random.usize(..SHARDS));
            let from = self.shards.iter().position(|shard| shard.keys.contains(&key)).expect("an owner");
            self.moving = (from != to).then_some(Move(key, from, to, 0));
            return;
        };
        let value = self.shards[from].data().get(&key).copied().unwrap_or(0);
        match steps {
            0 => self.shards[to].write(key, value),
            1 => _ = self.shards[from].keys.remove(&key),
            2 => _ = self.shards[to].keys.insert(key),
            _ => return self.shards[from].write(key, 0),
        }
        self.moving = Some(Move(key, from, to, steps + 1));
    }

    fn read(&mut self, index: usize) {
        let Shard { head, stream, replicas, .. } = &self.shards[index];
        let (end, recorder) = (stream.len() as u64, &mut self.process.recorder);
        let confirmed = confirmed(NODES, end, replicas.map(|offset| offset as u64).to_vec(), 0);
        let head = Head { end, confirmed, ..head.clone() };
        let (replid, offset, _) = recorder.position(index as u16).unwrap_or_default();
        // A reply may end in the middle of a write.
        let until =
            if head.continues(replid, offset) { confirmed.min(offset + self.random.u64(1..40)) } else { 0 };
        recorder.read(index as u16, head, stream.get(offset as usize..until as usize).unwrap_or_default());
    }

    /// Marks all shards. Client writes are paused in the meantime, but slot migration continues.
    fn mark(&mut self) {
        let mut marks = Vec::new();
        for index in 0..SHARDS {
            marks.push((index as u16, self.shards[index].mark()));
            while self.moving.as_ref().is_some_and(|moving| (1..3).contains(&moving.3)) && self.random.bool()
            {
                self.move_key();
            }
        }
        let holder =
            |key: u8| marks.iter().position(|(_, mark)| mark.slots.is_superset(&slots([key].into_iter())));
        let value = |key: u8| Some((key, *self.shards[holder(key)?].data().get(&key)?));
        let data = (0..KEYS).filter_map(value).collect();
        self.process.recorder.mark(self.now, &marks);
        self.truth.insert(self.now, (data, marks));
    }

    /// Starts a snapshot on a random node, or finishes the running one.
    fn snapshot(&mut self, index: usize) {
        let (Process { recorder, snapshots, .. }, shard) = (&mut self.process, index as u16);
        if let Some((begun, data)) = snapshots.remove(&shard) {
            self.store.snapshots.insert((begun.snapshot.segment, begun.snapshot.id.clone()), data);
            recorder.end_snapshot(begun);
        } else if recorder.needs_snapshot(shard) {
            let Shard { head, stream, replicas, .. } = &self.shards[index];
            let length = replicas.get(self.random.usize(..NODES)).copied().unwrap_or(stream.len());
            let (id, replid) = (self.now.to_string(), head.replid.clone());
            let start = SnapshotStart { id, replid, offset: length as u64, ..SnapshotStart::default() };
            let data = apply(Data::new(), &stream[..length]);
            snapshots.extend(recorder.begin_snapshot(shard, start).map(|begun| (shard, (begun, data))));
        }
    }

    /// Uploads the sealed segment, or seals a segment if none is waiting.
    fn store_segment(&mut self) {
        let Process { recorder, sealed, backup, .. } = &mut self.process;
        let Some((index, chunks)) = sealed.take() else { return *sealed = Some(recorder.seal()) };
        recorder.stored(&index);
        let is_backup = |moment: &&Moment| backup.is_some_and(|first| moment.first_segment() >= first);
        if let Some(moment) = index.moments.iter().find(is_backup) {
            self.store.backups.push(Manifest::new(String::new(), moment, index.number));
            *backup = None;
        }
        self.moments.extend(index.moments.iter().map(|moment| (moment.time_ms, index.number)));
        let moments = index.moments.clone();
        let number = index.number;
        assert!(self.store.segments.insert(number, (index, chunks)).is_none(), "a segment is written twice");
        let first = self.store.backups.first().map_or(0, |backup| backup.time_ms);
        moments
            .iter()
            .filter(|moment| moment.time_ms >= first)
            .for_each(|moment| self.check(moment.time_ms, number));
    }

    fn kill(&mut self) {
        let last = self.store.segments.last_key_value().map(|(_, (index, _))| index.clone());
        self.process =
            Process { recorder: last.map(Recorder::after).unwrap_or_default(), ..Process::default() };
    }

    fn retain(&mut self) {
        let Store { segments, snapshots, backups } = &mut self.store;
        let cutoff = self.now.saturating_sub(RETENTION_MS);
        let promised = backups.first().map_or(u64::MAX, |first| first.time_ms.max(cutoff));
        let count = expired(backups, self.now, RETENTION_MS, true);
        backups.drain(..count);
        let first = first_needed(backups);
        segments.retain(|number, _| *number >= first);
        snapshots.retain(|(number, _), _| *number >= first);
        if count > 0 {
            self.moments.range(promised..).for_each(|(time, segment)| self.check(*time, *segment));
        }
    }

    /// Restores a recovery point using only the store, and verifies the result.
    fn check(&self, time_ms: u64, last: u64) {
        let segment = |number| self.store.segments.get(&number).expect("a promised segment is gone");
        let moment =
            segment(last).0.moments.iter().find(|moment| moment.time_ms == time_ms).expect("the moment");
        let (truth, marks) = &self.truth[&time_ms];
        let mut restored = Data::new();
        for cut in &moment.cuts {
            let (mut replay, mut stream) = (Replay::new(cut), Vec::new());
            for (index, chunks) in (moment.first_segment()..=last).map(segment) {
                for (chunk, bytes) in index.chunks.iter().zip(chunks) {
                    let range = replay.take(index.number, chunk).unwrap_or_default();
                    stream.extend(&bytes[range.start as usize..range.end as usize]);
                }
            }
            assert!(replay.missing().is_empty(), "the stream of a moment is not in the store");
            let snapshot = self.store.snapshots.get(&(cut.snapshot.segment, cut.snapshot.id.clone()));
            let data = apply(snapshot.expect("a promised snapshot is gone").clone(), &stream);
            for (key, value) in
                data.into_iter().filter(|(key, _)| cut.slots.is_superset(&slots([*key].into_iter())))
            {
                assert!(restored.insert(key, value).is_none(), "a key is restored twice");
            }
            let Mark { replid, offset, .. } = &marks[usize::from(cut.shard)].1;
            assert!(
                self.discarded.get(replid).is_none_or(|kept| offset <= kept),
                "a moment has discarded writes"
            );
        }
        assert_eq!(restored, *truth, "a restore is not the state at its mark");
    }
}

/// Runs the simulation with this seed.
pub fn run(seed: u64) {
    let mut world = World::new(seed);
    (0..500).for_each(|_| world.step(true));
    let before = world.store.backups.last().cloned();
    while world.store.backups.last() == before.as_ref() {
        assert!(world.now < 20_000, "no backup ends after the faults");
        world.step(false);
    }
    let first = world.store.backups[0].time_ms;
    world.moments.range(first..).for_each(|(time, segment)| world.check(*time, *segment));
}
