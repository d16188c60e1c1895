//! Shard members that start with damaged or missing files.

use std::path::{Path, PathBuf};

use kv_protocol::control::NodeState;
use kv_testkit::shard::{Shard, streaming};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, tiering, until};

fn shard() -> Shard {
    shard_with(&[])
}

fn shard_with(args: &[&str]) -> Shard {
    let shard = Shard::with(&[&["--appendonly", "yes"], args].concat(), 1, |config| {
        (config.failover.down_after_ms, config.failover.lease_ms) = (600_000, 500_000);
    });
    for key in 0..20 {
        shard.master().run::<()>(&["SET", &format!("key:{key}"), "a value of some length"]).unwrap();
    }
    until("the replicas have the keys", || shard.nodes.iter().all(|node| node.report().keys == 20));
    shard
}

/// The newest AOF file with this suffix.
fn part(node: &Process, end: &str) -> PathBuf {
    let is_part = |path: &Path| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.starts_with("appendonly") && name.ends_with(end)
    };
    let files = std::fs::read_dir(node.dir.path().join("appendonlydir")).unwrap();
    files.map(|file| file.unwrap().path()).filter(|path| is_part(path)).max().unwrap()
}

fn overwrite(path: &Path, at: usize, with: &[u8]) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at..at + with.len()].copy_from_slice(with);
    std::fs::write(path, bytes).unwrap();
}

/// Waits until the replica has a complete AOF, replicates one more write to it, and stops it.
fn stop_with_files(shard: &mut Shard) {
    until("the replica has written its copy", || {
        let manifest = std::fs::read_to_string(part(&shard.nodes[1], "aof.manifest")).unwrap();
        streaming(&shard.nodes[1]) && !manifest.contains(".1.base.rdb")
    });
    shard.master().run::<()>(&["SET", "key:0", &"x".repeat(600)]).unwrap();
    until("the replica has the write", || shard.nodes[1].report().offset == shard.master().report().offset);
    shard.nodes[1].stop();
}

#[test]
fn a_replica_sets_damaged_files_aside_and_copies_its_master() {
    let harms: [fn(&Process); 5] = [
        |node| overwrite(&part(node, "incr.aof"), 300, &[0; 200]),
        |node| {
            let path = part(node, "incr.aof");
            let at = std::fs::read(&path).unwrap().windows(5).position(|word| word == b"\nSET\r").unwrap();
            overwrite(&path, at, b"\nSEX");
        },
        |node| overwrite(&part(node, "base.rdb"), 20, &[0xee; 40]),
        |node| overwrite(&part(node, "manifest"), 25, b"??"),
        |node| std::fs::remove_file(part(node, "base.rdb")).unwrap(),
    ];
    let mut shard = shard();
    let id = shard.nodes[1].report().id;
    for harm in harms {
        stop_with_files(&mut shard);
        harm(&shard.nodes[1]);
        let replica = &mut shard.nodes[1];
        replica.restart();
        until("it follows again", || streaming(replica));
        let report = replica.report();
        assert_eq!((report.id, report.keys, report.full_syncs), (id, 20, 1), "{}", replica.log());
        assert!(replica.dir.path().join("damaged/appendonlydir").exists());
    }
}

#[test]
fn damaged_files_stay_while_they_may_be_the_only_copy() {
    let mut shard = shard();
    stop_with_files(&mut shard);
    shard.nodes[0].kill();
    let path = part(&shard.nodes[1], "incr.aof");
    overwrite(&path, 300, &[0; 200]);
    let log = shard.nodes[1].restart_in_vain();
    assert!(log.contains("is damaged, and no reachable master has the shard's data"), "{log}");
    assert!(path.exists());

    // The restarted master waits for the replica before resuming its role.
    shard.nodes[0].restart();
    shard.nodes[1].restart();
    assert!(shard.nodes[1].dir.path().join("damaged").exists());
    assert_eq!(shard.nodes[1].report().keys, 0);
}

#[test]
fn nodes_that_have_lost_their_files_elect_no_empty_master() {
    let mut shard = Shard::with(&["--appendonly", "yes"], 1, |config| {
        (config.failover.down_after_ms, config.failover.lease_ms) = (500, 300);
    });
    for node in &mut shard.nodes {
        node.kill();
        std::fs::remove_dir_all(node.dir.path().join("appendonlydir")).unwrap();
    }
    shard.nodes.iter_mut().for_each(Process::restart);
    until("an election is given up", || {
        shard.nodes.iter().any(|node| node.log().contains("manual confirmation"))
    });
    assert!(shard.nodes.iter().all(|node| node.report().state != NodeState::Master));
}

#[test]
fn a_node_without_the_data_of_its_shard_tells_no_proxy_that_there_are_no_keys() {
    let node = Process::managed("a-0-0", &[]);
    let mut proxy = Wire::connect(&node);
    proxy.run("HELLO 2 PROXY");
    for command in ["DBSIZE", "KEYS *", "SCAN 0", "RANDOMKEY"] {
        assert!(proxy.run(command).contains("CLUSTERDOWN The cluster is down"), "{command}");
    }
    assert_eq!(node.run::<u32>(&["DBSIZE"]).unwrap_err().code(), Some("LOADING"));
}

#[test]
fn a_tiered_replica_without_its_aof_sets_its_values_aside_and_resyncs() {
    let mut shard = shard_with(&tiering::TIERED);
    tiering::write(shard.master(), 0..tiering::KEYS, 0);
    until("the replica has values on disk", || !tiering::segments(&shard.nodes[1]).is_empty());
    stop_with_files(&mut shard);
    let replica = &mut shard.nodes[1];
    let (segments, damaged) = (tiering::segments(replica), replica.dir.path().join("damaged"));
    std::fs::remove_dir_all(replica.dir.path().join("appendonlydir")).unwrap();
    replica.restart();
    until("it follows again", || streaming(replica));
    assert!(segments.iter().all(|segment| damaged.join(segment.file_name().unwrap()).exists()));
    assert_eq!(tiering::digest(&shard.nodes[1]), tiering::digest(shard.master()));
}
