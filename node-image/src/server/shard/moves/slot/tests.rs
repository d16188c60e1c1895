use std::collections::BTreeMap;

use kv_types::slot::key_slot;

use super::*;
use crate::command::{Ctx, Effects, Handler, Settings, table};
use crate::keyspace::ExpiryMode;
use crate::persist::rdb::AuxFields;
use crate::persist::rdb::payload::dump;
use crate::persist::snapshot::Walker;
use crate::resp::{Protocol, Reply};
use crate::value::{Hash, Value, ValueRef};

const DATABASES: usize = 3;
const LATER: u64 = 4_000_000_000_000;

/// Runs a command. Returns the commands to replicate, or `None` if it fails.
fn run(keyspace: &mut Keyspace, db: usize, words: &[&[u8]]) -> Option<Vec<Vec<Vec<u8>>>> {
    let Handler::Data(handler) = table::lookup(words[0]).unwrap().handler else { panic!("no data command") };
    let settings = Settings {
        max_bulk: usize::MAX,
        cluster_enabled: false,
        databases: DATABASES,
        obeys: true,
        is_part: false,
    };
    let (mut out, mut effects, random) = (Vec::new(), Effects::default(), &mut fastrand::Rng::with_seed(1));
    let reply = Reply::new(&mut out, Protocol::Resp2);
    let mut ctx = Ctx { keyspace, db, now: 1, reply, effects: &mut effects, random, settings: &settings };
    handler(&mut ctx, Args::new(words)).ok()?;
    let itself = || vec![words.iter().map(|word| word.to_vec()).collect()];
    Some(if effects.dirty() == 0 { Vec::new() } else { effects.take_instead().unwrap_or_else(itself) })
}

/// A slot migration between two keyspaces.
struct Move {
    source: Keyspace,
    target: Keyspace,
    copy: SlotCopy,
    batch: Batch,
    is_begun: bool,
    out: Vec<u8>,
    /// Total bytes sent, and the size of the largest step.
    sent: usize,
    largest: usize,
}

impl Move {
    fn new() -> Self {
        let (source, mut target) = (Keyspace::new(DATABASES), Keyspace::new(DATABASES));
        target.set_expiry_mode(ExpiryMode::Ignore);
        let (copy, batch) = (SlotCopy::default(), Batch::new(source.tracking(), 1));
        Self { source, target, copy, batch, is_begun: false, out: Vec::new(), sent: 0, largest: 0 }
    }

    /// Creates a migration whose source has a large value of each type.
    fn filled() -> Self {
        let mut it = Self::new();
        for n in 0..4000 {
            let text = format!("{n:0>60}");
            it.write(&format!("RPUSH @list {text}"));
            it.write(&format!("SADD @set {text}"));
            it.write(&format!("ZADD @zset {} {text}", n % 97));
            it.write(&format!("HSET @hash {n} {text}"));
            it.write(&format!("HPEXPIREAT @hash {} FIELDS 1 {}", LATER + n, n / 2));
            it.write(&format!("XADD @stream {}-0 f {text}", n + 1));
        }
        for line in [
            "XGROUP CREATE @stream g 0",
            "XGROUP CREATE @stream idle $",
            "XREADGROUP GROUP g one COUNT 700 STREAMS @stream >",
            "XREADGROUP GROUP g two COUNT 700 STREAMS @stream >",
            "XTRIM @stream MINID 300",
            "SETRANGE @string 1100000 end",
            "BF.INSERT @bloom CAPACITY 1000000 ERROR 0.01 SEED 01234567890123456789012345678901 ITEMS a b",
            "BF.INSERT @other-bloom CAPACITY 1000000 ERROR 0.01 ITEMS a b",
            "PEXPIREAT @zset 4000000000000",
        ] {
            it.write(line);
        }
        (500..900).for_each(|n| it.write(&format!("XDEL @stream {n}-0")));
        it
    }

    /// Runs a client command on the source. `@` stands for the hash tag.
    fn write(&mut self, line: &str) {
        self.write_in(0, line);
    }

    fn write_in(&mut self, db: usize, line: &str) {
        let line = line.replace('@', "{x}");
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        for effect in run(&mut self.source, db, &words).unwrap_or_default().iter().filter(|_| self.is_begun) {
            let words: Vec<_> = effect.iter().map(Vec::as_slice).collect();
            let args = Args::new(&words);
            let keys: Vec<_> =
                table::lookup(words[0]).unwrap().keys.indices(args).map(|at| args.at(at)).collect();
            self.copy.pass(&mut self.source, db, &keys, args, &mut self.out);
        }
    }

