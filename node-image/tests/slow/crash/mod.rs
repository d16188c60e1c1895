//! Tests that a node keeps its acknowledged writes when it is killed (SIGKILL) or its file system fails at a
//! random time.
//!
//! Several writers send commands for all data types, including transactions, expiries and deletions, while
//! AOF rewrites and RDB snapshots run. After each restart, each writer's keys must match the state after one
//! of its steps. How recent that step must be depends on `appendfsync`:
//!
//! - `always`: no acknowledged step may be lost.
//! - `everysec`: a step may be lost only if it was acknowledged within 2 s of the kill, plus twice the disk's
//!   sync time.
//! - `no`: no acknowledged step may be lost, because data already passed to the kernel survives a kill.
//!
//! A file system failure simulates a host crash, which also loses unsynced data.
//!
//! With tiering, values are spilled after each command, collections are stored in chunks, and compaction
//! relocates the long-lived values.
//!
//! `KV_CRASH_ROUNDS` sets the number of crashes. `SEED` replays the random choices, but not thread
//! scheduling.

mod model;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kv_testkit::tiering::{self, ALL_COLD};
use kv_testkit::volume::Volume;
use kv_testkit::{Process, Run, until};
use model::{Entry, Model, Step, Value, always_changes_data, draw, is_short_lived};
use redis::{Connection, RedisResult};

const WRITERS: usize = 4;

/// The window of writes that `everysec` may lose.
const EVERYSEC: Duration = Duration::from_secs(2);

/// Allowed delay between the test's and the node's clock readings, in milliseconds.
const CLOCK_SLACK: u64 = 100;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

struct Crash {
    /// When the disk began to fail, or else when the node had been killed.
    began: Instant,
    /// When the disk had certainly failed.
    disk_failed: Option<Instant>,
    slowest_sync: Duration,
}

/// A client that writes its own keys in a database shared with other writers.
struct Writer {
    name: String,
    db: usize,
    random: fastrand::Rng,
    number: u64,
    /// The state after the last restart.
    model: Model,
    /// The steps sent since the last restart, with their acknowledgement times.
    sent: Vec<(Step, Option<Instant>)>,
    /// The index in `sent` at which each batch starts, and the time just before the batch was sent.
    batches: Vec<(usize, Instant)>,
}

impl Writer {
    fn new(index: usize, seed: u64) -> Self {
        let random = fastrand::Rng::with_seed(seed ^ index as u64);
        let (model, sent) = (Model::default(), Vec::new());
        Self { name: format!("w{index}"), db: index % 2, random, number: 0, model, sent, batches: Vec::new() }
    }

    fn connect(&self, node: &Process) -> Connection {
        let mut connection = node.connect();
        let () = connection.run(&["SELECT", &self.db.to_string()]).unwrap();
        connection
    }

    /// Sends pipelined batches of writes until the connection breaks.
    fn write(&mut self, mut connection: Connection, acknowledged: &AtomicBool) {
        while self.write_batch(&mut connection).is_ok() {
            acknowledged.store(true, Ordering::Relaxed);
        }
    }

    fn write_batch(&mut self, connection: &mut Connection) -> RedisResult<()> {
        let first = self.sent.len();
        let mut packed = Vec::new();
        for _ in 0..self.random.usize(1..8) {
            self.number += 1;
            let step = draw(&mut self.random, &self.name, self.number, now_ms());
            packed.extend(requests(&step).iter().flat_map(redis::Cmd::get_packed_command));
            self.sent.push((step, None));
        }
        self.batches.push((first, Instant::now()));
        connection.send_packed_command(&packed)?;
        for index in first..self.sent.len() {
            for _ in requests(&self.sent[index].0) {
                if let redis::Value::ServerError(error) = connection.recv_response()? {
                    assert_eq!(error.code(), "MISCONF", "{:?}: {error:?}", self.sent[index].0);
                    return Err(error.into());
                }
            }
            self.sent[index].1 = Some(Instant::now());
        }
        Ok(())
    }

    /// The number of steps that must survive a crash.
    fn required(&self, crash: &Crash, bound: Duration) -> usize {
        let old =
            self.sent.iter().take_while(|(_, at)| at.is_some_and(|at| at + bound <= crash.began)).count();
        // A write that changes nothing, such as `DEL` of a missing key, does not need the disk.
        let last_change = self.sent.iter().rposition(|(step, at)| at.is_some() && always_changes_data(step));
        let last_batch = self.batches.iter().rfind(|(first, _)| Some(*first) <= last_change);
        match (crash.disk_failed, last_batch) {
            (Some(failed), Some(&(_, sent))) if bound.is_zero() => {
                assert!(sent < failed, "{}: a write sent after the disk failed was acknowledged", self.name);
                old.max(last_change.map_or(0, |last| last + 1))
            }
            _ => old,
        }
    }

