//! Key commands against Redis backends, which have no proxy support: multi-shard scripts, retried blocking
//! commands, and eviction with replica reads.

use kv_testkit::until;

use crate::support::{Client, Proxy, Server, key_of};

/// Waits until a client of the server has been blocked for a second or more, and returns its id.
fn blocked(server: &mut Client) -> String {
    let mut id = None;
    until("a client waits", || {
        let list = server.query("CLIENT LIST");
        let line = list.lines().find(|line| {
            line.contains("flags=b") && !line.contains(" idle=0 ") && !line.contains(" idle=1 ")
        });
        id = line.and_then(|line| Some(line.strip_prefix("id=")?.split(' ').next()?.to_owned()));
        id.is_some()
    });
    id.unwrap()
}

#[test]
fn a_script_that_would_see_one_shard_is_refused_and_others_find_their_shard() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "");
    let (mut client, [one, other]) = (proxy.client(), [0, 1].map(|shard| key_of(shard, 2)));
    client.expect(&format!("MSET {one} 1 {other} 2 {{t}}k 3"), "OK");
    let sha = client.query("SCRIPT LOAD \"return redis.call('dbsize')\"");
    for request in [
        "EVAL \"return redis.call('del', unpack(redis.call('keys', ARGV[1])))\" 0 *",
        "EVAL \"return redis.call(ARGV[1])\" 0 flushall",
        &format!("EVALSHA {sha} 0"),
        &format!("MULTI\nEVALSHA {sha} 1 {one}\nEXEC"),
        "FUNCTION LOAD \"#!lua name=l\\nredis.register_function('f', function() return redis.call('scan', 0) end)\"",
    ] {
        client.expect_part(request, "in a script would see only one of several shards");
    }
    let unseen = cluster[0].client().query("SCRIPT LOAD \"return redis.call('randomkey')\"");
    client.expect_part(&format!("EVALSHA {unseen} 0"), "-NOSCRIPT");
    let get = "EVAL \"return redis.call('get', ARGV[1])\" 0";
    client.expect(&format!("{get} {one}\n{get} {other}\nEVAL \"return 1\" 0"), "1, 2, 1");
    client.expect("EVAL \"return redis.call('keys', KEYS[1] .. '*')\" 1 {t}", "[{t}k]");
    client.expect("SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db", "[1]");
}

#[test]
fn a_blocked_read_that_is_sent_again_keeps_its_place_and_its_end() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let (mut client, mut direct, mut monitor) = (proxy.client(), server.client(), server.client());
    direct.expect("XADD old 1-1 f v\nXADD old 2-1 f v\nXDEL old 2-1", "1-1, 2-1, 1");
    client.send("XREAD BLOCK 900000 STREAMS old new $ $\nPING");
    let id = blocked(&mut direct);
    monitor.expect("MONITOR", "OK");
    direct.query(&format!("MULTI\nCLIENT KILL ID {id}\nXADD old 3-1 f v\nXADD new 1-1 f v\nEXEC"));
    assert_eq!([client.next(), client.next()], ["[[old [[3-1 [f v]]]] [new [[1-1 [f v]]]]]", "PONG"]);
    let again = std::iter::repeat_with(|| monitor.next()).find(|line| line.contains("\"BLOCK\"")).unwrap();
    assert!(again.contains("\"BLOCK\" \"8") || again.contains("\"BLOCK\" \"7"), "{again}");

    direct.expect("ACL SETUSER reader on nopass ~* +xread", "OK");
    client.expect("AUTH reader any", "OK");
    client.send("XREAD BLOCK 0 STREAMS old $");
    let id = blocked(&mut direct);
    direct.expect(&format!("CLIENT KILL ID {id}"), "1");
    assert!(client.next().starts_with("-UNBLOCKED the node serving this stream has changed"));
}

#[test]
fn a_master_that_evicts_sees_the_keys_that_are_read_at_its_replica() {
    let master = Server::start("--maxmemory 32mb --maxmemory-policy allkeys-lfu --lfu-decay-time 0");
    let replica = Server::replica_of(master.port);
    let mut direct = master.client();
    direct.expect("SETRANGE large 17000000 x\nSET hot 1\nWAIT 1 0", "17000001, OK, 1");
    let proxy = Proxy::start(&master, "reads: {from: Replicas, maxStaleness: 1h}");
    let mut client = proxy.client();
    let reads = || proxy.metric("node_reads_total", &[&format!(":{}\"", replica.port)]).unwrap_or(0.0);
    until("the replica answers reads", || client.query("GET calm") == "nil" && reads() > 0.0);
    direct.expect("OBJECT FREQ hot", "5");
    until("the master sees a use", || {
        client.query("GET hot") == "1" && direct.query("OBJECT FREQ hot") != "5"
    });
}
