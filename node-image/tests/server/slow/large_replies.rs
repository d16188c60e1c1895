//! A request that needs more memory than the container has fails with `OOM`, and changes nothing.

use kv_testkit::cgroup::Group;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};

const LIMIT: u64 = 72 << 20;

/// The data is 40 MB, so that the container cannot hold a second copy.
pub const COUNT: usize = 4000;
pub const VALUE_BYTES: usize = 10_000;

/// A node with a memory limit. The node is dropped before its cgroup.
pub struct Container {
    pub node: Process,
    _group: Group,
}

impl Container {
    pub fn start(args: &[&str]) -> Option<Self> {
        let (group, node) = (Group::with_memory(LIMIT)?, Process::node(args));
        group.take(node.pid());
        // Wait for the node's cached memory limit to expire. The node had no limit when it started.
        std::thread::sleep(std::time::Duration::from_millis(100));
        Some(Self { node, _group: group })
    }

    fn filled(template: &str) -> Option<Self> {
        Self::start(&[]).inspect(|container| fill(&container.node, template))
    }
}

/// Runs a command `COUNT` times, with `#` replaced by a number and `@` by a large unique value.
pub fn fill(node: &Process, template: &str) {
    let (mut client, padding) = (Wire::connect(node), "x".repeat(VALUE_BYTES));
    for n in 0..COUNT {
        let reply = client.run(&template.replace('#', &n.to_string()).replace('@', &format!("{n}{padding}")));
        assert!(!reply.starts_with('-'), "{reply}");
    }
}

