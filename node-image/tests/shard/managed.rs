//! Control protocol tests: a managed node obeys its shard configuration and rejects older ones.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_protocol::control::{DataState, NodeState};
use kv_protocol::pulse::Answer;
use kv_protocol::shard::{ClusterMap, ShardConfig};
use kv_testkit::proxy::Proxy;
use kv_testkit::shard::{accept, address, config, send_map, send_map_at, streaming, switch_over};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, until};
use kv_types::id::Epoch;
use kv_types::slot::{SLOT_COUNT, SlotSet, key_slot};

/// Starts a master and a replica at epoch 1.
fn shard() -> (Process, Process) {
    shard_of(&[])
}

fn shard_of(args: &[&str]) -> (Process, Process) {
    let (a, b) = (Process::managed("s-0-0", args), Process::managed("s-0-1", args));
    let first = config(1, &a, &[&b]);
    for node in [&a, &b] {
        accept(node, &first).unwrap();
    }
    send_map(&[&a, &b], &first);
    until("the replica streams", || streaming(&b));
    (a, b)
}

#[test]
fn a_blank_node_serves_nothing_until_it_has_a_config() {
    let node = Process::managed("s-0-0", &[]);
    assert_eq!(node.report().state, NodeState::Blank);
    assert_eq!(node.report().data, DataState::Empty);
    let refused = node.run::<String>(&["SET", "a", "1"]).unwrap_err();
    assert_eq!(refused.code(), Some("CLUSTERDOWN"));
    let report = accept(&node, &config(1, &node, &[])).unwrap();
    assert_eq!((report.state, report.promised), (NodeState::Master, Epoch(1)));
    let () = node.run(&["SET", "a", "1"]).unwrap();
}

#[test]
fn a_removed_replica_that_is_promoted_starts_a_new_history() {
    let (a, b) = shard();
    accept(&b, &config(17, &a, &[])).unwrap();
    let promoted = accept(&b, &config(18, &b, &[&a])).unwrap();
    assert_ne!(promoted.replid, a.report().replid);
}

#[test]
fn control_needs_its_own_user_and_that_user_can_do_nothing_else() {
    let node = Process::managed("s-0-0", &[]);
    assert_eq!(node.run::<String>(&["KV", "REPORT"]).unwrap_err().code(), Some("NOPERM"));
    let mut connection = node.connect();
    assert_eq!(
        connection.run::<String>(&["AUTH", "kv-operator", "wrong"]).unwrap_err().code(),
        Some("WRONGPASS")
    );
    let () = connection.run(&["AUTH", "kv-operator", "secret"]).unwrap();
    assert_eq!(connection.run::<String>(&["GET", "a"]).unwrap_err().code(), Some("NOPERM"));
    assert_eq!(connection.run::<String>(&["FLUSHALL"]).unwrap_err().code(), Some("NOPERM"));
}

/// A KvCluster that is deleted and recreated has a new UID, and its pods reuse the retained volumes.
#[test]
fn a_cluster_that_is_made_again_has_the_data_of_its_volumes() {
    let (mut a, mut b) = shard_of(&["--appendonly", "yes"]);
    let () = a.run(&["SET", "a", "1"]).unwrap();
    until("the write arrives", || b.report().offset == a.report().offset);
    b.stop();
    a.stop();
    let reborn = ["--kv-cluster-uid", "another"];
    for node in [&mut a, &mut b] {
        node.restart_with(&reborn);
        let report = node.report();
        assert_eq!((report.uid.0.as_str(), report.promised, report.keys), ("another", Epoch(1), 1));
        node.control(&["PREPARE", "another", "0", "2", "ENDED"]).unwrap();
    }
    let mut second = config(2, &b, &[&a]);
    second.uid = b.report().uid;
    for node in [&b, &a] {
        accept(node, &second).unwrap();
    }
    send_map(&[&a, &b], &second);
    until("the replica streams", || streaming(&a));
    assert_eq!(b.run::<String>(&["GET", "a"]).unwrap(), "1");

    // The same applies to a node that was deleted before it had a configuration.
    let mut blank = Process::managed("s-0-0", &[]);
    blank.stop();
    blank.restart_with(&reborn);
    assert_eq!(blank.report().uid.0, "another");

    // A node rejects the volume of another node or shard.
    a.stop();
    let log = a.restart_in_vain_with(&["--kv-cluster-uid", "third", "--kv-node-name", "s-0-7"]);
    assert!(log.contains("WRONGCLUSTER"), "{log}");
}

