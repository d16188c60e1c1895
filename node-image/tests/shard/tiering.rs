//! Tests that cold values reach replicas and other shards, and that each node stays within its own
//! `maxmemory`.

use kv_testkit::cgroup::Group;
use kv_testkit::content::fill;
use kv_testkit::pair::Pair;
use kv_testkit::shard::Shard;
use kv_testkit::tiering::{
    ALL_COLD, ELEMENTS, KEYS, LARGE, MAXMEMORY, TIERED, VALUE_LEN, check, configure, damage, digest, element,
    fill_large, key, number, until_all_cold, until_within_maxmemory, value, write,
};
use kv_testkit::{Process, Run, until};
use kv_types::slot::key_slot;

const AT_ONCE: [&str; 4] = ["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes"];

fn replica_of(master: &Process, args: &[&str]) -> Process {
    let replica = Process::node(&[args, &["--replicaof", "127.0.0.1", &master.port_text()]].concat());
    until_in_sync(&replica, master);
    replica
}

fn until_in_sync(replica: &Process, master: &Process) {
    let offset = number(master, "master_repl_offset");
    until("the replica has all", || {
        replica.info("master_link_status") == "up" && number(replica, "master_repl_offset") >= offset
    });
}

#[test]
fn a_full_synchronisation_warms_nothing_and_the_replica_spills_by_itself() {
    let master = Process::node(&[&TIERED[..], &AT_ONCE].concat());
    fill(&mut master.connect(), "all");
    write(&master, 0..KEYS, 0);
    until_within_maxmemory(&master);
    let (cold, reads) = (number(&master, "tiering_cold_keys"), number(&master, "tiering_reads"));
    let replica = replica_of(&master, &TIERED);
    assert_eq!(number(&master, "tiering_reads"), reads);
    assert!(number(&master, "tiering_cold_keys") >= cold);
    let peak = number(&replica, "used_memory_peak");
    assert!(peak <= MAXMEMORY * 3 / 2, "{peak} bytes were used to load it");

    let mut connection = master.connect();
    (0..50).for_each(|n| connection.run::<()>(&["APPEND", &key(n), "+"]).unwrap());
    let () = connection.run(&["SUNIONSTORE", "union", "all:set:many", "all:set:table"]).unwrap();
    write(&master, KEYS..KEYS + KEYS / 2, 0);
    until_in_sync(&replica, &master);
    until_within_maxmemory(&replica);
    assert_eq!(digest(&replica), digest(&master));
    assert_eq!(master.info("sync_full"), "1");
}

#[test]
fn a_replica_loads_what_its_master_reads() {
    let master = Process::node(&[&ALL_COLD[..], &AT_ONCE].concat());
    let replica = replica_of(&master, &ALL_COLD);
    write(&master, 0..100, 0);
    until_in_sync(&replica, &master);
    for node in [&master, &replica] {
        until_all_cold(node);
        configure(node, "kv-tiering-all-cold", "no");
    }
    until("the replica has them in memory", || {
        check(&master, 0..10, 0);
        number(&replica, "tiering_cold_keys") == 90
    });
    let reads = number(&replica, "tiering_reads");
    check(&replica, 0..10, 0);
    assert_eq!(number(&replica, "tiering_reads"), reads);
}

#[test]
fn slots_move_from_disk_to_disk() {
    let mut pair = Pair::with(&TIERED);
    write(&pair.nodes[0], 0..KEYS, 0);
    until_within_maxmemory(&pair.nodes[0]);
    let usage = pair.nodes[0].report().usage;
    assert!(usage.data_bytes >= (KEYS * VALUE_LEN) as u64 && usage.used_bytes < usage.max_bytes, "{usage:?}");
    let (moved, stay): (Vec<_>, Vec<_>) = (0..KEYS).partition(|n| key_slot(key(*n).as_bytes()) < 12_000);
    pair.move_slots(&(0..12_000).collect());
    let [source, target] = &pair.nodes;
    until("the source has deleted them", || source.report().keys == stay.len() as u64);
    assert_eq!(number(source, "tiering_reads"), 0);
    assert!(number(source, "tiering_cold_keys") <= stay.len() as u64);
    until_within_maxmemory(target);
    check(source, stay, 0);
    check(target, moved, 0);
}

#[test]
fn a_master_reports_a_value_that_it_cannot_read() {
    let shard = Shard::with(&ALL_COLD, 0, |_| {});
    let master = shard.master();
    write(master, 0..10, 0);
    until_all_cold(master);
    damage(master, 5, 0);
    assert_eq!(master.report().disk_error, None);
    master.run::<String>(&["GET", &key(5)]).unwrap_err();
    until("it reports the disk", || master.report().disk_error.is_some());
}

