//! `WAITOFFSET`: read-your-writes consistency on replicas.

use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::{Process, Run, until};
use redis::{Connection, RedisResult, Value};
use rustix::process::Signal;

/// The master's replication ID and offset, read as a client would.
fn mark(master: &Process) -> [String; 2] {
    ["master_replid", "master_repl_offset"].map(|field| master.info(field))
}

fn wait(connection: &mut Connection, [replid, offset]: &[String; 2], timeout_ms: &str) -> RedisResult<bool> {
    connection.run(&["WAITOFFSET", replid, offset, timeout_ms])
}

#[test]
fn a_client_reads_its_own_writes_at_a_replica_that_is_behind() {
    let master = Process::node(&[]);
    let replica = master.start_replica(&[]);
    let mut reader = replica.connect();
    for n in 0..200 {
        let () = master.run(&["SET", "a", &n.to_string()]).unwrap();
        let [replid, offset] = mark(&master);
        // In a pipeline, the read waits for the preceding WAITOFFSET.
        let mut pipe = redis::pipe();
        pipe.cmd("WAITOFFSET").arg(&replid).arg(&offset).arg(3_600_000).cmd("GET").arg("a");
        assert_eq!(pipe.query::<(bool, u64)>(&mut reader).unwrap(), (true, n));
    }
    // For a future offset, the command blocks until the offset is reached or the timeout expires.
    let [replid, offset] = mark(&master);
    let next = [replid, (offset.parse::<u64>().unwrap() + 1).to_string()];
    assert!(!wait(&mut reader, &next, "50").unwrap());
    let waiting = std::thread::spawn(move || wait(&mut reader, &next, "0"));
    until("it waits", || replica.info("blocked_clients") == "1");
    let () = master.run(&["SET", "a", "new"]).unwrap();
    assert!(waiting.join().unwrap().unwrap());
}

#[test]
fn it_waits_across_a_change_of_master_and_is_told_what_was_lost() {
    let shard = Shard::new(3, |_| {});
    let [old, new, replica, other] = [0, 1, 2, 3].map(|node| &shard.nodes[node]);
    let () = old.run(&["SET", "a", "1"]).unwrap();
    let kept = mark(old);
    until("all have it", || [new, replica, other].iter().all(|node| mark(node) == kept));
    // Simulate writes on the old master that no replica received.
    let lost = [kept[0].clone(), (kept[1].parse::<u64>().unwrap() + 1_000_000).to_string()];
    let next = config(18, new, &[replica, other]);
    send_map(&[new, replica, other], &next);
    let mut reader = replica.connect();
    shard.signal(&[0, 2], Signal::STOP);
    [new, other].iter().for_each(|node| drop(accept(node, &next).unwrap()));
    let () = new.run(&["SET", "a", "2"]).unwrap();
    let written = mark(new);
    assert_ne!(written[0], kept[0], "the history has another name");

    // Ask the replica while it knows only the old replication ID.
    let waiting = std::thread::spawn(move || (wait(&mut reader, &written, "3600000"), reader));
    shard.signal(&[2], Signal::CONT);
    accept(replica, &next).unwrap();
    let (reached, mut reader) = waiting.join().unwrap();
    assert!(reached.unwrap(), "{}", replica.log());
    assert!(wait(&mut reader, &kept, "0").unwrap(), "what is older than the change is here, too");
    assert!(!wait(&mut reader, &lost, "50").unwrap());
    assert!(!wait(&mut new.connect(), &lost, "0").unwrap(), "nothing more comes to a master");
    shard.signal(&[0], Signal::CONT);
}

#[test]
fn it_refuses_what_makes_no_sense() {
    let node = Process::node(&[]);
    let id = "a".repeat(40);
    for (args, text) in [
        (["WAITOFFSET", "?", "1", "0"], "replid must be the 40-character"),
        (["WAITOFFSET", &id, "-1", "0"], "must be positive"),
        (["WAITOFFSET", &id, "1", "-1"], "timeout is negative"),
        (["WAITOFFSET", &id, "1", "x"], "timeout is not an integer"),
    ] {
        let error = node.run::<Value>(&args).unwrap_err().to_string();
        assert!(error.contains(text), "{args:?}: {error}");
    }
}
