//! Imports RDB files from a directory, and reads the shards' files back.

use std::collections::BTreeMap;

use kv_archive::{KeyCounts, StoreSettings};
use kv_data::keyspace::{ResidentEntry, Tracking};
use kv_data::rdb::{AuxFields, Dialect, Finisher, Format, RdbWriter, read_keys};
use kv_data::value::{Hash, Value, ValueRef};
use kv_types::slot::{even_share, key_slot};
use tempfile::TempDir;

use super::duplicates::KeyNames;
use super::*;
use crate::budget::Budget;

const BUDGET: Budget = Budget { limit: None };
const FUTURE_MS: u64 = 4_000_000_000_000;

struct Fixture {
    dir: TempDir,
    store: Arc<Store>,
    settings: RestoreSettings,
}

impl Fixture {
    /// Stores the files as `0.rdb`, `1.rdb` and so on.
    fn new(files: &[Vec<u8>]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file://{}", dir.path().display());
        let store = Store::open(&StoreSettings { url, ..StoreSettings::default() }).unwrap();
        let rdb_files = (0..files.len()).map(|index| format!("{index}.rdb")).collect();
        let fixture = Self { dir, store, settings: RestoreSettings { rdb_files, ..Default::default() } };
        fixture.settings.rdb_files.iter().zip(files).for_each(|(name, file)| fixture.put(name, file));
        fixture
    }

    fn put(&self, name: &str, file: &[u8]) {
        std::fs::write(self.dir.path().join(name), file).unwrap();
    }

    async fn import(&self) -> Result<(Written, Vec<Vec<u8>>)> {
        let origin = Import::find(&self.store, &self.settings).await?;
        into_shards(&Import::at(&self.store, &self.settings, &origin).await?).await
    }
}

/// Returns the files of two shards.
async fn into_shards(import: &Import) -> Result<(Written, Vec<Vec<u8>>)> {
    let dir = tempfile::tempdir().unwrap();
    let shares =
        Vec::from_iter((0..2).map(|shard| (dir.path().join(shard.to_string()), even_share(shard, 2))));
    let layout = Layout { shares: shares.clone(), ..Layout::default() };
    let written = import.write(layout, &Scratch::new(dir.path(), BUDGET), |_| {}).await?;
    Ok((written, shares.iter().map(|(path, _)| std::fs::read(path).unwrap()).collect()))
}

#[track_caller]
fn assert_fails<T>(outcome: Result<T>, reason: &str, parts: &[&str]) {
    let problem = outcome.err().expect("the import succeeded").problem();
    assert!(
        problem.reason == reason && parts.iter().all(|part| problem.message.contains(part)),
        "{problem:?}"
    );
}

fn rdb(dialect: Dialect, fill: impl FnOnce(&mut RdbWriter)) -> Vec<u8> {
    let mut writer = RdbWriter::new(&AuxFields::default(), Tracking::default()).in_dialect(dialect, true);
    fill(&mut writer);
    writer.finish();
    let mut finisher = Finisher::new(Format::default());
    [finisher.finish(writer.take(), false), finisher.end().to_vec()].concat()
}

fn string(writer: &mut RdbWriter, db: usize, key: &str, expire_at: u64) {
    let value = ValueRef::Str { bytes: b"value", edited: false };
    writer.write_entry(db, &ResidentEntry::new(key.as_bytes(), value, expire_at, None));
}

fn with_key(key: &str) -> Vec<u8> {
    rdb(Dialect::Redis, |writer| string(writer, 0, key, 0))
}

/// Writes a module value, or auxiliary data if there is no key.
fn module_data(writer: &mut RdbWriter, type_name: &str, key: Option<&str>) {
    const ALPHABET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = type_name.chars().fold(0, |id, letter| id << 6 | ALPHABET.find(letter).unwrap() as u64) << 10;
    let head = key.map_or(vec![247], |key| [&[7, key.len() as u8], key.as_bytes()].concat());
    writer.text(&[&head[..], &[0x81], &id.to_be_bytes(), &[2, 2, 2, 1, 5, 1, b'x', 0]].concat());
}

/// The value and expiry time of each hash field, by key and field.
type Fields = BTreeMap<(Vec<u8>, Vec<u8>), (Vec<u8>, u64)>;

fn fields_in(files: &[Vec<u8>]) -> Fields {
    let mut fields = Fields::new();
    for file in files {
        let read = read_keys(file.as_slice(), |item| {
            let ValueRef::Hash(hash) = item.entry().value else { panic!("not a hash") };
            for (field, value, time) in hash.entries() {
                fields.insert((item.key.to_vec(), field.to_vec()), (value.to_vec(), time));
            }
            Ok(())
        });
        read.unwrap();
    }
    fields
}

#[tokio::test(start_paused = true)]
async fn field_ttls_of_both_dialects_arrive_and_compressed_values_count_in_full() {
    let files = [Dialect::Redis, Dialect::Valkey].map(|dialect| {
        rdb(dialect, |writer| {
            for count in [3, 5000] {
                let mut hash = Hash::default();
                for field in 0..count {
                    hash.set_expiring(
                        field.to_string().as_bytes(),
                        &[b'v'; 1000],
                        field % 2 * (FUTURE_MS + field),
                    );
                }
                let (key, value) = (format!("{dialect:?}:{count}"), Value::from(hash));
                writer.write_entry(0, &ResidentEntry::new(key.as_bytes(), (&value).into(), 0, None));
            }
        })
    });
    let (written, shards) = Fixture::new(&files).import().await.unwrap();
    assert!(fields_in(&shards) == fields_in(&files));
    assert!(fields_in(&shards[..1]).keys().all(|(key, _)| even_share(0, 2).contains(key_slot(key))));
    let memory: u64 = written.shares.iter().map(|share| share.footprint.total).sum();
    assert!(files[0].len() < 500_000 && (10_000_000..11_000_000).contains(&memory), "{memory}");
}

