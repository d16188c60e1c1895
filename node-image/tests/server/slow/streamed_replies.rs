//! Long replies are streamed in bounded memory, and show the data at the time of the command.

use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};

use crate::server::slow::large_replies::{COUNT, Container, VALUE_BYTES, all_numbers, assert_refused, fill};

const TIERED: [&str; 4] = ["--kv-tiering", "yes", "--maxmemory", "32mb"];

/// Sends a command, and waits for the start of its reply.
fn begin(mut client: Wire, command: &str) -> Wire {
    client.send(&command.split(' ').collect::<Vec<_>>());
    until("the reply starts", || !client.is_silent());
    client
}

/// Checks that a reply has all values that [`fill`] has written.
#[track_caller]
fn assert_complete(client: &mut Wire) {
    let lengths = client.read_lengths().expect("the connection was closed");
    assert_eq!(lengths.iter().map(|len| len / VALUE_BYTES).sum::<usize>(), COUNT);
}

/// Reads each type of value while it is overwritten and flushed. The container cannot hold a copy of the value.
fn check_types(args: &[&str]) {
    let cases = [
        ("SADD k @", "SMEMBERS k", "SPOP k"),
        ("RPUSH k @", "LRANGE k 0 -1", "LSET k # v"),
        ("ZADD k # @", "ZRANGE k 0 -1 REV WITHSCORES", "ZREMRANGEBYSCORE k # #"),
        ("HSET k # @", "HGETALL k", "HSET k # v"),
        ("XADD k 1-# f @", "XREVRANGE k + -", "XDEL k 1-#"),
        ("SET # @", &format!("MGET {}", all_numbers()), "SET # v"),
    ];
    let skipped = kv_testkit::short_or_long(3, 0);
    for (template, read, write) in cases.into_iter().skip(skipped) {
        println!("{template}");
        let Some(Container { node, .. }) = &Container::start(args) else { return };
        fill(node, template);
        let (mut readers, mut writer) =
            ([(); 2].map(|()| begin(Wire::connect(node), read)), Wire::connect(node));
        for n in (0..COUNT).step_by(100) {
            assert!(!writer.run(&write.replace('#', &n.to_string())).starts_with('-'));
        }
        assert_complete(&mut readers[0]);
        assert_eq!(writer.run("FLUSHALL"), "+OK");
        readers[1].send(&["DBSIZE"]);
        assert_complete(&mut readers[1]);
        assert_eq!(readers[1].read(), ":0");
    }
}

#[test]
fn values_in_memory_are_streamed() {
    check_types(&["--io-threads", "2"]);
}

#[test]
fn writes_behind_a_streamed_reply_run_after_the_client_disconnects() {
    for threads in ["1", "2"] {
        let node = Process::node(&["--io-threads", threads]);
        let mut client = Wire::connect(&node);
        assert_eq!(client.run("SETRANGE k 2000000 x"), ":2000001");
        Wire::connect(&node).send_bytes(b"GET k\r\nSET a 1\r\nGET k\r\nSET b 1\r\n");
        until("both writes have run", || client.run("EXISTS a b") == ":2");
    }
}

