//! Values of the test-only type in kv-data's `types/example` survive every operation that copies data.

use kv_testkit::pair::Pair;
use kv_testkit::tiering::{ALL_COLD, digest, until_all_cold};
use kv_testkit::{Process, until};
use kv_types::slot::key_slot;

/// Keys in one slot, and their sizes. Snapshots write the large value incrementally.
const VALUES: [(&str, u32); 2] = [("{x}small", 5), ("{x}large", 2_000_000)];

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

/// The `DUMP` payload of a value of `len` bytes.
fn payload(len: u32) -> Vec<u8> {
    let mut bytes = b"\x07\x81\x92\xf7\xb1\x6a\x6a\x65\x78\x01\x05".to_vec();
    match len {
        ..64 => bytes.push(len as u8),
        _ => bytes.extend([0x80].into_iter().chain(len.to_be_bytes())),
    }
    bytes.extend((0..len).map(|index| (index % 251) as u8));
    bytes.extend(b"\x00\x09\x00");
    bytes.extend(crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(&bytes).to_le_bytes());
    bytes
}

fn fill(node: &Process) {
    for (key, len) in VALUES {
        redis::cmd("RESTORE").arg(key).arg(0).arg(payload(len)).exec(&mut node.connect()).unwrap();
    }
}

#[track_caller]
fn check(node: &Process) {
    let (_, keys): (u64, Vec<String>) = node.run(&["SCAN", "0", "TYPE", "kvexample"]).unwrap();
    assert_eq!(keys.len(), VALUES.len());
    for (key, len) in VALUES {
        assert_eq!(node.run::<String>(&["TYPE", key]).unwrap(), "kvexample");
        assert!(node.run::<Vec<u8>>(&["DUMP", key]).unwrap() == payload(len), "{key} has changed");
    }
}

#[test]
fn values_survive_a_restart_and_a_full_resync_in_memory_and_on_disk() {
    for tiering in [&[][..], &ALL_COLD] {
        let options = [tiering, &DEBUG, &["--appendonly", "yes", "--repl-diskless-sync-delay", "0"]].concat();
        let mut node = Process::node(&options);
        fill(&node);
        let before = digest(&node);
        if !tiering.is_empty() {
            until_all_cold(&node);
        }
        until("a rewrite starts", || node.run::<()>(&["BGREWRITEAOF"]).is_ok());
        until("the rewrite ends", || {
            node.info("aof_rewrite_scheduled") == "0" && node.info("aof_rewrite_in_progress") == "0"
        });
        assert_eq!(node.info("aof_last_bgrewrite_status"), "ok");
        node.stop();
        node.restart();
        let replica = node.start_replica(&DEBUG);
        for node in [&node, &replica] {
            check(node);
            assert_eq!(digest(node), before);
        }
    }
}

#[test]
fn values_survive_a_slot_migration_in_memory_and_on_disk() {
    for tiering in [&[][..], &ALL_COLD] {
        let mut pair = Pair::with(tiering);
        fill(&pair.nodes[0]);
        if !tiering.is_empty() {
            until_all_cold(&pair.nodes[0]);
        }
        pair.move_slots(&[key_slot(b"x")].into_iter().collect());
        check(&pair.nodes[1]);
    }
}
