//! Memory that grows although `maxmemory` is enforced: writes that Redis allows above it, and the buffer of a failing AOF.

use kv_testkit::cgroup::Group;
use kv_testkit::volume::Volume;
use kv_testkit::{Process, until};

use super::client::Client;
use super::shard::{FULL, LIMIT, MB, Shard, number};

/// Each case has a request that prepares the data, and one that grows it. `#` is a counter, `@` is a long string, and
/// `%` stands for a hundred fields.
const CASES: [(&str, &str); 5] = [
    ("SET k# v", "RENAME k# k#@"),
    ("SADD s #", "SMOVE s s#@ #"),
    ("XGROUP CREATE s# g 0 MKSTREAM", "XAUTOCLAIM s0 g c#@ 0 0"),
    ("SET k# v", "EVAL redis.call('DEL','none')return(redis.call('SET',KEYS[1],ARGV[1])) 1 k# @"),
    ("HSET h# %%", "HEXPIRE h# 9999 FIELDS 100 %"),
];
const KEYS: usize = 4000;

fn grow_until_refused((prepare, grow): (&str, &str)) {
    let Some(mut shard) = Shard::start("") else { return };
    let fields = |format: fn(usize) -> String| (0..100).map(format).collect::<String>();
    let (pairs, names) = (fields(|n| format!("{n} v ")), fields(|n| format!("{n} ")));
    let padding = "x".repeat(LIMIT / KEYS);
    let expand = |template: &str, n: usize| {
        template
            .replace('#', &n.to_string())
            .replace("%%", &pairs)
            .replace('%', &names)
            .replace('@', &padding)
    };
    let mut client = shard.client().unwrap();
    (0..KEYS).for_each(|n| _ = client.require(&expand(prepare, n)).unwrap());
    shard.fill_to(FULL + 4 * MB).unwrap();

    let is_refused = (0..KEYS).any(|n| client.run(&expand(grow, n)).expect(grow).starts_with("-OOM"));
    // Compact field TTLs might all fit.
    assert!(is_refused || !grow.contains('@'), "{grow} was never refused");
    shard.sync().expect(grow);
    assert_eq!(client.run("STRLEN filler:0").unwrap(), ":61440", "{grow}");
    assert_eq!(client.run("DEL filler:0").unwrap(), ":1", "{grow}");
    shard.restart_replica().expect(grow);
}

#[test]
fn a_full_node_refuses_longer_key_names_before_it_is_killed() {
    grow_until_refused(CASES[0]);
}

#[test]
fn a_script_that_moves_jobs_on_a_full_node_loses_none() {
    let Some(shard) = Shard::start("") else { return };
    let mut client = shard.client().unwrap();
    client.require(&format!("RPUSH jobs {}", "job ".repeat(KEYS))).unwrap();
    shard.fill_to(FULL + 4 * MB).unwrap();
    let script = "redis.call('LPOP',KEYS[1])return(redis.call('RPUSH',KEYS[2],ARGV[1]))";
    let request = format!("EVAL {script} 2 jobs done {}", "x".repeat(LIMIT / KEYS));
    let refused = (0..KEYS).filter(|_| client.run(&request).unwrap().starts_with("-OOM")).take(5).count();
    assert_eq!(refused, 5);
    let length = |key: &str| shard.master.run::<usize>(&["LLEN", key]).unwrap();
    assert_eq!(length("jobs") + length("done"), KEYS);
    assert_eq!(shard.master.run::<String>(&["LPOP", "jobs"]).unwrap(), "job");
}

#[test]
fn a_replica_with_a_full_volume_keeps_replicating() {
    const SMALL_LIMIT: usize = 48 * MB;
    let Some(group) = Group::with_memory(SMALL_LIMIT as u64) else { return };
    let Some(volume) = Volume::tmpfs("4m") else { return };
    let master = Process::node(&["--repl-diskless-sync-delay", "0"]);
    let replica = Process::node(&["--dir", volume.name(), "--appendonly", "yes"]);
    group.take(replica.pid());
    until("the replica knows its limit", || number(&replica, "kv_budget_limit").unwrap() == SMALL_LIMIT);
    let () = replica.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
    until("the replica is connected", || replica.info("master_link_status") == "up");
    until("the AOF is rewritten", || replica.info("aof_rewrite_in_progress") == "0");
    volume.fill();

    let (mut client, request) =
        (Client::connect(master.port).unwrap(), format!("SET k {}", "x".repeat(MB / 32)));
    for _ in 0..2 * SMALL_LIMIT / MB {
        (0..32).for_each(|_| _ = client.require(&request).unwrap());
        let offset = number(&master, "master_repl_offset").unwrap();
        until("the replica has caught up", || number(&replica, "master_repl_offset").unwrap() >= offset);
    }
    assert_eq!(replica.info("aof_last_write_status"), "err");
}

mod long {
    use super::*;

    #[test]
    fn a_full_node_refuses_every_growing_write_before_it_is_killed() {
        CASES.into_iter().for_each(grow_until_refused);
    }
}
