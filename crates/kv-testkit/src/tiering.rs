//! Helpers for tiered storage tests with datasets larger than memory.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::LazyLock;

use redis::{Connection, RedisResult};

use crate::{Process, until};

/// The `maxmemory` of [`TIERED`], in bytes.
pub const MAXMEMORY: u64 = 2 << 20;

/// Spills values to disk when memory is full.
pub const TIERED: [&str; 6] = ["--kv-tiering", "yes", "--maxmemory", "2mb", "--enable-debug-command", "yes"];

/// Spills each command's values to disk right after it runs.
pub const ALL_COLD: [&str; 6] = ["--kv-tiering", "yes", "--kv-tiering-all-cold", "yes", "--maxmemory", "4gb"];

/// Combined with [`ALL_COLD`], disables the compact encodings so that even the smallest collections are
/// chunked.
pub const IN_PARTS: [&str; 10] = [
    "--hash-max-listpack-entries",
    "0",
    "--set-max-intset-entries",
    "0",
    "--set-max-listpack-entries",
    "0",
    "--zset-max-listpack-entries",
    "0",
    "--list-max-listpack-size",
    "1",
];

/// The length of each [`value`].
pub const VALUE_LEN: usize = 4000;

/// Number of values that add up to three times [`MAXMEMORY`].
pub const KEYS: usize = 1600;

/// Number of commands per pipeline.
const BATCH: usize = 20;

/// Whether `KV_TEST_ALL_COLD` is set, which starts every node with [`ALL_COLD`].
pub fn is_all_cold() -> bool {
    std::env::var_os("KV_TEST_ALL_COLD").is_some()
}

pub fn key(n: usize) -> String {
    format!("key:{n}")
}

/// An incompressible value that is unique to the key and version.
pub fn value(n: usize, version: usize) -> String {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let mut random = fastrand::Rng::with_seed(1);
        (0..2 * VALUE_LEN).map(|_| random.alphanumeric()).collect()
    });
    let name = format!("<{n}.{version}>");
    let from = (n * 31 + version * 7) % VALUE_LEN;
    name.clone() + &TEXT[from..from + VALUE_LEN - name.len()]
}

/// Sets keys, stopping at the first batch that fails.
pub fn try_write(connection: &mut Connection, keys: Range<usize>, version: usize) -> RedisResult<()> {
    keys.collect::<Vec<_>>().chunks(BATCH).try_for_each(|batch| {
        let mut pipe = redis::pipe();
        batch.iter().for_each(|&n| _ = pipe.set(key(n), value(n, version)).ignore());
        pipe.exec(connection)
    })
}

pub fn write(node: &Process, keys: Range<usize>, version: usize) {
    try_write(&mut node.connect(), keys, version).unwrap();
}

/// Asserts that the keys hold the values stored by [`write`].
pub fn check(node: &Process, keys: impl IntoIterator<Item = usize>, version: usize) {
    let mut connection = node.connect();
    for batch in keys.into_iter().collect::<Vec<_>>().chunks(BATCH) {
        let mut pipe = redis::pipe();
        batch.iter().for_each(|&n| _ = pipe.get(key(n)));
        let found: Vec<Option<String>> = pipe.query(&mut connection).unwrap();
        for (&n, found) in batch.iter().zip(found) {
            let found = found.unwrap_or_else(|| panic!("{} is missing", key(n)));
            assert!(found == value(n, version), "{} is {found:.20}, not of version {version}", key(n));
        }
    }
}

pub fn delete(node: &Process, keys: impl IntoIterator<Item = usize>) {
    let keys: Vec<_> = keys.into_iter().map(key).collect();
    let deleted: usize = redis::cmd("DEL").arg(&keys).query(&mut node.connect()).unwrap();
    assert_eq!(deleted, keys.len());
}

/// A numeric `INFO` field.
pub fn number(node: &Process, field: &str) -> u64 {
    node.info(field).parse().unwrap_or_else(|_| panic!("INFO has no number {field}"))
}

pub fn configure(node: &Process, directive: &str, value: &str) {
    let () = node.run(&["CONFIG", "SET", directive, value]).unwrap();
}

pub fn digest(node: &Process) -> String {
    node.run(&["DEBUG", "DIGEST"]).unwrap()
}

/// The number of keys whose values are on disk, whole or chunked.
pub fn on_disk(node: &Process) -> u64 {
    number(node, "tiering_cold_keys") + number(node, "tiering_keys_in_parts")
}

/// Waits until no key of database 0 has its value in memory.
pub fn until_all_cold(node: &Process) {
    until("all values are on disk", || on_disk(node) == node.run::<u64>(&["DBSIZE"]).unwrap());
}

pub fn until_within_maxmemory(node: &Process) {
    until("the data in memory fit", || number(node, "used_memory_dataset") <= MAXMEMORY);
}

pub fn segments(node: &Process) -> Vec<PathBuf> {
    let files = std::fs::read_dir(node.dir.path().join("values")).into_iter().flatten();
    let files = files.map(|file| file.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "segment")).collect()
}

/// The total size of the segment files.
pub fn bytes_of_segments(node: &Process) -> u64 {
    // A segment may be deleted concurrently.
    segments(node).iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
}

/// Corrupts one byte of a value in every segment that contains it.
pub fn damage(node: &Process, n: usize, version: usize) {
    until("no value waits in memory for the disk", || number(node, "tiering_pending_bytes") == 0);
    let (value, mut copies) = (value(n, version), 0);
    for path in segments(node) {
        let bytes = std::fs::read(&path).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        for at in memchr::memmem::find_iter(&bytes, &value) {
            file.write_all_at(b"!", (at + VALUE_LEN / 2) as u64).unwrap();
            copies += 1;
        }
        file.sync_all().unwrap();
    }
    assert!(copies > 0, "no segment has {}", key(n));
}

/// The keys used by [`fill_large`], all in the same slot.
pub const LARGE: [&str; 5] = ["{large}hash", "{large}set", "{large}zset", "{large}list", "{large}stream"];

/// Enough elements to exceed [`MAXMEMORY`].
pub const ELEMENTS: usize = 5000;

/// An element of 500 bytes.
pub fn element(n: usize) -> String {
    value(n, 0)[..500].to_owned()
}

/// Adds elements to a collection of each type.
pub fn fill_large(node: &Process, elements: Range<usize>) {
    let ([hash, set, zset, list, stream], mut connection) = (LARGE, node.connect());
    for batch in elements.collect::<Vec<_>>().chunks(BATCH) {
        let mut pipe = redis::pipe();
        pipe.cmd("HSET").arg(hash).arg(batch.iter().map(|&n| (n, element(n))).collect::<Vec<_>>());
        pipe.cmd("ZADD")
            .arg(zset)
            .arg(batch.iter().map(|&n| (n * 7919 % 1000, element(n))).collect::<Vec<_>>());
        for (command, key) in [("SADD", set), ("RPUSH", list)] {
            pipe.cmd(command).arg(key).arg(batch.iter().map(|&n| element(n)).collect::<Vec<_>>());
        }
        batch.iter().for_each(|&n| _ = pipe.cmd("XADD").arg(stream).arg(n + 1).arg("field").arg(element(n)));
        pipe.exec(&mut connection).unwrap();
    }
}
