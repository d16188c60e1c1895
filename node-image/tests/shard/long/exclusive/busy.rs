//! Tests that a node running a long command is not considered dead, and that no script can block a shard
//! forever.

use std::time::Duration;

use kv_protocol::control::{NodeReport, NodeState, USER};
use kv_protocol::heartbeat::Heartbeat;
use kv_protocol::shard::ShardConfig;
use kv_testkit::shard::{Shard, accept, config, send_map, streaming};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, eventually, until};
use kv_types::policy::{Acknowledge, Failover};
use rustix::process::Signal;

const ENDLESS: &str = "redis.call('incr', KEYS[1]) while true do end";

/// Starts a shard with a 600 ms lease, whose nodes do not start elections themselves.
fn shard(replicas: usize, args: &[&str]) -> Shard {
    let failover = Failover { down_after_ms: 60_000, lease_ms: 600, ..Failover::default() };
    let shard = Shard::with(args, replicas, |config| config.failover = failover);
    // By then, the heartbeat connections are also established.
    let begun = shard.master().report().clock_ms;
    until("a lease has passed", || shard.master().report().clock_ms > begun + failover.lease_ms);
    shard
}

/// A heartbeat connection. It must be opened before the node becomes busy.
struct Beats(redis::Connection);

impl Beats {
    fn of(node: &Process) -> Self {
        let mut connection = node.connect();
        connection.run::<()>(&["AUTH", USER, "secret"]).unwrap();
        let mut beats = Self(connection);
        beats.next();
        beats
    }

    fn next(&mut self) -> Heartbeat {
        serde_json::from_str(&self.0.run::<String>(&["KV", "HEARTBEAT"]).unwrap()).unwrap()
    }

    fn wait_until_busy_for(&mut self, time: Duration) -> Heartbeat {
        let has_lasted = |beat: &Heartbeat| {
            beat.busy.as_ref().is_some_and(|busy| Duration::from_millis(busy.for_ms) >= time)
        };
        eventually("it is busy", || Some(self.next()).filter(has_lasted))
    }
}

fn prepare(node: &Process) -> redis::RedisResult<NodeReport> {
    node.control(&["PREPARE", "uid", "0", "2"])
}

/// A configuration with the two nodes' roles swapped. It must be built before either node becomes busy.
fn second_config(shard: &Shard) -> ShardConfig {
    ShardConfig { failover: shard.config.failover, ..config(2, &shard.nodes[1], &[shard.master()]) }
}

/// Promotes the second node as soon as the lease that it granted has expired.
fn replace_master(shard: &Shard, second: &ShardConfig) {
    until("the voter lets go", || prepare(&shard.nodes[1]).is_ok());
    accept(&shard.nodes[1], second).unwrap();
}

#[test]
fn a_busy_master_names_its_command_and_keeps_its_voters_until_it_freezes() {
    let shard = shard(1, &["--io-threads", "2", "--kv-busy-after", "600000"]);
    let (mut beats, mut client) = (Beats::of(shard.master()), Wire::connect(shard.master()));
    let id = client.run("CLIENT ID");
    client.send(&["EVAL", ENDLESS, "1", "n"]);
    let beat = beats.wait_until_busy_for(Duration::from_millis(1500));
    let busy = beat.busy.unwrap();
    assert!(beat.alive);
    assert_eq!((busy.command.unwrap(), format!(":{}", busy.client.unwrap().0)), ("EVAL".to_owned(), id));
    until("the voter is bound", || shard.nodes[1].report().bound);

    shard.signal(&[0], Signal::STOP);
    until("the voter lets go", || prepare(&shard.nodes[1]).is_ok());
}

#[test]
fn a_busy_replica_goes_on_granting_the_lease() {
    let shard =
        shard(1, &["--kv-replica-reads", "yes", "--busy-reply-threshold", "0", "--kv-busy-after", "600000"]);
    let (mut beats, mut client) = (Beats::of(&shard.nodes[1]), Wire::connect(&shard.nodes[1]));
    client.send(&["EVAL_RO", "while true do end", "0"]);
    beats.wait_until_busy_for(Duration::from_millis(1500));
    until("the master takes writes", || shard.master().run::<String>(&["SET", "a", "1"]).is_ok());
    assert!(beats.next().busy.is_some());
}

