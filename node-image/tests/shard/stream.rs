//! Tests what the backup reader receives, and that it does not count as a replica.

use kv_protocol::backup::stream::{Head, Mark, SnapshotStart};
use kv_testkit::shard::Shard;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, eventually, until};
use kv_types::policy::Acknowledge;
use redis::{Connection, FromRedisValue, RedisResult};
use rustix::process::Signal;

pub struct Reader(Connection);

impl Reader {
    pub fn of(node: &Process) -> Self {
        let client =
            redis::Client::open(format!("redis://kv-operator:secret@127.0.0.1:{}/", node.port_text()));
        Self(client.unwrap().get_connection().unwrap())
    }

    pub fn query<T: FromRedisValue>(&mut self, word: &str, args: impl redis::ToRedisArgs) -> RedisResult<T> {
        redis::cmd("KV").arg(&["STREAM", word, "uid", "0"]).arg(args).query(&mut self.0)
    }

    pub fn json<T: serde::de::DeserializeOwned>(&mut self, word: &str, args: &[u64]) -> T {
        let text: String = eventually(word, || self.query(word, args).ok());
        serde_json::from_str(&text).unwrap()
    }

    fn read(&mut self, replid: &str, offset: u64) -> (Head, String) {
        let (head, bytes): (String, String) =
            eventually("a read", || self.query("READ", (replid, offset, offset)).ok());
        (serde_json::from_str(&head).unwrap(), bytes)
    }
}

/// A shard that keeps its master while a replica is frozen.
fn shard(args: &[&str], replicas: usize) -> Shard {
    Shard::with(args, replicas, |config| {
        (config.failover.down_after_ms, config.failover.lease_ms) = (600_000, 300_000)
    })
}

#[test]
fn the_reader_gets_only_what_enough_nodes_have_and_is_none_of_them() {
    let mut shard = shard(&[], 1);
    shard.config.epoch.0 += 1;
    shard.config.acknowledge = Acknowledge::Quorum { copies: 2, timeout_ms: 600_000 };
    shard.accept();
    let (mut reader, mut client) = (Reader::of(shard.master()), Wire::connect(shard.master()));
    let Head { replid, end, .. } = reader.read("?", 0).0;
    assert_eq!(client.run("SET first 1"), "+OK");
    assert!(reader.read(&replid, end).1.contains("first"));
    assert_eq!(client.run("WAIT 2 1"), ":1");
    assert_eq!(shard.master().info("connected_slaves"), "1");

    shard.signal(&[1], Signal::STOP);
    client.send(&["SET", "second", "2"]);
    until("the write waits", || shard.master().info("kv_held_clients") == "1");
    assert!(!reader.read(&replid, end).1.contains("second"));
    shard.signal(&[1], Signal::CONT);
    until("it is confirmed", || reader.read(&replid, end).1.contains("second"));
    assert_eq!(reader.read("another history", end).1, "");
    assert!(Reader::of(&shard.nodes[1]).query::<()>("READ", (&replid, end, end)).is_err());
}

#[test]
fn the_master_keeps_more_than_its_backlog_for_the_reader() {
    let shard = shard(&["--repl-backlog-size", "16kb"], 0);
    let (mut reader, mut client) = (Reader::of(shard.master()), Wire::connect(shard.master()));
    let Head { replid, end, .. } = reader.read("?", 0).0;
    for _ in 0..20 {
        assert_eq!(client.run(&format!("SET key {}", "v".repeat(50_000))), "+OK");
    }
    assert!(reader.read(&replid, end).0.continues(&replid, end));
}

#[test]
fn a_mark_says_whether_the_data_has_changed_and_holds_no_write_for_long() {
    let shard = shard(&[], 0);
    let (mut reader, mut client) = (Reader::of(shard.master()), Wire::connect(shard.master()));
    assert_eq!(client.run("SET a 1"), "+OK");
    assert_eq!(reader.json::<Mark>("MARK", &[7, 50]).keys, 1);
    assert_eq!([8, 7, 7].map(|id| reader.query::<u8>("RELEASE", id).unwrap()), [0, 1, 0]);

    reader.json::<Mark>("MARK", &[9, 3_600_000]);
    assert_eq!(client.run("SET a 2"), "+OK", "nobody has released the mark");
    assert_ne!(shard.master().info("paused_backup_mark_milliseconds"), "0");
    assert_eq!(reader.query::<u8>("RELEASE", 9).unwrap(), 0);
}

#[test]
fn a_snapshot_of_a_replica_has_the_data_of_its_beginning() {
    let shard = shard(&[], 1);
    let (mut reader, mut client) = (Reader::of(&shard.nodes[1]), Wire::connect(shard.master()));
    assert_eq!([client.run("SET before 1"), client.run("WAIT 1 0")], ["+OK", ":1"]);
    let cancelled: SnapshotStart = reader.json("SNAPSHOT", &[]);
    reader.query::<()>("CANCEL", &cancelled.id).unwrap();
    assert!(reader.query::<()>("NEXT", &cancelled.id).is_err());

    let start: SnapshotStart = reader.json("SNAPSHOT", &[]);
    assert_eq!([client.run("SET after 1"), client.run("WAIT 1 0")], ["+OK", ":1"]);
    let (mut file, mut keys) = (Vec::new(), Vec::new());
    until("the last bytes", || {
        let (is_last, bytes): (bool, Vec<u8>) = reader.query("NEXT", &start.id).unwrap();
        file.extend(bytes);
        is_last
    });
    let read = kv_data::rdb::read_keys(file.as_slice(), |item| {
        keys.push(item.key.to_vec());
        Ok(())
    });
    assert_eq!(read.unwrap().repl_offset, Some(start.offset));
    assert_eq!(keys, [b"before"]);
}
