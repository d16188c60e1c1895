//! Tests for key groups: set at creation, and added to or removed from a cluster with data and clients.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use kv_testkit::Process;
use kv_types::slot::key_slot;
use redis::{Connection, RedisResult, cmd, pipe};

use crate::harness::{Cluster, connect, eventually, master, node_program, signal};

const GROUPS: &str = "keyGroups: [{prefix: 'rq:'}, {prefix: unacked, hashTag: 'rq:'}]";

/// Writes keys from both groups in one transaction.
fn enqueue(client: &mut Connection, job: u32) -> RedisResult<()> {
    pipe()
        .atomic()
        .set(format!("rq:job:{{{job}}}"), job)
        .rpush("rq:queue", job)
        .incr("unacked", 1)
        .exec(client)
}

fn in_slot(cluster: &Cluster, node: &str) -> u32 {
    cmd("CLUSTER").arg("COUNTKEYSINSLOT").arg(key_slot(b"rq:")).query(&mut cluster.connect(node)).unwrap()
}

#[test]
fn groups_hold_from_the_creation_on_and_through_a_restart() {
    let mut cluster = Cluster::ready(&format!(
        "{{shards: 2, replicasPerShard: 0, storage: {{volume: {{size: 1Gi}}}}, config: {{appendfsync: always}}, {GROUPS}}}"
    ));
    let mut client = cluster.proxy();
    (0..20).for_each(|job| enqueue(&mut client, job).unwrap());
    let slot: u16 =
        cmd("CLUSTER").arg(&["KEYSLOT", "unacked_index"]).query(&mut cluster.connect("shop-0-0")).unwrap();
    assert_eq!(slot, key_slot(b"{rq:}"));
    let script = "return redis.call('GET', 'rq:job:{' .. redis.call('LINDEX', KEYS[1], 7) .. '}')";
    assert_eq!(cmd("EVAL").arg(script).arg(1).arg("rq:queue").query(&mut client), Ok(7));
    let sort = ["rq:queue", "BY", "rq:job:{*}", "DESC", "LIMIT", "0", "1"];
    assert_eq!(cmd("SORT").arg(&sort).query(&mut client), Ok(vec![19]));
    assert_eq!(
        cmd("RENAME").arg(&["rq:queue", "other"]).exec(&mut client).unwrap_err().code(),
        Some("CROSSSLOT")
    );

    let owner = if slot < 8192 { "shop-0-0" } else { "shop-1-0" };
    let pid = cluster.pid(owner);
    cluster.kill_up();
    signal(pid, "KILL");
    cluster.up();
    cluster.wait_restarted(owner, pid);
    assert_eq!(in_slot(&cluster, owner), 22);
    assert_eq!(cluster.said().matches("KeyGroupsInForce").count(), 0, "nothing has changed");
}

/// Starts a standalone server to adopt.
fn start_source() -> Process {
    Process::other(
        node_program().to_str().unwrap(),
        &["--bind", "127.0.0.1", "--repl-diskless-sync-delay", "0"],
    )
}

#[test]
fn the_shards_of_a_cluster_with_groups_are_restored() {
    let mut cluster = Cluster::new();
    let sources = [start_source(), start_source()];
    let owner = &mut sources[usize::from(key_slot(b"rq:") >= 8192)].connect();
    (0..40).for_each(|job| enqueue(owner, job).unwrap());

    let spec = |source: &str| format!("{{shards: 2, replicasPerShard: 0, {GROUPS}, {source}}}");
    let [low, high] = sources.each_ref().map(|source| format!("host: 127.0.0.1, port: {}", source.port));
    cluster.write(&spec(&format!(
        "source: {{masters: [{{{low}, slots: [0-8191]}}, {{{high}, slots: [8192-16383]}}]}}"
    )));
    cluster.up();
    eventually("the groups", || cluster.said().contains("KeyGroupsInForce").then_some(()));
    assert!(cluster.apply(&spec("")).status.success());
    let mut client = cluster.proxy();
    eventually("the cut-over", || enqueue(&mut client, 40).ok());
    let jobs: Vec<_> = (0..=40).map(|job| format!("rq:job:{{{job}}}")).collect();
    assert_eq!(cmd("EXISTS").arg(&jobs).query(&mut client), Ok(41));
}

#[test]
fn groups_apply_to_adopted_data() {
    let mut cluster = Cluster::new();
    let source = start_source();
    let (port, mut old) = (source.port, source.connect());
    enqueue(&mut old, 0).unwrap();

    cluster.write(&format!(
        "{{shards: 1, replicasPerShard: 1, source: {{host: 127.0.0.1, port: {port}}}, {GROUPS}}}"
    ));
    cluster.up();
    let await_keys = |keys: u32| {
        for node in [cluster.base_port, cluster.base_port + 1] {
            let client = redis::Client::open(("127.0.0.1", node)).unwrap();
            let count = || {
                cmd("CLUSTER")
                    .arg("COUNTKEYSINSLOT")
                    .arg(key_slot(b"rq:"))
                    .query(&mut client.get_connection()?)
            };
            eventually("all in one slot", || (count() == Ok(keys)).then_some(()));
        }
    };
    await_keys(3);
    (1..20).for_each(|job| enqueue(&mut old, job).unwrap());
    await_keys(22);
}