/// Two nodes with one ID could both become master.
#[test]
fn a_node_rejects_a_copy_of_the_volume_of_another_member() {
    let (mut a, _b) = shard();
    a.stop();
    let log = a.restart_in_vain_with(&["--kv-node-name", "s-0-1"]);
    assert!(log.contains("The volume belongs to s-0-0") && log.contains("WRONGCLUSTER"), "{log}");
}

#[test]
fn who_has_a_report_is_told_only_what_grew_until_something_changes() {
    let (master, replica) = shard();
    let mut connection = master.connect();
    let () = connection.run(&["AUTH", "kv-operator", "secret"]).unwrap();
    let mut query = |args: &[&str]| {
        let text: String = connection.run(&[&["KV", "REPORT"], args].concat()).unwrap();
        Answer::read(text.as_bytes()).unwrap()
    };
    let whole = |answer: Answer| match answer {
        Answer::Report(report, digest) => (report, digest.unwrap()),
        Answer::Pulse(..) => panic!("{answer:?}"),
    };
    let (mut report, mut digest) = whole(query(&[]));
    // Client activity and replica acknowledgements change only counters.
    let () = master.run(&["SET", "a", "1"]).unwrap();
    until("a short answer tells of the write", || match query(&["SINCE", &digest]) {
        Answer::Pulse(since, pulse) => {
            assert_eq!(since, digest);
            pulse.put(&mut report);
            report.keys == 1 && report.replicas[0].offset == report.offset
        }
        other => {
            (report, digest) = whole(other);
            false
        }
    });
    let clock = report.clock_ms.to_string();
    let grant = [report.run_id.as_str(), "1", &clock, "since", &digest];
    assert!(matches!(query(&grant), Answer::Pulse(..)));
    assert_eq!(master.control(&["REPORT", &digest]).unwrap_err().code(), Some("ERR"));

    let _ = master.control(&["PREPARE", &report.uid.0, "0", "17", "ENDED"]).unwrap();
    let (fenced, _) = whole(query(&["SINCE", &digest]));
    assert_eq!((fenced.state, fenced.promised), (NodeState::Fenced, Epoch(17)));
    drop(replica);
}

#[test]
fn older_epochs_are_refused_with_the_newer_one_in_the_error() {
    let (a, b) = shard();
    a.control(&["PREPARE", "uid", "0", "5", "ENDED"]).unwrap();
    for args in [["PREPARE", "uid", "0", "4", "ENDED"], ["PREPARE", "uid", "0", "1", "ENDED"]] {
        let refused = a.control(&args).unwrap_err();
        assert_eq!(refused.code(), Some("STALEEPOCH"));
        assert!(refused.to_string().contains("epoch 5"), "{refused}");
    }
    assert_eq!(accept(&a, &config(4, &a, &[&b])).unwrap_err().code(), Some("STALEEPOCH"));
    assert_eq!(accept(&a, &config(5, &a, &[&b])).unwrap().promised, Epoch(5));
    assert_eq!(
        accept(&a, &config(5, &b, &[&a])).unwrap_err().code(),
        Some("STALEEPOCH"),
        "another one at epoch 5"
    );
    assert_eq!(a.control(&["PREPARE", "other", "0", "9", "ENDED"]).unwrap_err().code(), Some("WRONGCLUSTER"));
    assert_eq!(a.control(&["PREPARE", "uid", "1", "9", "ENDED"]).unwrap_err().code(), Some("WRONGCLUSTER"));
}