    /// Checks the node's data against the allowed states. Returns the number of acknowledged steps that were
    /// lost and of unacknowledged steps that survived.
    fn check(&mut self, node: &Process, crash: &Crash, bound: Duration) -> (usize, usize) {
        let mut connection = self.connect(node);
        let from = now_ms();
        let found = read_all(&mut connection, &format!("{}:*", self.name));
        let read = (from, now_ms());
        let acknowledged = self.sent.iter().rposition(|(_, at)| at.is_some()).map_or(0, |last| last + 1);
        let least = self.required(crash, bound);
        let mut model = std::mem::take(&mut self.model);
        let mut kept = None;
        for count in 0..=self.sent.len() {
            if count > 0 {
                model.apply(&self.sent[count - 1].0);
            }
            // Take the latest matching state, because a step that changes nothing cannot be detected.
            if fits(&model, &found, read) {
                kept = Some((count, model.clone()));
            }
        }
        let Some((kept, mut model)) = kept else {
            panic!("{}: the state after none of {} steps: {found:#?}", self.name, self.sent.len());
        };
        assert!(
            kept >= least,
            "{}: {kept} of {} steps are there, but {acknowledged} were acknowledged, and {least} must be there: {:#?}",
            self.name,
            self.sent.len(),
            &self.sent[kept..]
        );
        model.expire(from);
        self.model = model;
        self.sent.clear();
        self.batches.clear();
        (acknowledged.saturating_sub(kept), kept.saturating_sub(acknowledged))
    }
}

/// Values that outlive their segments, which forces compaction to relocate them.
#[derive(Default)]
struct Ballast {
    /// The current version of each group of keys.
    versions: Vec<usize>,
    /// Total bytes compacted, sampled shortly before each crash.
    compacted: u64,
}

impl Ballast {
    const GROUPS: usize = 20;
    const GROUP: usize = 10;

    /// Overwrites most groups. With `always`, the writes are durable on return.
    fn renew(&mut self, node: &Process, random: &mut fastrand::Rng) {
        self.compacted += tiering::number(node, "tiering_compacted_bytes");
        self.versions.resize(Self::GROUPS, 0);
        for (group, version) in self.versions.iter_mut().enumerate() {
            if *version == 0 || random.u8(..4) > 0 {
                *version += 1;
                tiering::write(node, Self::keys(group), *version);
            }
        }
    }

    fn check(&self, node: &Process) {
        for (group, version) in self.versions.iter().enumerate() {
            tiering::check(node, Self::keys(group), *version);
        }
    }

    fn keys(group: usize) -> std::ops::Range<usize> {
        group * Self::GROUP..(group + 1) * Self::GROUP
    }
}

fn requests(step: &Step) -> Vec<redis::Cmd> {
    let command = |words: &[String]| {
        let mut command = redis::cmd(&words[0]);
        command.arg(&words[1..]);
        command
    };
    let mut all: Vec<_> = step.iter().map(|words| command(words)).collect();
    if all.len() > 1 {
        all.insert(0, redis::cmd("MULTI"));
        all.push(redis::cmd("EXEC"));
    }
    all
}

/// Whether `found` is consistent with the model. A key that expired during the read may be present or absent.
fn fits(model: &Model, found: &BTreeMap<String, Entry>, (from, to): (u64, u64)) -> bool {
    let certain = |key: &String, entry: &Entry| {
        !is_short_lived(key) || entry.expires.is_some_and(|at| at > to + CLOCK_SLACK)
    };
    let expected = model.0.iter().filter(|(key, entry)| certain(key, entry));
    let mut expected = expected.collect::<BTreeMap<_, _>>();
    found.iter().all(|(key, entry)| match expected.remove(key) {
        Some(known) => known == entry,
        None => model
            .0
            .get(key)
            .is_some_and(|known| known == entry && entry.expires.is_some_and(|at| at + CLOCK_SLACK > from)),
    }) && expected.is_empty()
}

fn read_all(connection: &mut Connection, pattern: &str) -> BTreeMap<String, Entry> {
    let keys: Vec<String> = connection.run(&["KEYS", pattern]).unwrap();
    keys.into_iter().filter_map(|key| Some((read(connection, &key)?, key))).map(|(e, k)| (k, e)).collect()
}