    /// Runs one step and returns whether there is more to send.
    fn step(&mut self) -> bool {
        self.is_begun = true;
        let before = self.out.len();
        let more = self.copy.step(&mut self.source, key_slot(b"x"), &mut self.batch, &mut self.out).is_some();
        self.batch.end(&mut self.out);
        self.sent += self.out.len() - before;
        self.largest = self.largest.max(self.out.len() - before);
        more
    }

    /// Applies the sent commands and asserts that the target matches the source.
    fn check(&mut self) {
        fn number(rest: &mut &[u8]) -> usize {
            let end = rest.iter().position(|byte| *byte == b'\r').unwrap();
            let number = str::from_utf8(&rest[1..end]).unwrap().parse().unwrap();
            *rest = &rest[end + 2..];
            number
        }
        let out = std::mem::take(&mut self.out);
        let (mut rest, mut db) = (out.as_slice(), 0);
        while !rest.is_empty() {
            let mut words = Vec::new();
            for _ in 0..number(&mut rest) {
                let len = number(&mut rest);
                words.push(&rest[..len]);
                rest = &rest[len + 2..];
            }
            if words[0] == b"SELECT" {
                db = str::from_utf8(words[1]).unwrap().parse().unwrap();
                continue;
            }
            assert!(run(&mut self.target, db, &words).is_some(), "{} fails", words[0].escape_ascii());
        }
        let (source, target) = (content(&self.source), content(&self.target));
        assert_eq!(source.keys().collect::<Vec<_>>(), target.keys().collect::<Vec<_>>());
        source.iter().for_each(|(key, value)| assert!(target[key] == *value, "{key} differs"));
    }
}

fn content(keyspace: &Keyspace) -> BTreeMap<String, (u64, Vec<Vec<u8>>)> {
    let fields = |hash: &Hash| -> Vec<_> {
        hash.entries().map(|(field, value, time)| [&*field, &*value, &time.to_be_bytes()].concat()).collect()
    };
    let of = |db| keyspace.iter_slot(db, key_slot(b"x")).map(move |entry| (db, entry));
    let entries = (0..DATABASES).flat_map(of).map(|(db, entry)| {
        let mut parts = match entry.value.resident().unwrap() {
            ValueRef::Hash(hash) => fields(hash),
            ValueRef::Module(_) => vec![dump(entry.value.resident().unwrap())],
            value => vec![kv_data::testing::content::shown(&value.to_value()).into_bytes()],
        };
        parts.sort_unstable();
        (format!("{db} {}", entry.key.escape_ascii()), (entry.expire_at, parts))
    });
    entries.collect()
}

/// Generates a command that changes a few elements of a value in [`Move::filled`].
fn small_change(random: &mut fastrand::Rng) -> String {
    let n = random.u64(..5000);
    let text = format!("{n:0>60}");
    let lines = [
        format!("LPUSH @list {text}"),
        format!("LSET @list {n} new"),
        format!("LREM @list 1 {text}"),
        "LMOVE @list @taken LEFT RIGHT".into(),
        "RPOPLPUSH @taken @list".into(),
        "RPOPLPUSH @list @list".into(),
        format!("SADD @set {text}"),
        "SPOP @set".into(),
        format!("SMOVE @set @moved {text}"),
        format!("ZINCRBY @zset 7 {text}"),
        "ZPOPMAX @zset".into(),
        format!("ZREMRANGEBYRANK @zset {n} {n}"),
        format!("HSET @hash {n} new"),
        format!("HDEL @hash {n}"),
        "HINCRBY @hash count 1".into(),
        format!("HPEXPIREAT @hash {LATER} FIELDS 1 {n}"),
        "XADD @stream * f v".into(),
        "XREADGROUP GROUP g three COUNT 2 STREAMS @stream >".into(),
        format!("XACK @stream g {n}-0"),
        "APPEND @string more".into(),
        format!("BF.ADD @bloom {n}"),
        format!("PEXPIREAT @set {}", LATER + n),
        "ZRANGESTORE @top @zset 0 3".into(),
        "INCR @count".into(),
    ];
    random.choice(lines).unwrap()
}

#[test]
fn large_values_arrive_in_parts_once_though_they_keep_changing_and_snapshots_read_them() {
    let mut quiet = Move::filled();
    while quiet.step() {}
    quiet.check();

    let (mut busy, mut random) = (Move::filled(), fastrand::Rng::with_seed(1));
    let mut walker = Walker::new(&mut busy.source, &AuxFields::default());
    let mut snapshots = 0;
    while busy.step() {
        (0..12).for_each(|_| busy.write(&small_change(&mut random)));
        if walker.step(&mut busy.source, 200_000).unwrap() {
            walker = Walker::new(&mut busy.source, &AuxFields::default());
            snapshots += 1;
        }
        drop(walker.take_output());
        assert!(busy.sent < quiet.sent * 11 / 10, "something is sent again and again");
    }
    busy.check();
    assert!(snapshots > 0);
    assert!(quiet.largest.max(busy.largest) < 140_000, "{} and {} bytes", quiet.largest, busy.largest);
}

