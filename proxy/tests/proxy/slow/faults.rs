//! Master crashes, freezes and slot migrations with requests in flight.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kv_testkit::until;
use rustix::process::Signal;

use crate::support::{Client, Proxy, Server, key_of};

#[test]
fn a_write_in_flight_is_never_sent_twice_and_a_read_is() {
    let master = Server::start("");
    let replica = Server::replica_of(master.port);
    let proxy = Proxy::start(&master, "maxWait: 1m");
    let (mut client, mut reader, mut worker, mut subscriber) =
        (proxy.client(), proxy.client(), proxy.client(), proxy.client());
    client.expect("SET n 1\nEVAL \"return 1\" 0\nWAIT 1 0", "OK, 1, 1");
    // Open the shared link, which a pipeline with a script does not use.
    client.expect("GET n", "1");
    subscriber.expect("SUBSCRIBE news", "[subscribe news 1]");
    worker.send("BLPOP jobs 0");
    reader.send("XREAD BLOCK 0 STREAMS events 0");
    master.until_info("blocked_clients:2");

    master.process.signal(Signal::STOP);
    let sent = || proxy.metric("node_requests_total", &[&format!(":{}\"", master.port)]).unwrap();
    let before = sent();
    client.send("GET n\nINCR n\nGET n");
    until("the requests have left", || sent() == before + 3.0);
    master.process.signal(Signal::KILL);
    proxy.until_readiness("a shard has no master");
    client.send("INCR n\nEVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0\nXADD events 1-1 f v");
    replica.client().expect("REPLICAOF NO ONE", "OK");

    assert_eq!(client.next(), "1");
    assert!(client.next().starts_with("-UNCERTAIN "));
    assert_eq!([client.next(), client.next(), client.next(), client.next()], ["1", "2", "1", "1-1"]);
    client.expect("WAIT 1 0", "0"); // one of this client's writes may have been lost
    assert_eq!(reader.next(), "[[events [[1-1 [f v]]]]]");
    assert_eq!(worker.next(), "closed", "as when a single server dies");
    assert_eq!(subscriber.next(), "closed");
    assert_eq!(proxy.metric("errors_total", &["uncertain"]), Some(2.0));
}

/// A switchover can pause a write for longer than the proxy waits for a replica.
#[test]
fn a_write_waits_a_second_for_a_former_master_that_fails_probes() {
    let master = Server::start("");
    let replica = Server::replica_of(master.port);
    let proxy = Proxy::start(&master, "maxWait: 1m");
    let mut client = proxy.client();
    client.expect("SET n 1\nWAIT 1 0\nGET n", "OK, 1, 1");
    until("the proxy knows the replica", || proxy.metric("node_up", &["replica"]) == Some(1.0));
    master.process.signal(Signal::STOP);
    until("the master fails probes", || proxy.metric("node_up", &["master"]) == Some(0.0));

    let sent = || proxy.metric("node_requests_total", &[&format!(":{}\"", master.port)]).unwrap();
    let (before, started) = (sent(), Instant::now());
    client.send("INCR n");
    until("the request has left", || sent() > before);
    replica.client().expect("REPLICAOF NO ONE", "OK");
    let reply = client.next();
    assert!(reply.starts_with("-UNCERTAIN ") && started.elapsed() >= Duration::from_secs(1), "{reply}");
}

/// A former master closes its non-cluster-aware clients, which can include the proxy's probe.
#[test]
fn a_node_that_closes_the_connection_of_the_probe_is_still_up() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "");
    let (mut admin, started) = (server.client(), Instant::now());
    admin.expect("CLIENT KILL TYPE normal", "1");
    until("the probe has reconnected", || {
        let is_back = admin.query("CLIENT LIST").lines().count() > 1;
        let is_up = proxy.metric("node_up", &[]) == Some(1.0);
        // On an overloaded host, a probe can also fail by taking a second.
        assert!(is_up || started.elapsed() >= Duration::from_secs(1));
        is_back
    });
}

#[test]
fn no_request_fails_or_changes_its_order_while_slots_move() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "maxWait: 1m");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let (mut client, mut round) = (proxy.client(), 0);
            while !is_over.load(Relaxed) {
                let (once, twice) = (2 * round + 1, 2 * round + 2);
                let commands =
                    "INCR {a}1\nINCR {a}2\nINCR b\nGET {a}1\nINCR {a}2\nMULTI\nINCR {a}1\nEXEC\nINCR b";
                client.expect(
                    commands,
                    &format!("{once}, {once}, {once}, {once}, {twice}, OK, QUEUED, [{twice}], {twice}"),
                );
                round += 1;
            }
        });
        let progress = || {
            let count = || proxy.metric("requests_total", &["exec"]).unwrap_or(0.0);
            let before = count();
            until("the load goes on", || load.is_finished() || count() >= before + 3.0);
        };
        let slot = kv_types::slot::key_slot(b"a");
        for (from, to) in [(&cluster[1], &cluster[0]), (&cluster[0], &cluster[1])] {
            let (mut source, mut target) = (from.client(), to.client());
            let (source_id, target_id) = (source.query("CLUSTER MYID"), target.query("CLUSTER MYID"));
            progress();
            target.expect(&format!("CLUSTER SETSLOT {slot} IMPORTING {source_id}"), "OK");
            source.expect(&format!("CLUSTER SETSLOT {slot} MIGRATING {target_id}"), "OK");
            proxy.client().expect("WATCH {a}new\nMULTI\nGET {a}new\nEXEC", "OK, OK, QUEUED, [nil]");
            for key in ["{a}1", "{a}2"] {
                source.expect(&format!("MIGRATE 127.0.0.1 {} {key} 0 60000", to.port), "OK");
                progress();
            }
            for node in [&mut target, &mut source] {
                node.expect(&format!("CLUSTER SETSLOT {slot} NODE {target_id}"), "OK");
            }
            until("the source knows the target's new epoch", || {
                source.query("CLUSTER SLOTS") == target.query("CLUSTER SLOTS")
            });
            progress();
        }
        is_over.store(true, Relaxed);
    });
    assert!(proxy.metric("retries_total", &[]).unwrap() > 0.0);
}

