//! Tests the rules in docs/features/active-active.md, replicating both through streams and through slot copies.

use kv_crdt::{Admission, Content, Context, Update, Wire};
use kv_data::active;
use kv_data::command::ROWS;
use kv_data::command::row::Merge;
use kv_data::keyspace::ExpiryMode;
use kv_data::resp::Protocol;
use kv_testkit::commands::reply::Reply;
use kv_types::slot::SlotSet;

use super::site::{START_MS, Site, heal};
use crate::commands::node::Node;

/// Replicates `both` to two sites, runs `earlier` on the primary and `later` on the other site concurrently,
/// and then syncs the sites.
fn apart(both: &str, earlier: &str, later: &str, by_copies: bool) -> [Site; 2] {
    let mut sites = [Site::new(0, 1), Site::new(1, 2)];
    sites[0].run(both);
    heal(&mut sites, false);
    sites[0].run(earlier);
    sites[1].now += 100;
    sites[1].run(later);
    heal(&mut sites, by_copies);
    sites
}

#[test]
fn writes_that_did_not_know_of_each_other() {
    const NONE: &str = "DEL none";
    let long_document = format!("JSON.SET k $ [{}0]", "0,".repeat(10_000));
    let cases = [
        (NONE, "SET k a", "SET k b", "GET k", "b"),
        ("SET k old", "SET k new", "DEL k", "GET k", "new"),
        ("SET k old", "DEL k", NONE, "EXISTS k", ":0"),
        ("MSET {k}1 a {k}2 b k old", "SET k new PXAT 1", NONE, "MGET k {k}2", "*[$-1, b]"),
        ("MSET k old {k}1 a {k}2 b", "SET k new PXAT 1", NONE, "MGET k {k}2", "*[$-1, b]"),
        (NONE, "SET k a", "SET k b; DEL k", "GET k", "a"),
        ("SET k x", "APPEND k a", "APPEND k b", "GET k", "xb"),
        ("SETRANGE k 2000 x", "APPEND k a", "APPEND k b", "GETRANGE k 2000 -1", "xb"),
        ("JSON.SET k $ [0,0]", "JSON.SET k [0] 1", "JSON.SET k [1] 2", "JSON.GET k", "[0,2]"),
        ("JSON.SET k $ [0]", "JSON.ARRAPPEND k $ 1", "JSON.DEL k", "JSON.GET k", "[0,1]"),
        ("JSON.SET k $ [0]", "DEL k", "JSON.ARRAPPEND k $ 1", "JSON.GET k", "[0,1]"),
        ("JSON.SET k $ [0]", NONE, "DEL k", "EXISTS k", ":0"),
        ("JSON.SET k $ [0]", NONE, "EXPIREAT k 4000000001; JSON.CLEAR k", "EXPIRETIME k", ":4000000001"),
        ("JSON.SET k $ 1; PEXPIRE k 50", "PERSIST k", NONE, "JSON.GET k", "1"),
        (&long_document, "JSON.SET k [0] 1", "JSON.SET k [1] 2", "JSON.GET k $[:2]", "[0,2]"),
        (&long_document, NONE, "JSON.NUMINCRBY k [1] 2", "JSON.GET k $[:2]", "[0,2]"),
        (NONE, "JSON.SET k $ 1", "SET k v", "TYPE k", "+ReJSON-RL"),
        ("SET k 10", "INCRBY k 5; DECR k", "INCRBY k 100", "GET k", "114"),
        ("INCRBY k 10", "INCR k", "DEL k", "GET k", "1"),
        ("INCRBY k 10", "INCR k", "SET k 500", "GET k", "501"),
        ("INCRBY k 10", "INCR k", "DEL k; INCRBY k 20", "GET k", "21"),
        ("INCRBY k 10", "SET k text", "INCR k", "GET k", "text"),
        (NONE, "INCRBYFLOAT k 0.5", "INCRBY k 2", "GET k", "2.5"),
        (NONE, "INCREX k BYFLOAT 0.5 EX 100", "INCREX k BYINT 9 UBOUND 2 SATURATE", "GET k", "2.5"),
        ("SET k 1", "INCREX k EXAT 4000000001", "INCR k", "EXPIRETIME k", ":4000000001"),
        ("SET k 1 EX 100", "INCREX k PERSIST", "INCREX k", "TTL k", ":-1"),
        (NONE, "INCRBY k 9223372036854775807", "INCR k", "GET k", "9223372036854775808"),
        ("HSET k f 1 g 1", "HSET k f 2 h 2", "HSET k f 3; HDEL k g", "HMGET k f g h", "*[3, $-1, 2]"),
        ("HSET k f 1 g 1", "HSET k g 2", "DEL k", "HGETALL k", "*[g, 2]"),
        ("HSET k f 1; EXPIREAT k 4000000001", "HSET k g 2", "DEL k", "EXPIRETIME k", ":4000000001"),
        ("HSET k f 1; EXPIRE k 100", "HSET k g 2", "DEL k; HSET k x 1", "TTL k", ":-1"),
        ("HINCRBY k f 10", "HINCRBY k f 1", "HINCRBY k f 2", "HGET k f", "13"),
        ("HINCRBY k f 10", "HINCRBY k f 1", "DEL k", "HGET k f", "1"),
        ("SADD k a b", "SADD k a", "SREM k a b", "SMEMBERS k", "*[a]"),
        ("HSET k f 1", "HSET k f 1", "HDEL k f", "HGET k f", "1"),
        ("ZADD k 1 m", "ZADD k 1 m", "ZREM k m", "ZSCORE k m", "1"),
        ("SET k v", "SET k v", "DEL k", "GET k", "v"),
        ("SET k v PX 5000", "PERSIST k", "DEL k", "EXISTS k", ":0"),
        ("SET k v PX 50", "PERSIST k", "HSET k f v", "GET k", "v"),
        ("SET k v", "EXPIRE k 100", "DEL k", "SADD k m; TTL k", ":-1"),
        ("INCR k; PEXPIRE k 50", "INCR k", "DEL k", "EXISTS k", ":0"),
        ("SET k 0 PX 50; INCR k", "INCR k", "DEL k", "EXISTS k", ":0"),
        ("INCR k; EXPIREAT k 4000000001", "INCR k", "DEL k", "EXPIRETIME k", ":4000000001"),
        ("INCR k; EXPIREAT k 4000000001", "INCR k", "DEL k; INCR k", "EXPIRETIME k", ":-1"),
        ("INCR k; EXPIREAT k 4000000001", "INCR k; PERSIST k", "DEL k", "EXPIRETIME k", ":-1"),
        ("HSET k f 1; PEXPIRE k 50; HSET k g 1", "HSET k h 1", "HDEL k f", "EXISTS k", ":0"),
        ("ZADD k 1 m", "ZADD k 5 m", "ZADD k 3 m", "ZSCORE k m", "3"),
        ("ZADD k 1 m", "ZINCRBY k 0.5 m", "ZADD k INCR 2 m", "ZSCORE k m", "3.5"),
        ("ZADD k 7 m", "ZINCRBY k 2 m", "ZREM k m", "ZSCORE k m", "2"),
        ("ZADD k 1 a 2 b", "ZPOPMIN k", "ZADD k 0 c", "ZRANGE k 0 -1", "*[c, b]"),
        ("SET k v", "EXPIREAT k 4000000002", "EXPIREAT k 4000000001", "EXPIRETIME k", ":4000000002"),
        ("SET k v EX 100", "PERSIST k", "EXPIRE k 200", "TTL k", ":-1"),
        ("SET k v", "SET k w", "PEXPIRE k 1", "GET k", "w"),
        ("SET k v EX 100", "PERSIST k", "SET k w EXAT 4000000001", "EXPIRETIME k", ":4000000001"),
        ("SET k v", "SET k w", "EXPIREAT k 4000000001", "GET k", "w"),
        (NONE, "HSET k f v", "SADD k m", "TYPE k", "+hash"),
        (NONE, "SET k v", "HSET k f v", "TYPE k", "+string"),
        (NONE, "RPUSH k a", "SET k v", "TYPE k", "+list"),
        (NONE, "HSET k f v", "SADD k m", "HDEL k f; EXISTS k", ":0"),
        ("RPUSH k a b c", "LMOVE k l LEFT RIGHT; LMOVE k l RIGHT LEFT", NONE, "LRANGE l 0 -1", "*[c, a]"),
    ];
    for (both, earlier, later, read, expected) in cases {
        for by_copies in [false, true] {
            for mut site in apart(both, earlier, later, by_copies) {
                site.now += 100;
                assert_eq!(site.run(read), expected, "{both} | {earlier} | {later}, by copies: {by_copies}");
            }
        }
    }
}

