//! Tests for disk usage and for a full volume.

use kv_testkit::tiering::{
    KEYS, TIERED, VALUE_LEN, bytes_of_segments, check, configure, delete, key, number, try_write, write,
};
use kv_testkit::volume::Volume;
use kv_testkit::{Process, eventually, until};

/// `kv-tiering-volume-size`, in bytes.
const VOLUME: u64 = 16 << 20;

fn start() -> Process {
    Process::node(&[&TIERED[..], &["--kv-tiering-volume-size", &VOLUME.to_string()]].concat())
}

#[test]
fn space_comes_back_after_overwrites_and_deletions() {
    let node = start();
    write(&node, 0..KEYS, 0);
    // Each segment keeps some live values, so none can be deleted without compaction.
    let stays = |n: &usize| n.is_multiple_of(10);
    let mut connection = node.connect();
    for version in 1..=3 {
        for from in (0..KEYS).step_by(10) {
            try_write(&mut connection, from + 1..from + 10, version).unwrap();
        }
        until("the files fit the volume", || bytes_of_segments(&node) <= VOLUME);
    }
    let data = (KEYS * VALUE_LEN) as u64;
    until("the old versions are gone", || bytes_of_segments(&node) <= data * 3 / 2);
    until("a compaction has ended", || number(&node, "tiering_compacted_bytes") > 0);
    check(&node, (1..KEYS).step_by(10), 3);

    delete(&node, (0..KEYS).filter(|n| !stays(n)));
    until("the deleted values are gone", || bytes_of_segments(&node) <= data / 2);
    check(&node, (0..KEYS).filter(stays), 0);
    let () = node.run(&["FLUSHALL"]).unwrap();
    until("no value counts any more", || number(&node, "tiering_cold_bytes") == 0);
}

#[test]
fn when_the_disk_is_full_the_policy_applies() {
    let node = start();
    let mut connection = node.connect();
    let beyond = 2 * VOLUME as usize / VALUE_LEN;
    let mut batches = (0..beyond).step_by(20);
    let refusal = batches.find_map(|n| Some((n, try_write(&mut connection, n..n + 20, 0).err()?)));
    let (taken, refusal) = refusal.expect("a write that is refused");
    assert!(refusal.to_string().contains("maxmemory"), "{refusal}");
    assert!(taken >= KEYS, "only {taken} values were taken");
    until("the files fit the volume", || bytes_of_segments(&node) <= VOLUME);
    check(&node, (0..taken).step_by(3), 0);

    delete(&node, 0..taken / 2);
    eventually("writes are taken again", || try_write(&mut connection, 0..20, 1).ok());

    configure(&node, "maxmemory-policy", "allkeys-lru");
    write(&node, beyond..beyond + 2 * KEYS, 0);
    assert!(number(&node, "evicted_keys") > 0);
    until("the files fit the volume", || bytes_of_segments(&node) <= VOLUME);
    let kept: usize = node.run(&["DBSIZE"]).unwrap();
    assert!(kept >= taken * 3 / 4, "{kept} keys are left of the {taken} that fit");
    assert!(node.run::<bool>(&["EXISTS", &key(beyond + 2 * KEYS - 1)]).unwrap());
}

#[test]
fn a_slow_snapshot_gives_way_when_overwrites_fill_the_volume() {
    let node = start();
    write(&node, 0..KEYS, 0);
    configure(&node, "rdb-key-save-delay", "1000000");
    let _: String = node.run(&["BGSAVE", "SCHEDULE"]).unwrap();
    until("the snapshot has begun", || number(&node, "rdb_bgsave_in_progress") == 1);
    for version in 1..=3 {
        write(&node, 0..KEYS, version);
        assert!(bytes_of_segments(&node) <= VOLUME);
    }
    check(&node, 0..KEYS, 3);
}

mod long {
    use super::*;

    #[test]
    fn a_full_cache_leaves_room_for_its_rewrites() {
        let Some(volume) = Volume::tmpfs("20m") else { return };
        let own = ["--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru", "--appendonly", "yes"];
        let node = Process::node(&[&TIERED[..], &own, &["--dir", volume.name()]].concat());
        let (mut connection, mut random) = (node.connect(), fastrand::Rng::with_seed(1));
        for version in 0..1000 {
            let from = random.usize(..10 * KEYS);
            try_write(&mut connection, from..from + 10, version).unwrap();
        }
        assert!(number(&node, "evicted_keys") > 0 && number(&node, "aof_rewrites") > 1);
        assert_eq!(node.info("aof_last_bgrewrite_status"), "ok");
    }
}
