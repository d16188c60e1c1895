//! Tests that commands behave the same whether a value is in memory or on disk.

use std::collections::BTreeSet;

use kv_testkit::tiering::{ALL_COLD, key, number, until_all_cold, value, write};
use kv_testkit::wire::{Wire, transcript, transcript_with};
use kv_testkit::{Process, Run, until};

/// Spills all values in databases 0 and 1, including those that no command has touched since they were
/// loaded.
fn cool(node: &Process) {
    let mut connection = node.connect();
    until("all values are on disk", || {
        let mut count = 0;
        for db in ["0", "1"] {
            let () = connection.run(&["SELECT", db]).unwrap();
            let keys: Vec<String> = connection.run(&["KEYS", "*"]).unwrap();
            count += keys.iter().map(|key| connection.run::<u64>(&["EXISTS", key]).unwrap()).sum::<u64>();
        }
        number(node, "tiering_cold_keys") == count
    });
}

/// Checks that a script gets the same replies without tiering as with all values spilled before each line.
fn compare_cold(script: &str) -> Process {
    let (plain, node) = (Process::node(&[]), Process::node(&ALL_COLD));
    let found = transcript_with(&node, script, || cool(&node));
    for (found, expected) in found.iter().zip(transcript(&plain, script)) {
        // The HELLO reply contains the client id.
        assert!(*found == expected || found.contains(" HELLO "), "{found} instead of {expected}");
    }
    assert!(number(&node, "tiering_reads") > 0);
    node
}