#[test]
fn a_write_wins_against_those_that_it_knew_of_whatever_the_clocks_say() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2), Site::new(2, 3)];
    sites[0].now += 3_600_000;
    sites[0].run("SET k first; HSET h f first; EXPIRE h 100000");
    heal(&mut sites, false);
    sites[1].run("SET k second; HSET h f second; PERSIST h");
    heal(&mut sites, false);
    assert_eq!(["GET k", "HGET h f", "TTL h"].map(|read| sites[2].run(read)), ["second", "second", ":-1"]);
    assert!(sites.iter().all(|site| active::conflicts_total(&site.keyspace) == 0));
}

#[test]
fn a_restarted_site_writes_later_than_all_that_it_has() {
    let mut sites = [Site::new(0, 1), Site::new(1, 2), Site::new(2, 3)];
    sites[0].now += 3_600_000;
    sites[0].run("SET other v");
    heal(&mut sites, false);
    sites[1].restart();
    sites[1].run("SET k later");
    let slot = sites[1].keyspace.groups().slot(b"k");
    assert!(active::context(&sites[1].keyspace, slot).latest() >> 16 > START_MS + 3_600_000);
}

#[test]
fn both_sites_note_a_conflict() {
    for by_copies in [false, true] {
        let sites = apart(
            "SET same 0",
            "SET k a; HSET h f a; SET same 1; SADD t m",
            "SET k b; SET same 1; HSET t f v",
            by_copies,
        );
        for (site, lost_here) in sites.iter().zip([true, false]) {
            let found = active::conflicts(&site.keyspace, START_MS)
                .map(|it| (it.key.as_str(), it.is_of_types, it.lost_here));
            let mut found: Vec<_> = found.collect();
            found.sort_unstable();
            assert_eq!(found, [("k", false, lost_here), ("t", true, lost_here)]);
            assert_eq!(active::conflicts(&site.keyspace, START_MS + 25 * 3_600_000).count(), 0);
        }
    }
}

