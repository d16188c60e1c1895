//! Restores from generated archives whose objects are deleted or corrupted. The generator knows which objects each
//! recovery point needs, so it can tell whether a refusal is justified.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kv_archive::StoreSettings;
use kv_data::command::{Args, row};
use kv_data::rdb::{self, SnapshotValue};
use kv_protocol::backup::catalog::{Manifest, Moment};
use kv_protocol::backup::recorder::Recorder;
use kv_protocol::backup::stream::{Head, Mark, SnapshotStart};
use kv_types::key_groups::KeyGroups;
use kv_types::slot::{SlotSet, even_share};
use tempfile::TempDir;

use super::choose::find;
use super::commands::Write;
use super::dataset::Dataset;
use super::files::{Files, Layout};
use super::find::{Target, inspected_contents};
use super::scratch::Scratch;
use crate::archive::Archive;
use crate::archive::inspect::Inspector;
use crate::budget::Budget;
use crate::error::Result;
use crate::record::compaction::Packer;
use crate::store::Store;

const BUDGET: Budget = Budget { limit: None };
const START_MS: u64 = 1_800_000_000_000;
const PARTS: u32 = 2;

/// Counters, which reveal both a missing and a repeated write.
type Data = BTreeMap<String, u64>;

#[derive(Default)]
struct Shard {
    data: Data,
    offset: u64,
    /// The segments that have writes of this shard.
    written: Vec<u64>,
    /// The segment and directory of each snapshot.
    snapshots: Vec<(u64, String)>,
}

/// An archive of two shards, in which segment N has one recovery point at N seconds.
struct Generated {
    dir: TempDir,
    archive: Archive,
    shards: [Shard; 2],
    states: Vec<Data>,
}

fn time_of(segment: u64) -> u64 {
    START_MS + 1000 * segment
}

fn segment_path(number: u64) -> String {
    format!("stream/{:09}/{number:012}", number / 1000)
}

fn snapshot_of(data: &Data, dir: &Path) -> Vec<u8> {
    let (path, scratch) = (dir.join("snapshot.rdb"), Scratch::new(dir, BUDGET));
    let mut dataset = Dataset::new(1, &KeyGroups::default(), 1, &scratch);
    for (key, count) in data {
        let count = count.to_string();
        let words = ["set", key, &count].map(str::as_bytes);
        dataset.apply(Write { db: 0, row: row::find(b"set").unwrap(), args: Args::new(&words) }, "").unwrap();
    }
    let layout = Layout { shares: vec![(path.clone(), SlotSet::all())], ..Layout::default() };
    let mut files = Files::create(layout, &Moment::default()).unwrap();
    dataset.each_entry(|db, entry| files.add(db, entry)).unwrap();
    files.finish().unwrap();
    let bytes = fs::read(&path).unwrap();
    fs::remove_file(path).unwrap();
    bytes
}

impl Generated {
    /// Takes a backup every `interval` segments. Each shard is written to during half of the seconds.
    async fn new(segments: u64, interval: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file://{}/store", dir.path().display());
        let store = Store::open(&StoreSettings { url, ..StoreSettings::default() }).unwrap();
        let archive = Archive { store, cluster: "shop/one".to_owned() };
        let mut all = Self { dir, archive, shards: Default::default(), states: Vec::new() };
        let (mut recorder, mut random) = (Recorder::default(), fastrand::Rng::with_seed(1));
        for number in 0..segments {
            let mut marks = Vec::new();
            for index in 0..2 {
                marks.push((index, all.advance(&mut recorder, index, number, interval, &mut random).await));
            }
            assert!(recorder.mark(time_of(number), &marks));
            let (index, chunks) = recorder.seal();
            let sealed = all.archive.seal_segment(&index, chunks).await.unwrap();
            all.archive.put_segment(number, sealed).await.unwrap();
            if number.is_multiple_of(interval) {
                let manifest = Manifest::new(format!("backup-{number}"), &index.moments[0], number);
                all.archive.put_manifest(&manifest).await.unwrap();
            }
            all.states.push(all.shards.iter().flat_map(|shard| shard.data.clone()).collect());
        }
        all
    }