mod slow {
    use super::*;

    #[test]
    fn one_shard_with_data_and_clients_gets_groups_and_a_second_shard_in_one_edit() {
        let cluster = Cluster::ready(
            "{shards: 1, replicasPerShard: 1, rebalance: {batchSlots: 8192}, failover: {downAfter: 30s}}",
        );
        let mut client = cluster.proxy();
        (0..500).for_each(|job| enqueue(&mut client, job).unwrap());
        (0..100).for_each(|n| cmd("SET").arg(format!("other:{n}")).arg(n).exec(&mut client).unwrap());
        let is_done = AtomicBool::new(false);
        let jobs = std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let jobs = (500..50_000).take_while(|_| !is_done.load(Relaxed));
                jobs.inspect(|job| enqueue(&mut client, *job).unwrap()).last().map_or(500, |job| job + 1)
            });
            let spec = format!(
                "{{shards: 2, replicasPerShard: 1, rebalance: {{batchSlots: 8192}}, failover: {{downAfter: 30s}}, {GROUPS}}}"
            );
            assert!(cluster.apply(&spec).status.success());
            cluster.wait_for("two shards", |status| status["cluster"]["status"]["masters"] == "2/2");
            is_done.store(true, Relaxed);
            writer.join().unwrap()
        });
        assert!(cluster.said().contains("KeyGroupsInForce"));
        assert_eq!(cmd("LLEN").arg("rq:queue").query(&mut client), Ok(jobs));
        eventually("each key once", || (cmd("DBSIZE").query(&mut client) == Ok(jobs + 102)).then_some(()));
        let shard = usize::from(key_slot(b"rq:") >= 8192);
        for ordinal in 0..2 {
            eventually("all in one slot", || {
                (in_slot(&cluster, &format!("shop-{shard}-{ordinal}")) == jobs + 2).then_some(())
            });
        }
        let other: u32 =
            cmd("DBSIZE").query(&mut cluster.connect(&master(&cluster.wait_ready(), 1 - shard))).unwrap();
        assert!((1..100).contains(&other), "{other} other keys");
    }

    #[test]
    fn several_shards_migrate_the_keys_that_a_change_affects() {
        let spec = |groups: &str| format!("{{shards: 2, replicasPerShard: 0, {groups}}}");
        let cluster = Cluster::ready(&spec("keyGroups: []"));
        let mut client = cluster.proxy();
        let keys = (0..40).map(|n| format!("rq:{n}"));
        let (staying, in_the_way): (Vec<_>, Vec<_>) =
            keys.partition(|key| (key_slot(key.as_bytes()) < 8192) == (key_slot(b"rq:") < 8192));
        staying
            .iter()
            .chain(&in_the_way)
            .for_each(|key| cmd("SET").arg(key).arg(1).exec(&mut client).unwrap());
        assert_eq!(enqueue(&mut client, 0).map_err(drop), Err(()));

        cluster.apply(&spec(GROUPS));
        for _ in (0..100_000).take_while(|_| !cluster.said().contains("KeyGroupsInForce")) {
            assert_eq!(cmd("EXISTS").arg(&staying).arg(&in_the_way).query(&mut client), Ok(40));
        }
        assert!(
            cluster.said().contains(&format!("migrates {} keys", in_the_way.len())),
            "{}",
            cluster.said()
        );
        eventually("the proxy knows the groups", || {
            cmd("RENAME").arg(&staying[0]).arg(&in_the_way[0]).exec(&mut client).ok()
        });
        assert_eq!(cmd("DEL").arg(&in_the_way).query(&mut client), Ok(in_the_way.len()));

        // Without keys to migrate, the change takes a single step.
        cluster.wait_ready();
        let mut watcher = connect(cluster.base_port + 4500);
        cmd("WATCH").arg(&staying[1]).exec(&mut watcher).unwrap();
        cluster.apply(&spec("keyGroups: []"));
        // The key group change may delay a whole request, or the first or last part of a split request. Cover all
        // three cases. Each request spans several slots after the change.
        let grouped = [&in_the_way[1], &staying[1]];
        let mut reads = pipe();
        reads
            .cmd("EXISTS")
            .arg(&grouped)
            .cmd("MGET")
            .arg(&grouped)
            .arg("a")
            .cmd("MGET")
            .arg("a")
            .arg(&grouped);
        let is_removed = || cluster.said().contains("is in effect: []");
        for _ in (0..100_000).take_while(|_| !is_removed()) {
            assert_eq!(
                reads.query(&mut client),
                Ok((1, vec![None, Some(1), None], vec![None, None, Some(1)]))
            );
        }
        eventually("no groups at the proxy", || {
            let error = cmd("RENAME").arg(&in_the_way[..2]).exec(&mut client).unwrap_err();
            (is_removed() && error.to_string().contains("the proxy cannot")).then_some(())
        });
        assert_eq!(cmd("EXISTS").arg(&staying).query(&mut client), Ok(staying.len() - 1));
        assert_eq!(pipe().atomic().incr(&staying[1], 1).query(&mut watcher), Ok(None::<(u32,)>));
        assert_eq!(pipe().atomic().incr(&staying[1], 1).query(&mut watcher), Ok((2,)));
    }
}
