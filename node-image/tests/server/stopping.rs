//! Graceful shutdown tests: no data is lost, and no client is routed to a stopped node.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use kv_protocol::control::{DataState, LinkState};
use kv_testkit::proxy::Proxy;
use kv_testkit::shard::{Shard, accept, config, long_lease, send_map_at, streaming, switch_over};
use kv_testkit::wire::{Wire, blocked};
use kv_testkit::{FREE, Process, Run, until};
use rustix::process::Signal;
use socket2::{Domain, Socket, Type};

/// Starts a master and a replica at epoch 1.
fn shard(args: &[&str]) -> (Process, Process) {
    let mut nodes = Shard::with(args, 1, |_| {}).nodes.into_iter();
    (nodes.next().unwrap(), nodes.next().unwrap())
}

/// Whether the readiness probe succeeds.
fn is_ready(node: &Process) -> bool {
    let port: u16 = node.arg("--kv-health-port").parse().unwrap();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text.contains(" 200 ")
}

/// A timeout that never expires during a test.
const LONG: &str = "3600000";

#[test]
fn a_replica_that_is_told_to_stop_answers_until_clients_are_sent_elsewhere() {
    let (a, mut b) = shard(&["--kv-linger", LONG, "--kv-health-port", FREE]);
    until("it is ready", || is_ready(&b));
    let reader = Wire::connect(&b);
    b.signal(Signal::TERM);
    until("it is not ready any more", || !is_ready(&b));
    assert!(b.report().leaving, "nobody is to choose it for a master");
    let () = a.run(&["SET", "a", "1"]).unwrap();
    until("it goes on to follow", || b.report().offset == a.report().offset);
    for mut client in [reader, Wire::connect(&b)] {
        assert_eq!(client.run("GET a"), format!("-MOVED 15495 127.0.0.1:{}", a.port));
        assert_eq!(client.run("READONLY"), "+OK");
        assert_eq!(client.run("GET a"), "\"1\"");
    }
    b.stop();
}

#[test]
fn a_master_that_was_relieved_sends_clients_on_and_follows_to_its_end() {
    let durable = ["--appendonly", "yes", "--kv-linger", LONG, "--kv-health-port", FREE];
    let (mut a, b) = shard(&durable);
    let mut writer = Wire::connect(&a);
    assert!(writer.run("CLUSTER MYID").starts_with('"'), "it knows clusters");
    a.signal(Signal::TERM);
    until("it says that it leaves", || a.report().leaving);
    assert_eq!(writer.run("SET a 1"), "+OK");
    assert!(is_ready(&a), "nobody else can take what is written");
    until("the replica has it", || b.report().offset == a.report().offset);
    switch_over(&a, &b);
    until("it is not ready any more", || !is_ready(&a));
    assert_eq!(writer.run("SET a 2"), format!("-MOVED 15495 127.0.0.1:{}", b.port));
    until("it follows", || streaming(&a));
    let () = b.run(&["SET", "a", "3"]).unwrap();
    until("it has what is written", || b.report().offset == a.report().offset);
    a.stop();
    let () = b.run(&["SET", "a", "4"]).unwrap();
    a.restart();
    until("it follows again", || streaming(&a));
    let report = a.report();
    assert_eq!((report.full_syncs, report.partial_syncs), (0, 1), "{}", a.log());
}