#[test]
fn a_value_that_is_replaced_or_read_while_it_is_sent_arrives_as_it_is() {
    for line in [
        "DEL @b",
        "DEL @a @b @c",
        "SET @b text",
        "MSET @a 1 @b 2",
        "RENAME @b @a",
        "RENAME @b @c",
        "RENAME @a @b",
        "RENAME @c @b",
        "COPY @b @d",
        "COPY @a @b REPLACE",
        "ZUNIONSTORE @b 2 @a @b",
        "ZUNIONSTORE @b 1 @a",
        "ZUNIONSTORE @a 2 @a @c",
        "ZUNIONSTORE @b 1 @b WEIGHTS 2",
        "ZUNIONSTORE @c 1 @c WEIGHTS 2",
        "SORT @a STORE @b",
        "SORT @b ALPHA STORE @a",
        "SORT @b ALPHA STORE @b",
        "GEORADIUSBYMEMBER @a 1 9 km STORE @b",
        "MSETEX 2 @a 1 @b 2 KEEPTTL",
        "ZREMRANGEBYRANK @b 1 -2",
        "ZREMRANGEBYRANK @b 0 -1",
        "SORT @a BY @weight* STORE @sorted",
    ] {
        let mut it = Move::new();
        (0..1000).for_each(|n| it.write(&format!("ZADD @b {n} b{n:0>200}")));
        ["ZADD @a 1 1 2 2", "COPY @b @c", "ZADD @c 0 c", "MSET @weight1 1 @weight2 2"]
            .into_iter()
            .for_each(|line| it.write(line));
        while it.copy.large().is_none() {
            it.step();
        }
        it.step();
        assert_eq!(it.copy.large().unwrap().key(), b"{x}b");
        ["DEL @c @weight1", "COPY @b @c", "SET @weight1 3", line, "ZADD @b 5 late"]
            .into_iter()
            .for_each(|line| it.write(line));
        while it.step() {}
        println!("{line}");
        it.check();
    }
}

/// Creates a migration whose source has two long strings, a large geo set and a small sorted set.
fn with_sources() -> Move {
    let mut it = Move::new();
    (0..1500).for_each(|n| it.write(&format!("GEOADD @places {} {} {n:0>200}", n % 50, n / 50)));
    ["SETRANGE @mon 1100000 a", "SETRANGE @tue 1100000 b", "ZADD @delta 1 a"]
        .into_iter()
        .for_each(|line| it.write(line));
    it
}

/// Migrates the slot, calling `write` with the step number after each step unless writes are paused.
fn move_during(mut it: Move, mut write: impl FnMut(&mut Move, usize)) -> Move {
    let mut steps = 0;
    while it.step() {
        if !it.copy.pauses_writes() {
            write(&mut it, steps);
        }
        steps += 1;
        assert!(steps < 1000, "the move does not end");
    }
    it.check();
    it
}

#[test]
fn a_large_value_that_writes_only_read_is_sent_once_and_in_parts() {
    let quiet = move_during(with_sources(), |_, _| {});
    for line in [
        "BITOP OR @week @mon @tue",
        "GEOSEARCHSTORE @near @places FROMLONLAT 1 1 BYRADIUS 9 km",
        "GEORADIUS @places 1 1 9 km STORE @near",
    ] {
        println!("{line}");
        let busy = move_during(with_sources(), |it, step| {
            if step % 4 == 0 {
                it.write(line);
            }
        });
        assert!(busy.largest < 140_000 && busy.sent < quiet.sent * 11 / 10, "{} {}", busy.largest, busy.sent);
    }
}

#[test]
fn a_move_ends_though_writes_keep_replacing_a_large_value() {
    for lines in [
        &["SORT @places ALPHA STORE @sorted"][..],
        &["SORT @places ALPHA GET # STORE @sorted"],
        &["ZUNIONSTORE @places 2 @places @delta"],
        &["BITOP OR @mon @mon @tue"],
        &["COPY @places @twin REPLACE", "COPY @twin @places REPLACE"],
    ] {
        println!("{lines:?}");
        let done = move_during(with_sources(), |it, step| {
            lines.iter().filter(|_| step % 2 == 0).for_each(|line| it.write(line));
        });
        assert!(done.largest < 140_000, "{} bytes in one step", done.largest);
    }
}

