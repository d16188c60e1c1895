//! Tests that a real Sentinel can monitor nodes just like Redis servers.

use kv_testkit::wire::Wire;
use kv_testkit::{CONF, Process, Run, eventually, until};

#[test]
fn it_makes_a_node_the_master_and_whoever_is_left_its_replicas() {
    let mut redis = Process::redis(&["--repl-diskless-sync-delay", "0"]);
    let mut nodes = [(); 2].map(|()| Process::node(&[CONF]));
    for node in &nodes {
        let () = node.run(&["REPLICAOF", "127.0.0.1", &redis.port_text()]).unwrap();
        until("it has a copy", || node.info("master_link_status") == "up");
    }
    // Sentinel pings once per second and takes another second to reconnect, so the timeout must be at
    // least 3 s.
    let down_after = ["--sentinel", "down-after-milliseconds", "s", "3000"];
    let failover_timeout = ["--sentinel", "failover-timeout", "s", "5000"];
    let sentinel = Process::sentinel(&redis, "1", &[down_after, failover_timeout].concat());
    until("both are known", || {
        Wire::connect(&sentinel).run("SENTINEL REPLICAS s").matches("\"master-link-status\" \"ok\"").count()
            == 2
    });
    let mut client = redis.connect();
    let () = client.run(&["SET", "k", "v"]).unwrap();
    assert_eq!(client.run::<u8>(&["WAIT", "2", "0"]).unwrap(), 2);

    redis.kill();
    let master = eventually("a node leads", || {
        let address = Wire::connect(&sentinel).run("SENTINEL GET-MASTER-ADDR-BY-NAME s");
        nodes.iter().position(|node| address.contains(&format!("\"{}\"", node.port)))
    });
    until("it is a master", || nodes[master].info("role") == "master");
    let port = nodes[master].port_text();
    let () = nodes[master].run(&["SET", "k", "w"]).unwrap();
    let other = &mut nodes[1 - master];
    // Sentinel disconnects the clients of a server that it reconfigures.
    let get = |server: &Process, words: &[&str]| {
        server.try_connect().and_then(|mut client| client.run::<Option<String>>(words)).ok().flatten()
    };
    let follows = format!("master_port:{port}\r\n");
    until("the other one follows", || get(other, &["INFO"]).is_some_and(|text| text.contains(&follows)));
    redis.restart();
    until("the old one follows", || get(&redis, &["GET", "k"]).as_deref() == Some("w"));

    // The change must be in the node's configuration file, since Sentinel is no longer there to repeat it.
    drop(sentinel);
    other.stop();
    other.restart();
    assert_eq!(other.info("master_port"), port);
}

/// Replays the transactions of `SENTINEL FAILOVER ... COORDINATED`, which Debian's Sentinel does not support.
#[test]
fn a_transaction_switches_over_unless_it_writes() {
    let master = Process::node(&["--repl-diskless-sync-delay", "0"]);
    let replica =
        Process::node(&["--replicaof", "127.0.0.1", &master.port_text(), "--replica-announced", "no"]);
    until("it has a copy", || master.info("slave0").contains("state=online"));
    assert_eq!(replica.info("replica_announced"), "0");
    let mut wire = Wire::connect(&master);
    let mut transaction = |lines: [&str; 2], next: &str| {
        assert_eq!(["MULTI", lines[0], lines[1]].map(|line| wire.run(line)), ["+OK", "+QUEUED", "+QUEUED"]);
        wire.send_bytes(format!("EXEC\r\n{next}").as_bytes());
        wire.read()
    };
    let failover = format!("FAILOVER TO 127.0.0.1 {} TIMEOUT 3600000", replica.port);
    assert!(
        transaction([&failover, "SET k v"], "")
            .contains("FAILOVER is not allowed in a transaction that writes")
    );
    assert_eq!(transaction(["CLIENT PAUSE 3600000 WRITE", &failover], "SET k v\r\n"), "*[+OK +OK]");
    until("they have switched over", || master.info("master_link_status") == "up");
    assert!(wire.is_silent(), "the pause outlasts the switchover");
    let () = master.run(&["CLIENT", "UNPAUSE"]).unwrap();
    assert!(wire.read().starts_with("-READONLY"));
    assert_eq!(replica.info("role"), "master");
}