/// Reads a key. Returns `None` if it has expired in the meantime.
fn read(connection: &mut Connection, key: &str) -> Option<Entry> {
    let kind: String = connection.run(&["TYPE", key]).unwrap();
    let value = match kind.as_str() {
        "none" => return None,
        "string" => Value::String(connection.run::<Option<String>>(&["GET", key]).unwrap()?),
        "list" => Value::List(connection.run::<Vec<String>>(&["LRANGE", key, "0", "-1"]).unwrap().into()),
        "hash" => Value::Hash(connection.run(&["HGETALL", key]).unwrap()),
        "set" => Value::Set(connection.run(&["SMEMBERS", key]).unwrap()),
        "zset" => Value::Zset(connection.run(&["ZRANGE", key, "0", "-1", "WITHSCORES"]).unwrap()),
        other => panic!("{key} is a {other}"),
    };
    match connection.run::<i64>(&["PEXPIRETIME", key]).unwrap() {
        -2 => None,
        -1 => Some(Entry { value, expires: None }),
        at => Some(Entry { value, expires: Some(at as u64) }),
    }
}

/// Syncs a file repeatedly and returns the longest sync time.
fn slowest_sync(dir: &Path, over: &AtomicBool) -> Duration {
    let mut slowest = Duration::ZERO;
    while !over.load(Ordering::Relaxed) {
        let start = Instant::now();
        // Ignore errors, because the test may have failed the disk by now.
        let _ = File::create(dir.join("probe"))
            .and_then(|mut file| file.write_all(b"x").and_then(|()| file.sync_all()));
        slowest = slowest.max(start.elapsed());
        std::thread::sleep(Duration::from_millis(50)); // avoid keeping the disk busy with probes
    }
    slowest
}

/// Runs all writers, with snapshots and rewrites at random times, and crashes the node at a random time
/// within `max_delay_ms` milliseconds.
fn write_until_struck(
    node: &mut Process,
    disk: Option<&Volume>,
    writers: &mut [Writer],
    random: &mut fastrand::Rng,
    max_delay_ms: u64,
) -> Crash {
    let acknowledged: Vec<_> = writers.iter().map(|_| AtomicBool::new(false)).collect();
    let dir = disk.map_or(node.dir.path(), Volume::path).to_path_buf();
    let over = &AtomicBool::new(false);
    let connections: Vec<_> = writers.iter().map(|writer| writer.connect(node)).collect();
    let mut control = node.connect();
    // Do not panic here before the node is killed, or the writers would run forever.
    let (began, failed, slowest) = std::thread::scope(|scope| {
        let slowest = scope.spawn(move || slowest_sync(&dir, over));
        let mut threads = Vec::new();
        for ((writer, connection), acknowledged) in writers.iter_mut().zip(connections).zip(&acknowledged) {
            threads.push(scope.spawn(move || writer.write(connection, acknowledged)));
        }
        let deadline = Instant::now() + Duration::from_secs(30);
        while !acknowledged.iter().all(|flag| flag.load(Ordering::Relaxed)) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1)); // poll interval
        }
        let end = Instant::now() + Duration::from_millis(random.u64(..max_delay_ms));
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            let wait = Duration::from_millis(random.u64(..100));
            std::thread::sleep(wait.min(left)); // the delay is deliberately random
            let command = random.choice(["BGREWRITEAOF", "BGSAVE", "PING"]).unwrap();
            let _ = control.run::<redis::Value>(&[command]); // fails if one is already in progress
        }
        let before = Instant::now();
        let failed = disk.map(|disk| disk.fail().map(|()| Instant::now())).transpose();
        // Writers stop at their first error. Give a node that ignores the failure time to acknowledge more.
        let deadline = Instant::now() + Duration::from_secs(1);
        while disk.is_some()
            && !threads.iter().all(|thread| thread.is_finished())
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(1)); // poll interval
        }
        node.kill();
        over.store(true, Ordering::Relaxed);
        (if disk.is_some() { before } else { Instant::now() }, failed, slowest.join())
    });
    assert!(acknowledged.iter().all(|flag| flag.load(Ordering::Relaxed)), "not in time: all have written");
    Crash { began, disk_failed: failed.unwrap(), slowest_sync: slowest.unwrap() }
}

