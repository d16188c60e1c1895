//! Tests that slots migrate between shard masters with all their data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_protocol::shard::Transfer;
use kv_testkit::cgroup::Group;
use kv_testkit::content::of_stream;
use kv_testkit::pair::Pair;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, eventually, until};
use kv_types::slot::{SlotSet, key_slot};
use redis::{Connection, RedisResult};

fn is_moved<T: std::fmt::Debug>(result: RedisResult<T>) -> bool {
    matches!(result, Err(error) if error.kind() == redis::ErrorKind::Server(redis::ServerErrorKind::Moved))
}

/// A key in the lower half of the slot range.
fn low(n: usize) -> String {
    (0..).map(|salt| format!("k{n}-{salt}")).find(|key| key_slot(key.as_bytes()) < 8192).unwrap()
}

fn low_slots() -> SlotSet {
    (0..8192).collect()
}

fn fill(connection: &mut Connection) -> Vec<String> {
    let keys: Vec<String> = (0..500).map(low).collect();
    for (n, key) in keys.iter().enumerate() {
        let number = n.to_string();
        match n % 5 {
            0 => connection.run::<()>(&["SET", key, &number]).unwrap(),
            1 => connection.run::<()>(&["RPUSH", key, "a", &number, "b"]).unwrap(),
            2 => connection.run::<()>(&["SADD", key, "a", &number]).unwrap(),
            3 => connection.run::<()>(&["HSET", key, "f", &number, "g", ""]).unwrap(),
            _ => connection.run::<()>(&["ZADD", key, "1.5", "a", "-inf", &number]).unwrap(),
        }
        if n % 3 == 0 {
            connection.run::<()>(&["PEXPIREAT", key, &(4_000_000_000_000 + n).to_string()]).unwrap();
        }
    }
    keys
}

/// A key's value and expiry time.
fn content(connection: &mut Connection, n: usize, key: &str) -> String {
    let read: &[&str] = match n % 5 {
        0 => &["GET", key],
        1 => &["LRANGE", key, "0", "-1"],
        2 => &["SMEMBERS", key],
        3 => &["HGETALL", key],
        _ => &["ZRANGE", key, "0", "-1", "WITHSCORES"],
    };
    let value: redis::Value = connection.run(read).unwrap();
    let mut text = format!("{value:?}");
    if n % 5 == 2 || n % 5 == 3 {
        let mut parts: Vec<char> = text.chars().collect();
        parts.sort_unstable(); // the order is unspecified
        text = parts.into_iter().collect();
    }
    let expires: i64 = connection.run(&["PEXPIRETIME", key]).unwrap();
    format!("{text} until {expires}")
}

#[test]
fn functions_come_with_the_slots() {
    let mut pair = Pair::new();
    let library = |name: &str, returns: i32| {
        format!("#!lua name={name}\nredis.register_function('{name}', function() return {returns} end)")
    };
    for (node, name, returns) in [(0, "shop", 1), (0, "own", 1), (1, "own", 2)] {
        pair.nodes[node].run::<()>(&["FUNCTION", "LOAD", &library(name, returns)]).unwrap();
    }
    pair.nodes[0].run::<()>(&["FUNCTION", "LOAD", &library("gone", 1)]).unwrap();
    pair.import_and_follow(&low_slots());
    pair.nodes[0].run::<()>(&["FUNCTION", "DELETE", "gone"]).unwrap();
    pair.move_slots(&low_slots());
    let call = |name: &str| pair.nodes[1].run::<i32>(&["FCALL", name, "1", &low(0)]);
    assert!(call("gone").unwrap_err().to_string().contains("not found"));
    assert_eq!(call("shop").unwrap(), 1);
    assert_eq!(call("own").unwrap(), 2, "what the target has stays");
}