#[test]
fn new_clients_of_a_master_that_was_relieved_and_ends_are_connected_through() {
    let (mut a, b) = shard(&["--kv-linger", LONG]);
    a.signal(Signal::TERM);
    until("it says that it leaves", || a.report().leaving);
    switch_over(&a, &b);
    let mut client = connect_from_elsewhere(&a);
    client.write_all(b"SET a 1\r\n").unwrap();
    assert_eq!(read(&mut client, 5), b"+OK\r\n");
    assert_eq!(b.run::<String>(&["GET", "a"]).unwrap(), "1");
    let large = "x".repeat(20 << 20);
    client.write_all(format!("*2\r\n$4\r\nECHO\r\n${}\r\n{large}\r\n", large.len()).as_bytes()).unwrap();
    let answer = read(&mut client, large.len() + 13);
    assert!(answer.ends_with(b"x\r\n") && answer.len() > large.len());
    assert_eq!(a.report().name, "s-0-0", "the operator still talks to this node");
    assert_eq!(a.info("role"), "slave", "and so does who looks at it from its own machine");

    // A blocked client does not delay shutdown.
    client.write_all(b"BLPOP list 0\r\n").unwrap();
    a.stop();
}

#[test]
fn standalone_clients_of_a_service_get_no_redirect_after_a_switchover() {
    let (a, b) = shard(&["--kv-linger", LONG]);
    let mut client = connect_from_elsewhere(&a);
    client.write_all(b"SET a 1\r\n").unwrap();
    assert_eq!(read(&mut client, 5), b"+OK\r\n");
    until("the replica has the key", || b.report().offset == a.report().offset);
    switch_over(&a, &b);
    assert_eq!(client.read(&mut [0]).unwrap(), 0, "the connection is closed");

    let mut client = connect_from_elsewhere(&a);
    client.write_all(b"INCR a\r\n").unwrap();
    assert_eq!(read(&mut client, 4), b":2\r\n");
    assert_eq!(b.run::<String>(&["GET", "a"]).unwrap(), "2");
}

/// A client that gets no reply retries its request, and would repeat a write.
#[test]
fn a_forwarded_connection_stays_open_until_its_last_request_is_answered() {
    let (a, b) = shard(&["--kv-linger", "3000", "--enable-debug-command", "yes"]);
    switch_over(&a, &b);
    let mut client = connect_from_elsewhere(&a);
    client.write_all(b"DEBUG SLEEP 4\r\n").unwrap();
    client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut replies = String::new();
    client.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "+OK\r\n");
}

#[test]
fn a_node_that_exits_relays_the_reply_to_every_request_that_it_has_forwarded() {
    let (mut a, b) = shard(&["--kv-linger", LONG]);
    switch_over(&a, &b);
    let () = b.run(&["SET", "large", &"x".repeat(10_000)]).unwrap();
    let executed = || b.run::<Option<usize>>(&["GET", "n"]).unwrap().unwrap_or(0);
    // These replies do not fit into the client's receive buffer.
    let mut client = connect_from_elsewhere(&a);
    client.write_all(&b"GET large\r\nINCR n\r\n".repeat(30)).unwrap();
    until("the pipeline has run", || executed() == 30);
    a.signal(Signal::TERM);
    until("it is shutting down", || a.report().leaving);
    a.signal(Signal::TERM);
    // The client is never idle, and starts to read only after the master has closed its connection.
    until("the master has closed the connection", || {
        client.write_all(b"INCR n\r\n").unwrap();
        !b.run::<String>(&["CLIENT", "LIST"]).unwrap().contains("cmd=incr")
    });
    client.write_all(b"INCR n\r\n").unwrap();
    let mut replies = String::new();
    client.read_to_string(&mut replies).unwrap();
    assert_eq!(replies.matches(':').count(), executed());
    a.wait_until_gone();
}

#[test]
fn a_half_closed_connection_gets_a_streamed_reply_and_the_replies_after_it() {
    const ELEMENTS: usize = 200_000;
    for threads in ["1", "2"] {
        let node = Process::node(&["--io-threads", threads]);
        let element = "x".repeat(100);
        let mut push = vec!["RPUSH", "list"];
        push.resize(2 + ELEMENTS, &element);
        let () = node.run(&push).unwrap();
        let mut client = connect_from_elsewhere(&node);
        client.write_all(b"PING\r\n").unwrap();
        assert_eq!(read(&mut client, 7), b"+PONG\r\n");
        client.write_all(b"LRANGE list 0 -1\r\nINCR n\r\n").unwrap();
        client.peek(&mut [0]).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut replies = String::new();
        client.read_to_string(&mut replies).unwrap();
        assert_eq!(replies.matches('$').count(), ELEMENTS, "{threads} I/O threads");
        assert!(replies.ends_with(":1\r\n"), "{threads} I/O threads");
    }
}

