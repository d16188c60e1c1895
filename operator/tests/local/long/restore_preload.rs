//! Tests for masters that load their data while `kv-backup` is still reading the archive.

use std::fs;
use std::path::{Path, PathBuf};

use redis::{InfoDict, cmd, pipe};
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::backup::{destroy, json, spec, start, store};
use crate::harness::{Cluster, connect, eventually, process};

const KEYS: usize = 2400;
const MASTERS: [&str; 2] = ["shop-0-0", "shop-1-0"];

fn value(key: usize) -> String {
    format!("{key:010}").repeat(1000)
}

/// Archives one shard with an empty backup and a backup of 24 MB, and prepares a restore into two shards. Returns the
/// snapshot directories, oldest first.
fn archived() -> (Cluster, Vec<PathBuf>) {
    let mut cluster = Cluster::new();
    let (store, mut writes) = (store(&cluster), pipe());
    let mut client = start(&mut cluster, &spec(1, 0, &format!("backup: {{{store}}}")));
    json(&cluster, &["backup", "empty"]);
    (0..KEYS).for_each(|key| _ = writes.set(key, value(key)));
    writes.exec(&mut client).unwrap();
    json(&cluster, &["backup", "full"]);
    destroy(&mut cluster);
    cluster.write(&spec(2, 0, &format!("restore: {{{store}, cluster: shop}}")));
    let archive = entries(cluster.file().with_file_name("store").join("shop")).remove(0);
    (cluster, entries(archive.join("snapshots")))
}

fn entries(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Starts the restore, and lets it find that `part` is damaged only after both masters have received data.
fn damage_late(cluster: &mut Cluster, part: &Path) {
    // Opening a named pipe blocks until it has a writer.
    let pipe = cluster.file().with_file_name("pipe");
    mkfifoat(CWD, &pipe, Mode::RUSR | Mode::WUSR).unwrap();
    fs::remove_file(part).unwrap();
    fs::hard_link(&pipe, part).unwrap();
    cluster.up();
    cluster.wait_reason("Restored", "ReadingBackup");
    for master in MASTERS {
        eventually("the master preloads", || {
            let port = process(&cluster.status()?, master)["port"].as_u64()?.try_into().ok()?;
            let info: InfoDict = cmd("INFO").query(&mut connect(port)).ok()?;
            info.get::<u64>("master_sync_read_bytes").filter(|bytes| *bytes > 1 << 20)
        });
    }
    assert_nothing_is_served(cluster);
    let damaged = pipe.with_file_name("damaged");
    fs::write(&damaged, "damaged").and_then(|()| fs::rename(damaged, part)).unwrap();
    fs::File::options().write(true).open(pipe).unwrap();
}

#[track_caller]
fn assert_nothing_is_served(cluster: &Cluster) {
    for master in MASTERS {
        let mut node = cluster.connect(master);
        assert!((0..10).all(|key| cmd("GET").arg(key).exec(&mut node).is_err()), "{master} serves data");
    }
}

#[track_caller]
fn assert_restored(cluster: &Cluster) -> String {
    let message = cluster.wait_reason("Restored", "RestoreFinished");
    let values: Vec<String> = cmd("MGET").arg(Vec::from_iter(0..KEYS)).query(&mut cluster.proxy()).unwrap();
    assert!(values.into_iter().eq((0..KEYS).map(value)));
    message
}

#[test]
fn an_intact_archive_is_loaded_once() {
    let (mut cluster, _) = archived();
    cluster.up();
    assert_restored(&cluster);
    for master in MASTERS {
        let log = fs::read_to_string(cluster.dir().join("nodes").join(master).join("node.log")).unwrap();
        assert_eq!(log.matches("Starting a full resync").count(), 1, "{log}");
    }
}

#[test]
fn damage_that_is_found_late_falls_back_to_an_older_snapshot() {
    let (mut cluster, snapshots) = archived();
    let part = entries(snapshots.last().unwrap()).pop().unwrap();
    damage_late(&mut cluster, &part);
    let message = assert_restored(&cluster);
    assert!(message.contains("restored from an older snapshot"), "{message}");
}

#[test]
fn damage_that_is_found_late_leaves_all_masters_without_data_until_it_is_repaired() {
    let (mut cluster, mut snapshots) = archived();
    let part = entries(snapshots.pop().unwrap()).pop().unwrap();
    let intact = fs::read(&part).unwrap();
    snapshots.into_iter().try_for_each(fs::remove_dir_all).unwrap();
    damage_late(&mut cluster, &part);
    cluster.wait_reason("Restored", "ObjectDamaged");
    assert_nothing_is_served(&cluster);
    fs::write(part, intact).unwrap();
    assert_restored(&cluster);
}