#[test]
fn push_messages_follow_the_reply() {
    let node = Process::node(&[]);
    fill(&node, "RPUSH k @");
    let mut client = Wire::connect(&node);
    ["HELLO 3", "CLIENT TRACKING ON", "SUBSCRIBE c"].iter().for_each(|line| _ = client.run(line));
    let (mut client, mut writer) = (begin(client, "LRANGE k 0 -1"), Wire::connect(&node));
    assert_eq!([writer.run("DEL k"), writer.run("PUBLISH c m")], [":1", ":1"]);
    assert!(node.info("mem_clients_normal").parse::<usize>().unwrap() < 2 << 20);
    assert_complete(&mut client);
    assert_eq!([client.read(), client.read()], [r#">["invalidate" *["k"]]"#, r#">["message" "c" "m"]"#]);
}

#[test]
fn a_stalled_reader_is_disconnected_before_a_write_is_refused() {
    let unlimited = Process::node(&["--maxmemory", "50mb"]);
    let Some(Container { node: limited, .. }) = &Container::start(&[]) else { return };
    for (node, has_spare_memory) in [(limited, false), (&unlimited, true)] {
        fill(node, "HSET k # @");
        for first in ["PING", "DEL k"] {
            let mut reader = begin(Wire::connect(node), "HGETALL k");
            let evicted = node.info("evicted_clients");
            Wire::connect(node).run(first);
            fill(node, "HSET k # @");
            if has_spare_memory {
                until("the reader is evicted", || node.info("evicted_clients") != evicted);
            }
            assert_eq!(reader.read_lengths(), None);
        }
    }
}

#[test]
fn an_element_above_half_of_maxmemory_can_be_read() {
    const BYTES: usize = 9_000_000;
    let node = Process::node(&["--kv-tiering", "yes", "--maxmemory", "16mb"]);
    let mut client = Wire::connect(&node);
    client.send(&["RPUSH", "k", &"x".repeat(BYTES)]);
    assert_eq!(client.read(), ":1");
    client.send(&["LRANGE", "k", "0", "-1"]);
    assert_eq!(client.read_lengths(), Some(vec![BYTES]));
}

#[test]
fn a_full_tiered_node_spills_values_to_load_a_large_element() {
    const BYTES: usize = 6_000_000;
    let args = ["--kv-tiering", "yes", "--maxmemory", "56mb"];
    let Some(Container { node, .. }) = &Container::start(&args) else { return };
    let mut client = Wire::connect(node);
    assert_eq!(client.run(&format!("XADD k 1-1 f {}", "x".repeat(BYTES))), r#""1-1""#);
    fill(node, "SET # @@");
    assert_eq!(client.run("XADD k 1-2 f v"), r#""1-2""#);
    fill(node, "SET # @@");
    client.send(&["XRANGE", "k", "-", "+"]);
    assert!(client.read_lengths().expect("the connection was closed").contains(&BYTES));
    assert_eq!(client.run("XLEN k"), ":2");
}

#[test]
fn a_long_string_is_streamed_until_a_write_would_have_to_copy_it() {
    let Some(Container { node, .. }) = &Container::start(&[]) else { return };
    let mut writer = Wire::connect(node);
    assert_eq!(writer.run("SETRANGE k 40000000 x"), ":40000001");
    let [mut whole, mut range, mut stalled] =
        ["GET k", "GETRANGE k 1 -1", "GET k"].map(|read| begin(Wire::connect(node), read));
    assert_complete(&mut whole);
    assert_complete(&mut range);
    assert_eq!(writer.run("SETRANGE k 39000000 y"), ":40000001");
    assert_eq!(stalled.read_lengths(), None);
}

#[test]
fn elements_copied_from_chunks_count_towards_the_budget() {
    let Some(Container { node, .. }) = &Container::start(&TIERED) else { return };
    fill(node, "HSET k # @");
    assert_refused(node, &format!("HMGET k{}", " 1".repeat(7000)));
}

#[test]
fn cold_values_that_are_needed_one_at_a_time_may_exceed_the_memory() {
    let Some(Container { node, .. }) = &Container::start(&TIERED) else { return };
    fill(node, "HSET # weight -# padding @@");
    let mut client = Wire::connect(node);
    client.run(&format!("RPUSH k {}", all_numbers()));
    assert_eq!(client.run("SORT k BY *->weight ALPHA DESC LIMIT 0 1"), r#"*["999"]"#);
    client.send(&["EVAL", "local n = 0 for i = 0, 3999 do n = n + redis.call('HLEN', i) end return n", "0"]);
    assert_eq!(client.read(), ":8000");
}

#[test]
fn a_tiered_replica_spills_values_to_apply_a_large_write() {
    let master = Process::node(&[]);
    let args =
        ["--kv-tiering", "yes", "--maxmemory", "52mb", "--replicaof", "127.0.0.1", &master.port_text()];
    let Some(Container { node: replica, .. }) = &Container::start(&args) else { return };
    until("the replica is connected", || replica.info("master_link_status") == "up");
    let mut client = Wire::connect(&master);
    (0..1200).for_each(|n| _ = client.run(&format!("SADD k {n}{}", "x".repeat(VALUE_BYTES))));
    fill(&master, "SET # @@");
    assert_eq!(client.run("SINTERSTORE l k"), ":1200");
    until("the replica has the result", || replica.run::<usize>(&["SCARD", "l"]).unwrap() == 1200);
}

mod long {
    use super::*;

    #[test]
    fn values_on_disk_are_streamed() {
        check_types(&["--kv-tiering", "yes", "--maxmemory", "8mb"]);
    }

    #[test]
    fn commands_that_would_load_too_much_from_disk_are_refused_at_scale() {
        let fields = format!("HMGET k{}, DUMP k, HRANDFIELD k 7999 WITHVALUES", " 1".repeat(7000));
        for (template, commands) in [
            (
                "SADD k @ a@",
                "SINTER k, SDIFF k k, SINTERCARD 1 k, SDIFFSTORE l k k, SORT k ALPHA, ZINTERSTORE l 1 k",
            ),
            ("HSET k # @ a# @", &fields),
            ("XADD k 1-# f @@", "XREAD STREAMS k 0, XTRIM k MAXLEN 0 DELREF"),
            ("SADD # @ a@", &format!("SINTER {}", all_numbers())),
        ] {
            let Some(Container { node, .. }) = &Container::start(&TIERED) else { return };
            fill(node, template);
            assert_refused(node, commands);
        }
    }
}