pub fn all_numbers() -> String {
    (0..COUNT).map(|n| n.to_string()).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_oom(reply: &str, request: &str) {
    assert!(reply.starts_with("-OOM ") && reply.contains("raise the limit"), "{request:.60}: {reply:.200}");
}

/// Checks the commands, which are separated by commas, in both protocols: alone, in a transaction and in a script.
pub fn assert_refused(node: &Process, commands: &str) {
    let mut client = Wire::connect(node);
    let changes = node.info("rdb_changes_since_last_save");
    commands.split(", ").for_each(|command| assert_oom(&client.run(command), command));
    assert_eq!(node.info("rdb_changes_since_last_save"), changes);
    assert_refused_if_nested(node, commands);
}

/// Like [`assert_refused`], for commands whose replies are streamed outside of transactions and scripts.
fn assert_refused_if_nested(node: &Process, commands: &str) {
    let (mut client, changes) = (Wire::connect(node), node.info("rdb_changes_since_last_save"));
    for command in commands.split(", ") {
        println!("{command:.60}");
        client.run("HELLO 2");
        assert_oom(&client.run(&format!("EVAL return(redis.pcall(unpack(ARGV))) 0 {command}")), command);
        client.run("HELLO 3");
        ["MULTI", command, "DEL k"].iter().for_each(|line| _ = client.run(line));
        let reply = client.run("EXEC");
        assert!(reply.starts_with("-EXECABORT ") && reply.contains(": OOM "), "{reply:.200}");
        assert_eq!(node.info("rdb_changes_since_last_save"), changes);
    }
}

#[test]
fn commands_on_a_large_hash_are_refused() {
    let Some(Container { node, .. }) = &Container::filled("HSET k # @") else { return };
    assert_refused_if_nested(node, "HGETALL k, HVALS k");
    assert_refused(node, "HSCAN k 0 COUNT 9999, HRANDFIELD k -16000000, DUMP k, COPY k l");
    let fields = format!("FIELDS {COUNT} {}", all_numbers());
    assert_refused(node, &format!("HGETDEL k {fields}, HGETEX k EX 1 {fields}"));
}

#[test]
fn commands_on_a_large_list_are_refused_but_ranges_are_served() {
    let Some(Container { node, .. }) = &Container::filled("RPUSH k @") else { return };
    assert_refused_if_nested(node, "LRANGE k 0 -1");
    assert_refused(
        node,
        "LPOP k 9999, BLMPOP 0 1 k RIGHT COUNT 9999, SORT k ALPHA, SORT k BY nosort STORE l",
    );
    assert_eq!(node.run::<Vec<String>>(&["LRANGE", "k", "0", "499"]).unwrap().len(), 500);
    assert_eq!(node.run::<Vec<String>>(&["LPOP", "k", "300"]).unwrap().len(), 300);
}

#[test]
fn commands_on_a_large_set_are_refused_unless_their_result_is_small() {
    let Some(Container { node, .. }) = &Container::filled("SADD k @") else { return };
    assert_refused_if_nested(node, "SMEMBERS k");
    assert_refused(node, "SUNION k, SINTER k, SDIFF k, SSCAN k 0 COUNT 9999, SRANDMEMBER k -9999");
    assert_refused(
        node,
        "SRANDMEMBER k -16000000, SPOP k 3999, SUNIONSTORE l k, SINTERSTORE l k, SDIFFSTORE l k",
    );
    assert_eq!(Wire::connect(node).run("SDIFFSTORE l k k"), ":0");
}

#[test]
fn commands_on_a_large_sorted_set_are_refused() {
    let Some(Container { node, .. }) = &Container::filled("GEOADD k 1 1 @") else { return };
    assert_refused_if_nested(node, "ZRANGE k 0 -1 WITHSCORES");
    assert_refused(node, "ZUNION 1 k, ZSCAN k 0 COUNT 9999, ZRANDMEMBER k -16000000");
    assert_refused(node, "ZPOPMIN k 9999, ZRANGESTORE l k 0 -1, ZINTERSTORE l 1 k, ZDIFFSTORE l 1 k");
    assert_refused(node, "GEORADIUS k 1 1 1 km, GEORADIUS k 1 1 1 km STORE l");
    assert_eq!(Wire::connect(node).run("ZREMRANGEBYRANK k 5 -6"), ":3990", "removal needs no copy");
}

#[test]
fn commands_on_a_large_stream_are_refused() {
    let Some(Container { node, .. }) = &Container::filled("XADD k 1-# f @") else { return };
    let mut client = Wire::connect(node);
    client.run("XGROUP CREATE k g 0");
    assert_refused_if_nested(node, "XRANGE k - +");
    assert_refused(node, "XREAD STREAMS k 0, XREADGROUP GROUP g c STREAMS k >");
    for _ in 0..COUNT / 100 {
        let () = node.run(&["XREADGROUP", "GROUP", "g", "c", "COUNT", "100", "STREAMS", "k", ">"]).unwrap();
    }
    assert_refused(node, "XREADGROUP GROUP g c STREAMS k 0, XAUTOCLAIM k g d 0 0 COUNT 9999");
}

#[test]
fn commands_on_a_large_string_are_refused() {
    let Some(Container { node, .. }) = &Container::start(&[]) else { return };
    let mut client = Wire::connect(node);
    assert_eq!(client.run("SETRANGE k 40000000 x"), ":40000001");
    assert_refused_if_nested(node, "GET k, GETRANGE k 0 -1");
    assert_refused(node, "GETDEL k, GETEX k EX 1, GETSET k v, SET k v GET, LCS k l");
    assert_refused(
        node,
        "SETRANGE l 99000000 x, SETBIT l 999000000 1, BITFIELD l SET u8 999000000 1, BITOP NOT l k",
    );
    assert_eq!([client.run("RENAME k l"), client.run("STRLEN l")], ["+OK", ":40000001"]);
}

#[test]
fn listing_too_many_keys_is_refused() {
    let Some(Container { node, .. }) = &Container::filled("SET @ #") else { return };
    assert_refused(node, "KEYS *, SCAN 0 COUNT 99999");
}

#[test]
fn many_values_are_refused_in_a_transaction_but_served_in_a_pipeline() {
    let Some(Container { node, .. }) = &Container::filled("SET # @") else { return };
    assert_refused_if_nested(node, &format!("MGET {}", all_numbers()));
    let mut pipeline = redis::pipe();
    (0..COUNT).for_each(|n| _ = pipeline.cmd("GET").arg(n));
    assert_eq!(pipeline.query::<Vec<String>>(&mut node.connect()).unwrap().len(), COUNT);

    assert!(pipeline.atomic().cmd("INCR").arg("n").exec(&mut node.connect()).is_err());
    assert_eq!(node.run::<usize>(&["EXISTS", "n"]).unwrap(), 0, "the transaction was discarded");
}

#[test]
fn a_transaction_that_has_written_continues_after_a_refused_read_and_stops_at_a_refused_write() {
    let Some(Container { node, .. }) = &Container::filled("SADD k @") else { return };
    let mut client = Wire::connect(node);
    client.run(&format!("SADD s {}", "x".repeat(VALUE_BYTES)));
    ["MULTI", "INCR n", "SRANDMEMBER s -9999", "INCR n", "COPY k l", "DEL k"]
        .iter()
        .for_each(|line| _ = client.run(line));
    let reply = client.run("EXEC");
    assert_eq!(reply.matches("earlier commands remain in effect: OOM").count(), 2, "{reply}");
    assert!(reply.contains("-ERR command skipped") && !reply.contains("-OOM"), "{reply}");
    assert_eq!([client.run("INCR n"), client.run("SCARD k")], [":3", ":4000"]);

    for (read, write) in [
        ("SMEMBERS k", "DEL k"),
        ("EVAL_RO return(redis.call('SMEMBERS','k')) 0", "DEL k"),
        ("SMEMBERS k", "EVAL redis.call('DEL','k') 1 n"),
    ] {
        ["MULTI", "INCR n", read, write].iter().for_each(|line| _ = client.run(line));
        assert!(client.run("EXEC").contains("-ERR command skipped"));
        assert_eq!(client.run("SCARD k"), ":4000", "what was not delivered is not deleted");
    }
}

#[test]
fn large_writes_are_refused() {
    let Some(Container { node, .. }) = &Container::start(&["--appendonly", "yes"]) else { return };
    fill(node, "HSET k # @");
    let mut client = Wire::connect(node);
    assert_oom(&client.run(&format!("SET l {}", "x".repeat(8_000_000))), "SET");
    assert_eq!(client.run(&format!("SET l {}", "x".repeat(1_000_000))), "+OK");

    let mut transaction = redis::pipe();
    (0..COUNT).for_each(|n| _ = transaction.set(n, "x".repeat(VALUE_BYTES)));
    assert!(transaction.atomic().exec(&mut node.connect()).is_err());
    // This request does not even fit into an input buffer.
    assert!(node.run::<()>(&["SET", "m", &"x".repeat(80_000_000)]).is_err());
    assert_eq!(client.run("DBSIZE"), ":2");

    client.send(&[
        "EVAL",
        "local v = ('x'):rep(2e4) for i = 1, 5000 do redis.call('SETNX', 'l', v) end return 1",
        "0",
    ]);
    assert_eq!(client.read(), ":1", "commands that change nothing need no memory");

    client.send(&[
        "EVAL",
        "for i = 0, 3999 do redis.call('HSET', 'm', i, redis.call('HGET', 'k', i)) end",
        "0",
    ]);
    let reply = client.read();
    assert!(reply.contains("its writes remain in effect: OOM"), "{reply}");
}

#[test]
fn a_message_is_refused_if_its_copies_do_not_fit() {
    let Some(Container { node, .. }) = &Container::start(&[]) else { return };
    let mut subscribers: Vec<_> = (0..200).map(|_| Wire::connect(node)).collect();
    subscribers.iter_mut().for_each(|subscriber| _ = subscriber.run("SUBSCRIBE c"));
    let publish = |bytes| Wire::connect(node).run(&format!("PUBLISH c {}", "x".repeat(bytes)));
    assert_oom(&publish(500_000), "PUBLISH");
    assert_eq!(publish(50_000), ":200");
}

#[test]
fn a_script_runs_out_of_memory_and_says_whether_it_has_written() {
    let Some(Container { node, .. }) = &Container::filled("RPUSH k @") else { return };
    let mut client = Wire::connect(node);
    for script in [
        "return #redis.call('LRANGE', 'k', 0, -1)",
        "local t = {} for i = 0, 3999 do t[i] = redis.call('LINDEX', 'k', i) end",
        "local t, s = {}, ('x'):rep(1e5) for i = 1, 1000 do t[i] = s end return t",
        "local t, s = {}, ('x'):rep(1e5) for i = 1, 1000 do t[i] = s end return #cjson.encode(t)",
    ] {
        client.send(&["EVAL", script, "0"]);
        assert_oom(&client.read(), script);
        client.send(&["EVAL", &format!("redis.call('INCR', 'n') {script}"), "0"]);
        let reply = client.read();
        assert!(reply.starts_with("-ERR ") && reply.contains("its writes remain in effect: OOM"), "{reply}");
    }
    assert_eq!(client.run("EVAL return#redis.call('LRANGE','k',1,200) 0"), ":200");
}

#[test]
fn the_clients_of_a_replica_share_its_memory_and_replication_is_never_refused() {
    let master = Process::node(&[]);
    let args = ["--replicaof", "127.0.0.1", &master.port_text(), "--io-threads", "2"];
    let Some(Container { node: replica, .. }) = &Container::start(&args) else { return };
    let is_in_sync = || replica.info("master_repl_offset") == master.info("master_repl_offset");
    until("the replica is connected", || replica.info("master_link_status") == "up");
    fill(&master, "RPUSH k @");
    until("the replica has the list", is_in_sync);

    let mut clients: Vec<_> = (0..60).map(|_| Wire::connect(replica)).collect();
    clients.iter_mut().for_each(|client| client.send(&["SORT_RO", "k", "BY", "nosort", "LIMIT", "0", "399"]));
    until("all have a reply", || clients.iter_mut().all(|client| !client.is_silent()));
    let refused = clients.iter_mut().map(Wire::read).filter(|reply| reply.starts_with("-OOM ")).count();
    assert!((1..60).contains(&refused), "{refused}");

    let () = master.run(&["LPOP", "k", "1500"]).unwrap();
    until("the replica has popped", is_in_sync);
    assert_eq!(replica.run::<usize>(&["LLEN", "k"]).unwrap(), COUNT - 1500);
}

#[test]
fn a_collection_on_disk_is_refused_where_it_cannot_be_streamed() {
    let Some(Container { node, .. }) = &Container::start(&["--kv-tiering", "yes", "--maxmemory", "32mb"])
    else {
        return;
    };
    (0..2).for_each(|_| fill(node, "RPUSH k @"));
    let mut client = Wire::connect(node);
    assert_oom(&client.run("EVAL return#redis.call('LRANGE','k',0,-1) 0"), "LRANGE");
    assert_eq!(node.run::<Vec<String>>(&["LRANGE", "k", "0", "-1"]).unwrap().len(), 2 * COUNT);
}
