//! Under SemiSync and Quorum, a master serves reads only while it holds its lease.

use kv_protocol::shard::ShardConfig;
use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};
use kv_types::policy::{Acknowledge, Failover};
use rustix::process::Signal;

const QUORUM: Acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 3_600_000 };
const SEMI_SYNC: Acknowledge = Acknowledge::SemiSync { replicas: 1, timeout_ms: 3_600_000 };

/// Requests whose last reply reveals data, if only by showing that a write had no effect.
const READS: [&[&[&str]]; 16] = [
    &[&["GET", "token"]],
    &[&["EXISTS", "token"]],
    &[&["SET", "token", "mine", "NX"]],
    &[&["DEL", "other"]],
    &[&["LLEN", "token"]],
    &[&["EVAL", "return redis.call('get', KEYS[1])", "1", "token"]],
    &[&["EVAL_RO", "return redis.call('dbsize')", "0"]],
    &[&["MULTI"], &["GET", "token"], &["EXEC"]],
    &[&["WATCH", "token"], &["MULTI"], &["EXEC"]],
    &[&["BLPOP", "jobs", "0.01"]],
    &[&["XREAD", "BLOCK", "10", "STREAMS", "events", "0"]],
    &[&["SCAN", "0"]],
    &[&["DBSIZE"]],
    &[&["MEMORY", "USAGE", "token"]],
    &[&["READONLY"], &["SET", "token", "mine", "NX"]],
    &[&["READONLY"], &["READWRITE"], &["GET", "token"]],
];

/// Starts three nodes with the key `token`. The lease is short, and the nodes do not start elections
/// themselves.
fn shard(args: &[&str], acknowledge: Acknowledge) -> Shard {
    let failover = Failover { lease_ms: 600, down_after_ms: 3_600_000, ..Failover::default() };
    let shard =
        Shard::with(args, 2, |config| (config.acknowledge, config.failover) = (acknowledge, failover));
    until("it takes writes", || shard.master().run::<()>(&["SET", "token", "valid"]).is_ok());
    shard
}

/// Connects a cluster-aware client, which stays connected when the master changes.
fn client(node: &Process) -> Wire {
    let mut client = Wire::connect(node);
    assert_eq!(client.run("READWRITE"), "+OK");
    client
}

/// Freezes the master and elects the second node. The old master cannot find out until it is sent the
/// configuration.
fn replace_master(shard: &Shard) -> ShardConfig {
    let [old, new, third] = &shard.nodes[..] else { panic!("three nodes") };
    let members = config(2, new, &[third, old]);
    let second =
        ShardConfig { acknowledge: shard.config.acknowledge, failover: shard.config.failover, ..members };
    old.signal(Signal::STOP);
    for node in [new, third] {
        until("it lets go", || node.control(&["PREPARE", "uid", "0", "2"]).is_ok());
    }
    [new, third].iter().for_each(|node| drop(accept(node, &second).unwrap()));
    until("the new master writes", || new.run::<()>(&["SET", "token", "revoked"]).is_ok());
    shard.signal(&[1, 2], Signal::STOP);
    second
}

/// Sends each of [`READS`] on a separate connection.
fn send_reads(clients: &mut [Wire]) {
    for (client, requests) in clients.iter_mut().zip(READS) {
        requests.iter().for_each(|request| client.send(request));
    }
}

fn assert_to_be_retried(reply: &str, requests: &[&[&str]]) {
    let codes = ["-UNCERTAIN ", "-CLUSTERDOWN ", "-MOVED ", "-EXECABORT "];
    assert!(codes.iter().any(|code| reply.starts_with(code)), "{requests:?}: {reply}");
}

#[test]
fn a_master_that_was_replaced_while_it_was_frozen_shows_no_data() {
    for acknowledge in [QUORUM, SEMI_SYNC] {
        let shard = shard(&[], acknowledge);
        let mut clients = READS.map(|_| client(shard.master()));
        let mut stale = client(shard.master());
        assert_eq!(stale.run("READONLY"), "+OK");
        let second = replace_master(&shard);
        send_reads(&mut clients);
        stale.send(&["GET", "token"]);
        shard.signal(&[0], Signal::CONT);
        assert_eq!(stale.read(), "\"valid\"", "READONLY accepts stale data");
        until("it is isolated", || shard.master().report().isolated);
        accept(shard.master(), &second).unwrap();
        for (client, requests) in clients.iter_mut().zip(READS) {
            let replies: Vec<_> = requests.iter().map(|_| client.read()).collect();
            assert_to_be_retried(replies.last().unwrap(), requests);
        }
    }
}

