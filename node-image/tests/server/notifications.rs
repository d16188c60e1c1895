//! Tests that keyspace notifications match those of a real Redis.

use kv_testkit::Process;
use kv_testkit::shard::Shard;
use kv_testkit::wire::{Wire, compare};

/// Write commands of every kind. All of them must succeed.
const COMMANDS: &str = "
    SET s 1
    SET s 2 EX 1000
    SETNX s 3
    SETEX s 1000 1
    GETSET s 5
    INCR s
    DECRBY s 2
    INCRBYFLOAT s 0.5
    APPEND s 1
    SETRANGE s 1 x
    GETEX s EX 100
    GETEX s PERSIST
    GETEX s
    EXPIRE s 1000
    PERSIST s
    PERSIST s
    MSET m1 a m2 b
    MSET m1 a m1 a
    SETBIT bits 3 1
    BITFIELD bits SET u8 0 7
    BITOP NOT other bits
    BITOP AND other none
    PFADD hll a
    COPY s copy
    RENAME copy renamed
    RENAME renamed m1
    DEL m1 m2 none
    GETDEL s
    UNLINK bits
    LPUSH l a b c
    LPUSHX none a
    RPUSH l d e f g
    LINSERT l BEFORE a x
    LSET l 0 y
    LREM l 0 y
    LTRIM l 0 5
    LPOP l
    RPOP l
    LMOVE l k LEFT RIGHT
    RPOPLPUSH l k
    LMOVE k k LEFT RIGHT
    RPUSH one a
    LMOVE one one LEFT RIGHT
    LMOVE one two LEFT RIGHT
    LMPOP 1 k RIGHT
    RPOP k
    SORT l ALPHA STORE sorted
    DEL l
    SADD s1 a b c d
    SADD s1 a
    SREM s1 a
    SREM s1 a
    SMOVE s1 s2 b
    SINTERSTORE s3 s1 s1
    SUNIONSTORE s3 s1 s2
    SDIFFSTORE s3 s1 s1
    SPOP s2
    SREM s1 c d
    HSET h a 1 b 2
    HINCRBY h a 1
    HINCRBYFLOAT h a 0.5
    HSETNX h a 1
    HDEL h a
    HDEL h b
    ZADD z 1 a 2 b 3 c 4 d 5 e
    ZADD z INCR 1 a
    ZINCRBY z 1 a
    ZREM z a
    ZPOPMIN z
    ZMPOP 1 z MAX
    ZREMRANGEBYSCORE z 3 3
    ZREMRANGEBYRANK z 0 0
    ZADD z 1 a 2 b
    ZUNIONSTORE z2 1 z
    ZRANGESTORE z2 z 0 -1
    ZDIFFSTORE z2 2 z z
    GEOADD g 13 38 a
    GEOSEARCHSTORE g2 g FROMLONLAT 13 38 BYRADIUS 10 km
    XADD x 1-1 f v
    XGROUP CREATE x group 0
    XGROUP CREATECONSUMER x group one
    XREADGROUP GROUP group two STREAMS x >
    XGROUP DELCONSUMER x group two
    XGROUP SETID x group 0
    XDEL x 1-1
    XSETID x 5-5
    XGROUP DESTROY x group
    MULTI
    SET t 1
    DEL t
    EXEC
    EVAL return(redis.call('SET','t','1')) 0
    FLUSHALL";

/// Writes to both new and existing keys.
const NEW: &str = "
    SET a 1
    SET a 2
    MSET a 1 b 2
    INCR c
    INCR c
    APPEND d x
    LPUSH l x
    LPUSH l x
    HSET h f v
    DEL a
    SET a 1 EX 100
    XADD x 1-1 f v
    COPY a e";

/// The events that a subscriber to all channels receives for each command.
fn told(server: &Process, letters: &str, commands: &str) -> Vec<(String, Vec<String>)> {
    let [mut listener, mut client, mut other] = [(); 3].map(|()| Wire::connect(server));
    assert_eq!(client.run(&format!("CONFIG SET notify-keyspace-events {letters}")), "+OK");
    listener.run("PSUBSCRIBE *");
    let commands = commands.lines().map(str::trim).filter(|line| !line.is_empty());
    let told = commands.map(|command| {
        let reply = client.run(command);
        assert!(!reply.starts_with('-'), "{command}: {reply}");
        other.run("PUBLISH end end");
        let messages =
            std::iter::from_fn(|| Some(listener.read()).filter(|text| !text.contains("\"end\" \"end\"")));
        (command.to_owned(), messages.collect())
    });
    told.collect()
}

