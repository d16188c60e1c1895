//! Tests with real nodes, covering replication streams, persistence, replicas and slot migration.

use kv_crdt::protocol::Conflict;
use kv_crdt::{Context, Dot, SlotCopy, Wire as _};
use kv_testkit::content::{assert_same, content};
use kv_testkit::pair::Pair;
use kv_testkit::shard::{Shard, accept, config, send_map, streaming};
use kv_testkit::wire::{Wire, blocked};
use kv_testkit::{Process, until};
use kv_types::id::Epoch;
use kv_types::slot::{SlotSet, key_slot};

use super::link::{Master, join};

/// Starts a site that has not heard from the other site yet.
fn new_site(name: &str, args: &[&str], replicas: usize) -> Shard {
    let shard = Shard::with(args, replicas, |_| ());
    shard.nodes.iter().for_each(|node| join(node, name));
    shard
}

pub fn site(name: &str, args: &[&str], replicas: usize) -> Shard {
    let shard = new_site(name, args, replicas);
    Master(shard.master(), 0).hear(1);
    shard
}

const LIBRARY: &str = "#!lua name=shop\nredis.register_function('one', function() return 1 end)";

/// Runs `;`-separated commands on one connection and returns the last reply.
pub fn run(node: &Process, lines: &str) -> String {
    let mut wire = Wire::connect(node);
    let replies: Vec<_> = lines.split(';').map(|line| wire.run(line.trim())).collect();
    replies.last().unwrap().clone()
}

fn get(node: &Process, key: &str) -> Option<String> {
    node.run(&["GET", key]).unwrap()
}

/// Creates keys of all types, including counter elements.
pub const FILL: &str = "SET s v; SET t v EX 10000; INCRBY n 5; HSET h f v g w; HINCRBY h n 2; SADD e a b; ZADD z 1.5 m; EXPIRE z 10000; \
                    RPUSH l a b; XADD x 1-1 f v; SET gone v; DEL gone; SELECT 9; SET s nine; INCR n";

pub const DATABASES: [&str; 2] = ["--cluster-databases", "16"];