#[test]
fn commands_that_need_no_value_read_none() {
    let node = Process::node(&ALL_COLD);
    write(&node, 0..8, 0);
    let () = node.run(&["RPUSH", "list", "a"]).unwrap();
    until_all_cold(&node);
    let size: usize = node.run(&["MEMORY", "USAGE", "key:0"]).unwrap();
    assert!(size.abs_diff(value(0, 0).len()) < 100, "{size}");
    let mut client = Wire::connect(&node);
    for (command, reply) in [
        ("EXISTS key:0 list none", ":2"),
        ("TYPE key:0", "+string"),
        ("TYPE list", "+list"),
        ("TTL key:0", ":-1"),
        ("EXPIREAT key:0 4102444800", ":1"),
        ("EXPIRETIME key:0", ":4102444800"),
        ("PERSIST key:0", ":1"),
        ("SCAN 0 COUNT 100000 TYPE list", r#"*["0" *["list"]]"#),
        ("KEYS l*", r#"*["list"]"#),
        ("SET key:1 short", "+OK"),
        ("SET key:2 short NX", "$-1"),
        ("MSET key:3 short list short", "+OK"),
        ("DEL key:4", ":1"),
        ("UNLINK key:5", ":1"),
    ] {
        assert_eq!(client.run(command), reply, "{command}");
        assert_eq!(number(&node, "tiering_reads"), 0, "{command}");
    }
    assert_eq!(number(&node, "tiering_cold_keys"), 7);
    assert_eq!(node.run::<String>(&["GET", "key:0"]).unwrap(), value(0, 0));
    assert_eq!(number(&node, "tiering_reads"), 1);
}

#[test]
fn a_pipeline_keeps_its_order_and_is_answered_after_its_client_stopped_sending() {
    let node = Process::node(&ALL_COLD);
    write(&node, 0..50, 0);
    until_all_cold(&node);
    let (mut requests, mut replies) = (String::new(), Vec::new());
    for n in 0..50 {
        let (key, old) = (key(n), format!("\"{}\"", value(n, 0)));
        // The value prefetched for the last GET is stale by the time it runs.
        let (change, reply, new) = match n % 3 {
            0 => (format!("SET {key} new"), "+OK", "\"new\"".to_owned()),
            1 => (format!("DEL {key}"), ":1", "$-1".to_owned()),
            _ => (format!("APPEND {key} +"), ":4001", format!("\"{}+\"", value(n, 0))),
        };
        if n % 2 == 0 {
            requests += &format!("GET {key}\r\n");
            replies.push(old);
        }
        requests += &format!("{change}\r\nECHO {n}\r\nGET {key}\r\n");
        replies.extend([reply.to_owned(), format!("\"{n}\""), new]);
    }
    let mut client = Wire::connect(&node);
    client.send_bytes(requests.as_bytes());
    client.stop_sending();
    for (index, expected) in replies.iter().enumerate() {
        let found = client.read();
        assert!(found == *expected, "reply {index} is {found:.20} instead of {expected:.20}");
    }
    assert!(client.is_closed());
    assert_eq!(number(&node, "tiering_waiting_clients"), 0);
}

#[test]
fn clients_that_wait_for_one_value_lose_no_change_of_it() {
    let node = Process::node(&ALL_COLD);
    let () = node.run(&["HSET", "hash", "n", "0"]).unwrap();
    let mut clients: Vec<_> = (0..8).map(|_| Wire::connect(&node)).collect();
    let mut counts = BTreeSet::new();
    for _ in 0..5 {
        until_all_cold(&node);
        clients.iter_mut().for_each(|client| client.send(&["HINCRBY", "hash", "n", "1"]));
        counts.extend(clients.iter_mut().map(Wire::read));
    }
    assert_eq!(counts, (1..=40).map(|n| format!(":{n}")).collect());
}

#[test]
fn transactions_and_watches() {
    compare_cold(
        "a MSET x 1 y 2
         a RPUSH list a b
         a WATCH x list
         b GET x
         b LLEN list
         a MULTI
         a APPEND x !
         a RENAME y z
         a LPOP list
         a MGET x y z
         a EXEC
         a WATCH x
         b APPEND x ?
         a MULTI
         a GET x
         a EXEC
         a WATCH z
         b DEL z
         a MULTI
         a EXEC",
    );
}

#[test]
fn keys_change_their_name_and_database() {
    compare_cold(
        "a MSET x 1 y 2
         a RENAME x y
         a COPY y z
         a APPEND z !
         a MGET x y z
         a MULTI
         a MOVE y 1
         a SWAPDB 0 1
         a GET y
         a SELECT 1
         a GET z
         a MOVE z 0
         a SELECT 0
         a EXEC
         a MGET y z
         a SET y 3 GET
         a SADD z member
         a FLUSHALL
         a GET y",
    );
}

#[test]
fn keys_that_no_argument_names() {
    let node = compare_cold(
        "a MSET name:1 c name:2 a name:3 b
         a HSET hash:1 weight 3
         a HSET hash:2 weight 2
         a HSET hash:3 weight 1
         a RPUSH ids 1 2 3
         a SORT ids BY name:* ALPHA GET hash:*->weight
         a SORT ids BY hash:*->weight GET name:* STORE sorted
         a LRANGE sorted 0 -1
         a EVAL return(redis.call('get',KEYS[1])) 1 name:1
         a EVAL return(redis.call('append','name:2','!')) 0
         a EVAL_RO return(redis.call('mget','name:2','name:3')) 0",
    );
    assert!(number(&node, "tiering_blocking_reads") > 0);
}

#[test]
fn blocked_clients() {
    compare_cold(
        "a RPUSH list 1 2
         a RPUSH to 0
         a BLPOP none list 0
         a > BLMOVE from to LEFT RIGHT 0
         b RPUSH from 3 4
         a <
         a LRANGE to 0 -1
         a > BRPOP renamed 0
         b RENAME to renamed
         a <
         a XADD stream 1-1 f v
         a XGROUP CREATE stream group $
         a > XREAD BLOCK 0 STREAMS stream $
         c > XREADGROUP GROUP group c BLOCK 0 STREAMS stream >
         b XADD stream 2-1 f w
         a <
         c <
         b XPENDING stream group",
    );
}

#[test]
fn tracking_and_notifications_tell_only_of_changes() {
    compare_cold(
        "b SET x 1
         c CONFIG SET notify-keyspace-events KAnm
         c PSUBSCRIBE __keyspace*
         a HELLO 3
         a CLIENT TRACKING ON
         a GET x
         b GET x
         a PING
         c PING
         b APPEND x !
         a <
         c <
         a GET x
         c PING",
    );
}

#[test]
fn a_scan_misses_nothing_of_a_collection_that_goes_to_the_disk_between_its_steps() {
    let node = Process::node(&ALL_COLD);
    let mut connection = node.connect();
    let members: BTreeSet<String> = (0..600).map(|n| format!("member:{n}")).collect();
    let pairs: Vec<&str> = members.iter().flat_map(|member| ["1", member.as_str()]).collect();
    let () = connection.run(&[&["ZADD", "zset"], &pairs[..]].concat()).unwrap();
    let () = connection.run(&[&["HSET", "hash"], &pairs[1..], &["1"]].concat()).unwrap();
    redis::cmd("SADD").arg("set").arg(&members).exec(&mut connection).unwrap();
    for (command, key, width) in [("HSCAN", "hash", 2), ("SSCAN", "set", 1), ("ZSCAN", "zset", 2)] {
        let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
        loop {
            until_all_cold(&node);
            let (next, some): (String, Vec<String>) =
                connection.run(&[command, key, &cursor, "COUNT", "100"]).unwrap();
            found.extend(some.into_iter().step_by(width));
            cursor = next;
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(members.symmetric_difference(&found).count(), 0, "{command}");
    }
}
