use std::collections::BTreeMap;
use std::io::BufReader;

use super::*;
use crate::command::{Args, Ctx, Effects, Settings, row};
use crate::keyspace::{ExpiryMode, Keyspace, Tracking};
use crate::rdb::{AuxFields, Dialect, Finisher, Format, RdbWriter, load_snapshot};
use crate::resp::{Limits, Protocol, Reply, Request, RequestParser};
use crate::testing::content::shown;
use crate::types::bloom::{Bloom, Plan, Scheme};
use crate::value::{Value, ValueRef};

const BY_REDIS: &[u8] = include_bytes!("../rdb/testdata/redis-7.0.rdb");

fn run(keyspace: &mut Keyspace, db: usize, words: &[&[u8]]) {
    let settings = &Settings {
        max_bulk: usize::MAX,
        cluster_enabled: false,
        databases: 16,
        obeys: true,
        is_part: false,
    };
    let (mut out, effects, random) = (Vec::new(), &mut Effects::default(), &mut fastrand::Rng::with_seed(1));
    let reply = Reply::new(&mut out, Protocol::Resp2);
    let mut ctx = Ctx { keyspace, db, now: 1, reply, effects, random, settings };
    (row::find(words[0]).unwrap().spec.handler)(&mut ctx, Args::new(words)).unwrap();
}