#[test]
fn events_are_those_of_redis() {
    let (redis, node) = (Process::redis(&[]), Process::node(&[]));
    for (letters, commands) in [("KEA", COMMANDS), ("KEAn", NEW)] {
        let (theirs, ours) = (told(&redis, letters, commands), told(&node, letters, commands));
        let different: Vec<_> = theirs.iter().zip(&ours).filter(|(theirs, ours)| theirs != ours).collect();
        assert!(different.is_empty(), "Redis is on the left: {different:#?}");
    }
}

#[test]
fn what_does_not_happen_has_no_event() {
    let commands = "
        XADD x 1-1 f v
        XGROUP CREATE x first 0
        XGROUP CREATE x second 0
        XREADGROUP GROUP first c STREAMS x >
        XACKDEL x first ACKED IDS 1 1-1
        SET s v
        SET s w GET PXAT 1";
    let told = told(&Process::node(&[]), "EAm", commands);
    assert_eq!(told[4].1, [""; 0], "the second group still needs the entry");
    assert!(matches!(&told[6].1[..], [only] if only.contains(":expired")), "the key was there: {told:?}");
}

#[test]
fn letters_are_shown_as_redis_does() {
    let letters = ["gKE", "$lshzxeKE", "KA", "EA", "tKz", "Kg$lshzxetd", "Em", "K"];
    let script = |letters: &str| {
        format!("a CONFIG SET notify-keyspace-events {letters}\na CONFIG GET notify-keyspace-events\n")
    };
    compare(&letters.map(script).concat(), &[]);
}

/// Enables these event flags, and returns a subscriber to all channels and a regular client.
fn listen(server: &Process, letters: &str) -> [Wire; 2] {
    let [mut listener, mut client] = [(); 2].map(|()| Wire::connect(server));
    assert_eq!(client.run(&format!("CONFIG SET notify-keyspace-events {letters}")), "+OK");
    listener.run("PSUBSCRIBE *");
    [listener, client]
}

#[test]
fn keys_that_expire_or_are_evicted_are_told() {
    let node = Process::node(&["--maxmemory-policy", "allkeys-lru"]);
    let [mut listener, mut client] = listen(&node, "Exe");
    client.run("SET short 1 PX 1");
    assert!(listener.read().contains(r#""__keyevent@0__:expired" "short""#));
    for past in ["EXPIRE past -1", "GETEX past PXAT 1"] {
        client.run("SET past 1");
        client.run(past);
        assert!(listener.read().contains(r#""__keyevent@0__:expired" "past""#), "as in Valkey 9");
    }
    client.run("SET evicted 1");
    client.run("CONFIG SET maxmemory 1");
    assert!(listener.read().contains(r#""__keyevent@0__:evicted" "evicted""#));
}

#[test]
fn each_node_tells_of_its_own_keys_and_replicas_too() {
    let shard = Shard::new(1, |_| {});
    let [mut at_replica, _] = listen(&shard.nodes[1], "Kg$");
    let [mut at_master, mut client] = listen(&shard.nodes[0], "E$");
    assert_eq!(client.run("SET a 1"), "+OK");
    assert_eq!(client.run("DEL a"), ":1");
    assert!(at_master.read().contains(r#""__keyevent@0__:set" "a""#));
    assert!(at_replica.read().contains(r#""__keyspace@0__:a" "set""#));
    assert!(at_replica.read().contains(r#""__keyspace@0__:a" "del""#));
}

#[test]
fn who_runs_a_transaction_gets_its_events_after_the_reply() {
    let node = Process::node(&[]);
    let [_, mut client] = listen(&node, "KA");
    client.run("HELLO 3");
    client.run("SUBSCRIBE __keyspace@0__:a");
    client.run("MULTI");
    client.run("SET a 1");
    client.run("INCR a");
    assert_eq!(client.run("EXEC"), "*[+OK :2]");
    let event = |name: &str| format!(r#">["message" "__keyspace@0__:a" "{name}"]"#);
    assert_eq!([client.read(), client.read()], [event("set"), event("incrby")]);
    assert_eq!(client.run("EVAL return(redis.call('INCR','a')) 0"), ":3");
    assert_eq!(client.read(), event("incrby"));
}

#[test]
fn keys_that_are_read_in_vain_are_told_with_the_letter_m() {
    let node = Process::node(&[]);
    let [mut listener, mut client] = listen(&node, "Em");
    let commands = "SET a 1,MGET a b,GETDEL a,GETSET c 1,GETSET c 2,SUNIONSTORE to d,LPUSH list 1,DEL none,SET e 1 GET,SET f 1 IFEQ get,PFMERGE g,STRLEN last";
    commands.split(',').for_each(|command| drop(client.run(command)));
    for key in ["b", "c", "d", "e", "g", "last"] {
        let event = listener.read();
        assert!(event.ends_with(&format!(r#""__keyevent@0__:keymiss" "{key}"]"#)), "{event}");
    }
}