/// Checks that the RDB snapshot, if there is one, can be loaded.
fn check_dump(dir: &Path) {
    let dump = dir.join("dump.rdb");
    if dump.exists() {
        let other = tempfile::tempdir().unwrap();
        std::fs::copy(&dump, other.path().join("dump.rdb")).unwrap();
        let reader = Process::node(&["--dir", other.path().to_str().unwrap()]);
        until("it has loaded the snapshot", || reader.log().contains("DB loaded from"));
    }
}

fn crash(policy: &str, bound: Duration, volume: Option<Volume>) {
    crash_with(policy, bound, volume, None);
}

/// Passing `ballast` enables tiering.
fn crash_with(policy: &str, bound: Duration, mut volume: Option<Volume>, mut ballast: Option<Ballast>) {
    let number = |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (seed, rounds) = (number("SEED", 1), number("KV_CRASH_ROUNDS", 4));
    let what = if volume.is_some() { format!("{policy}, failing disk") } else { policy.to_owned() };
    println!("SEED={seed} ({what})");
    let mut random = fastrand::Rng::with_seed(seed);
    // The threshold is low enough to trigger automatic rewrites too.
    let mut args =
        vec!["--appendonly", "yes", "--appendfsync", policy, "--auto-aof-rewrite-min-size", "200kb"];
    if let Some(volume) = &volume {
        args.extend(["--dir", volume.name()]);
    }
    if ballast.is_some() {
        args.extend(ALL_COLD);
        args.extend(tiering::IN_PARTS);
        args.extend(["--kv-tiering-volume-size", "16mb"]);
    }
    let mut node = Process::node(&args);
    let mut writers: Vec<_> = (0..WRITERS).map(|index| Writer::new(index, seed)).collect();
    let (mut steps, mut acknowledged, mut lost, mut more) = (0, 0, 0, 0);
    for round in 0..rounds {
        ballast.iter_mut().for_each(|ballast| ballast.renew(&node, &mut random));
        // Sometimes run long enough for some acknowledged writes to be older than the loss window.
        let max_delay_ms = if random.u8(..3) == 0 { 250 + 2 * bound.as_millis() as u64 } else { 250 };
        let crash = write_until_struck(&mut node, volume.as_ref(), &mut writers, &mut random, max_delay_ms);
        let bound = if bound.is_zero() { bound } else { bound + 2 * crash.slowest_sync };
        volume.iter_mut().for_each(Volume::mount_again);
        while random.u8(..4) == 0 {
            // Kill the node while it is loading.
            node.spawn_again();
            std::thread::sleep(Duration::from_millis(random.u64(..200))); // the delay is deliberately random
            node.kill();
        }
        node.restart();
        for writer in &mut writers {
            steps += writer.sent.len();
            acknowledged += writer.sent.iter().filter(|(_, at)| at.is_some()).count();
            let (missing, surplus) = writer.check(&node, &crash, bound);
            lost += missing;
            more += surplus;
        }
        ballast.iter().for_each(|ballast| ballast.check(&node));
        if round % 8 == 3 {
            check_dump(volume.as_ref().map_or(node.dir.path(), Volume::path));
        }
    }
    println!(
        "{what}: {rounds} rounds, {steps} steps, {acknowledged} acknowledged, of which {lost} are lost; {more} were \
         kept that were not acknowledged"
    );
    if let Some(ballast) = ballast {
        assert!(tiering::number(&node, "tiering_reads") > 0);
        println!("compaction moved at least {} bytes", ballast.compacted);
    }
}

#[test]
fn always_loses_nothing_acknowledged() {
    crash("always", Duration::ZERO, None);
}

#[test]
fn everysec_loses_no_more_than_two_seconds() {
    crash("everysec", EVERYSEC, None);
}

#[test]
fn no_sync_loses_nothing_to_a_kill() {
    crash("no", Duration::ZERO, None);
}

#[test]
fn always_loses_nothing_to_a_failing_disk() {
    if let Some(volume) = Volume::ext4() {
        crash("always", Duration::ZERO, Some(volume));
    }
}

#[test]
fn always_loses_nothing_to_io_errors_of_the_device() {
    if let Some(volume) = Volume::ext4_on_failing_device() {
        crash("always", Duration::ZERO, Some(volume));
    }
}

#[test]
fn everysec_loses_no_more_than_two_seconds_to_a_failing_disk() {
    if let Some(volume) = Volume::ext4() {
        crash("everysec", EVERYSEC, Some(volume));
    }
}

#[test]
fn values_on_disk_lose_nothing_to_a_failing_disk() {
    if let Some(volume) = Volume::ext4() {
        crash_with("always", Duration::ZERO, Some(volume), Some(Ballast::default()));
    }
}