#[test]
fn what_does_not_merge_is_written_at_the_primary_only() {
    let mut sites = apart("RPUSH l a; XADD x 1-1 f v; BF.ADD b a; SET s v", "DEL none", "DEL none", false);
    let Reply::Bulk(list) = sites[1].execute(&["DUMP".into(), "l".into()]) else { panic!("a payload") };
    let before = sites[1].atoms();
    let refused = "RPUSH new a; LPOP l; DEL s l; SET l v; EXPIRE x 5; RENAME l m; RENAME s l; COPY b c; SORT l ALPHA STORE m; PFADD u a";
    for line in refused.split(';') {
        assert_eq!(
            sites[1].run(line),
            "-WRONGSITE This write cannot be merged across sites: send it to the site 'first'",
            "{line}"
        );
    }
    let restore = sites[1].execute(&["RESTORE".into(), "m".into(), "0".into(), list]);
    assert!(format!("{restore:?}").starts_with("-WRONGSITE"));
    assert_eq!(sites[1].run("SORT l ALPHA"), "*[a]");
    for line in ["SWAPDB 0 1", "HEXPIRE h 1 FIELDS 1 f", "CRDT k x"] {
        assert!(sites[0].run(line).contains("is not available in an active-active cluster"), "{line}");
    }
    assert_eq!(sites[1].atoms(), before);
    for awaits in [(true, false), (false, true)] {
        (sites[0].writer.awaits_primary, sites[0].writer.awaits_peers) = awaits;
        assert!(["RPUSH l b", "SET l v"].iter().all(|line| sites[0].run(line).starts_with("-TRYAGAIN")));
        assert_eq!(sites[0].run("SET s w"), "+OK");
    }
    heal(&mut sites, false);
}