#[test]
fn writes_of_clients_scripts_and_transactions_go_both_ways_once() {
    let (eu, us) = (site("eu", &DATABASES, 1), site("us", &DATABASES, 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    let starts = [a, b].map(|master| master.state().status.head.end);
    run(a.0, FILL);
    run(b.0, "MULTI; INCR {n}1; SADD {n}2 m; EXEC; SET s later");
    let () =
        b.0.run(&["EVAL", "redis.call('INCRBY', KEYS[1], 10) redis.call('INCR', KEYS[1])", "1", "n"])
            .unwrap();
    for _ in 0..2 {
        assert!(b.follow(a, starts[0]).is_empty() && a.follow(b, starts[1]).is_empty());
    }
    assert_eq!((get(a.0, "n").unwrap(), get(a.0, "s").unwrap()), ("16".into(), "later".into()));
    assert_same(&content(b.0), &content(a.0), "the other site");
    assert_eq!((a.catch_up(b), b.catch_up(a)), (0, 0));
    let end = a.state().status.head.end;
    until("the replica has all", || eu.nodes[1].info("master_repl_offset").parse::<u64>().unwrap() >= end);
    for node in [a.0, b.0, &eu.nodes[1]] {
        let conflicts: Vec<Conflict> =
            serde_json::from_str(&node.run::<String>(&["SITESYNC", "CONFLICTS"]).unwrap()).unwrap();
        assert_eq!(conflicts.iter().map(|conflict| conflict.key.as_str()).collect::<Vec<_>>(), ["s"]);
    }
}

#[test]
fn a_write_of_another_site_wakes_waiters_breaks_watches_and_sends_events() {
    let (eu, us) = (site("eu", &[], 0), site("us", &["--notify-keyspace-events", "EA"], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    let [mut waiter, mut watcher, mut listener] = [(); 3].map(|()| Wire::connect(b.0));
    waiter.send(&["BZPOPMIN", "z", "0"]);
    until("it waits", || blocked(b.0) == 1);
    watcher.run("WATCH k");
    listener.run("SUBSCRIBE __keyevent@0__:set");
    let start = a.state().status.head.end;
    run(a.0, "ZADD z 1 m; SET k v");
    b.follow(a, start);
    assert!(waiter.read().contains('m') && listener.read().contains("message"));
    watcher.run("MULTI");
    watcher.run("SET k mine");
    watcher.run("EXEC");
    a.catch_up(b);
    assert_eq!((get(a.0, "k").unwrap(), a.0.run::<u64>(&["EXISTS", "z"]).unwrap()), ("v".into(), 0));
}

#[test]
fn refusals_name_their_cause_and_change_nothing() {
    let (us, plain) = (site("us", &[], 0), Shard::new(0, |_| ()));
    let (node, master) = (us.master(), Master(us.master(), 0));
    assert!(run(node, "RPUSH l a").contains("the site 'eu'"));
    assert!(run(node, "FUNCTION FLUSH").contains("WRONGSITE"));
    assert!(run(node, "MULTI; SET {l}k v; RPUSH l a; EXEC").contains("EXECABORT"));
    for line in ["HEXPIRE k 1 FIELDS 1 f", "MIGRATE 127.0.0.1 0 k 0 1", "CRDT k x"] {
        assert!(run(node, line).contains("not available in an active-active cluster"), "{line}");
    }
    let term = master.state().term;
    let code = |master: Master<'_>, command, args: &[&[u8]]| {
        master.query::<()>(command, args).unwrap_err().code().unwrap().to_owned()
    };
    assert_eq!(code(master, "KV SITE UPDATE", &[b"other"]), "STALE");
    assert_eq!(code(master, "KV SITE UPDATE", &[term.as_bytes(), b"k", b"d\0\0\x01"]), "ERR");
    assert_eq!(code(master, "KV SITE MERGE", &[term.as_bytes(), b"no copy"]), "ERR");
    assert_eq!(code(master, "SITESYNC CONTEXTS", &[b"asia", b"0"]), "NOPEER");
    assert_eq!(code(master, "SITESYNC STATUS", &[]), "WRONGMODE");
    assert_eq!(code(Master(plain.master(), 0), "SITESYNC STATE", &[]), "WRONGMODE");
    assert_eq!(node.run::<u64>(&["DBSIZE"]).unwrap(), 0);

    let long = Master(plain.master(), 0).query::<()>("KV SITE MERGE", &[b"term", &vec![0; 65 << 20]]);
    assert_ne!(
        long.unwrap_err().code(),
        Some("WRONGMODE"),
        "only an active-active site reads such an argument"
    );
    assert!(run(plain.master(), "SET k v; CRDT k x").contains("internal command"));
    join(plain.master(), "eu");
    assert!(!Master(plain.master(), 0).state().is_active, "it has a key that no other site would get");
}

#[test]
fn a_script_that_needs_the_primary_fails_before_its_first_write() {
    const TAKE: &str =
        "local call = redis.call local job = call('ZPOPMIN', KEYS[1]) return call('rpush', KEYS[2], job[1])";
    let library = format!(
        "#!lua name=jobs\nredis.register_function('take', function(KEYS) {TAKE} end) \
         redis.register_function('add', function(KEYS) return redis.call('ZADD', KEYS[1], 2, 'next') end)"
    );
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
    let _: String = eu.master().run(&["FUNCTION", "LOAD", &library]).unwrap();
    let (master, payload) =
        (Master(us.master(), 0), eu.master().run::<Vec<u8>>(&["FUNCTION", "DUMP"]).unwrap());
    master.query::<()>("KV SITE FUNCTIONS", &[master.state().term.as_bytes(), &payload]).unwrap();
    let call = |node: &Process, [command, code]: [&str; 2]| {
        node.run::<u8>(&[command, code, "2", "{q}due", "{q}jobs"])
    };
    for script in [["EVAL", TAKE], ["FCALL", "take"]] {
        [eu.master(), us.master()].iter().for_each(|node| _ = run(node, "ZADD {q}due 1 job"));
        let error = call(us.master(), script).unwrap_err();
        assert!(error.code() == Some("WRONGSITE") && error.to_string().contains("uses RPUSH"), "{error}");
        assert_eq!(run(us.master(), "ZCARD {q}due"), ":1");
        call(eu.master(), script).unwrap();
    }
    let reads = "if redis.call('ZCARD', KEYS[1]) > 5 then redis.call('LPOP', KEYS[2]) end return 1";
    let comments =
        "-- no 'LPUSH'\nreturn type(KEYS) ~= 'function' and redis.call('SADD', '{q}seen', 'lpushed')";
    for script in [["EVAL", reads], ["EVAL", comments], ["FCALL", "add"]] {
        assert_eq!(call(us.master(), script), Ok(1), "{script:?}");
    }
}

#[test]
fn files_and_full_copies_have_the_atoms() {
    for (files, before) in [("yes", "PING"), ("yes", "BGREWRITEAOF"), ("no", "SAVE")] {
        let args = [&DATABASES[..], &["--appendonly", files, "--appendfsync", "always"]].concat();
        let (mut eu, us) = (site("eu", &args, 0), site("us", &DATABASES, 0));
        let b = Master(us.master(), 0);
        run(eu.master(), FILL);
        b.catch_up(Master(eu.master(), 0));
        run(b.0, "DEL n s; HDEL h f");
        run(eu.master(), &format!("INCR n; DEL e; {before}"));
        until("the files are written", || {
            ["aof_rewrite_in_progress", "aof_rewrite_scheduled"]
                .iter()
                .all(|field| eu.master().info(field) == "0")
        });
        eu.nodes[0].kill();
        eu.nodes[0].restart();
        eu.master().control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();

        // A new replica does a full resync and takes over.
        let fresh = Process::managed("s-0-1", &DATABASES);
        let (nodes, second) = ([eu.master(), &fresh], config(2, eu.master(), &[&fresh]));
        nodes.iter().for_each(|node| join(node, "eu"));
        nodes.iter().for_each(|node| drop(accept(node, &second).unwrap()));
        send_map(&nodes, &second);
        until("the replica streams", || streaming(&fresh));
        let third = config(3, &fresh, &[]);
        accept(&fresh, &third).unwrap();
        send_map(&[&fresh], &third);

        let a = Master(&fresh, 0);
        assert!(!a.state().awaits_peers, "{before}");
        a.catch_up(b);
        b.catch_up(a);
        assert_same(&content(b.0), &content(a.0), before);
        assert_eq!((get(a.0, "n"), get(a.0, "s"), get(a.0, "t")), (Some("1".into()), None, Some("v".into())));
        assert_eq!(b.0.run::<u64>(&["EXISTS", "e"]).unwrap(), 0);
    }
}

#[test]
fn a_shard_that_has_lost_its_data_deletes_nothing_and_gets_it_back() {
    let (mut eu, us) = (site("eu", &["--save", ""], 0), site("us", &[], 0));
    let b = Master(us.master(), 0);
    run(eu.master(), "SET {k}old v; INCRBY k 5; RPUSH l old");
    let _: String = eu.master().run(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
    let libraries: Vec<u8> = eu.master().run(&["FUNCTION", "DUMP"]).unwrap();
    b.catch_up(Master(eu.master(), 0));
    eu.nodes[0].kill();
    eu.nodes[0].restart();
    eu.master().control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    join(eu.master(), "eu");
    eu.config.epoch = Epoch(2);
    eu.accept();
    send_map(&[eu.master()], &eu.config);
    let a = Master(eu.master(), 0);
    assert_eq!(a.0.run::<u64>(&["INCR", "k"]).unwrap(), 1);
    for line in ["RPUSH l early", "XADD x * f v", "FUNCTION FLUSH"] {
        assert!(run(a.0, line).contains("TRYAGAIN"), "{line}");
    }
    b.catch_up(a);
    a.catch_up(b);
    assert!([a, b].iter().all(|site| get(site.0, "k").unwrap() == "6" && get(site.0, "{k}old").is_some()));
    let give_libraries = || a.query::<()>("KV SITE FUNCTIONS", &[a.state().term.as_bytes(), &libraries]);
    give_libraries().unwrap();
    a.hear(1);
    assert!(give_libraries().is_err(), "now its clients may have changed them");
    assert_eq!(a.0.run::<u8>(&["FCALL", "one", "0"]).unwrap(), 1);
    run(a.0, "RPUSH l new");
    b.catch_up(a);
    assert_eq!(b.0.run::<Vec<String>>(&["LRANGE", "l", "0", "-1"]).unwrap(), ["old", "new"]);
}

#[test]
fn a_site_that_has_served_alone_does_not_wait_for_a_new_peer() {
    let eu = Shard::new(0, |_| ());
    let alone =
        serde_json::json!({"kv-site": "eu", "kv-site-primary": "eu", "kv-site-mode": "active-active"});
    let (node, master) = (eu.master(), Master(eu.master(), 0));
    node.control(&["CONFIG", &alone.to_string()]).unwrap();
    join(node, "eu");
    assert!(master.state().awaits_peers, "an empty site may be the replacement of a lost one");
    node.control(&["CONFIG", &alone.to_string()]).unwrap();
    assert_eq!(node.run::<u8>(&["RPUSH", "l", "a"]).unwrap(), 1);
    join(node, "eu");
    assert_eq!(node.run::<u8>(&["RPUSH", "l", "b"]).unwrap(), 2);
}

#[test]
fn a_move_takes_the_atoms_along_and_deletes_nothing_elsewhere() {
    let (mut eu, us) = (Pair::with(&DATABASES), site("us", &DATABASES, 0));
    eu.nodes.iter().for_each(|node| join(node, "eu"));
    Master(&eu.nodes[0], 0).hear(1);
    let b = Master(us.master(), 0);
    run(b.0, "INCR theirs; SET dead v");
    Master(&eu.nodes[0], 0).catch_up(b);
    let start = Master(&eu.nodes[0], 0).state().status.head.end;
    run(&eu.nodes[0], &format!("DEL theirs dead; DEL theirs; DEL dead; {FILL}"));
    let fields: Vec<_> = (0..2000).map(|n| format!("{n} v")).collect();
    run(&eu.nodes[0], &format!("HSET large {}", fields.join(" ")));
    let expected = content(&eu.nodes[0]);
    run(b.0, "INCR theirs");

    eu.move_slots(&SlotSet::all());
    let (old, new) = (Master(&eu.nodes[0], 0), Master(&eu.nodes[1], 1));
    until("the source is empty", || {
        old.0.report().keys == 0 && old.0.info("kv_site_deletion_records_bytes") == "0"
    });
    assert_same(&content(new.0), &expected, "the target");
    assert!(b.follow(old, start).is_empty() && !new.state().awaits_peers);
    assert_eq!(b.catch_up(new), 0);
    new.catch_up(b);
    assert_same(&content(b.0), &content(new.0), "the other site");
    assert_eq!(
        (get(new.0, "theirs").unwrap(), get(new.0, "dead"), get(b.0, "s").unwrap()),
        ("1".into(), None, "v".into())
    );
}

#[test]
fn before_the_upgrade_expired_keys_stay_until_the_other_site_has_been_heard() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    a.set_upgraded(false);
    assert!(run(a.0, "FLUSHALL").contains("until all active-active sites have been upgraded"));
    let has_records = |site: Master<'_>| site.0.info("kv_site_deletion_records_bytes") != "0";
    run(b.0, "INCR n");
    a.catch_up(b);
    run(a.0, "DEL n; SET k v PX 1");
    until("the key is hidden", || get(a.0, "k").is_none());
    assert!(a.0.report().keys == 1 && has_records(a));
    a.hear(u64::MAX);
    until("the key is gone", || a.0.report().keys == 0);
    b.catch_up(a);
    until("the site that has counted forgets the record", || !has_records(b));
    a.catch_up(b);
    assert!(b.0.report().keys == 0 && !has_records(a));
}

#[test]
fn a_full_site_evicts_for_itself_and_its_replica() {
    let args = ["--maxmemory", "6mb", "--maxmemory-policy", "allkeys-lru", "--repl-backlog-size", "1mb"];
    let (eu, us) = (site("eu", &args, 1), site("us", &[], 0));
    let (a, b, value) = (Master(eu.master(), 0), Master(us.master(), 0), "v".repeat(50_000));
    run(a.0, "INCR counter; HSET hash f v");
    b.catch_up(a);
    let keys: Vec<_> = (0..160).map(|n| format!("{{{}}}{n}", n % 4)).collect();
    for (n, key) in keys.iter().enumerate() {
        let (from, to) = if n % 2 == 0 { (a, b) } else { (b, a) };
        let start = from.state().status.head.end;
        let () = from.0.run(&["SET", key, &value]).unwrap();
        assert!(to.follow(from, start).is_empty());
    }
    assert_eq!((b.catch_up(a), b.0.report().keys), (0, 162));
    assert!(a.0.info("evicted_keys") != "0");
    until("the replica has evicted the same", || eu.nodes[1].report().keys == a.0.report().keys);
    let (evicted, start) =
        (keys.iter().find(|key| get(a.0, key).is_none()).unwrap(), a.state().status.head.end);
    assert_eq!(a.0.run::<u64>(&["DEL", evicted]).unwrap(), 0);
    b.follow(a, start);
    assert_eq!((get(b.0, evicted), b.0.report().keys), (None, 161));
}

#[test]
fn tombstones_take_a_part_of_maxmemory_at_master_and_replica() {
    let eu = site("eu", &["--maxmemory", "8mb", "--repl-backlog-size", "1mb"], 1);
    let churn = "for n = 1, 1000 do redis.call('SET', KEYS[1], 'v') redis.call('DEL', KEYS[1]) end";
    for n in 0..17 {
        let () = eu.master().run(&["EVAL", churn, "1", &n.to_string()]).unwrap();
    }
    let end = Master(eu.master(), 0).state().status.head.end;
    for node in &eu.nodes {
        let number = |field| node.info(field).parse::<u64>().unwrap();
        until("it has all", || number("master_repl_offset") >= end);
        until("the oldest go", || (128 << 10..=256 << 10).contains(&number("kv_site_tombstones_bytes")));
    }
}

#[test]
fn a_value_that_may_have_lost_against_an_evicted_one_is_evicted() {
    let (eu, us) = (site("eu", &["--maxmemory-policy", "allkeys-lru"], 0), site("us", &[], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    run(b.0, "SET k earlier");
    let written = b.state().status.now_ms;
    until("time has passed", || a.state().status.now_ms > written);
    run(a.0, "SET k later");
    b.catch_up(a);
    for limit in ["1", "0"] {
        let () = a.0.run(&["CONFIG", "SET", "maxmemory", limit]).unwrap();
        until("the key is evicted", || get(a.0, "k").is_none());
    }
    a.catch_up(b);
    assert_eq!((get(a.0, "k"), get(b.0, "k")), (None, Some("later".into())));
}

#[test]
fn many_contexts_come_in_several_answers() {
    let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    let context: Context = (0..100).map(|origin| Dot { time: 1, origin }).collect();
    let (slots, mut copies) = (SlotSet::from_iter(0..1000), Vec::new());
    for slot in slots.iter() {
        SlotCopy { slot, context: context.clone(), ..SlotCopy::default() }.write(&mut copies);
    }
    a.query::<()>("KV SITE MERGE", &[a.state().term.as_bytes(), &copies]).unwrap();
    let behind = b.compare(a);
    assert_eq!((behind.len(), behind.iter().fold(SlotSet::default(), SlotSet::union)), (2, slots));
}

#[test]
fn a_full_site_takes_what_shrinks_and_tells_clients_what_it_evicts() {
    let (eu, us) = (site("eu", &[], 0), site("us", &["--maxmemory-policy", "allkeys-lru"], 0));
    let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
    run(a.0, "HSET hash f v; RPUSH list a b c; RPUSH queue first second third");
    b.catch_up(a);
    b.set_upgraded(false);
    let () = b.0.run(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
    until("it is full", || run(b.0, "SET k v").contains("evicts only non-numeric strings"));
    let start = a.state().status.head.end;
    run(a.0, "RPUSH queue fourth; DEL hash; LPOP list; LPOP queue");
    let behind = b.follow(a, start);
    let length = |key| b.0.run::<u8>(&["LLEN", key]).unwrap();
    assert_eq!(behind, SlotSet::from_iter([key_slot(b"queue")]));
    assert_eq!((b.0.run::<u8>(&["EXISTS", "hash"]).unwrap(), length("list"), length("queue")), (0, 2, 3));
    assert_eq!(b.merge(a, &behind).unwrap_err().code(), Some("OOM"));
    run(a.0, "LPOP queue 2");
    b.merge(a, &behind).unwrap();
    assert_eq!(length("queue"), 1);
}

#[test]
fn a_redis_replica_is_refused_before_it_gets_data_that_it_cannot_read() {
    let eu = site("eu", &[], 0);
    let mut wire = Wire::connect(eu.master());
    wire.run("REPLCONF capa eof capa psync2");
    assert!(wire.run("PSYNC ? -1").contains("cannot read the data of an active-active site"));
}

#[test]
fn a_writer_id_is_released_once_and_only_a_node_with_all_its_writes_adopts_it() {
    let (eu, us) = (site("eu", &[], 1), site("us", &[], 0));
    let (old, new, b) = (Master(&eu.nodes[0], 0), Master(&eu.nodes[1], 0), Master(us.master(), 0));
    run(old.0, "INCRBY n 5");
    b.catch_up(old);
    run(b.0, "DEL n");
    let (origin, bytes) = (old.state().origin, old.0.info("kv_site_slot_metadata_bytes"));
    old.0.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    crate::active::large::wait_for_replica(old.0, new.0);
    let release = || old.query::<String>("KV SITE RELEASE", &[]).unwrap();
    let adopts = |node: Master<'_>, id: &str| {
        node.query::<String>("KV SITE ADOPT", &[id.as_bytes()]).unwrap() == "true"
    };
    let released = release();
    assert_eq!(release(), "null");
    assert!(!adopts(b, &released) && !adopts(new, &released.replace(r#""offset":"#, r#""offset":1"#)));
    assert!(adopts(new, &released));
    let promotion = config(2, new.0, &[]);
    accept(new.0, &promotion).unwrap();
    send_map(&[new.0], &promotion);
    run(new.0, "INCRBY n 2");
    assert_eq!((new.state().origin, new.0.info("kv_site_slot_metadata_bytes")), (origin, bytes));
    b.catch_up(new);
    new.catch_up(b);
    assert_eq!([new, b].map(|site| get(site.0, "n").unwrap()), ["2", "2"]);
}

mod long {
    use super::*;

    #[test]
    fn a_slot_of_more_than_64_mb_merges() {
        let (eu, us) = (site("eu", &[], 0), site("us", &[], 0));
        let (a, b) = (Master(eu.master(), 0), Master(us.master(), 0));
        run(a.0, "SETRANGE k 70000000 v");
        let (earlier, both) = ([0].into_iter().collect(), [0, key_slot(b"k")].into_iter().collect());
        assert_eq!(b.merge(a, &both).unwrap(), earlier, "a long copy comes alone");
        b.catch_up(a);
        assert_eq!(us.master().run::<u64>(&["STRLEN", "k"]).unwrap(), 70_000_001);
    }
}