#[test]
fn a_shard_that_stands_still_fills_sockets_and_not_the_proxy() {
    let cluster = Server::cluster(2);
    let proxy = Proxy::start(&cluster[0], "maxWait: 1h\nmaxMemory: 32Mi");
    let (mut healthy, [stuck, other]) = (proxy.client(), [0, 1].map(|shard| key_of(shard, 2)));
    healthy.expect(&format!("MSET {stuck} 1 {other} 1"), "OK");
    cluster[0].process.signal(Signal::STOP);
    proxy.client().expect(&format!("MULTI\nGET {other}\nEXEC"), "OK, QUEUED, [1]");
    // The clients try to send more than ten times the proxy's memory budget.
    let pipeline = format!("SET {stuck} {}\r\n", "x".repeat(1000)).repeat(2000);
    let flood = |_| {
        let mut socket = Client::socket(proxy.port);
        socket.set_nonblocking(true).unwrap();
        let _ = socket.write(pipeline.as_bytes());
        socket
    };
    let clients: Vec<_> = (0..200).map(flood).collect();
    until("all clients wait", || healthy.query("CLIENT LIST").matches("cmd=set").count() == clients.len());
    assert!(proxy.metric("client_memory_bytes", &[]).unwrap() > 8e6, "the flood has reached the proxy");
    healthy.expect(&vec![format!("GET {other}"); 100].join("\n"), &["1"; 100].join(", "));
    assert_eq!(proxy.metric("evicted_clients_total", &[]), Some(0.0));
    assert_eq!(proxy.metric("connected_clients", &[]), Some(clients.len() as f64 + 1.0));
}

#[test]
fn a_client_that_reads_no_replies_is_closed_at_the_limit() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "maxMemory: 16Mi");
    let (mut greedy, mut other) = (proxy.client(), proxy.client());
    other.expect(&format!("SET large {}", "x".repeat(1 << 20)), "OK");
    greedy.send_bytes("GET large\r\n".repeat(3_000_000).as_bytes());
    until("the client is closed", || proxy.metric("evicted_clients_total", &[]) == Some(1.0));
    other.expect("STRLEN large", "1048576");
    other.expect_part("PROXY INFO", "recent_errorstat_EVICTED:count=1\r");
}

#[test]
fn a_request_waits_no_longer_than_the_bound() {
    let server = Server::start("");
    let proxy = Proxy::start(&server, "maxWait: 2s");
    let mut client = proxy.client();
    let mut selecting = proxy.client();
    selecting.expect("PING", "PONG");
    client.expect("SET a 1", "OK");
    server.process.signal(Signal::STOP);
    let mut unauthenticated = [proxy.client(), proxy.client()];
    unauthenticated[0].send_bytes(b"TTL a\r\nTTL a\r\nTTL a\r\n");
    unauthenticated[1].send_bytes(b"AUTH app pw\r\nTTL a\r\n");
    client.send("INCR a\nGET a");
    assert!(client.next().starts_with("-UNCERTAIN "));
    assert!(client.next().starts_with("-CLUSTERDOWN this request made no changes"));
    assert!(unauthenticated.iter_mut().all(|client| client.next().starts_with("-CLUSTERDOWN ")));
    assert_eq!(proxy.metric("requests_total", &["\"ttl\""]), Some(4.0));
    assert_eq!(proxy.metric("error_replies_total", &["DISCONNECTED"]), Some(3.0));
    client.expect_part(
        "MULTI\nSET a 2\nEXEC",
        "OK, QUEUED, -EXECABORT Transaction discarded because of: CLUSTERDOWN",
    );
    let replies = selecting.query("SELECT 5\nSET b 1");
    assert!(replies.starts_with("-CLUSTERDOWN ") && replies.ends_with(", closed"), "{replies}");
    server.process.signal(Signal::CONT);
    client.expect("SET a 5\nPING", "OK, PONG");
    // Only one of the requests that end at the same time is certain to be logged.
    client.expect_part("PROXY SLOWLOG", " select ");
}