#[test]
fn a_blocked_client_that_half_closes_its_connection_gets_its_earlier_replies() {
    for threads in ["1", "2"] {
        let node = Process::node(&["--io-threads", threads]);
        let () = node.run(&["SET", "large", &"x".repeat(10_000)]).unwrap();
        let mut client = connect_from_elsewhere(&node);
        client.write_all(&b"GET large\r\nINCR n\r\n".repeat(30)).unwrap();
        client.write_all(b"BLPOP list 0\r\n").unwrap();
        until("the client is blocked", || blocked(&node) == 1);
        client.write_all(b"PING\r\n").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        until("the node has closed the connection", || blocked(&node) == 0);
        let mut replies = String::new();
        client.read_to_string(&mut replies).unwrap();
        assert_eq!(replies.matches(':').count(), 30, "{threads} I/O threads");
    }
}

#[test]
fn an_unresponsive_master_does_not_keep_a_forwarded_connection_open() {
    let (a, b) = shard(&["--kv-linger", "3000"]);
    switch_over(&a, &b);
    let mut client = connect_from_elsewhere(&a);
    client.write_all(b"PING\r\n").unwrap();
    assert_eq!(read(&mut client, 7), b"+PONG\r\n");
    b.signal(Signal::STOP);
    client.write_all(b"PING\r\n").unwrap();
    client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    client.read_to_end(&mut Vec::new()).unwrap();
}

/// Connects from a source address other than the node's.
fn connect_from_elsewhere(node: &Process) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 9], 0)).into()).unwrap();
    socket.connect(&SocketAddr::from(([127, 0, 0, 1], node.port)).into()).unwrap();
    socket.into()
}

