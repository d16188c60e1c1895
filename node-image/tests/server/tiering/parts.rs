//! Collections that are larger than `maxmemory`.

use std::fs::File;
use std::os::unix::fs::FileExt;

use kv_testkit::tiering::{
    ALL_COLD, ELEMENTS, IN_PARTS, LARGE, MAXMEMORY, TIERED, bytes_of_segments, configure, digest, element,
    fill_large, number, segments, until_within_maxmemory,
};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};

use super::DEBUG;
use super::restarts::rewrite;

/// A node with tiering and one without, with the same large collections.
fn filled(args: &[&str]) -> (Process, Process) {
    let (node, plain) = (Process::node(&[&TIERED[..], args].concat()), Process::node(&DEBUG));
    [&node, &plain].iter().for_each(|node| fill_large(node, 0..ELEMENTS));
    assert_eq!(number(&node, "tiering_keys_in_parts"), LARGE.len() as u64);
    (node, plain)
}

fn assert_memory_held(node: &Process) {
    let peak = number(node, "used_memory_peak");
    assert!(peak <= MAXMEMORY * 5 / 4, "{peak} bytes were used");
}

fn assert_same_replies(clients: &mut [Wire; 2], command: &str) {
    let [ours, theirs] = clients.each_mut().map(|client| client.run(command));
    assert!(ours == theirs, "{command:.60}: {ours:.200}, not {theirs:.200}");
}

/// Flips a byte in every copy of `text` on disk. Calling it again with the result undoes the damage.
fn flip(node: &Process, text: &[u8]) -> Vec<u8> {
    until("nothing waits in memory for the disk", || number(node, "tiering_pending_bytes") == 0);
    let flipped = [&[!text[0]], &text[1..]].concat();
    for path in segments(node) {
        let (bytes, file) = (std::fs::read(&path).unwrap(), File::options().write(true).open(&path).unwrap());
        memchr::memmem::find_iter(&bytes, text)
            .for_each(|at| file.write_all_at(&flipped, at as u64).unwrap());
    }
    flipped
}

#[test]
fn a_damaged_part_is_an_error_that_names_its_key_and_changes_nothing() {
    let node = Process::node(&[&ALL_COLD[..], &IN_PARTS, &DEBUG].concat());
    fill_large(&node, 0..40);
    let ([hash, set, zset, list, stream], mut client) = (LARGE, Wire::connect(&node));
    let (good, bad) = (element(5), element(20));
    for command in [
        "RPUSH other a b c".to_owned(),
        format!("RPUSH ends a b {bad}"),
        "XADD first 1 f v".to_owned(),
        "XGROUP CREATE first group 0".to_owned(),
        format!("XGROUP CREATE {stream} group 0"),
        format!("XREADGROUP GROUP group me COUNT 25 STREAMS {stream} >"),
        format!("XGROUP SETID {stream} group 0"),
    ] {
        assert!(!client.run(&command).starts_with('-'), "{command}");
    }
    let groups = format!("XINFO GROUPS {stream}");
    let state = |client: &mut Wire| {
        ["DEBUG DIGEST", "XINFO GROUPS first", &groups].map(|command| client.run(command))
    };
    let before = state(&mut client);
    let flipped = flip(&node, bad.as_bytes());

    for (key, command) in [
        (hash, format!("HGET {hash} 20")),
        (hash, format!("HSET {hash} new 1 5 changed 20 changed")),
        (hash, format!("HDEL {hash} 5 20")),
        (hash, format!("HGETDEL {hash} FIELDS 2 5 20")),
        (hash, format!("HEXPIRE {hash} 100 FIELDS 2 5 20")),
        (hash, format!("DUMP {hash}")),
        (hash, format!("EVAL return(redis.call('hgetall','{hash}')) 0")),
        (set, format!("SISMEMBER {set} {bad}")),
        (set, format!("SADD {set} new {bad}")),
        (set, format!("SPOP {set} 40")),
        (set, format!("SMOVE {set} target {bad}")),
        (set, format!("SINTERSTORE other {set} {set}")),
        (set, format!("SSCAN {set} 0 COUNT 100")),
        (zset, format!("ZSCORE {zset} {bad}")),
        (zset, format!("ZADD {zset} 1 {good} 2 {bad}")),
        (zset, format!("ZREMRANGEBYRANK {zset} 0 -1")),
        (zset, format!("ZPOPMIN {zset} 40")),
        (zset, format!("ZUNIONSTORE other 1 {zset}")),
        (list, format!("LINDEX {list} 20")),
        (list, format!("LPOP {list} 30")),
        (list, format!("LREM {list} 0 {good}")),
        (list, format!("SORT {list} ALPHA STORE other")),
        ("ends", "LMOVE other ends LEFT RIGHT".to_owned()),
        ("ends", "BRPOP ends other 0".to_owned()),
        (stream, format!("XRANGE {stream} - +")),
        (stream, format!("XDEL {stream} 1 21")),
        (stream, format!("XADD {stream} MAXLEN 2 99 f v")),
        (stream, format!("XACKDEL {stream} group IDS 2 1 21")),
        (stream, format!("XCLAIM {stream} group you 0 1 21")),
        (stream, format!("XAUTOCLAIM {stream} group you 0 0")),
        (stream, format!("XREADGROUP GROUP group you STREAMS first {stream} > >")),
    ] {
        let (reply, error) =
            (client.run(&command), format!("The value of key \"{key}\" cannot be read from the disk"));
        assert!(reply.starts_with('-') && reply.contains(&error), "{command:.60}: {reply:.200}");
    }
    assert!(client.run(&format!("HGET {hash} 5")).contains(&good));
    // A long reply has already started when it reaches the damaged chunk.
    let long = node.run::<Vec<String>>(&["LRANGE", list, "0", "-1"]);
    assert!(long.is_err() && node.info("tiering_last_error").contains(list), "{long:.200?}");
    let () = node.run(&["BGSAVE"]).unwrap();
    until("the snapshot fails", || node.info("rdb_last_bgsave_status") == "err");

    flip(&node, &flipped);
    assert_eq!(state(&mut client), before);
}

