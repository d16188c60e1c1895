//! Compares replays within a small memory budget with applying the same commands to one keyspace in memory.

use std::collections::BTreeMap;
use std::fs;

use kv_data::active::Site;
use kv_data::command::digest::of_entry;
use kv_data::command::{Args, Ctx, Effects, Settings, row};
use kv_data::keyspace::{Keyspace, ResidentEntry};
use kv_data::rdb::{self, AuxFields, Dialect, Finisher, Format, RdbWriter};
use kv_data::resp::{Protocol, Reply};
use kv_data::value::ValueRef;
use kv_protocol::backup::catalog::{Cut, Moment};
use kv_types::key_groups::KeyGroups;
use kv_types::slot::{SLOT_COUNT, SlotSet};
use tempfile::TempDir;

use super::commands::{CommandWriter, Write};
use super::dataset::Dataset;
use super::files::{Files, Layout, Share};
use super::replay::Shard;
use super::scratch::Scratch;
use crate::budget::Budget;
use crate::error::{Error, Result};

const DATABASES: usize = 4;
const LATER: u64 = 4_000_000_000_000;

/// Leaves 1 MB for the keyspace, and fails a replay that needs more than 3 MB.
const SMALL: Budget = Budget { limit: Some(4 << 20) };

/// A master with its latest snapshot, and the stream since that snapshot.
struct Master {
    data: Dataset,
    snapshot: Vec<u8>,
    stream: CommandWriter,
    scratch: Scratch,
    dir: TempDir,
}

fn describe(db: u64, entry: &ResidentEntry<'_>) -> (String, String) {
    let field_expiry = if let ValueRef::Hash(hash) = entry.value { hash.first_expiry() } else { 0 };
    (
        format!("{db} {}", entry.key.escape_ascii()),
        format!("{} {} {field_expiry}", of_entry(entry), entry.expire_at),
    )
}

impl Master {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = Dataset::new(
            DATABASES,
            &KeyGroups::default(),
            1,
            &Scratch::new(dir.path(), Budget { limit: None }),
        );
        let scratch = Scratch::new(dir.path(), SMALL);
        let stream = CommandWriter::new(&scratch).unwrap();
        let mut master = Self { data, snapshot: Vec::new(), stream, scratch, dir };
        master.save();
        master
    }

    /// Runs a command, and replicates it if it succeeds.
    fn run(&mut self, db: usize, line: &str) {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        if self
            .data
            .apply(Write { db, row: row::find(words[0]).unwrap(), args: Args::new(&words) }, "")
            .is_ok()
        {
            self.stream.push(db, &words).unwrap();
        }
    }

    fn files(&self, dialect: Dialect) -> Files {
        let layout = Layout {
            shares: vec![(self.dir.path().join("rdb"), SlotSet::all())],
            dialect,
            ..Layout::default()
        };
        Files::create(layout, &Moment { has_expiring_fields: true, ..Moment::default() }).unwrap()
    }

    fn save(&mut self) -> Share {
        let mut files = self.files(Dialect::Redis);
        self.data.each_entry(|db, entry| files.add(db, entry)).unwrap();
        let share = files.finish().unwrap().remove(0);
        self.snapshot = fs::read(self.dir.path().join("rdb")).unwrap();
        fs::remove_file(self.dir.path().join("rdb")).unwrap();
        self.stream = CommandWriter::new(&self.scratch).unwrap();
        share
    }

    /// Restores, and asserts that the result equals the master's data.
    fn restore(self, dialect: Dialect) -> Result<Share> {
        let (mut expected, mut files) = (BTreeMap::new(), self.files(dialect));
        self.data.each_entry(|db, entry| {
            expected.extend([describe(db as u64, entry)]);
            Ok(())
        })?;
        let cut = Cut { keys: expected.len() as u64, slots: SlotSet::all(), ..Cut::default() };
        let shard = Shard {
            cut,
            time_ms: 1,
            groups: KeyGroups::default(),
            url: String::new(),
            scratch: self.scratch,
        };
        shard.write(self.snapshot.as_slice(), self.stream.finish("the stream", DATABASES)?, &mut files)?;
        let share = files.finish()?.remove(0);
        let read = rdb::read_keys(fs::read(self.dir.path().join("rdb")).unwrap().as_slice(), |item| {
            let (key, value) = describe(item.db, &item.entry());
            assert_eq!(expected.remove(&key), Some(value), "{key}");
            Ok(())
        });
        read.unwrap();
        assert_eq!(expected.first_key_value(), None);
        Ok(share)
    }
}

