//! Tests how nodes detect and report unresponsive peers, and fault injection for game days.

use kv_protocol::opinion::{self, Opinion, Trouble};
use kv_testkit::shard::{Shard, send_map_at};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, eventually, until};
use kv_types::policy::Failover;
use rustix::process::Signal;

fn shard(args: &[&str]) -> Shard {
    let short = Failover { down_after_ms: 800, lease_ms: 600, ..Failover::default() };
    Shard::with(args, 2, |config| config.failover = short)
}

fn thinks(node: &Process, of: &Process) -> Opinion {
    *opinion::of(&node.report(), of.report().id).unwrap()
}

/// The flags that `node` shows for node `of` in CLUSTER NODES.
fn flags(node: &Process, of: &str) -> String {
    let text: String = node.run(&["CLUSTER", "NODES"]).unwrap();
    let line = text.lines().find(|line| line.starts_with(of)).unwrap();
    line.split(' ').nth(2).unwrap().to_owned()
}

#[test]
fn who_answers_nobody_is_named_with_the_reason() {
    let mut shard = shard(&[]);
    let id = shard.nodes[2].report().id;
    let known = |node: &Process| *opinion::of(&node.report(), id).unwrap();
    assert_eq!(known(&shard.nodes[0]), Opinion { id, down: false, trouble: None });
    shard.signal(&[2], Signal::STOP);
    until("it is stuck", || known(&shard.nodes[0]).trouble == Some(Trouble::Stuck));
    until("it is down to both", || shard.nodes[..2].iter().all(|node| known(node).down));
    until("it has failed", || flags(&shard.nodes[0], &id.to_string()) == "slave,fail");
    let tells = |what: &str| shard.nodes[1].run::<String>(&["INFO", "cluster"]).unwrap().contains(what);
    until("another one tells it, too", || tells("name=s-0-2,status=odown,trouble=stuck,"));
    assert!(tells("name=s-0-0,status=ok,trouble=none,"));
    shard.signal(&[2], Signal::CONT);
    until("it is heard", || known(&shard.nodes[0]) == Opinion { id, down: false, trouble: None });
    // A node does not count the time that it was frozen against its peers.
    assert!(!thinks(&shard.nodes[2], &shard.nodes[0]).down);
    shard.nodes[2].kill();
    until("it has ended", || known(&shard.nodes[0]).trouble == Some(Trouble::Ended));
}

#[test]
fn who_answers_only_some_is_suspected_by_the_others_alone() {
    let shard = shard(&[]);
    let [a, b, c] = &shard.nodes[..] else { panic!() };
    let id = c.report().id;
    // Give the first node a dead address for the third, which can still reach the first.
    send_map_at(&[a], &shard.config, &[(id, kv_testkit::free_port())]);
    until("it is rejected", || thinks(a, c).trouble == Some(Trouble::Rejected));
    until("it is suspected", || flags(a, &id.to_string()) == "slave,fail?");
    assert_eq!(thinks(b, c), Opinion { id, down: false, trouble: None });
    assert_eq!(flags(b, &id.to_string()), "slave");
}

#[test]
fn a_master_whose_data_thread_is_stuck_is_replaced() {
    let shard = shard(&["--kv-game-days", "yes"]);
    let mut client = Wire::connect(shard.master());
    client.send(&["KVFAULT", "FREEZE", "5000"]);
    let leader = eventually("a new master", || shard.leader(&[1, 2]));
    assert_eq!(client.read(), "+OK");
    until("the old one follows", || shard.master().report().link.is_some());
    assert_eq!(shard.leader(&[0, 1, 2]), Some(leader));
}

#[test]
fn a_master_that_is_cut_off_refuses_its_clients_and_follows_when_that_is_over() {
    let shard = shard(&["--kv-game-days", "yes"]);
    let mut client = Wire::connect(shard.master());
    assert_eq!(client.run("SET a 1"), "+OK");
    assert_eq!(client.run("KVFAULT ISOLATE 4000"), "+OK");
    let leader = eventually("a new master", || shard.leader(&[1, 2]));
    assert!(client.run("SET a 2").starts_with("-CLUSTERDOWN "), "it has no lease");
    until("the new one takes writes", || shard.nodes[leader].run::<String>(&["SET", "a", "3"]).is_ok());
    until("the old one follows", || shard.master().report().link.is_some());
    until("it has the new data", || {
        let mut old = Wire::connect(shard.master());
        old.run("READONLY");
        old.run("GET a") == "\"3\""
    });
}

#[test]
fn faults_are_refused_where_game_days_are_not_allowed() {
    let shard = shard(&[]);
    let mut client = Wire::connect(shard.master());
    for fault in ["KVFAULT KILL", "KVFAULT FREEZE 100", "KVFAULT ISOLATE 100", "KVFAULT DISK 100"] {
        let refused = client.run(fault);
        assert!(refused.starts_with("-ERR game days are not allowed here"), "{refused}");
    }
    let refused = client.run("CONFIG SET kv-game-days yes");
    assert!(refused.contains("set by the operator"), "{refused}");
}