#[test]
fn a_former_master_answers_reads_without_a_key_once_it_follows_its_successor() {
    let shard = shard(&[], QUORUM);
    let mut client = client(shard.master());
    let second = replace_master(&shard);
    shard.signal(&[0], Signal::CONT);
    let mut assert_refused = || {
        for request in [&["KEYS", "*"][..], &["EVAL_RO", "return redis.call('dbsize')", "0"]] {
            client.send(request);
            assert_eq!(client.read(), "-CLUSTERDOWN The cluster is down", "{request:?}");
        }
    };
    shard.master().control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    assert_refused();
    accept(shard.master(), &second).unwrap();
    assert_refused();
    shard.signal(&[1, 2], Signal::CONT);
    send_map(&shard.nodes.iter().collect::<Vec<_>>(), &second);
    until("it answers as a replica", || client.run("DBSIZE") == ":1");
}

#[test]
fn a_wait_that_ends_at_a_master_that_has_stepped_down_is_an_error() {
    let shard = shard(&[], QUORUM);
    let mut client = client(shard.master());
    shard.master().control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    until("the wait ends after the promise", || {
        client.send(&["XREAD", "BLOCK", "500", "STREAMS", "events", "0"]);
        until("it waits", || shard.master().info("blocked_clients") == "1" || !client.is_silent());
        shard.master().info("blocked_clients") == "1" || client.read().is_empty()
    });
    shard.master().control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    // On a slow host, the blocking command may have timed out before the promise.
    let waited = shard.master().info("blocked_clients") == "1";
    let reply = client.read();
    assert!(!waited || reply.starts_with("-CLUSTERDOWN "), "{reply}");
}

#[test]
fn a_reply_that_was_computed_without_a_lease_leaves_when_the_lease_is_back() {
    let shard = shard(&[], QUORUM);
    let mut client = client(shard.master());
    until("a reply waits", || {
        shard.signal(&[1, 2], Signal::CONT);
        until("it has a lease", || client.run("GET token") == "\"valid\"");
        client.send(&["XREAD", "BLOCK", "900", "STREAMS", "events", "0"]);
        client.send(&["PING"]);
        shard.signal(&[1, 2], Signal::STOP);
        let is_held = || shard.master().info("kv_held_clients") == "1";
        until("the wait ends", || is_held() || !client.is_silent());
        // On a slow host, the lease may have expired before the request arrived or after it timed out.
        is_held() || [client.read(), client.read()].is_empty()
    });
    assert!(client.is_silent());
    shard.signal(&[1, 2], Signal::CONT);
    assert_eq!([client.read(), client.read()], ["*-1", "+PONG"]);
}

#[test]
fn an_isolated_master_refuses_reads_unless_they_may_be_stale() {
    let shard = shard(&[], QUORUM);
    let mut client = client(shard.master());
    shard.signal(&[1, 2], Signal::STOP);
    until("it is isolated", || shard.master().report().isolated);
    for line in ["GET token", "SCAN 0"] {
        assert!(client.run(line).starts_with("-CLUSTERDOWN This master cannot reach enough"), "{line}");
    }
    assert_eq!(client.run("PING"), "+PONG");
    assert_eq!([client.run("READONLY"), client.run("GET token")], ["+OK", "\"valid\""]);
    shard.signal(&[1], Signal::CONT);
    until("reads go on", || shard.master().run::<String>(&["GET", "token"]).is_ok());
}

#[test]
fn a_streamed_reply_is_withheld_until_its_data_is_confirmed() {
    let failover = Failover { lease_ms: 600_000, down_after_ms: 3_600_000, ..Failover::default() };
    let shard = Shard::with(&[], 2, |config| (config.acknowledge, config.failover) = (QUORUM, failover));
    until("it accepts writes", || shard.master().run::<()>(&["SETRANGE", "k", "1999999", "x"]).is_ok());
    let mut client = client(shard.master());
    let write_and_read = |client: &mut Wire| {
        shard.signal(&[1, 2], Signal::STOP);
        client.send_bytes(b"APPEND k x\r\nGET k\r\nPING\r\n");
        until("the replies wait", || shard.master().info("kv_held_clients") == "1");
        assert!(client.is_silent());
    };
    write_and_read(&mut client);
    shard.signal(&[1, 2], Signal::CONT);
    assert_eq!(client.read(), ":2000001");
    assert_eq!(client.read_lengths(), Some(vec![2_000_001]));
    assert_eq!(client.read(), "+PONG");

    write_and_read(&mut client);
    shard.master().control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    (0..2).for_each(|_| assert!(client.read().starts_with("-UNCERTAIN ")));
    assert_eq!(client.read(), "+PONG");
}

#[test]
fn dirty_reads_need_no_lease() {
    let shard = shard(&["--kv-dirty-reads", "yes"], QUORUM);
    shard.signal(&[1, 2], Signal::STOP);
    until("it is isolated", || shard.master().report().isolated);
    assert_eq!(shard.master().run::<String>(&["GET", "token"]).unwrap(), "valid");
}