    /// Records one second of a shard.
    async fn advance(
        &mut self,
        recorder: &mut Recorder,
        index: u16,
        number: u64,
        interval: u64,
        random: &mut fastrand::Rng,
    ) -> Mark {
        let (shard, replid) = (&mut self.shards[usize::from(index)], format!("history-{index}"));
        let head = |end| Head { replid: replid.clone(), end, confirmed: end, ..Head::default() };
        let slots = even_share(index, 2);
        recorder.read(index, head(shard.offset), &[]);
        if number.is_multiple_of(interval) {
            let id = format!("{index}x{number}");
            let start = SnapshotStart {
                id,
                replid: replid.clone(),
                offset: shard.offset,
                databases: 1,
                ..Default::default()
            };
            let mut begun = recorder.begin_snapshot(index, start).unwrap();
            let bytes = snapshot_of(&shard.data, self.dir.path());
            for (part, piece) in (0..).zip(bytes.chunks(bytes.len().div_ceil(PARTS as usize))) {
                self.archive.put_part(&begun.snapshot, part, piece.to_vec()).await.unwrap();
            }
            (begun.snapshot.parts, begun.snapshot.bytes) = (PARTS, bytes.len() as u64);
            shard.snapshots.push((number, format!("snapshots/{number:012}-{}", begun.snapshot.id)));
            recorder.end_snapshot(begun);
        }
        let mut stream = String::new();
        if random.bool() {
            let keys = std::iter::repeat_with(|| format!("key:{}", random.u8(..16)));
            let key = keys
                .into_iter()
                .find(|key| slots.contains(KeyGroups::default().slot(key.as_bytes())))
                .unwrap();
            stream = format!("*2\r\n$4\r\nINCR\r\n${}\r\n{key}\r\n", key.len());
            *shard.data.entry(key).or_default() += 1;
            shard.written.push(number);
        }
        shard.offset += stream.len() as u64;
        recorder.read(index, head(shard.offset), stream.as_bytes());
        Mark { replid, offset: shard.offset, slots, keys: shard.data.len() as u64, ..Mark::default() }
    }

    fn path(&self, object: &str) -> PathBuf {
        self.dir.path().join("store/shop/one").join(object)
    }