fn read(stream: &mut TcpStream, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

#[test]
fn a_node_that_clients_are_sent_elsewhere_from_ends_by_itself() {
    // If the master waited for a replica to take over, it would wait for an hour.
    let args = ["--kv-linger", "300", "--kv-handover-timeout", LONG];
    let Shard { mut nodes, .. } = Shard::with(&args, 2, |_| {});
    nodes.iter().for_each(|node| node.signal(Signal::TERM));
    nodes.iter_mut().for_each(Process::wait_until_gone);
}

#[test]
fn a_node_that_is_alone_in_its_cluster_ends_at_once() {
    let mut shard = Shard::with(&["--kv-linger", LONG], 0, |_| {});
    shard.nodes[0].stop();
}

#[test]
fn a_master_stays_until_its_first_replica_has_the_data() {
    let (mut a, b) = (Process::managed("s-0-0", &[]), Process::managed("s-0-1", &[]));
    accept(&a, &config(1, &a, &[])).unwrap();
    let value = "x".repeat(1 << 20);
    (0..32).for_each(|n| a.run(&["SET", &format!("k:{n}"), &value]).unwrap());
    let both = config(2, &a, &[&b]);
    let slow = Proxy::slow(a.port, Duration::from_millis(5));
    a.control(&["PREPARE", "uid", "0", "2", "RENEWAL", "1"]).unwrap();
    accept(&a, &both).unwrap();
    send_map_at(&[&a, &b], &both, &[(a.report().id, slow.port)]);
    accept(&b, &both).unwrap();
    until("data come", || b.report().link.is_some_and(|link| link.state == LinkState::Syncing));
    a.signal(Signal::TERM);
    until("all data are there", || b.report().data == DataState::Live);
    for node in [&a, &b] {
        node.control(&["PREPARE", "uid", "0", "3", "ENDED"]).unwrap();
    }
    let third = config(3, &b, &[&a]);
    accept(&b, &third).unwrap();
    accept(&a, &third).unwrap();
    a.wait_until_gone();
    assert_eq!(b.report().keys, 32);
}

/// The stop record in a node's report, or null.
fn stop_record(node: &Process) -> serde_json::Value {
    let client = redis::Client::open(format!("redis://kv-operator:secret@127.0.0.1:{}/", node.port)).unwrap();
    let text: String = client.get_connection().unwrap().run(&["KV", "REPORT"]).unwrap();
    serde_json::from_str::<serde_json::Value>(&text).unwrap()["stop"].take()
}

#[test]
fn a_stopping_master_pauses_writes_until_its_slow_replica_has_taken_over() {
    let Shard { nodes, .. } = Shard::with(&["--kv-handover-timeout", LONG], 1, long_lease);
    let (a, b) = (&nodes[0], &nodes[1]);
    let () = a.run(&["SET", "first", "1"]).unwrap();
    b.signal(Signal::STOP);
    let () = a.run(&["SET", "last", "1"]).unwrap();
    a.signal(Signal::TERM);
    until("writes are paused", || a.info("paused_reason") == "shutdown_in_progress");
    assert_eq!(stop_record(a)["master"], a.report().id.to_string());
    let mut writer = Wire::connect(a);
    assert!(writer.run("CLUSTER MYID").starts_with('"'));
    assert_eq!(writer.run("GET last"), "\"1\"");
    writer.send(&["SET", "a", "1"]);
    until("the write is held", || a.info("blocked_clients") == "1");

    b.signal(Signal::CONT);
    until("the replica has caught up", || b.report().offset == a.report().offset);
    assert!(!a.report().takes_writes());
    switch_over(a, b);
    assert_eq!(writer.read(), format!("-MOVED 15495 127.0.0.1:{}", b.port));
    assert_eq!(b.report().keys, 2);
}

#[test]
fn a_master_publishes_its_stop_record_even_if_its_replica_seems_to_have_exited() {
    // These directives describe a volume without an AOF, on which the master saves only at shutdown.
    let (mut a, b) = shard(&["--appendonly", "yes", "--appendonly", "no", "--save", ""]);
    drop(b);
    until("connections are refused", || a.report().peers.iter().any(|peer| peer.trouble.is_some()));
    a.stop();
    a.restart();
    assert_eq!(stop_record(&a)["master"], a.report().id.to_string());
    assert_eq!(stop_record(&a)["isPersistent"], true);
}

#[test]
fn a_stopping_master_without_persistence_waits_for_a_restarting_replica() {
    let (a, mut b) = shard(&["--save", "", "--kv-handover-timeout", LONG]);
    let () = a.run(&["SET", "a", "1"]).unwrap();
    b.kill();
    until("connections are refused", || a.report().peers.iter().any(|peer| peer.trouble.is_some()));
    a.signal(Signal::TERM);
    until("writes are paused", || a.report().paused);
    assert!(a.log().contains("waiting for a replica to take over"), "{}", a.log());
    b.restart();
    send_map_at(&[&a, &b], &a.report().config.unwrap(), &[]);
    until("the replica has the data", || b.report().keys == 1);
}

#[test]
fn a_stopping_master_bypasses_a_frozen_replica_in_a_chain() {
    let shard = Shard::with(&["--kv-handover-timeout", LONG], 2, |config| {
        long_lease(config);
        config.members[2].parent = Some(config.members[1].id);
    });
    let (master, last) = (shard.master(), &shard.nodes[2]);
    let () = master.run(&["SET", "first", "1"]).unwrap();
    shard.signal(&[1], Signal::STOP);
    let () = master.run(&["SET", "last", "1"]).unwrap();
    master.signal(Signal::TERM);
    until("the last replica has all writes", || last.report().keys == 2);
}

#[test]
fn a_master_that_a_client_shuts_down_waits_to_be_relieved_too() {
    let (mut a, _b) = shard(&["--kv-handover-timeout", LONG]);
    let mut client = Wire::connect(&a);
    client.send(&["SHUTDOWN"]);
    until("it says that it leaves", || a.report().leaving);
    let () = a.run(&["SET", "still", "served"]).unwrap();
    let () = a.run(&["SHUTDOWN", "ABORT"]).unwrap();
    assert!(!a.report().leaving);
    client.send(&["SHUTDOWN", "NOW"]);
    a.wait_until_gone();
}

#[test]
fn a_master_in_the_middle_of_a_switchover_stays_for_its_end() {
    let (mut a, b) = shard(&["--kv-handover-timeout", LONG]);
    a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    let mut connection = a.connect();
    let writer = std::thread::spawn(move || connection.run::<String>(&["SET", "held", "1"]));
    until("the write is held", || a.info("blocked_clients") == "1");
    for node in [&a, &b] {
        node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    }
    a.signal(Signal::TERM);
    until("it says that it leaves", || a.report().leaving);
    let second = config(2, &b, &[&a]);
    accept(&b, &second).unwrap();
    accept(&a, &second).unwrap();
    let moved = writer.join().unwrap().unwrap_err();
    assert_eq!(moved.kind(), redis::ErrorKind::Server(redis::ServerErrorKind::Moved), "{moved}");
    a.wait_until_gone();
}

#[test]
fn a_switchover_that_does_not_end_holds_up_nobody_forever() {
    let (mut a, b) = shard(&["--kv-handover-timeout", "200"]);
    for node in [&a, &b] {
        node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    }
    a.stop();
}

#[test]
fn a_second_signal_stops_a_leaving_master_at_once() {
    let (mut a, _b) = shard(&["--kv-handover-timeout", LONG]);
    a.signal(Signal::TERM);
    until("it says that it leaves", || a.report().leaving);
    a.stop();
}

#[test]
fn a_leaving_master_without_replicas_does_not_wait_for_long() {
    let (mut a, b) = shard(&["--kv-handover-timeout", LONG]);
    drop(b);
    until("the replica is gone", || a.report().replicas.is_empty());
    a.stop();
    assert!(a.log().contains("bye bye"));
}

#[test]
fn without_an_operator_a_master_switches_over_before_it_ends_if_it_is_asked_to() {
    let start = || Process::node(&["--cluster-enabled", "yes", "--shutdown-on-sigterm", "safe"]);
    let (mut a, b) = (start(), start());
    let () = b.run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    let () = b.run(&["CLUSTER", "MEET", "127.0.0.1", &a.port_text()]).unwrap();
    let [id, first] = [&a, &b].map(|node| node.run::<String>(&["CLUSTER", "MYID"]).unwrap());
    until("the replica knows its master", || a.run::<()>(&["CLUSTER", "REPLICATE", &first]).is_ok());
    // Make the successor a replica through a switchover, as in a rolling restart.
    until("it is in sync", || a.info("master_link_status") == "up");
    let () = a.run(&["CLUSTER", "FAILOVER"]).unwrap();
    until("it leads", || a.run::<()>(&["SET", "first", "1"]).is_ok());
    until("the master feeds it", || {
        a.run::<String>(&["INFO", "replication"]).unwrap().contains("state=online")
    });
    until("the master knows it", || a.run::<Vec<String>>(&["CLUSTER", "REPLICAS", &id]).unwrap().len() == 1);
    a.signal(Signal::TERM);
    until("the signal is refused", || a.log().contains("SHUTDOWN SAFE was rejected"));
    let mut client = Wire::connect(&a);
    client.send_bytes(b"SET last 1\r\nSHUTDOWN NOSAVE FAILOVER\r\n");
    assert_eq!(client.read(), "+OK");
    a.wait_until_gone();
    assert_eq!(b.run::<i64>(&["INCR", "last"]).unwrap(), 2);
}