#[test]
fn partitions_preserve_commands_that_span_keys_and_databases() {
    let (mut master, mut random) = (Master::new(), fastrand::Rng::with_seed(1));
    for step in 0..40_000 {
        let ([db, other], [a, b]) =
            ([(); 2].map(|()| random.usize(..DATABASES)), [(); 2].map(|()| random.u32(..20_000)));
        let [c, d] = [a % 200, b % 200];
        match step {
            10_000 => _ = master.save(),
            12_000 => master.run(0, "SWAPDB 0 1"),
            14_000 => master.run(0, "FLUSHDB"),
            16_000 => master.run(0, "SWAPDB 1 2"),
            _ => {}
        }
        let line = match random.u8(..16) {
            0..3 => format!("MSET k{a} {step} k{b} {a}"),
            3 => format!("MSETEX 2 n{step} {a} m{step} {b} NX PXAT {LATER}"),
            4 => format!("MSETNX n{step} {a} m{step} {b}"),
            5 => format!("DEL k{a} k{b}"),
            6 => format!("RENAME k{a} k{b}"),
            7 => format!("COPY k{a} k{b} DB {other} REPLACE"),
            8 => format!("MOVE k{a} {other}"),
            9 => format!("INCR k{a}"),
            10 => format!("RPUSH list{c} {d}"),
            11 => format!("LMOVE list{c} list{} LEFT RIGHT", c ^ 1),
            12 => format!("SET weight{c} {step}"),
            13 => format!("SORT list{} GET weight* STORE sorted{d}", c % 20),
            14 => format!("SADD set{c} {b}"),
            _ => format!("SUNIONSTORE union{c} set{c} set{}", c ^ 1),
        };
        master.run(db, &line);
    }
    master.restore(Dialect::Redis).unwrap();
}

#[test]
fn renamed_keys_whose_names_exceed_the_memory_limit_are_restored() {
    let mut master = Master::new();
    master.run(1, "SET flushed 1");
    master.save();
    master.run(0, "FLUSHALL");
    for n in 0..15_000 {
        master.run(0, &format!("SET {{tag}}new{n} {n}"));
        master.run(0, &format!("RENAME {{tag}}new{n} {{tag}}{n:0300}"));
    }
    assert_eq!(master.restore(Dialect::Redis).unwrap().keys, 15_000);
}

#[test]
fn large_bitmaps_are_not_read_from_disk_for_each_write() {
    let bytes_read = || -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    let mut master = Master::new();
    (0..40).for_each(|n| master.run(0, &format!("SETBIT bitmap{n} 800000 1")));
    master.save();
    (0..2000).for_each(|n| master.run(0, &format!("SETBIT bitmap{} {n} 1", n % 40)));
    let before = bytes_read();
    master.restore(Dialect::Redis).unwrap();
    let megabytes = (bytes_read() - before) >> 20;
    assert!(megabytes < 40, "{megabytes} MB were read to restore 4 MB");
}

#[test]
fn linked_keys_that_cannot_fit_fail_with_the_memory_that_they_need() {
    let mut master = Master::new();
    master.run(0, "SET template 1");
    (0..15_000).for_each(|n| master.run(0, &format!("COPY template {n:0300}")));
    assert!(
        matches!(master.restore(Dialect::Redis), Err(Error::OutOfMemory { needed, limit }) if needed >= limit)
    );
}

#[test]
fn a_command_whose_temporary_memory_cannot_fit_fails_with_the_memory_that_it_needs() {
    let mut master = Master::new();
    (0..2000).for_each(|n| master.run(0, &format!("SADD set {n:0100}")));
    master.data.check_allocation = |bytes, _| Budget { limit: Some(1024) }.check_allocation(bytes);
    for line in ["SUNIONSTORE result set other", "SORT set BY weight* GET # STORE result"] {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let write = Write { db: 0, row: row::find(words[0]).unwrap(), args: Args::new(&words) };
        let outcome = master.data.apply(write, "");
        assert!(matches!(outcome, Err(Error::OutOfMemory { needed, limit }) if needed > limit), "{line}");
    }
}

