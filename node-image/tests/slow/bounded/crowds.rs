//! A full node in a small container survives thousands of clients, and keeps serving an established one.

use kv_testkit::cgroup::Group;
use kv_testkit::crowd::{Behavior, VALUE};
use kv_testkit::{Process, until};

use super::client::Client;
use super::shard::{MB, number};

/// `before` is a request that precedes the crowd. Returns how many clients stayed connected.
fn survives(megabytes: usize, directives: &str, behavior: Behavior, before: &str) -> Option<usize> {
    let (limit, group) = (megabytes * MB, Group::with_memory((megabytes * MB) as u64)?);
    group.count_socket_queues();
    let arguments = format!("--maxmemory {} --appendonly yes {directives}", limit / 5 * 4);
    let node = Process::node(&arguments.split_whitespace().collect::<Vec<_>>());
    group.take(node.pid());
    until("the node knows its limit", || number(&node, "kv_budget_limit").unwrap() == limit);
    let mut established = Client::connect(node.port).unwrap();
    for n in 0..limit / 10 * 7 / VALUE {
        established.require(&format!("SETRANGE {n} {} x", VALUE - 1)).unwrap();
    }
    established.require(before).unwrap();
    let connected = behavior.run(node.port, "0", || _ = established.require("STRLEN 1").unwrap());
    until("a new client is served", || {
        Client::connect(node.port).and_then(|mut it| it.require("STRLEN 1")).is_ok()
    });
    println!("{megabytes} MB, {behavior:?}, {directives}: {connected} clients stayed connected");
    Some(connected)
}

mod exclusive {
    use super::*;

    #[test]
    fn a_small_node_survives_more_active_clients_than_fit() {
        survives(64, "", Behavior::Active, "PING");
    }
}

mod long {
    use super::*;

    fn every_node_survives(behavior: Behavior, before: &str) {
        for (megabytes, directives) in
            [(64, ""), (64, "--maxmemory-policy allkeys-lru"), (64, "--io-threads 2"), (256, "")]
        {
            survives(megabytes, directives, behavior, before);
        }
    }

    #[test]
    fn idle_clients_are_admitted_as_far_as_they_fit() {
        let connected = [64, 256].map(|megabytes| survives(megabytes, "", Behavior::Idle, "PING"));
        let [Some(small), Some(large)] = connected else { return };
        assert!((1000..5000).contains(&small) && large > 6000, "{small} and {large} clients");
    }

    #[test]
    fn clients_that_write_and_read() {
        every_node_survives(Behavior::Active, "PING");
    }

    #[test]
    fn clients_that_send_slowly() {
        every_node_survives(Behavior::Slow, "PING");
    }

    #[test]
    fn clients_that_do_not_read() {
        every_node_survives(Behavior::Stalled, "PING");
    }

    #[test]
    fn clients_that_pipeline_while_writes_are_paused() {
        every_node_survives(Behavior::Pipelining, "CLIENT PAUSE 60000 WRITE");
    }
}