#[test]
fn every_key_is_there_after_a_move_and_only_there() {
    let mut pair = Pair::new();
    let mut source = pair.nodes[0].connect();
    let keys = fill(&mut source);
    let big = low(1000);
    for n in 0..200 {
        let mut words = vec!["RPUSH".to_owned(), big.clone()];
        words.extend((0..100).map(|m| format!("{n:0>20}-{m:0>20}")));
        source.run::<()>(&words.iter().map(String::as_str).collect::<Vec<_>>()).unwrap();
    }
    let stays = (0..).map(|n| format!("h{n}")).find(|key| key_slot(key.as_bytes()) >= 8192).unwrap();
    source.run::<()>(&["SET", &stays, "1"]).unwrap();
    let before: Vec<_> = keys.iter().enumerate().map(|(n, key)| content(&mut source, n, key)).collect();

    // Write throughout the migration. Each acknowledged write must be applied exactly once, on either node.
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|n| {
            let (stop, counter) = (stop.clone(), low(2000 + n));
            let mut connections = [pair.nodes[0].connect(), pair.nodes[1].connect()];
            std::thread::spawn(move || {
                let (mut at, mut done, mut redirects) = (0, 0_i64, 0);
                while !stop.load(Ordering::Relaxed) {
                    match connections[at].run::<i64>(&["INCR", &counter]) {
                        Ok(count) => {
                            done += 1;
                            redirects = 0;
                            assert_eq!(count, done, "a write was lost or done twice");
                        }
                        moved => {
                            assert!(is_moved(moved), "nothing but MOVED");
                            (at, redirects) = (1 - at, redirects + 1);
                            assert!(redirects < 5, "sent to and fro");
                        }
                    }
                }
                (counter, at, done)
            })
        })
        .collect();
    pair.move_slots(&low_slots());
    let counts: Vec<_> = eventually("the writers go on", || {
        let mut target = pair.nodes[1].connect();
        let counts: Vec<Option<i64>> =
            (0..3).map(|n| target.run(&["GET", &low(2000 + n)]).unwrap()).collect();
        counts.iter().all(Option::is_some).then_some(counts)
    });
    until("they write at the target", || {
        let mut target = pair.nodes[1].connect();
        (0..3).all(|n| target.run::<Option<i64>>(&["GET", &low(2000 + n)]).unwrap() > counts[n])
    });
    stop.store(true, Ordering::Relaxed);
    let mut target = pair.nodes[1].connect();
    for writer in writers {
        let (counter, at, done) = writer.join().unwrap();
        assert_eq!(at, 1, "it was sent to the target");
        assert_eq!(target.run::<i64>(&["GET", &counter]).unwrap(), done);
    }
    let after: Vec<_> = keys.iter().enumerate().map(|(n, key)| content(&mut target, n, key)).collect();
    assert_eq!(before, after);
    assert_eq!(target.run::<i64>(&["LLEN", &big]).unwrap(), 20_000);
    assert!(is_moved(source.run::<String>(&["GET", &keys[0]])));
    until("the source has deleted them", || pair.nodes[0].report().keys == 1);
    assert_eq!(source.run::<String>(&["GET", &stays]).unwrap(), "1");
    assert_eq!(pair.nodes[1].report().keys, keys.len() as u64 + 1 + 3);
    let moved = pair.nodes[0].report().moved.expect("it tells what it gave away");
    assert_eq!((moved.slots, moved.to), (low_slots(), 1));
    assert!(moved.progress.done_bytes > 0 && moved.progress.done_bytes <= moved.progress.total_bytes);
}

#[test]
fn how_keys_were_used_moves_with_them() {
    for (policy, word, limit) in [("allkeys-lru", "IDLETIME", 1100), ("allkeys-lfu", "FREQ", 120)] {
        let mut pair = Pair::with(&["--maxmemory-policy", policy]);
        let mut source = pair.nodes[0].connect();
        let keys = fill(&mut source);
        let wanted = if word == "FREQ" { 120 } else { 1000 };
        for key in &keys {
            let payload: Vec<u8> = source.run(&["DUMP", key]).unwrap();
            let time: i64 = source.run(&["PEXPIRETIME", key]).unwrap();
            let restore = redis::cmd("RESTORE")
                .arg(key)
                .arg(time.max(0))
                .arg(payload)
                .arg(&["REPLACE", "ABSTTL", word])
                .arg(wanted)
                .query::<()>(&mut source);
            restore.unwrap();
        }
        pair.move_slots(&low_slots());
        let mut target = pair.nodes[1].connect();
        for key in &keys {
            let told: i64 = target.run(&["OBJECT", word, key]).unwrap();
            // The LFU counter decays by one per minute.
            assert!((wanted - 5..=limit).contains(&told), "{key}: {word} {told}");
        }
    }
}

/// The reply to CLUSTER GETSLOTMIGRATIONS, newest migration first.
fn migrations(node: &Process) -> Vec<BTreeMap<String, redis::Value>> {
    node.connect().run(&["CLUSTER", "GETSLOTMIGRATIONS"]).unwrap()
}