#[test]
fn a_replica_that_cannot_read_a_value_gets_the_data_anew() {
    let master = Process::node(&AT_ONCE);
    let replica = replica_of(&master, &[&ALL_COLD[..], &AT_ONCE].concat());
    write(&master, 0..10, 0);
    until_in_sync(&replica, &master);
    until_all_cold(&replica);
    damage(&replica, 5, 0);
    let () = master.run(&["APPEND", &key(5), "+"]).unwrap();
    until("it asks for all data", || master.info("sync_full") == "2");
    until_in_sync(&replica, &master);
    assert_eq!(digest(&replica), digest(&master));
}

/// Uses `fill` to write six times the memory limit of the master and the replica.
fn assert_containers_hold(megabytes: usize, maxmemory: &str, fill: impl FnOnce(&Process, usize)) {
    let count = 6 * (megabytes << 20) / VALUE_LEN;
    let [Some(first), Some(second)] = [(); 2].map(|()| Group::with_memory((megabytes as u64) << 20)) else {
        return;
    };
    let args =
        [&AT_ONCE[..], &["--kv-tiering", "yes", "--maxmemory", maxmemory, "--appendonly", "yes"]].concat();
    let master = Process::node(&args);
    let replica = replica_of(&master, &args);
    first.take(master.pid());
    second.take(replica.pid());
    fill(&master, count);
    until_in_sync(&replica, &master);
    assert!(number(&replica, "aof_rewrites") > 1);
    check(&replica, (0..count).step_by(97), 0);
    assert_eq!(master.info("sync_full"), "1");
}

mod long {
    use super::*;

    #[test]
    fn collections_larger_than_memory_reach_a_replica_while_they_change() {
        let master = Process::node(&[&TIERED[..], &AT_ONCE].concat());
        fill_large(&master, 0..ELEMENTS);
        let replica =
            Process::node(&[&TIERED[..], &["--replicaof", "127.0.0.1", &master.port_text()]].concat());
        fill_large(&master, ELEMENTS..ELEMENTS + 100);
        until_in_sync(&replica, &master);
        assert_eq!(digest(&replica), digest(&master));
        assert_eq!(number(&replica, "tiering_keys_in_parts"), LARGE.len() as u64);
        let peak = number(&replica, "used_memory_peak");
        assert!(peak <= MAXMEMORY * 3 / 2, "{peak} bytes were used to load it");
    }

    #[test]
    fn collections_larger_than_memory_move_with_their_slot() {
        let mut pair = Pair::with(&TIERED);
        fill_large(&pair.nodes[0], 0..ELEMENTS);
        let (usage, before) = (pair.nodes[0].report().usage, digest(&pair.nodes[0]));
        assert!(usage.data_bytes >= (LARGE.len() * ELEMENTS * element(0).len()) as u64, "{usage:?}");

        pair.move_slots(&std::iter::once(key_slot(LARGE[0].as_bytes())).collect());
        let [source, target] = &pair.nodes;
        assert_eq!(digest(target), before);
        assert_eq!(number(target, "tiering_keys_in_parts"), LARGE.len() as u64);
        until_within_maxmemory(target);
        until("the source has freed them", || number(source, "tiering_cold_bytes") == 0);
    }

    #[test]
    fn master_and_replica_stay_within_their_containers_while_they_are_filled() {
        assert_containers_hold(64, "48mb", |master, count| write(master, 0..count, 0));
    }

    #[test]
    fn master_and_replica_stay_within_their_containers_under_large_transactions() {
        const EACH: usize = (8 << 20) / VALUE_LEN;
        assert_containers_hold(128, "102mb", |master, count| {
            let mut connection = master.connect();
            for first in (0..count).step_by(EACH) {
                let mut pipe = redis::pipe();
                (first..first + EACH).for_each(|n| _ = pipe.set(key(n), value(n, 0)).ignore());
                // A transaction of this size needs almost all free memory, so it can be refused as a whole.
                until("the transaction is accepted", || {
                    let Err(error) = pipe.atomic().exec(&mut connection) else { return true };
                    assert!(error.to_string().contains("OOM"), "{error}");
                    assert!(
                        !master.run::<bool>(&["EXISTS", &key(first)]).unwrap(),
                        "partly applied: {error}"
                    );
                    false
                });
            }
        });
    }
}