mod slow {
    use super::*;

    #[test]
    fn single_elements_take_few_reads_for_which_nobody_else_waits() {
        let (node, plain) = filled(&[]);
        assert_memory_held(&node);
        // With spare memory, no chunk is spilled again while its client waits.
        configure(&node, "maxmemory", "100mb");
        let ([hash, set, zset, list, stream], mut clients) = (LARGE, [&node, &plain].map(Wire::connect));
        let (reads, blocking) = (number(&node, "tiering_reads"), number(&node, "tiering_blocking_reads"));
        let mut commands = 0;
        for n in (0..ELEMENTS).step_by(250) {
            let (old, new) = (element(n), element(ELEMENTS + n));
            for command in [
                format!("HGET {hash} {n}"),
                format!("HSET {hash} {} {new} new{n} {new}", n + 1),
                format!("HDEL {hash} {}", n + 2),
                format!("SISMEMBER {set} {old}"),
                format!("SADD {set} {new}"),
                format!("ZSCORE {zset} {old}"),
                format!("ZRANK {zset} {}", element(n + 1)),
                format!("ZADD {zset} {} {new}", n % 997),
                format!("ZRANGE {zset} {n} {}", n + 3),
                format!("ZRANGE {zset} {} +inf BYSCORE LIMIT 0 3", n % 991),
                format!("ZPOPMIN {zset}"),
                format!("LPUSH {list} {new}"),
                format!("RPOP {list} 3"),
                format!("LRANGE {list} {} {}", n / 2, n / 2 + 3),
                format!("XADD {stream} {} field {new}", ELEMENTS + n + 1),
                format!("XRANGE {stream} {} + COUNT 1", n + 1),
            ] {
                assert_same_replies(&mut clients, &command);
                commands += 1;
            }
        }
        let (reads, blocking) =
            (number(&node, "tiering_reads") - reads, number(&node, "tiering_blocking_reads") - blocking);
        assert!((commands / 4..commands * 2).contains(&reads), "{reads} reads for {commands} commands");
        // Chunks that are merged, or split by a score change, are not prefetched.
        assert!(blocking <= reads / 20, "all clients waited for {blocking} of {reads} reads");
        assert_eq!(digest(&node), digest(&plain));
    }