#[test]
fn a_filter_that_is_loaded_in_chunks_arrives() {
    let mut sites = apart("BF.MADD b x y", "DEL none", "DEL none", false);
    let mut cursor = b"0".to_vec();
    while let Reply::Array(_, parts) = sites[0].execute(&["BF.SCANDUMP".into(), "b".into(), cursor.clone()])
        && let [Reply::Line(next), Reply::Bulk(chunk)] = parts.as_slice()
        && next != ":0"
    {
        cursor = next[1..].into();
        sites[0].execute(&["BF.LOADCHUNK".into(), "c".into(), cursor.clone(), chunk.clone()]);
    }
    heal(&mut sites, false);
    assert_eq!(sites[1].run("BF.MEXISTS c x y"), "*[:1, :1]");
}

#[test]
fn an_expired_key_stays_hidden_until_the_other_site_was_heard() {
    let mut sites = apart("SET k v PX 1000; SET gone v PX 1000", "PEXPIRE k 100000", "DEL none", false);
    sites[0].run("SET late v PX 1000");
    heal(&mut sites, false);
    sites[0].run("PEXPIRE late 100000");
    sites[1].now += 5000;
    sites[1].tidy(START_MS);
    assert_eq!(sites[1].run("MGET k gone late"), "*[v, $-1, $-1]");
    heal(&mut sites, false);
    sites[1].tidy(START_MS + 5000);
    heal(&mut sites, false);
    assert_eq!((sites[1].run("GET late"), sites[0].keyspace.total()), ("v".to_owned(), 2));
}

#[test]
fn a_late_increment_expires_though_the_other_site_has_not_waited_for_it() {
    for by_copies in [false, true] {
        let mut sites = apart("INCR k; PEXPIRE k 1000", "DEL none", "DEL none", false);
        sites[0].run("INCR k");
        sites.iter_mut().for_each(|site| site.now += 5000);
        sites[1].tidy(u64::MAX);
        heal(&mut sites, by_copies);
        assert_eq!(sites[0].run("EXISTS k"), ":0");
        sites[0].tidy(u64::MAX);
        heal(&mut sites, by_copies);
        assert_eq!(sites[1].keyspace.total(), 0);
    }
}

#[test]
fn a_value_that_cannot_be_read_is_refused() {
    let (mut first, other) = (Site::before_upgrade(0, 1), Site::new(1, 2));
    first.run("RPUSH l a");
    let spoil = |content: &mut Content<'_>| {
        if let Content::Value { bytes, .. } = content {
            bytes.to_mut()[0] = 0xee;
        }
    };
    let Ok(Update::Delta(mut delta)) = Update::decode(&first.stream[0].1) else { panic!("a write") };
    spoil(&mut delta.changes[0].adds[0].content);
    let mut copy = active::copy(&first.keyspace, delta.slot, Context::default()).unwrap();
    spoil(&mut copy.missing[0].atom.content);
    assert_eq!(active::admit(&other.keyspace, b"l", &Update::Delta(delta).encode()), Ok(Admission::Behind));
    assert!(active::merge(&other.keyspace, &copy).unwrap_err().to_string().contains("cannot be read"));
}

#[test]
fn without_its_record_a_removal_still_holds() {
    let mut sites = apart("INCRBY dead 5; INCRBY busy 5", "DEL none", "DEL none", false);
    sites[1].run("DEL dead busy");
    let forget = |site: &mut Site, before| {
        site.with(false, |site, ctx| site.sweep_resets(ctx, &SlotSet::all(), before, 1000)).0
    };
    assert_eq!((forget(&mut sites[1], START_MS), forget(&mut sites[1], u64::MAX)), (0, 2));
    assert_eq!(active::resets_memory(&sites[1].keyspace), 0);
    sites[0].run("INCR busy");
    heal(&mut sites, true);
    assert_eq!(sites[1].run("MGET dead busy"), "*[$-1, 6]");
}

