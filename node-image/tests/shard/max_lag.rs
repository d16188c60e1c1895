//! Tests for the bound on unreplicated writes (`spec.replication.acknowledge.maxLag`).

use std::time::Duration;

use kv_protocol::shard::ShardConfig;
use kv_testkit::shard::{Shard, accept, long_lease, send_map};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};
use kv_types::policy::Acknowledge;
use rustix::process::Signal;

const LIMIT_MS: u64 = 100;
const PATIENT_MS: u64 = 60_000;
const IMPATIENT_MS: u64 = 10;

fn shard(args: &[&str], replicas: usize, adapt: impl FnOnce(&mut ShardConfig)) -> Shard {
    let shard = Shard::with(args, replicas, |config| {
        long_lease(config);
        adapt(config);
    });
    shard.nodes.iter().for_each(|node| set_timeout(node, PATIENT_MS));
    assert_eq!(Wire::connect(shard.master()).run("SET a 1"), "+OK");
    replicated(shard.master());
    shard
}

fn set_timeout(node: &Process, timeout_ms: u64) {
    let directives = format!(r#"{{"kv-max-lag": "{LIMIT_MS}", "kv-max-lag-timeout": "{timeout_ms}"}}"#);
    node.control(&["CONFIG", &directives]).unwrap();
}

fn replicated(master: &Process) {
    until("enough replicas have all writes", || master.info("kv_unreplicated_ms") == "0");
}

/// Makes one more write, which no replica confirms, and waits until that write exceeds the limit.
fn exceed(master: &Process) {
    assert_eq!(Wire::connect(master).run("SET a 2"), "+OK");
    until("the limit is exceeded", || master.info("kv_unreplicated_ms").parse::<u64>().unwrap() > LIMIT_MS);
}

#[track_caller]
fn assert_refused(reply: &str) {
    assert!(reply.contains("NOREPLICAS") && reply.contains("maxLag"), "{reply}");
}

#[test]
fn writes_wait_and_are_then_refused_without_effect_while_reads_continue() {
    let shard = shard(&[], 1, |_| ());
    let [mut writer, mut transaction, mut reader] = [(); 3].map(|()| Wire::connect(shard.master()));
    assert_eq!([transaction.run("MULTI"), transaction.run("SET a 3")], ["+OK", "+QUEUED"]);
    shard.nodes[1].signal(Signal::STOP);
    exceed(shard.master());
    writer.send(&["SET", "a", "4"]);
    transaction.send(&["EXEC"]);
    assert_eq!(reader.run("GET a"), "\"2\"");
    assert!(writer.is_silent() && transaction.is_silent());

    set_timeout(shard.master(), IMPATIENT_MS);
    assert_refused(&writer.read());
    assert_refused(&transaction.read());
    for script in ["redis.call('set', KEYS[1], 5)", "#!lua\nredis.call('set', KEYS[1], 6)"] {
        writer.send(&["EVAL", script, "1", "a"]);
        assert_refused(&writer.read());
    }
    reader.send(&["EVAL", "return redis.call('get', KEYS[1])", "1", "a"]);
    assert_eq!(reader.read(), "\"2\"");
    assert_eq!(shard.master().info("kv_max_lag_exceeded"), "1");

    shard.nodes[1].signal(Signal::CONT);
    until("writes resume", || writer.run("SET a 7") == "+OK");
}

#[test]
fn waiting_writes_run_when_a_replica_catches_up_or_the_bound_is_removed() {
    let shard = shard(&[], 1, |_| ());
    let (mut writer, mut script) = (Wire::connect(shard.master()), Wire::connect(shard.master()));
    for is_removed in [false, true] {
        replicated(shard.master());
        shard.nodes[1].signal(Signal::STOP);
        exceed(shard.master());
        writer.send(&["SET", "a", "3"]);
        script.send(&["EVAL", "return redis.call('set', KEYS[1], 4)", "1", "a"]);
        assert!(writer.is_silent() && script.is_silent());
        if is_removed {
            shard.master().control(&["CONFIG", "{}"]).unwrap();
        } else {
            shard.nodes[1].signal(Signal::CONT);
        }
        assert_eq!([writer.read(), script.read()], ["+OK", "+OK"]);
    }
}

#[test]
fn the_master_requests_acknowledgments_for_writes_and_has_no_lag_while_idle() {
    let shard = shard(&["--repl-ping-replica-period", "3600"], 1, |_| ());
    let signals = || shard.master().info("kv_stream_bytes_signal");
    let (before, mut writer) = (signals(), Wire::connect(shard.master()));
    until("a request is in the stream", || writer.run("INCR n").starts_with(':') && signals() != before);

    replicated(shard.master());
    shard.nodes[1].signal(Signal::STOP);
    set_timeout(shard.master(), IMPATIENT_MS);
    std::thread::sleep(Duration::from_millis(3 * LIMIT_MS));
    assert_eq!(writer.run("SET a 2"), "+OK");
}

#[test]
fn only_the_first_node_of_a_chain_counts_and_no_other_server() {
    let shard = shard(&[], 2, |config| config.members[2].parent = Some(config.members[1].id));
    let outsider = Process::node(&["--replicaof", &format!("127.0.0.1 {}", shard.master().port)]);
    until("the other server replicates", || outsider.info("master_link_status") == "up");
    let mut writer = Wire::connect(shard.master());
    shard.nodes[2].signal(Signal::STOP);
    assert_eq!(writer.run("SET a 2"), "+OK");
    std::thread::sleep(Duration::from_millis(2 * LIMIT_MS));
    assert_eq!(writer.run("SET a 3"), "+OK");

    shard.nodes[2].signal(Signal::CONT);
    shard.nodes[1].signal(Signal::STOP);
    set_timeout(shard.master(), IMPATIENT_MS);
    until("writes are refused", || writer.run("SET a 4").starts_with("-NOREPLICAS"));
}

#[test]
fn two_of_three_replicas_must_keep_up_wherever_they_are_in_a_cascade() {
    let shard = shard(&[], 3, |config| {
        config.members[2].parent = Some(config.members[1].id);
        config.members[3].parent = Some(config.members[2].id);
    });
    let mut writer = Wire::connect(shard.master());
    shard.nodes[3].signal(Signal::STOP);
    assert_eq!(writer.run("SET a 2"), "+OK");
    replicated(shard.master());

    shard.nodes[2].signal(Signal::STOP);
    set_timeout(shard.master(), IMPATIENT_MS);
    until("writes are refused", || writer.run("SET a 3").starts_with("-NOREPLICAS"));
}

#[test]
fn writes_resume_after_a_full_resync() {
    let mut shard = shard(&[], 1, |_| ());
    shard.nodes[1].kill();
    exceed(shard.master());
    let mut writer = Wire::connect(shard.master());
    writer.send(&["SET", "a", "3"]);
    assert!(writer.is_silent());
    shard.nodes[1].restart();
    send_map(&shard.nodes.iter().collect::<Vec<_>>(), &shard.config);
    assert_eq!(writer.read(), "+OK");
    assert_eq!(shard.nodes[1].report().full_syncs, 1);
}

#[test]
fn a_degraded_semisync_master_stops_at_the_limit() {
    let mut shard = shard(&[], 1, |_| ());
    shard.config.epoch.0 += 1;
    shard.config.acknowledge = Acknowledge::SemiSync { replicas: 1, timeout_ms: IMPATIENT_MS };
    shard.accept();
    replicated(shard.master());
    shard.nodes[1].signal(Signal::STOP);
    set_timeout(shard.master(), IMPATIENT_MS);
    exceed(shard.master());
    assert_eq!(shard.master().info("kv_degraded"), "1");
    assert_refused(&Wire::connect(shard.master()).run("SET a 3"));
}

#[test]
fn a_restarted_master_keeps_the_bound_and_first_needs_a_replica() {
    let mut shard = shard(&["--appendonly", "yes"], 1, |_| ());
    set_timeout(shard.master(), IMPATIENT_MS);
    shard.nodes[1].signal(Signal::STOP);
    shard.nodes[0].kill();
    shard.nodes[0].restart();
    assert_eq!(shard.master().info("kv_max_lag_ms"), LIMIT_MS.to_string());
    // Without the other member, the master needs no lease.
    shard.config.members.truncate(1);
    shard.config.epoch.0 += 1;
    shard.master().control(&["PREPARE", "uid", "0", &shard.config.epoch.to_string(), "ENDED"]).unwrap();
    accept(shard.master(), &shard.config).unwrap();
    assert_refused(&Wire::connect(shard.master()).run("SET a 2"));
}