    fn last(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    async fn compact(&self) {
        let mut packer = Packer::resume(&self.archive, 0, BUDGET).await.unwrap();
        packer.advance(&self.archive, self.last(), |_, error| panic!("{error}")).await.unwrap();
    }

    /// Returns the segment of the restored recovery point, after checking its data.
    async fn restore(&self, target: &Target) -> Result<u64> {
        let (found, dir) = (find(&self.archive.store, "shop", target).await?, tempfile::tempdir().unwrap());
        let layout = Layout { shares: vec![(dir.path().join("rdb"), SlotSet::all())], ..Layout::default() };
        super::write(&found, layout, &Scratch::new(dir.path(), BUDGET), |_| {}).await?;
        let mut data = Data::new();
        rdb::read_keys(fs::read(dir.path().join("rdb")).unwrap().as_slice(), |item| {
            let SnapshotValue::Text(text) = item.content else { panic!("not a string") };
            data.insert(
                item.key.escape_ascii().to_string(),
                text.escape_ascii().to_string().parse().unwrap(),
            );
            Ok(())
        })
        .unwrap();
        let segment = (found.moment.time_ms - START_MS) / 1000;
        assert_eq!(data, self.states[segment as usize], "{target:?}");
        Ok(segment)
    }

    /// Whether the recovery point in `segment` and all data that leads to it are still there.
    fn is_intact(&self, segment: u64, lost: &BTreeSet<String>) -> bool {
        let has = |number: u64| !lost.contains(&segment_path(number));
        let is_complete = |shard: &Shard| {
            shard.snapshots.iter().any(|(began, folder)| {
                *began <= segment
                    && !lost.iter().any(|object| object.starts_with(folder))
                    && shard
                        .written
                        .iter()
                        .filter(|number| (*began..=segment).contains(number))
                        .all(|n| has(*n))
            })
        };
        has(segment) && self.shards.iter().all(is_complete)
    }
}

/// The times in the advice at the end of a refusal.
fn named_times(refusal: &str) -> Vec<u64> {
    let advice = refusal.split_once("nearest intact").map_or("", |(_, advice)| advice);
    let times = advice.split(' ').filter_map(|word| word.parse::<jiff::Timestamp>().ok());
    times.map(|time| time.as_millisecond().unsigned_abs()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_listed_window_leaves_out_what_is_missing_or_modified() {
    let generated = Generated::new(24, 8).await;
    let listed = async || {
        let (backups, _) = generated.archive.manifests().await.unwrap();
        let (contents, _) = inspected_contents(&generated.archive, backups).await.unwrap();
        let seconds = |(from, until): (u64, u64)| ((from - START_MS) / 1000, (until - START_MS) / 1000);
        (
            contents.backups.len(),
            contents.span.map(seconds),
            Vec::from_iter(contents.gaps.into_iter().map(seconds)),
        )
    };
    assert_eq!(listed().await, (3, Some((0, 23)), vec![]));
    fs::remove_file(generated.path(&segment_path(4))).unwrap();
    assert_eq!(listed().await, (3, Some((0, 23)), vec![(3, 8)]));
    let part = generated.path("snapshots/000000000016-1x16/000001");
    fs::write(&part, b"modified").unwrap();
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
    fs::File::options().write(true).open(part).unwrap().set_modified(later).unwrap();
    assert_eq!(listed().await, (2, Some((0, 15)), vec![(3, 8)]));
    fs::remove_dir_all(generated.path("snapshots")).unwrap();
    assert_eq!(listed().await, (0, None, vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_modified_snapshot_that_is_newer_than_all_backups_is_detected() {
    let generated = Generated::new(12, 8).await;
    let (backups, _) = generated.archive.manifests().await.unwrap();
    let latest = generated.archive.index(generated.last()).await.unwrap().latest;
    let mut inspector = Inspector::default();
    let mut problem =
        async || inspector.inspect(&generated.archive, &backups[..1], latest).await.unwrap().problem;
    assert_eq!(problem().await, None);
    let part = generated.path("snapshots/000000000008-1x8/000001");
    fs::write(&part, b"modified").unwrap();
    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
    fs::File::options().write(true).open(part).unwrap().set_modified(later).unwrap();
    for _ in 0..2 {
        assert_eq!(problem().await.unwrap().reason, "ObjectDamaged");
    }
}

/// Returns the number of objects that a restore of the whole log reads after compaction.
async fn compacted_log_is_restored_from_either_copy(segments: u64) -> usize {
    let generated = Generated::new(segments, segments).await;
    generated.compact().await;
    let objects = generated.archive.log_objects(0..=generated.last()).await.unwrap();
    assert_eq!(generated.restore(&Target::Latest).await.unwrap(), generated.last());
    let (pack, folder) = (generated.path(&objects[0].listed.name), generated.path("stream/000000000"));
    let bytes = fs::read(&pack).unwrap();
    fs::write(&pack, b"damaged").unwrap();
    assert_eq!(generated.restore(&Target::Latest).await.unwrap(), generated.last());
    fs::write(&pack, bytes).unwrap();
    fs::remove_dir_all(folder).unwrap();
    assert_eq!(generated.restore(&Target::Time(time_of(500))).await.unwrap(), 500);
    objects.len()
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pack_and_its_segments_replace_each_other() {
        assert_eq!(compacted_log_is_restored_from_either_copy(1020).await, 1 + 20);
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn random_damage_never_gives_wrong_data_and_never_blocks_intact_data() {
        let generated = Generated::new(24, 8).await;
        let objects = generated.archive.store.list_all("shop/one", None).await.unwrap();
        let mut refusals = 0;
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let count = random.usize(1..=3);
            let lost: BTreeSet<_> = random
                .choose_multiple(objects.iter().map(|one| one.name.clone()), count)
                .into_iter()
                .collect();
            let originals: Vec<_> = lost
                .iter()
                .map(|name| generated.path(name))
                .map(|path| (fs::read(&path).unwrap(), path))
                .collect();
            for (bytes, path) in &originals {
                let (at, mut changed) = (random.usize(..bytes.len()), bytes.clone());
                changed[at] ^= 0x80;
                match random.u8(..3) {
                    0 => fs::remove_file(path).unwrap(),
                    1 => fs::write(path, &bytes[..at]).unwrap(),
                    _ => fs::write(path, changed).unwrap(),
                }
            }
            let (wanted, target) = match random.u64(..generated.last() + 8) {
                number if number < generated.last() => {
                    (number, Target::Time(time_of(number) + random.u64(..1000)))
                }
                // Nothing shows that deleted segments at the end of the log ever existed.
                _ => (generated.archive.last_segment().await.unwrap().unwrap(), Target::Latest),
            };
            let context = format!("seed {seed}: {target:?} without {lost:?}");
            match generated.restore(&target).await {
                Ok(segment) => assert_eq!(segment, wanted, "{context}"),
                Err(error) => {
                    refusals += 1;
                    assert!(!generated.is_intact(wanted, &lost), "{context}: {error}");
                    let nearest = (0..wanted).rev().find(|segment| generated.is_intact(*segment, &lost));
                    let named = named_times(&error.to_string());
                    assert!(nearest.is_none() || !named.is_empty(), "{context}: {error}");
                    for time_ms in named {
                        let restored = generated.restore(&Target::Time(time_ms)).await;
                        assert_eq!(restored.map(time_of).ok(), Some(time_ms), "{context}: {error}");
                    }
                }
            }
            originals.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
        }
        assert!((20..150).contains(&refusals), "{refusals} of 200 restores were refused");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_day_of_log_takes_a_few_hundred_requests_at_scale() {
        assert_eq!(compacted_log_is_restored_from_either_copy(86_400).await, 86 + 400);
    }
}