#[tokio::test(start_paused = true)]
async fn all_obstacles_are_reported_together_until_they_are_excluded() {
    let file = |index: usize| {
        rdb(Dialect::Redis, |writer| {
            let libraries = ["#!lua name=same\n".to_owned(), format!("#!lua name=cart\n{index}")];
            writer.write_libraries(&libraries.map(|text| text.as_bytes().into()));
            string(writer, index, "in different databases", 0);
            string(writer, 0, "expired in one file", index as u64);
            string(writer, 2, "lock:\n", 0);
            module_data(writer, "TSDB-TYPE", Some(&format!("ts:{index}")));
            module_data(writer, ["scdtype00", "Vk-Search"][index], None);
        })
    };
    let mut fixture = Fixture::new(&[file(0), file(1)]);
    let expected = [
        r#"timeseries (2 keys, such as "ts:0")"#,
        "add [search, timeseries] to",
        r#"(1 in total): "lock:\n" of database 2 is in 0.rdb and 1.rdb;"#,
        r#"library: "cart";"#,
    ];
    assert_fails(fixture.import().await, "RdbFilesRejected", &expected);

    let list = |text: &str| text.split(' ').map(str::to_owned).collect();
    for (keys, modules) in [("lock:*", "search timeseries"), ("lock:* ts:*", "search")] {
        fixture.settings.exclude =
            Some(Exclude { keys: list(keys), modules: list(modules), functions: list("cart") });
        let (written, shards) = fixture.import().await.unwrap();
        assert_eq!(written.counts(), KeyCounts { restored: 3, filtered: 4, expired: 1 });
        assert!(
            shards.iter().all(|file| read_keys(file.as_slice(), |_| Ok(())).unwrap().functions.len() == 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn module_metadata_of_a_key_is_not_dropped_silently() {
    let file = rdb(Dialect::Redis, |writer| {
        writer.text(&[243, 1, 1, 2, 3, 4, 2, 7, 0]);
        string(writer, 0, "key", 0);
    });
    assert_fails(Fixture::new(&[file]).import().await, "RdbFilesRejected", &["add [key-metadata] to"]);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_value_in_a_complete_file_can_be_excluded() {
    let file = rdb(Dialect::Redis, |writer| {
        string(writer, 0, "key", 0);
        // A hash whose listpack is too short.
        writer.text(b"\x10\x03bad\x01x");
    });
    let mut fixture = Fixture::new(&[file]);
    assert_fails(
        fixture.import().await,
        "RdbFilesRejected",
        &["\"bad\" in 0.rdb", "spec.restore.exclude.keys"],
    );
    fixture.settings.exclude = Some(Exclude { keys: vec!["bad".to_owned()], ..Exclude::default() });
    assert_eq!(fixture.import().await.unwrap().0.keys(), 1);
}

#[tokio::test(start_paused = true)]
async fn missing_and_invalid_files_are_named() {
    let (mut fixture, file, name) = (Fixture::new(&[with_key("a")]), with_key("b"), "é [1] 5%.rdb");
    fixture.settings.rdb_files.push(name.to_owned());
    assert_fails(fixture.import().await, "ObjectMissing", &[name]);
    let mut flipped = file.clone();
    flipped[file.len() - 11] ^= 1;
    for (content, why) in [
        (Vec::new(), "truncated"),
        (file[..file.len() - 1].to_vec(), "truncated"),
        (flipped, "CRC error"),
        (b"*1\r\n$4\r\nPING\r\n".to_vec(), "not an RDB file"),
        ([&file[..], b"*1\r\n$4\r\nPING\r\n"].concat(), "more data follows"),
    ] {
        fixture.put(name, &content);
        assert_fails(fixture.import().await, "ObjectDamaged", &[name, why]);
    }
    fixture.put(name, &[&file[..], &[b'f'; 40]].concat());
    assert_eq!(fixture.import().await.unwrap().0.keys(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_file_is_not_read_by_a_later_pass_or_process() {
    let fixture = Fixture::new(&[with_key("a"), with_key("b")]);
    let Fixture { store, settings, dir } = &fixture;
    let origin = Import::find(store, settings).await.unwrap();
    let import = Import::at(store, settings, &origin).await.unwrap();
    for content in [with_key("c"), Vec::new()] {
        fixture.put("new", &content);
        std::fs::rename(dir.path().join("new"), dir.path().join("1.rdb")).unwrap();
        assert_fails(into_shards(&import).await, "RdbFileChanged", &["1.rdb"]);
        assert_fails(Import::at(store, settings, &origin).await, "RdbFileChanged", &[]);
    }
}

#[test]
fn duplicates_are_found_among_more_names_than_fit_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut names = KeyNames::new(&Scratch::new(dir.path(), BUDGET)).unwrap();
    for (file, keys) in [(0, 1000..4000), (1, 4000..5000), (2, 3900..4100)] {
        keys.for_each(|key| names.add(file, 0, key.to_string().as_bytes()).unwrap());
    }
    let found = names.duplicates(16_000).unwrap();
    assert_eq!((found.count, found.examples.len()), (200, 5));
    assert_eq!((found.examples[4].key.as_slice(), found.examples[4].files), (&b"3904"[..], (0, 2)));
}