#[test]
fn under_quorum_a_reply_waits_for_a_busy_replica() {
    let mut shard = shard(1, &["--kv-replica-reads", "yes", "--busy-reply-threshold", "2000"]);
    shard.config.epoch.0 += 1;
    shard.config.acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 200 };
    shard.accept();
    until("it takes writes", || shard.master().run::<String>(&["SET", "a", "1"]).is_ok());
    let (mut beats, mut client) = (Beats::of(&shard.nodes[1]), Wire::connect(&shard.nodes[1]));
    client.send(&["EVAL_RO", "while true do end", "0"]);
    eventually("it is busy", || beats.next().busy.filter(|busy| busy.for_ms > 500));
    assert_eq!(Wire::connect(shard.master()).run("SET a 2"), "+OK");
}

#[test]
fn a_voter_that_was_stopped_with_its_master_listens_before_it_votes() {
    let shard = shard(2, &[]);
    let mut operator = Wire::connect(&shard.nodes[1]);
    assert_eq!(operator.run(&format!("AUTH {USER} secret")), "+OK");
    shard.signal(&[0, 1], Signal::STOP);
    let stopped = shard.nodes[2].report().clock_ms;
    until("the lease is long over", || shard.nodes[2].report().clock_ms > stopped + 1000);
    operator.send(&["KV", "PREPARE", "uid", "0", "2"]);
    shard.signal(&[1], Signal::CONT);
    let reply = operator.read();
    assert!(reply.starts_with("-STICKY"), "{reply}");
    until("it votes", || prepare(&shard.nodes[1]).is_ok());
}

#[test]
fn a_data_thread_that_sleeps_is_not_busy() {
    let shard = shard(1, &["--enable-debug-command", "yes", "--kv-busy-after", "600000"]);
    let (mut beats, mut client) = (Beats::of(shard.master()), Wire::connect(shard.master()));
    client.send(&["DEBUG", "SLEEP", "600"]);
    until("it says so", || !beats.next().alive);
    until("the voter lets go", || prepare(&shard.nodes[1]).is_ok());
}

#[test]
fn a_master_that_was_replaced_ends_its_script_and_discards_the_writes() {
    let shard = shard(1, &["--kv-busy-after", "1000"]);
    let second = second_config(&shard);
    let (mut beats, mut client) = (Beats::of(shard.master()), Wire::connect(shard.master()));
    until("it takes writes", || client.run("SET n 10") == "+OK");
    assert_eq!(client.run("WAIT 1 0"), ":1");
    client.send(&["EVAL", ENDLESS, "1", "n"]);
    beats.wait_until_busy_for(Duration::ZERO);
    replace_master(&shard, &second);
    let reply = client.read();
    assert!(reply.starts_with("-UNCERTAIN"), "{reply}");
    until("it says why", || shard.master().log().contains("was stopped because this master was replaced"));

    accept(shard.master(), &second).unwrap();
    send_map(&shard.nodes.iter().collect::<Vec<_>>(), &second);
    until("it follows", || streaming(shard.master()) && shard.master().report().state == NodeState::Replica);
    let mut reader = Wire::connect(shard.master());
    assert_eq!(reader.run("READONLY"), "+OK");
    assert!(reader.run("GET n").contains("10"));
}

#[test]
fn a_master_that_was_replaced_during_an_endless_command_ends() {
    let mut shard = shard(1, &["--kv-busy-after", "1000"]);
    let second = second_config(&shard);
    let (mut beats, mut client) = (Beats::of(shard.master()), Wire::connect(shard.master()));
    until("it takes writes", || client.run(&format!("SET k {}", "ab".repeat(1000))) == "+OK");
    // Each LCS is fast, but together they make a single tick last many minutes.
    client.send_bytes(format!("MULTI\r\n{}EXEC\r\n", "LCS k k LEN\r\n".repeat(20_000)).as_bytes());
    until("it runs EXEC", || beats.next().busy.is_some_and(|busy| busy.command.as_deref() == Some("EXEC")));
    replace_master(&shard, &second);
    until("it has ended", || !shard.nodes[0].is_running());
    assert!(shard.master().log().contains("was replaced while still busy with EXEC from client"));
}

#[test]
fn the_only_node_of_a_shard_stops_an_endless_script_and_keeps_its_data() {
    let shard = shard(0, &["--kv-busy-after", "1000"]);
    let mut client = Wire::connect(shard.master());
    assert_eq!(client.run("SET a 1"), "+OK");
    client.send(&["EVAL", ENDLESS, "1", "n"]);
    let reply = client.read();
    assert!(reply.starts_with('-') && reply.contains("no other node took over"), "{reply}");
    assert_eq!(client.run("INCR a"), ":2");
}