    #[test]
    fn whole_collections_are_read_within_maxmemory_as_they_were_at_one_moment() {
        let (node, plain) = filled(&[]);
        let ([hash, set, zset, list, _], mut clients) = (LARGE, [&node, &plain].map(Wire::connect));
        assert_same_replies(&mut clients, &format!("ZRANGE {zset} 0 -1 REV WITHSCORES"));
        assert_same_replies(&mut clients, &format!("LPOS {list} {}", element(ELEMENTS - 1)));
        for command in [["HGETALL", hash], ["SMEMBERS", set]] {
            let [mut ours, mut theirs] =
                [&node, &plain].map(|node| node.run::<Vec<String>>(&command).unwrap());
            ours.sort_unstable();
            theirs.sort_unstable();
            assert!(ours == theirs, "{command:?}");
        }
        let mut connection = node.connect();
        let scan = redis::cmd("SSCAN").arg(set).cursor_arg(0).arg("COUNT").arg(100).clone();
        assert_eq!(scan.iter::<String>(&mut connection).unwrap().count(), ELEMENTS);

        // A long reply delays the same client's next request, but not other clients.
        let before = number(&node, "total_commands_processed");
        clients
            .iter_mut()
            .for_each(|client| client.send_bytes(format!("LRANGE {list} 0 -1\r\nPING\r\n").as_bytes()));
        until("it has begun", || {
            node.run::<String>(&["CLIENT", "LIST"]).unwrap().contains("cmd=lrange")
                || number(&node, "total_commands_processed") > before + 1000
        });
        let () = node.run(&["LTRIM", list, "10", "20"]).unwrap();
        let [ours, theirs] = clients.each_mut().map(|client| (client.read(), client.read()));
        assert!(ours == theirs);
        assert_memory_held(&node);
    }
}

mod long {
    use super::*;

    #[test]
    fn a_restart_reads_no_parts_and_a_snapshot_has_all_elements() {
        let (mut node, mut plain) = filled(&["--appendonly", "yes", "--appendfsync", "no"]);
        for node in [&node, &plain] {
            let () = node.run(&["HPEXPIRE", LARGE[0], "1000000000", "FIELDS", "2", "1", "2"]).unwrap();
            let () = node.run(&["XGROUP", "CREATE", LARGE[4], "group", "7"]).unwrap();
            let () = node.run(&["COPY", LARGE[2], "copy"]).unwrap();
        }
        rewrite(&node);
        assert!(number(&node, "aof_current_size") < MAXMEMORY * 5 / 4, "elements are in both kinds of files");
        node.stop();
        node.restart();
        assert_eq!(number(&node, "tiering_reads"), 0);
        assert_eq!(number(&node, "tiering_keys_in_parts"), LARGE.len() as u64 + 1);
        assert_eq!(node.run::<Vec<i64>>(&["HPERSIST", LARGE[0], "FIELDS", "2", "2", "3"]).unwrap(), [1, -1]);
        [&node, &plain].iter().for_each(|node| fill_large(node, ELEMENTS..ELEMENTS + 100));
        let expected = digest(&plain);
        node.kill();
        node.restart();
        assert_eq!(digest(&node), expected);

        let () = node.run(&["BGSAVE"]).unwrap();
        until("it is saved", || node.info("rdb_saves") == "1");
        assert_memory_held(&node);
        plain.kill();
        std::fs::copy(node.dir.path().join("dump.rdb"), plain.dir.path().join("dump.rdb")).unwrap();
        plain.restart();
        assert_eq!(digest(&plain), expected);
        plain.kill();
        plain.restart_with(&TIERED);
        assert_memory_held(&plain);
        assert_eq!(digest(&plain), expected);
    }

    #[test]
    fn their_space_comes_back_and_tiering_can_be_switched_off() {
        let (node, plain) = filled(&[]);
        for node in [&node, &plain] {
            let () = node.run(&[&["DEL"], &LARGE[1..]].concat()).unwrap();
        }
        until("only the hash is on the disk", || bytes_of_segments(&node) <= ELEMENTS as u64 * 800);
        until_within_maxmemory(&node);
        let refused = node.run::<()>(&["CONFIG", "SET", "kv-tiering", "no"]).unwrap_err().to_string();
        assert!(refused.contains("maxmemory"), "{refused}");
        let () = node.run(&["CONFIG", "SET", "maxmemory", "20mb", "kv-tiering", "no"]).unwrap();
        until("the files are gone", || bytes_of_segments(&node) == 0);
        assert_eq!(digest(&node), digest(&plain));
    }
}