#[test]
fn moves_are_told_as_valkey_does() {
    let text = |value: &redis::Value| redis::from_redis_value::<String>(value.clone()).unwrap();
    let mut pair = Pair::new();
    assert!(migrations(&pair.nodes[0]).is_empty());
    pair.import_and_follow(&low_slots());
    assert_eq!(text(&migrations(&pair.nodes[0])[0]["state"]), "replicating");
    pair.nodes[1].control(&["IMPORT", "uid", "1", "1", "0", "[]"]).unwrap();
    until("it was given up", || text(&migrations(&pair.nodes[0])[0]["state"]) == "failed");
    pair.move_slots(&low_slots());
    let ids = [0, 1].map(|shard: usize| pair.nodes[shard].report().id.to_string());
    for (node, operation) in pair.nodes.iter().zip(["EXPORT", "IMPORT"]) {
        let told = migrations(node);
        let states: Vec<String> = told.iter().map(|one| text(&one["state"])).collect();
        assert_eq!(states, ["success", "failed"]);
        let told = ["operation", "slot_ranges", "source_node", "target_node", "message"]
            .map(|name| text(&told[0][name]));
        assert_eq!(told, [operation, "0-8191", &ids[0], &ids[1], ""]);
    }
    for refused in
        [&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "1"][..], &["CLUSTER", "CANCELSLOTMIGRATIONS"]]
    {
        let error = pair.nodes[0].connect().run::<()>(refused).unwrap_err().to_string();
        assert!(error.contains("spec.shards"), "{error}");
    }
}