#[test]
fn the_size_of_an_undecoded_collection_is_close_to_its_memory_usage() {
    let ratios = ["RPUSH k", "SADD k", "ZADD k 1", "HSET k", "XADD k * f"].map(|command| {
        let (mut master, value) = (Master::new(), if command == "HSET k" { " value" } else { "" });
        (0..15_000).for_each(|n| master.run(0, &format!("{command} member:{n}{value}")));
        let exact = master.save().footprint.total;
        (command, exact, 100 * master.restore(Dialect::Redis).unwrap().footprint.total / exact)
    });
    assert!(ratios.iter().all(|(.., percent)| (85..=110).contains(percent)), "{ratios:?}");
}

#[test]
fn partitions_of_an_active_active_site_keep_the_metadata_of_their_keys() {
    restore_active_active_site(None);
}

#[test]
fn a_flush_of_an_active_active_site_applies_to_all_partitions() {
    restore_active_active_site(Some(12_000));
}

/// Makes 20,000 random writes with a snapshot halfway, and checks the restored data.
fn restore_active_active_site(flush_at: Option<u32>) {
    let (mut master, mut site, keyspace) = (Master::new(), Site::default(), &mut Keyspace::new(DATABASES));
    keyspace.activate();
    let upgraded = kv_crdt::note::Note::Upgraded(true).to_update();
    let random = &mut fastrand::Rng::with_seed(1);
    let settings = &Settings {
        max_bulk: usize::MAX,
        cluster_enabled: false,
        databases: DATABASES,
        obeys: false,
        is_part: false,
    };
    for step in 0..20_000 {
        let (key, member) = (random.u16(..1500), random.u8(..3));
        let line = match random.u8(..7) {
            _ if Some(step) == flush_at => "FLUSHDB".to_owned(),
            0 => format!("SET text{key} {step:0200}"),
            1 => format!("INCR count{key}"),
            2 => format!("HSET hash{key} {member} {step}"),
            3 => format!("HDEL hash{key} {member}"),
            4 => format!("RPUSH list{key} {step}"),
            5 => format!("ZINCRBY zset{key} 1 {member}"),
            _ => format!("DEL text{key} count{key}"),
        };
        let (words, mut replies) = (Vec::from_iter(line.split(' ').map(str::as_bytes)), Vec::new());
        let (row, reply) = (row::find(words[0]).unwrap(), Reply::new(&mut replies, Protocol::Resp2));
        let ctx = &mut Ctx {
            keyspace,
            db: 0,
            now: LATER,
            reply,
            effects: &mut Effects::default(),
            random,
            settings,
        };
        if step == 0 {
            kv_data::active::apply(ctx, b"", &upgraded).unwrap();
        }
        site.write(ctx, (row.spec.keys, row.details), row.spec.handler, Args::new(&words)).unwrap();
        master.data.apply(Write { db: 0, row, args: Args::new(&words) }, "").unwrap();
        site.written.iter().for_each(|(key, update)| master.stream.push(0, &[b"CRDT", key, update]).unwrap());
        site.written.clear();
        if step == 10_000 {
            master.save();
            let mut writer = RdbWriter::for_keyspace(&AuxFields::default(), keyspace);
            for db in 0..keyspace.stored_databases() {
                for entry in (0..SLOT_COUNT).flat_map(|slot| keyspace.iter_slot(db, slot)) {
                    writer.write_entry(db, &entry.resident().unwrap());
                }
            }
            writer.finish();
            let mut finisher = Finisher::new(Format::default());
            master.snapshot = [finisher.finish(writer.take(), true), finisher.end().to_vec()].concat();
        }
    }
    master.restore(Dialect::Redis).unwrap();
}

mod slow {
    use super::*;

    #[test]
    fn collections_larger_than_the_memory_limit_are_restored() {
        for (snapshot_at, dialect) in [(2500, Dialect::Redis), (4999, Dialect::Valkey)] {
            let mut master = Master::new();
            master.run(0, &format!("HSETEX hash PXAT {LATER} FIELDS 1 expiring 1"));
            master.run(0, "SETRANGE string 5000000 x");
            for n in 0..5000 {
                master.run(0, &format!("HSET hash {n} {n:0800}"));
                master.run(0, &format!("RPUSH list {n:0800}"));
                master.run(1, &format!("XADD stream {n}-1 field {n:0800}"));
                master.run(1, &format!("SADD set {n:0200}"));
                master.run(1, &format!("ZADD zset {n} {n:0100}"));
                master.run(2, &format!("APPEND text{} {n:0100}", n % 500));
                if n == snapshot_at {
                    master.save();
                }
            }
            master.restore(dialect).unwrap();
        }
    }
}