#[test]
fn changes_to_a_large_value_overflow_to_disk_or_else_pause_writes() {
    for (directory, pauses) in [(std::env::temp_dir(), false), ("/dev/null".into(), true)] {
        let mut it = Move { copy: SlotCopy::new(BufferLimits::new(Some(0)), directory), ..Move::new() };
        (0..100).for_each(|n| it.write(&format!("RPUSH @list {n:0>10000}")));
        while it.copy.large().is_none() {
            it.step();
        }
        (0..600).for_each(|n| it.write(&format!("LPUSH @list {n:0>10000}")));
        assert_eq!((it.copy.pauses_writes(), it.copy.buffered() > 2 << 20), (pauses, pauses));
        assert!(!move_during(it, |_, _| {}).copy.pauses_writes());
    }
}

#[test]
fn a_move_ends_though_a_large_value_keeps_getting_new_names() {
    let mut it = Move::new();
    it.write("SETRANGE @000 1100000 a");
    move_during(it, |it, step| {
        if step % 4 == 0 {
            it.write(&format!("RENAME @{:03} @{:03}", step / 4, step / 4 + 1));
        }
    });
}

#[test]
fn a_large_value_that_is_removed_or_replaced_is_given_up_at_once() {
    for line in [
        "DEL @a",
        "UNLINK @a",
        "GETDEL @a",
        "SET @a new",
        "SET @a new GET",
        "SET @a new XX KEEPTTL",
        "MSET @a new",
    ] {
        let mut it = Move::new();
        it.write("SETRANGE @a 1100000 a");
        while it.copy.large().is_none() {
            it.step();
        }
        it.step();
        it.write(line);
        assert!(it.copy.large().is_none(), "{line}");
        assert!(move_during(it, |_, _| {}).sent < 140_000, "{line}");
    }
}

#[test]
fn a_value_starts_again_rather_than_keep_too_many_removed_elements() {
    let (mut it, item) = (Move::new(), vec![b'i'; 1024 * 1024]);
    it.copy.limits = BufferLimits::new(Some(0));
    let fields: Vec<_> = (0..it.copy.limits.fail / item.len() + 8).map(|n| n.to_string()).collect();
    for field in &fields {
        run(&mut it.source, 0, &[b"HSET", b"{x}hash", field.as_bytes(), &item]).unwrap();
    }
    it.write("HSET @hash last 1");
    while it.copy.large().is_none() {
        assert!(it.step());
    }
    it.write(&format!("HDEL @hash {}", fields.join(" ")));
    assert!(it.copy.large().is_none());
    assert!(move_during(it, |_, _| {}).sent < item.len());
}

#[test]
fn keys_that_go_while_their_slot_is_copied_go_at_the_target_too() {
    let mut it = Move::new();
    (0..1000).for_each(|n| it.source.import_value(0, format!("{{x}}{n}").as_bytes(), Value::string(b"v"), 0));
    it.step();
    assert!(!it.out.is_empty() && !it.copy.scanned);
    // Delete half of the keys, and touch enough others that they are sent during the scan.
    let keys: Vec<_> = (1..=40_000).step_by(2).map(|n| format!("@{n}")).collect();
    it.write(&format!("UNLINK {}", keys.join(" ")));
    let buffered = it.copy.buffered();
    it.step();
    assert!(it.copy.buffered() < buffered && !it.copy.scanned);
    while it.step() {}
    it.check();
}

#[test]
fn keys_arrive_in_their_databases_though_they_are_moved_and_copied_between_them() {
    for seed in 0..40 {
        let (mut it, mut random) = (Move::new(), fastrand::Rng::with_seed(seed));
        let members: String = (0..400).map(|n| format!(" {n} {n:0>400}")).collect();
        for db in 0..random.usize(1..=DATABASES) {
            (0..40).for_each(|n| it.write_in(db, &format!("SET @small{n} {db}")));
            it.write_in(db, &format!("ZADD @{db}{members}"));
        }
        let pace = random.usize(1..8);
        move_during(it, |it, step| {
            let (key, other, db) = (random.usize(..3), random.usize(..3), random.usize(..DATABASES));
            let lines = [
                format!("MOVE @{key} {db}"),
                format!("MOVE @small{key} {db}"),
                format!("COPY @{key} @{other} DB {db}"),
                format!("COPY @small{key} @small{other} DB 1 REPLACE DB {db}"),
                format!("ZINCRBY @{key} 1 member"),
                format!("APPEND @small{key} x"),
                format!("DEL @small{key}"),
            ];
            if step % pace == 0 && step < 200 {
                it.write_in(random.usize(..DATABASES), &random.choice(lines).unwrap());
            }
        });
    }
}