#[test]
fn a_promise_fences_the_old_master_and_its_stream() {
    let (a, b) = shard();
    let () = a.run(&["SET", "a", "1"]).unwrap();
    for node in [&a, &b] {
        assert_eq!(node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap().state, NodeState::Fenced);
    }
    assert_eq!(a.run::<String>(&["SET", "a", "2"]).unwrap_err().code(), Some("CLUSTERDOWN"));
    assert_eq!(a.run::<String>(&["FLUSHALL"]).unwrap_err().code(), Some("CLUSTERDOWN"));
    until("the stream is cut", || !streaming(&b));
    let second = config(2, &b, &[&a]);
    assert_eq!(accept(&b, &second).unwrap().state, NodeState::Master);
    assert_eq!(accept(&a, &second).unwrap().state, NodeState::Replica);
    until("the old master follows", || streaming(&a));
    assert_eq!(a.report().full_syncs, 0, "it had nothing that the new one lacks");
    let moved = a.run::<String>(&["SET", "a", "2"]).unwrap_err();
    assert_eq!(moved.kind(), redis::ErrorKind::Server(redis::ServerErrorKind::Moved), "{moved}");
    assert!(moved.to_string().contains(&b.port_text()), "{moved}");
}

#[test]
fn a_returning_master_tells_how_many_bytes_it_discarded() {
    let (a, b) = shard();
    let () = a.run(&["SET", "a", "1"]).unwrap();
    until("the write arrives", || b.report().offset == a.report().offset);
    let prepare = |node: &Process| node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    prepare(&b);
    let () = a.run(&["SET", "tail", "lost"]).unwrap();
    let (held, shared) = (prepare(&a).offset, b.report().offset);
    assert!(held > shared);
    let second = config(2, &b, &[&a]);
    assert_eq!(accept(&b, &second).unwrap().discarded, None, "a master follows nobody");
    accept(&a, &second).unwrap();
    until("the old master follows", || streaming(&a));
    let discarded = a.report().discarded.unwrap();
    assert_eq!((discarded.master, discarded.epoch), (b.report().id, Epoch(2)));
    assert_eq!(discarded.bytes, Some(held - shared));
    assert_eq!(a.info("kv_discarded_bytes"), (held - shared).to_string());
    // The discarded data is reported for as long as the master stays the same, even across a partial resync.
    let _: i64 = b.run(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
    until("it follows again", || a.report().partial_syncs == 1 && streaming(&a));
    assert_eq!(a.report().discarded, Some(discarded));
}

#[test]
fn a_master_that_lost_its_memory_does_not_say_that_it_discarded_nothing() {
    let (mut a, b) = shard();
    let () = a.run(&["SET", "a", "1"]).unwrap();
    a.kill();
    a.restart();
    b.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    let second = config(2, &b, &[&a]);
    [&b, &a].into_iter().for_each(|node| drop(accept(node, &second).unwrap()));
    send_map(&[&a, &b], &second);
    until("it follows", || streaming(&a));
    let discarded = a.report().discarded.unwrap();
    assert_eq!((discarded.epoch, discarded.bytes), (Epoch(2), None));
}

#[test]
fn a_promise_survives_a_kill() {
    let (mut a, _b) = shard();
    a.control(&["PREPARE", "uid", "0", "7", "ENDED"]).unwrap();
    let id = a.report().id;
    a.kill();
    a.restart();
    let report = a.report();
    assert_eq!((report.id, report.promised, report.state), (id, Epoch(7), NodeState::Fenced));
}

#[test]
fn a_restarted_master_serves_nothing_until_a_newer_config_says_so() {
    let (mut a, b) = shard();
    a.kill();
    a.restart();
    assert_eq!(a.report().state, NodeState::Joining);
    assert_eq!(a.run::<String>(&["GET", "a"]).unwrap_err().code(), Some("CLUSTERDOWN"));
    accept(&a, &config(1, &a, &[&b])).unwrap();
    assert_eq!(a.report().state, NodeState::Joining, "the config that it had is no news");
    let unasked = accept(&a, &config(2, &a, &[&b])).unwrap_err();
    assert!(unasked.to_string().contains("since it restarted"), "it may have been sent before: {unasked}");
    let promised = a.report().promised;
    assert!(promised > Epoch(2), "all see that it has to be asked: {promised}");
    a.control(&["PREPARE", "uid", "0", &promised.to_string(), "ENDED"]).unwrap();
    assert_eq!(accept(&a, &config(promised.0, &a, &[&b])).unwrap().state, NodeState::Master);
}

#[test]
fn a_pause_holds_writes_and_ends_in_a_redirect_or_by_itself() {
    let (a, b) = shard();
    let report = a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    assert!(report.paused);
    let mut connection = a.connect();
    assert_eq!(connection.run::<Option<String>>(&["GET", "held"]).unwrap(), None, "reads go on");
    let writer = std::thread::spawn(move || connection.run::<String>(&["SET", "held", "1"]));
    until("the write is held", || a.info("blocked_clients") == "1");
    assert_eq!(a.report().offset, report.offset, "nothing is added to the stream");
    until("the replica has it all", || b.report().offset == report.offset);
    switch_over(&a, &b);
    let moved = writer.join().unwrap().unwrap_err();
    assert_eq!(moved.kind(), redis::ErrorKind::Server(redis::ServerErrorKind::Moved), "{moved}");

    until("the old master follows", || streaming(&a));
    b.control(&["PAUSE", "uid", "0", "2", "100"]).unwrap();
    let () = b.run(&["SET", "held", "2"]).unwrap();
    assert!(!b.report().paused);
}

#[test]
fn a_master_that_has_stepped_down_holds_requests_after_its_pause_has_expired() {
    let (a, b) = shard();
    let [mut writer, mut reader, mut operator] = [(); 3].map(|()| Wire::connect(&a));
    assert_eq!(operator.run("AUTH kv-operator secret"), "+OK");
    // In one write, so that the pause cannot expire between the commands.
    operator.send_bytes(b"KV PAUSE uid 0 1 100\r\nKV PREPARE uid 0 2 ENDED\r\n");
    until("the master has stepped down", || a.report().state == NodeState::Fenced);
    writer.send(&["SET", "held", "1"]);
    reader.send(&["GET", "held"]);
    until("the pause has lasted five times as long as requested", || {
        assert!(writer.is_silent() && reader.is_silent(), "a request has failed");
        a.info("paused_switchover_milliseconds").parse::<u64>().unwrap() > 500
    });
    switch_over(&a, &b);
    for reply in [writer.read(), reader.read()] {
        assert!(reply.starts_with("-MOVED "), "{reply}");
    }
}

#[test]
fn a_long_pause_does_not_block_the_reads_behind_the_write_of_a_proxy() {
    let (a, _b) = shard();
    let [mut proxy, mut client] = [(); 2].map(|()| Wire::connect(&a));
    proxy.run("HELLO 2 PROXY");
    a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    client.send(&["SET", "held", "1"]);
    proxy.send_bytes(b"SET held 1\r\nEXISTS held\r\n");
    let reply = proxy.read();
    assert!(reply.starts_with("-CLUSTERDOWN The "), "{reply}");
    assert_eq!(proxy.read(), ":0");
    assert!(a.info("paused_switchover_milliseconds").parse::<u64>().unwrap() >= 1000);
    assert!(a.report().paused && client.is_silent());
}

#[test]
fn a_master_that_has_resumed_writes_steps_down_only_after_another_pause() {
    let (a, b) = shard();
    a.control(&["PAUSE", "uid", "0", "1", "100"]).unwrap();
    let () = a.run(&["SET", "resumed", "1"]).unwrap();
    let late = a.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap_err();
    assert_eq!(late.code(), Some("STICKY"), "{late}");
    let () = a.run(&["SET", "resumed", "2"]).unwrap();

    let report = a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    until("the replica has caught up", || b.report().offset == report.offset);
    switch_over(&a, &b);
    assert_eq!(b.run::<String>(&["GET", "resumed"]).unwrap(), "2");
}

#[test]
fn a_pause_waits_for_a_watched_transaction() {
    let (a, _b) = shard();
    let [mut client, mut late, mut operator] = [(); 3].map(|()| Wire::connect(&a));
    assert_eq!(operator.run("AUTH kv-operator secret"), "+OK");
    // On a slow host, the wait may time out before the transaction arrives.
    until("the transaction runs between the request and the pause", || {
        assert_eq!(client.run("WATCH job"), "+OK");
        operator.send(&["KV", "PAUSE", "uid", "0", "1", "100"]);
        until("the request has arrived", || a.info("blocked_clients") == "1" || !operator.is_silent());
        late.send(&["WATCH", "other"]);
        until("the new watch is held", || a.info("blocked_clients") == "2" || !operator.is_silent());
        let was_waiting = operator.is_silent();
        assert_eq!(["MULTI", "SET job 1", "EXEC"].map(|line| client.run(line))[2], "*[+OK]");
        let offset = a.report().offset;
        let report = operator.read().replace('\\', "");
        assert!(report.contains(r#""paused":true"#), "{report}");
        assert_eq!([late.read(), late.run("UNWATCH")], ["+OK"; 2]);
        was_waiting && report.contains(&format!(r#""offset":{offset},"#))
    });
}

#[test]
fn a_watch_that_never_ends_does_not_block_a_switchover_and_new_ones_begin_at_the_successor() {
    let (a, b) = shard();
    let (mut idle, mut late) = (Wire::connect(&a), Wire::connect(&a));
    assert_eq!(idle.run("WATCH job"), "+OK");
    let report = a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    assert!(report.paused);
    late.send(&["WATCH", "job"]);
    until("the watch is held", || a.info("blocked_clients") == "1");
    until("the replica has caught up", || b.report().offset == report.offset);
    switch_over(&a, &b);
    assert!(late.read().starts_with("-MOVED "));
}

#[test]
fn a_pause_holds_a_transaction_as_a_whole() {
    let (a, b) = shard();
    let (mut writer, mut reader) = (Wire::connect(&a), Wire::connect(&a));
    for line in ["READWRITE", "MULTI", "SET {k}a 1", "SET {k}b 1"] {
        assert!(writer.run(line).starts_with('+'));
    }
    assert_eq!((reader.run("MULTI"), reader.run("GET {k}a")), ("+OK".into(), "+QUEUED".into()));
    let report = a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    writer.send(&["EXEC"]);
    until("the transaction is held", || a.info("blocked_clients") == "1");
    assert_eq!(reader.run("EXEC"), "*[$-1]", "reads go on");
    assert_eq!(a.report().offset, report.offset, "nothing is added to the stream");
    switch_over(&a, &b);
    let moved = writer.read();
    assert!(moved.starts_with("-MOVED "), "{moved}");
    assert_eq!(writer.run("EXEC"), "-ERR EXEC without MULTI");
    assert_eq!(b.run::<Option<String>>(&["GET", "{k}a"]).unwrap(), None);

    // A transaction is limited to one slot, and a node that does not own the slot rejects commands as they
    // are queued.
    let mut writer = Wire::connect(&b);
    for line in ["READWRITE", "MULTI", "SET a 1", "SET b 1"] {
        assert!(writer.run(line).starts_with('+'));
    }
    assert_eq!(writer.run("EXEC"), "-CROSSSLOT Keys in request don't hash to the same slot");
    let mut writer = Wire::connect(&a);
    assert_eq!(writer.run("READWRITE"), "+OK", "who knows no cluster would be closed");
    assert_eq!(writer.run("MULTI"), "+OK");
    assert!(writer.run("SET a 1").starts_with("-MOVED "));
    assert_eq!(writer.run("EXEC"), "-EXECABORT Transaction discarded because of previous errors.");
}

#[test]
fn shard_channels_go_where_their_slots_are() {
    let (a, b) = shard();
    let (mut at_master, mut at_replica) = (Wire::connect(&a), Wire::connect(&b));
    for wire in [&mut at_master, &mut at_replica] {
        assert_eq!(wire.run("SSUBSCRIBE s"), "*[\"ssubscribe\" \"s\" :1]");
    }
    let (mut master, mut replica) = (Wire::connect(&a), Wire::connect(&b));
    assert!(replica.run("SPUBLISH s 1").starts_with("-MOVED "), "all of the shard's nodes are to get it");
    assert_eq!(master.run("SPUBLISH s 1"), ":1");
    for wire in [&mut at_master, &mut at_replica] {
        assert_eq!(wire.read(), "*[\"smessage\" \"s\" \"1\"]");
    }
    assert_eq!(master.run("READWRITE"), "+OK", "who knows no cluster may use channels of several slots");
    assert!(master.run("SSUBSCRIBE s t").starts_with("-CROSSSLOT "));

    // PUBLISH is paused while a switchover waits for the offsets to match.
    let report = a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    master.send(&["PUBLISH", "x", "1"]);
    until("the message is held", || {
        let now = a.report();
        assert!(now.paused && now.offset == report.offset, "PUBLISH was not held: {now:?}");
        a.info("blocked_clients") == "1"
    });

    let mut second = config(2, &a, &[&b]);
    second.slots = SlotSet::default();
    // Fence the master first, because a serving master does not give up slots that it has not migrated.
    a.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    accept(&a, &second).unwrap();
    assert_eq!(at_master.read(), "*[\"sunsubscribe\" \"s\" :0]");
    assert_eq!(a.info("pubsubshard_channels"), "0");
    assert_eq!(master.read(), ":0", "the held PUBLISH runs after the pause");
}

#[test]
fn messages_reach_the_subscribers_of_all_shards_once() {
    let (a, b) = shard();
    let c = Process::managed("s-1-0", &["--kv-shard", "1"]);
    let mut first = config(1, &a, &[&b]);
    first.slots = SlotSet::all();
    let mut second = config(1, &c, &[]);
    (second.shard, second.slots) = (1, SlotSet::default());
    accept(&c, &second).unwrap();
    let nodes = [&a, &b, &c];
    let addresses: BTreeMap<_, _> = nodes.iter().map(|node| (node.report().id, address(node))).collect();
    let map = ClusterMap { uid: first.uid.clone(), shards: vec![first, second], addresses, down: vec![] };
    let map = serde_json::to_string(&map).unwrap();
    nodes.iter().for_each(|node| drop(node.control(&["MAP", &map]).unwrap()));

    let mut listeners = nodes.map(Wire::connect);
    for listener in &mut listeners {
        listener.run("READONLY");
        assert_eq!(listener.run("SUBSCRIBE news"), "*[\"subscribe\" \"news\" :1]");
    }
    for (n, node) in nodes.iter().enumerate() {
        let mut publisher = Wire::connect(node);
        publisher.run("READONLY");
        assert_eq!(publisher.run(&format!("PUBLISH news {n}")), ":1", "as Redis counts, those of this node");
        for listener in &mut listeners {
            assert_eq!(listener.read(), format!("*[\"message\" \"news\" \"{n}\"]"));
        }
    }
}

#[test]
fn a_message_of_another_shard_waits_for_a_switchover_and_finds_the_new_master() {
    let (a, b) = shard();
    let mut listeners = [&a, &b].map(Wire::connect);
    for listener in &mut listeners {
        listener.run("READONLY");
        listener.run("SUBSCRIBE news");
    }
    a.control(&["PAUSE", "uid", "0", "1", "10000"]).unwrap();
    let mut other = Wire::connect(&a);
    assert_eq!(other.run("AUTH kv-operator secret"), "+OK");
    other.send(&["KV", "PUBLISH", "news", "1"]);
    until("it is held", || a.info("blocked_clients") == "1");
    switch_over(&a, &b);
    for listener in &mut listeners {
        assert_eq!(listener.read(), "*[\"message\" \"news\" \"1\"]");
    }
}

#[test]
fn a_node_whose_disk_is_full_says_so_and_can_still_switch_over() {
    let (a, b) = shard_of(&["--appendonly", "yes", "--appendfsync", "always"]);
    let () = a.run(&["SET", "kept", "1"]).unwrap();
    assert_eq!(a.report().disk_error, None);
    // Existing data can be overwritten on a full disk, which is how the promise file is updated.
    a.limit_files(Some(16 * 1024));
    until("the disk is full", || a.run::<String>(&["SET", "big", &"x".repeat(32 * 1024)]).is_err());
    until("it says so", || a.report().disk_error.is_some());
    let refused = a.run::<String>(&["SET", "a", "1"]).unwrap_err();
    assert_eq!(refused.code(), Some("MISCONF"), "{refused}");
    switch_over(&a, &b);
    assert_eq!(b.run::<String>(&["GET", "kept"]).unwrap(), "1");
    let () = b.run(&["SET", "a", "1"]).unwrap();
    a.limit_files(None);
    until("the disk takes writes again", || a.report().disk_error.is_none());
}

#[test]
fn a_node_of_another_cluster_is_not_fed() {
    let (a, _b) = shard();
    let mut connection = a.connect();
    let () = connection.run(&["AUTH", "kv-replica", "secret"]).unwrap();
    let id = "0".repeat(40);
    let refused = connection.run::<String>(&["REPLCONF", "kv-peer", "other", "0", &id, "1"]).unwrap_err();
    assert_eq!(refused.code(), Some("WRONGCLUSTER"));
    let newer = connection.run::<String>(&["REPLCONF", "kv-peer", "uid", "0", &id, "9"]).unwrap_err();
    assert_eq!(newer.code(), Some("STALEEPOCH"), "who knows a newer epoch must not be fed by an older one");
}

#[test]
fn a_replica_does_not_take_another_node_for_its_parent() {
    let (a, b) = (Process::managed("s-0-0", &[]), Process::managed("s-0-1", &[]));
    let first = config(1, &a, &[&b]);
    for node in [&a, &b] {
        accept(node, &first).unwrap();
    }
    // A stale map, in which the upstream's address now belongs to the replica itself.
    let mut map = ClusterMap {
        uid: first.uid.clone(),
        shards: vec![first.clone()],
        addresses: BTreeMap::from([(a.report().id, address(&b)), (b.report().id, address(&b))]),
        down: vec![],
    };
    b.control(&["MAP", &serde_json::to_string(&map).unwrap()]).unwrap();
    until("it has tried", || b.log().contains("Cannot sync with the upstream"));
    assert!(!streaming(&b));
    map.addresses.insert(a.report().id, address(&a));
    b.control(&["MAP", &serde_json::to_string(&map).unwrap()]).unwrap();
    until("it follows its parent", || streaming(&b));
}

#[test]
fn who_waits_for_replicas_is_told_when_the_master_is_none_any_more() {
    let (a, b) = shard();
    let mut connection = a.connect();
    let () = connection.run(&["SET", "a", "1"]).unwrap();
    let waiting = std::thread::spawn(move || connection.run::<i64>(&["WAIT", "2", "0"]));
    until("the client waits", || a.info("blocked_clients") == "1");
    for node in [&a, &b] {
        node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    }
    assert_eq!(waiting.join().unwrap().unwrap_err().code(), Some("UNBLOCKED"));
}

#[test]
fn clients_are_not_shown_what_a_node_logs_in_with() {
    let secrets = ["--masterauth", "hidden", "--kv-source-key", "hidden", "--kv-source-cert", "hidden"];
    let node = Process::managed("a", &secrets);
    for pattern in ["*", "masterauth", "kv-source-key"] {
        let shown: Vec<String> = node.run(&["CONFIG", "GET", pattern]).unwrap();
        assert!(!shown.is_empty() && shown.iter().all(|value| value != "hidden"), "{shown:?}");
    }
}

#[test]
fn the_nodes_of_other_shards_learn_of_a_new_master_without_an_operator() {
    let [a, b] = ["s-0-0", "s-0-1"].map(|name| Process::managed(name, &[]));
    let other = Process::managed("s-1-0", &["--kv-shard", "1"]);
    let (low, high): (SlotSet, SlotSet) = ((0..8192).collect(), (8192..SLOT_COUNT).collect());
    let first = ShardConfig { slots: low.clone(), ..config(1, &a, &[&b]) };
    let second = ShardConfig { shard: 1, slots: high, ..config(1, &other, &[]) };
    for (node, config) in [(&a, &first), (&b, &first), (&other, &second)] {
        accept(node, config).unwrap();
    }
    let nodes = [&a, &b, &other];
    let addresses = nodes.iter().map(|node| (node.report().id, address(node))).collect();
    let map = ClusterMap { uid: first.uid.clone(), shards: vec![first, second], addresses, down: vec![] };
    let map = serde_json::to_string(&map).unwrap();
    nodes.iter().for_each(|node| drop(node.control(&["MAP", &map]).unwrap()));
    until("the replica streams", || streaming(&b));
    let told = other.report().map_digest;
    let key = (0..).map(|n| format!("k{n}")).find(|key| low.contains(key_slot(key.as_bytes()))).unwrap();
    let sent_to = |port: u16| {
        let error = other.run::<()>(&["GET", &key]).unwrap_err();
        error.redirect_node().is_some_and(|(address, _)| address == format!("127.0.0.1:{port}"))
    };
    assert!(sent_to(a.port));
    let next = ShardConfig { slots: low.clone(), ..config(2, &b, &[&a]) };
    [&b, &a].iter().for_each(|node| drop(accept(node, &next).unwrap()));
    until("clients are sent to the new master", || sent_to(b.port));
    assert_ne!(other.report().map_digest, told, "an operator that is back tells it all");
}

#[test]
fn a_change_of_a_user_writes_only_that_user_and_is_there_after_a_kill() {
    const USERS: usize = 1000;
    let mut node = Process::managed("s-0-0", &[]);
    let written = |node: &Process| {
        let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
        io.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse::<usize>().unwrap()
    };
    let (mut connection, before) = (node.connect(), written(&node));
    for n in 0..USERS {
        connection.run::<()>(&["ACL", "SETUSER", &format!("u{n}"), "on", ">p", "+get"]).unwrap();
    }
    for n in 0..USERS / 2 {
        connection.run::<()>(&["ACL", "DELUSER", &format!("u{n}")]).unwrap();
    }
    // Writing the whole table on each change would total 100 MB. It is written once per second instead.
    assert!(written(&node) - before < 20_000_000);
    let (users, digest) = (node.run::<Vec<String>>(&["ACL", "LIST"]).unwrap(), node.report().users_digest);
    assert_eq!(users.len(), USERS / 2 + 1);
    node.kill();
    node.restart();
    assert_eq!(node.run::<Vec<String>>(&["ACL", "LIST"]).unwrap(), users);
    assert_eq!(node.report().users_digest, digest);
}

mod slow {
    use super::*;

    #[test]
    fn a_replica_that_has_nothing_yet_sends_readers_to_the_master() {
        let (a, b) = (Process::managed("s-0-0", &[]), Process::managed("s-0-1", &[]));
        let alone = config(1, &a, &[]);
        accept(&a, &alone).unwrap();
        let value = "x".repeat(1 << 20);
        (0..16).for_each(|n| a.run(&["SET", &format!("k:{n}"), &value]).unwrap());
        let both = config(2, &a, &[&b]);
        let slow = Proxy::slow(a.port, Duration::from_millis(20));
        a.control(&["PREPARE", "uid", "0", "2", "RENEWAL", "1"]).unwrap();
        accept(&a, &both).unwrap();
        send_map_at(&[&a, &b], &both, &[(a.report().id, slow.port)]);
        accept(&b, &both).unwrap();
        until("data come", || b.report().data == DataState::Syncing);
        let mut reader = Wire::connect(&b);
        assert_eq!(reader.run("READONLY"), "+OK");
        let reply = reader.run("STRLEN k:1");
        assert!(reply.starts_with("-MOVED ") || b.report().data == DataState::Live, "{reply}");
        until("all data are there", || b.report().data == DataState::Live);
        assert_eq!(reader.run("STRLEN k:1"), format!(":{}", value.len()));
    }
}