#[test]
fn a_write_to_a_large_value_is_a_small_update() {
    let mut site = Site::new(0, 1);
    for n in 0..3000 {
        site.run(&format!(
            "HSET h {n} v; SADD s {n}; ZADD z {n} {n}; RPUSH l {n}; APPEND t {n}; XADD x * f {n}"
        ));
    }
    let lines = "HSET h 1 w; HINCRBY h n 1; SPOP s; ZPOPMIN z; LMOVE l m LEFT LEFT; SETBIT t 9 1; XADD x * f v; EXPIRE h 99; DEL z";
    for line in lines.split(';') {
        let before = site.stream.len();
        site.run(line);
        let bytes: usize = site.stream[before..].iter().map(|(_, update)| update.len()).sum();
        assert!((1..250).contains(&bytes), "{line}: {bytes} bytes");
    }
}

#[test]
fn the_docs_name_each_command_that_writes() {
    let docs = include_str!("../../../docs/features/active-active.md");
    for row in ROWS.iter().copied().flatten().filter(|row| row.spec.name != "crdt") {
        let start = match row.details.merge {
            None => continue,
            Some(_) if row.spec.name.starts_with("flush") => "| flush |",
            Some(Merge::Whole | Merge::Conditional | Merge::Set | Merge::Payload | Merge::Edit) => {
                "| whole value |"
            }
            Some(Merge::Counter) => "| counter |",
            Some(Merge::Expiry) => "| expiry |",
            Some(Merge::Elements(_) | Merge::Taken) => "| by element |",
            Some(Merge::Primary | Merge::PrimaryResult) => "| primary only |",
            Some(Merge::Never(_)) => "| refused |",
        };
        let line = docs.lines().find(|line| line.starts_with(start)).unwrap();
        assert!(
            line.contains(&format!("`{}`", row.spec.name.to_uppercase())),
            "{} is missing in {start}",
            row.spec.name
        );
    }
}

#[test]
fn the_data_of_a_site_that_was_taken_over_becomes_ordinary_data() {
    let mut site = Site::new(0, 1);
    site.run("SET s v; HSET h f v; EXPIRE h 100; INCR n; RPUSH l a");
    let before = site.contents();
    site.apply(b"", &kv_crdt::note::Note::Leave.to_update());
    site.restart();
    assert!(!site.keyspace.is_active());
    assert_eq!(site.contents(), before);
}

#[test]
fn two_sites_with_fast_clocks_stop_expiring_a_rescued_key() {
    let mut sites = [0, 1, 2].map(|number| Site::new(number, number as u64));
    sites[0].run("SADD k m; EXPIRE k 100");
    heal(&mut sites, false);
    for site in &mut sites[1..] {
        site.now += 3_600_000;
        site.tidy(site.now);
    }
    heal(&mut sites, false);
    assert_eq!(sites[0].run("SCARD k"), ":1");
}

mod long {
    use super::*;

    #[test]
    fn a_string_takes_at_most_16_bytes_more() {
        const KEYS: usize = 100_000;
        for (form, limit) in [
            ("SET # value-of-16-byte", 16.0),
            ("SET # value-of-16-byte EX 1000", 16.0),
            ("SET # value-of-16-byte; EXPIRE # 1000", 100.0),
            ("INCR #", 100.0),
            ("HSET # a 1 b 2 c 3", 400.0),
        ] {
            let (mut site, mut plain) = (Site::new(0, 1), Node::new(ExpiryMode::Delete, Protocol::Resp2, 1));
            for n in 0..KEYS {
                // Use few slots, so that each has as many keys as in a shard with millions.
                for line in form.replace('#', &format!("{{{}}}key:{n:07}", n % 500)).split("; ") {
                    let argv: Vec<_> = line.split(' ').map(Vec::from).collect();
                    assert_eq!(site.execute(&argv), plain.execute(&argv, START_MS).0);
                }
                site.stream.clear();
            }
            let contexts = Site::new(0, 1).with(false, |_, ctx| {
                let mut updates = active::Updates::default();
                updates.push_slot(ctx.keyspace, 16_383);
                updates.iter().for_each(|(key, update)| active::apply(ctx, key, update).unwrap());
                ctx.keyspace.used_memory()
            });
            let [active, plain] = [site.keyspace.used_memory() - contexts.0, plain.keyspace.used_memory()]
                .map(|bytes| bytes as f64 / KEYS as f64);
            println!(
                "{form}: {plain:.1} bytes, and {active:.1} at an active-active site, besides {} for the slots",
                contexts.0
            );
            assert!(active - plain <= limit, "{form}");
        }
    }
}