/// A large and a small value of each type.
fn sample() -> Keyspace {
    let mut keyspace = Keyspace::new(16);
    let long_key = "k".repeat(2000);
    for (db, count) in [(0, 4000), (3, 8)] {
        let mut write =
            |line: String| run(&mut keyspace, db, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        for n in 1..=count {
            let text = format!("{n:0>400}");
            write(format!("APPEND string {text}"));
            write(format!("RPUSH list {text} {n} "));
            write(format!("SADD set {text}"));
            write(format!("ZADD zset {}.5 {text}", n % 97));
            write(format!("HSET plain {n} {text}"));
            write(format!("XADD stream IDMP p{} {n} {n}-0 f {text}", n % 7));
            if n == 1 {
                write("XCFGSET stream IDMP-MAXSIZE 500".to_owned());
            }
            for key in ["hash", &long_key] {
                write(format!("HSET {key} {n} {text}"));
                write(format!("HPEXPIREAT {key} {} FIELDS 1 {}", 5000 + n, n / 2));
            }
        }
        ["all", "some", "idle"].iter().for_each(|group| write(format!("XGROUP CREATE stream {group} 0")));
        for (group, consumer) in [("all", "b"), ("all", "a"), ("some", "a")] {
            write(format!("XREADGROUP GROUP {group} {consumer} COUNT {} STREAMS stream >", count / 2));
        }
        (1..count / 3).rev().for_each(|n| write(format!("XNACK stream all FAIL IDS 1 {n} RETRYCOUNT {n}")));
        write(format!("XTRIM stream MINID {}", count / 8));
        (count / 4..count / 3).chain([count]).for_each(|n| write(format!("XDEL stream {n}-0")));
        write("MSET empty  number 12".to_owned());
        ["string", "zset", "stream"].iter().for_each(|key| write(format!("PEXPIREAT {key} 9000")));
        for scheme in [Scheme::Redis, Scheme::Valkey] {
            let plan = Plan { capacity: count, expansion: 300, scheme, ..Plan::default() };
            let mut bloom = Bloom::new(plan, usize::MAX).unwrap();
            (0..2 * count).for_each(|n| _ = bloom.insert(&n.to_le_bytes(), usize::MAX).unwrap());
            keyspace.import_value(db, format!("{scheme:?}").as_bytes(), Value::from(bloom), 0);
        }
    }
    keyspace
}

fn each_entry(keyspace: &Keyspace, mut visit: impl FnMut(usize, &crate::keyspace::ResidentEntry<'_>)) {
    for db in (0..16).filter(|db| keyspace.len(*db) > 0) {
        let entries = (0..kv_types::slot::SLOT_COUNT).flat_map(|slot| keyspace.iter_slot(db, slot));
        entries.for_each(|entry| visit(db, &entry.resident().unwrap()));
    }
}

fn snapshot(dialect: Dialect, compress: bool, fill: impl FnOnce(&mut RdbWriter)) -> Vec<u8> {
    let mut writer = RdbWriter::new(&AuxFields::default(), Tracking::default()).in_dialect(dialect, true);
    fill(&mut writer);
    writer.finish();
    let mut finisher = Finisher::new(Format { compress, checksum: true });
    [finisher.finish(writer.take(), false), finisher.end().into()].concat()
}

/// A digest of each value, including its TTLs.
fn digests(keyspace: &Keyspace) -> BTreeMap<(usize, String), u64> {
    let mut all = BTreeMap::new();
    each_entry(keyspace, |db, entry| {
        let mut text = format!("{} {}", entry.expire_at, shown(&entry.value.to_value()));
        if let ValueRef::Hash(hash) = entry.value {
            text.extend(hash.expiring().map(|field| format!("{field:?}")));
        }
        all.insert((db, entry.key.escape_ascii().to_string()), xxhash_rust::xxh3::xxh3_64(text.as_bytes()));
    });
    all
}

fn apply_chunks(file: &[u8], buffer: usize) -> Keyspace {
    let (mut keyspace, mut is_between) = (Keyspace::new(16), true);
    keyspace.set_expiry_mode(ExpiryMode::Ignore);
    read_chunks(BufReader::with_capacity(buffer, file), &std::env::temp_dir(), |chunk| {
        assert!(chunk.commands.len() < 3 * CHUNK, "{}", chunk.key.escape_ascii());
        assert_eq!(chunk.is_first, std::mem::replace(&mut is_between, chunk.is_last));
        let (mut parser, mut request) = (RequestParser::default(), Request::default());
        while request.end < chunk.commands.len() {
            parser.parse(chunk.commands, request.end, &Limits::trusted(1 << 30), &mut request).unwrap();
            let words: Vec<_> = request.args.iter().map(|word| &chunk.commands[word.clone()]).collect();
            run(&mut keyspace, chunk.db as usize, &words);
        }
        Ok(())
    })
    .unwrap();
    keyspace
}

#[test]
fn bounded_chunks_recreate_every_type() {
    let sample = sample();
    let fill = |writer: &mut RdbWriter| each_entry(&sample, |db, entry| writer.write_entry(db, entry));
    let load = |file: &[u8]| digests(&load_snapshot(file, Keyspace::new(16)).unwrap().keyspace);
    for (file, dialect, buffer) in [
        (snapshot(Dialect::Redis, true, fill), Dialect::Redis, 37),
        (snapshot(Dialect::Valkey, false, fill), Dialect::Valkey, 1 << 25),
        (BY_REDIS.to_vec(), Dialect::Redis, 1),
    ] {
        let expected = load(&file);
        assert_eq!(digests(&apply_chunks(&file, buffer)), expected);
        let copy = snapshot(dialect, false, |writer| {
            read_raw(BufReader::with_capacity(buffer, file.as_slice()), |chunk| {
                assert!(chunk.bytes.len() <= 2 * CHUNK);
                writer.write_raw(&chunk);
                Ok(())
            })
            .unwrap();
        });
        assert_eq!(load(&copy), expected);
    }
}

#[test]
fn corrupt_and_truncated_snapshots_are_rejected() {
    for at in (9..BY_REDIS.len()).step_by(BY_REDIS.len() / 200 + 1) {
        let mut corrupt = BY_REDIS.to_vec();
        corrupt[at] ^= 0x81;
        for file in [&corrupt, &BY_REDIS[..at]] {
            assert!(read_chunks(file, &std::env::temp_dir(), |_| Ok(())).is_err(), "byte {at}");
            assert!(read_raw(file, |_| Ok(())).is_err(), "byte {at}");
        }
    }
}