#[test]
fn keys_are_sent_no_faster_than_told_until_that_is_taken_back() {
    let pair = Pair::new();
    let keys = fill(&mut pair.nodes[0].connect());
    pair.nodes[0].control(&["CONFIG", r#"{"kv-move-rate":"1"}"#]).unwrap();
    pair.import(&low_slots()).unwrap();
    let export = || pair.nodes[0].report().export;
    until("the first keys were sent", || export().is_some_and(|export| export.keys > 0));
    // Each report triggers an event loop iteration, which gives the node a chance to send more.
    let last = (0..100).filter_map(|_| export()).next_back().unwrap();
    assert!(!last.following && last.keys < keys.len() as u64 / 2, "{last:?}");
    assert!(last.progress.done_bytes < last.progress.total_bytes, "{last:?}");
    pair.nodes[0].control(&["CONFIG", "{}"]).unwrap();
    until("all keys were sent", || export().is_some_and(|export| export.following));
}

#[test]
fn nothing_is_given_or_taken_that_was_not_sent() {
    let mut pair = Pair::new();
    fill(&mut pair.nodes[0].connect());
    let slots = low_slots();
    let made_up = Transfer { slots: slots.clone(), from: 0, to: 1, id: "x".into() };
    assert!(pair.give(&made_up).unwrap_err().to_string().contains("cannot be handed over"));
    assert!(pair.take(&made_up).unwrap_err().to_string().contains("cannot be taken"));
    let lost = pair.change(0, |config| config.slots = SlotSet::default()).unwrap_err();
    assert!(lost.to_string().contains("cannot be handed over"), "{lost}");
    assert!(pair.hold(&slots, "100").is_err(), "nothing is exported");
    pair.import_and_follow(&slots);
    assert!(pair.give(&made_up).is_err(), "writes are not held");

    // The write pause expires automatically, which invalidates a transfer based on it.
    let held = pair.hold(&slots, "200").unwrap();
    let key = low(0);
    let mut writer = pair.nodes[0].connect();
    let write = std::thread::spawn(move || writer.run::<()>(&["SET", &key, "late"]));
    let id = pair.arrived(&held);
    write.join().unwrap().unwrap();
    let late = Transfer { id, ..made_up };
    assert!(pair.give(&late).is_err(), "writes went on since");
    let held = pair.hold(&slots, "10000").unwrap();
    let transfer = Transfer { id: pair.arrived(&held), ..late };
    pair.give(&transfer).unwrap();
    pair.take(&transfer).unwrap();
    pair.send_map();
    assert_eq!(pair.nodes[1].run::<String>(&["GET", &low(0)]).unwrap(), "late");
}

#[test]
fn a_script_without_keys_that_has_only_read_is_sent_again_while_its_slot_is_held() {
    let (pair, key) = (Pair::new(), low(0));
    let mut proxy = Wire::connect(&pair.nodes[0]);
    proxy.run("HELLO 2 PROXY");
    pair.import_and_follow(&low_slots());
    pair.hold(&low_slots(), "60000").unwrap();
    proxy.send(&["EVAL", "redis.call('get', ARGV[1]) redis.pcall('set', ARGV[1], 1)", "0", &key]);
    assert_eq!(proxy.read(), format!("!MOVED {}", key_slot(key.as_bytes())));
    assert_eq!(proxy.run(&format!("EXISTS {key}")), ":0");
}

#[test]
fn watched_transactions_end_before_their_slots_leave_and_new_ones_begin_at_the_target() {
    let (mut pair, slots) = (Pair::new(), low_slots());
    let [mut calm, mut disturbed, mut late, mut other] = [(); 4].map(|()| Wire::connect(&pair.nodes[0]));
    let set =
        |wire: &mut Wire, key: &str| ["MULTI", &format!("SET {key} mine"), "EXEC"].map(|line| wire.run(line));
    pair.import_and_follow(&slots);
    assert_eq!(calm.run(&format!("WATCH {}", low(0))), "+OK");
    assert_eq!(disturbed.run(&format!("WATCH {}", low(1))), "+OK");
    let early = pair.hold(&slots, "60000").unwrap().export.unwrap().held.unwrap();
    let early = Transfer { slots: slots.clone(), from: 0, to: 1, id: early };
    assert!(pair.give(&early).is_err(), "writes go on");
    late.send(&["WATCH", &low(2)]);
    assert_eq!(other.run("WATCH {x}stays"), "+OK");
    assert_eq!(other.run(&format!("SET {} theirs", low(1))), "+OK");
    assert_eq!(calm.run(&format!("WATCH {}", low(0))), "+OK");
    assert_eq!(set(&mut calm, &low(0))[2], "*[+OK]");
    assert_eq!(set(&mut disturbed, &low(1))[2], "*-1");

    let id = eventually("the mark has arrived", || Some(pair.nodes[1].report().import?.complete?.id));
    let transfer = Transfer { id, ..early };
    pair.give(&transfer).unwrap();
    pair.take(&transfer).unwrap();
    pair.send_map();
    assert!(late.read().starts_with("-MOVED "));
    for (key, value) in [(low(0), "mine"), (low(1), "theirs")] {
        assert_eq!(pair.nodes[1].run::<String>(&["GET", &key]).unwrap(), value);
    }
}

#[test]
fn a_successful_migration_logs_no_failure() {
    let mut pair = Pair::new();
    pair.move_slots(&low_slots());
    until("the export has ended", || pair.nodes[0].report().export.is_none());
    assert!(!pair.nodes[0].log().contains("has stopped"), "{}", pair.nodes[0].log());
}

#[test]
fn a_client_that_watches_for_ever_stops_neither_a_move_nor_other_watchers() {
    let pair = Pair::new();
    let [mut idle, mut late] = [(); 2].map(|()| Wire::connect(&pair.nodes[0]));
    assert_eq!(idle.run(&format!("WATCH {}", low(0))), "+OK");
    pair.import_and_follow(&low_slots());
    pair.hold(&low_slots(), "100").unwrap();
    late.send(&["WATCH", &low(1)]);
    eventually("the mark has arrived", || pair.nodes[1].report().import?.complete);
    assert_eq!(late.read(), "+OK", "nobody has taken the slots in time");
}

#[test]
fn what_is_still_coming_in_is_seen_by_nobody_and_goes_when_it_is_given_up() {
    let pair = Pair::new();
    let keys = fill(&mut pair.nodes[0].connect());
    let short = low(5000);
    pair.nodes[0].run::<()>(&["SET", &short, "1", "PX", "100"]).unwrap();
    pair.import_and_follow(&low_slots());
    let mut target = pair.nodes[1].connect();
    let stored = || usize::try_from(pair.nodes[1].report().keys).unwrap();
    until("the keys are there", || stored() >= keys.len());
    assert_eq!(target.run::<usize>(&["DBSIZE"]).unwrap(), 0);
    assert_eq!(target.run::<Vec<String>>(&["KEYS", "*"]).unwrap(), Vec::<String>::new());
    let (cursor, seen): (u64, Vec<String>) = target.run(&["SCAN", "0", "COUNT", "100000"]).unwrap();
    assert_eq!((cursor, seen), (0, vec![]));
    assert_eq!(target.run::<Option<String>>(&["RANDOMKEY"]).unwrap(), None);
    assert!(is_moved(target.run::<String>(&["GET", &keys[0]])));
    // The source controls key expiry.
    until("it expires", || pair.nodes[0].report().keys == keys.len() as u64);
    until("it does here", || stored() == keys.len());
    // Canceling the import discards the imported keys.
    pair.import(&SlotSet::default()).unwrap();
    until("they are deleted", || stored() == 0);
    until("the source knows", || pair.nodes[0].report().export.is_none());
    assert_eq!(pair.nodes[0].report().keys, keys.len() as u64);
    assert_eq!(pair.nodes[1].report().import, None);
}

#[test]
fn slots_that_were_given_away_are_sent_again_to_who_lost_them() {
    let mut pair = Pair::new();
    let mut source = pair.nodes[0].connect();
    let keys = fill(&mut source);
    let before: Vec<_> = keys.iter().enumerate().map(|(n, key)| content(&mut source, n, key)).collect();
    let slots = low_slots();
    pair.import_and_follow(&slots);
    let held = pair.hold(&slots, "10000").unwrap();
    let transfer = Transfer { slots: slots.clone(), from: 0, to: 1, id: pair.arrived(&held) };
    pair.give(&transfer).unwrap();
    pair.send_map();
    // The target loses the keys, which were only in memory.
    pair.nodes[1].kill();
    pair.nodes[1].restart();
    pair.nodes[1].control(&["PREPARE", "uid", "1", "2", "ENDED"]).unwrap();
    pair.change(1, |_| {}).unwrap();
    pair.send_map();
    assert!(pair.take(&transfer).is_err());
    // Requests for the slot wait in the meantime.
    let mut asking = pair.nodes[0].connect();
    let key = keys[0].clone();
    let asks = std::thread::spawn(move || asking.run::<String>(&["GET", &key]));
    pair.import(&slots).unwrap();
    until("everything has arrived again", || {
        let import = pair.nodes[1].report().import;
        import.and_then(|import| import.complete).is_some_and(|complete| complete.id == transfer.id)
    });
    pair.take(&transfer).unwrap();
    pair.send_map();
    assert!(is_moved(asks.join().unwrap()));
    let mut target = pair.nodes[1].connect();
    let after: Vec<_> = keys.iter().enumerate().map(|(n, key)| content(&mut target, n, key)).collect();
    assert_eq!(before, after);
}

#[test]
fn a_stream_arrives_with_all_that_is_pending() {
    let mut pair = Pair::new();
    let of =
        |node: &Process| of_stream(node.run(&["XINFO", "STREAM", "events", "FULL", "COUNT", "0"]).unwrap());
    let mut connection = pair.nodes[0].connect();
    for n in 1..=250 {
        let _: String = connection.run(&["XADD", "events", &format!("{n}-1"), "n", &n.to_string()]).unwrap();
    }
    let () = connection.run(&["XGROUP", "CREATE", "events", "group", "0"]).unwrap();
    for (consumer, count) in [("one", "120"), ("two", "30")] {
        let read = ["XREADGROUP", "GROUP", "group", consumer, "COUNT", count, "STREAMS", "events", ">"];
        let _: redis::Value = connection.run(&read).unwrap();
    }
    let _: u64 = connection.run(&["XDEL", "events", "1-1", "77-1", "140-1"]).unwrap();
    let _: u64 = connection.run(&["XTRIM", "events", "MAXLEN", "200"]).unwrap();
    let _: u64 = connection.run(&["XNACK", "events", "group", "FAIL", "IDS", "2", "99-1", "77-1"]).unwrap();
    let add = |node: &Process, n: usize| -> String {
        node.run(&["XADD", "events", "IDMPAUTO", &(n % 4).to_string(), "*", "n", &n.to_string()]).unwrap()
    };
    let added: Vec<_> = (0..300).map(|n| add(&pair.nodes[0], n)).collect();
    let before = of(&pair.nodes[0]);
    pair.move_slots(&[key_slot(b"events")].into_iter().collect());
    assert_eq!(of(&pair.nodes[1]), before);
    assert_eq!((0..300).map(|n| add(&pair.nodes[1], n)).collect::<Vec<_>>(), added);
}

#[test]
fn large_values_move_in_parts_whatever_the_limits_of_the_target_are() {
    let mut pair = Pair::new();
    let limits = r#"{"bf.bloom-memory-usage-limit":"1mb","proto-max-bulk-len":"1mb"}"#;
    pair.nodes[1].control(&["CONFIG", limits]).unwrap();
    let mut source = pair.nodes[0].connect();
    let fill = "for n = 1, 20000 do redis.call('zadd', KEYS[1], n, string.rep('m', 50) .. n) end";
    source.run::<()>(&["EVAL", fill, "1", "{x}zset"]).unwrap();
    source.run::<()>(&["SETRANGE", "{x}text", "4500000", "end"]).unwrap();
    source.run::<()>(&["BF.INSERT", "{x}bloom", "CAPACITY", "2000000", "ITEMS", "a"]).unwrap();
    let slots: SlotSet = [key_slot(b"x")].into_iter().collect();
    pair.nodes[0].control(&["CONFIG", r#"{"kv-move-rate":"1000"}"#]).unwrap();
    pair.import(&slots).unwrap();
    until("the first part has arrived", || pair.nodes[1].report().keys == 1);
    assert!(!pair.nodes[0].report().export.unwrap().following);
    source.run::<()>(&["BF.ADD", "{x}bloom", "b"]).unwrap();
    pair.nodes[0].control(&["CONFIG", "{}"]).unwrap();
    let dumps = |node: &Process| {
        ["{x}zset", "{x}text", "{x}bloom"].map(|key| node.run::<Vec<u8>>(&["DUMP", key]).unwrap())
    };
    let before = dumps(&pair.nodes[0]);
    pair.move_slots(&slots);
    assert!(dumps(&pair.nodes[1]) == before, "what has arrived differs");
    let memory: u64 = pair.nodes[1].run(&["MEMORY", "USAGE", "{x}text"]).unwrap();
    assert!(memory < 4_700_000, "the string takes {memory} bytes");
}

#[test]
fn a_node_without_free_memory_can_give_away_ordinary_values() {
    const LIMIT: u64 = 96 << 20;
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let mut pair = Pair::new();
    let source = &pair.nodes[0];
    group.take(source.pid());
    (0..100).for_each(|n| source.run(&["SETRANGE", &low(n), "30000", "x"]).unwrap());
    let free = || source.info("kv_container_free").parse::<u64>().ok();
    // Less than half of the node's reserve of 6 MiB remains.
    group.set_limit(LIMIT - eventually("the node knows its limit", free) + (5 << 19));
    until("the node knows its new limit", || free() < Some(6 << 20));
    pair.move_slots(&low_slots());
    assert_eq!(pair.nodes[1].report().keys, 100);
}

mod slow {
    use super::*;

    #[test]
    fn masters_tell_what_their_own_slots_take() {
        let mut pair = Pair::new();
        fill(&mut pair.nodes[0].connect());
        let told = |node: &Process| node.report().loads.map(|loads| loads.total());
        until("the data are told", || {
            told(&pair.nodes[0]).is_some_and(|bytes| bytes > 0) && told(&pair.nodes[1]) == Some(0)
        });
        pair.move_slots(&low_slots());
        until("they are told by who has them", || {
            told(&pair.nodes[0]) == Some(0) && told(&pair.nodes[1]).is_some_and(|bytes| bytes > 0)
        });
    }

    #[test]
    fn how_often_slots_are_asked_for_is_known_where_they_are() {
        let mut pair = Pair::new();
        let (key, mut source) = (low(0), pair.nodes[0].connect());
        let slot = key_slot(key.as_bytes()).to_string();
        (0..100).for_each(|_| source.run::<()>(&["SET", &key, "v"]).unwrap());
        let told = |node: &Process| {
            let stats: Vec<(u16, BTreeMap<String, i64>)> =
                node.connect().run(&["CLUSTER", "SLOT-STATS", "SLOTSRANGE", &slot, &slot]).unwrap();
            stats.first().map_or(0, |(_, stats)| stats["commands-per-minute"])
        };
        until("they are counted", || told(&pair.nodes[0]) >= 18); // per minute, averaged over five minutes
        pair.move_slots(&low_slots());
        assert!(told(&pair.nodes[1]) >= 14, "{}", told(&pair.nodes[1]));
    }
}
