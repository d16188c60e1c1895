//! Changes arrive exactly, and following them does not copy large keys again and again.

use kv_e2e::cluster::Result;
use kv_testkit::until;
use serde_json::{Value, json};

use super::data::Writer;
use super::servers::{Server, command, connect};
use super::{Target, with};

/// Runs a Lua statement for each `i` from 1 to `count`.
pub fn repeat(server: &Server, count: usize, call: &str) {
    let script = format!("for i = 1, {count} do redis.call({call}) end");
    command("EVAL").arg(script).arg(0).exec(&mut connect(server.port).unwrap()).unwrap();
}

fn sent_bytes(server: &Server) -> usize {
    let info: redis::InfoDict = server.query("INFO stats");
    info.get("total_net_output_bytes").unwrap()
}

/// Waits until the copy has had a chance to react to all earlier writes.
fn await_marker(old: &Server, masters: &[u16], value: usize) {
    old.run(&format!("SET marker {value}"));
    until("the marker arrives", || {
        masters.iter().any(|port| command("GET marker").query(&mut connect(*port).unwrap()) == Ok(value))
    });
}

async fn scan(old: &Server, shards: usize) -> Result<(Target, Vec<u16>)> {
    let new =
        Target::start(shards, 0, json!({"source": with(old.address(), json!({"method": "Scan"}))})).await?;
    let masters = new.masters(&new.says("FollowingSource", &[]).await?).await?;
    Ok((new, masters))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_direct_copy_is_routed_once_the_source_runs_a_command_with_an_inexact_result() -> Result<()> {
    let old = Server::redis("");
    ["ZADD a 0.1 m 0 x 0 y", "ZADD b 0.2 m 0 x", "ZADD c 0.3 m"].iter().for_each(|line| old.run(line));
    let mut new = Target::start(1, 0, json!({"source": old.address()})).await?;
    new.says("FollowingSource", &[]).await?;
    // The sum depends on the order in which the scores are added.
    old.run("ZUNIONSTORE early 3 a b c");
    new.says("FollowingSource", &["(replication)"]).await?;
    old.run("ZUNIONSTORE late 3 a b c");
    new.cut_over(&[old.port]).await.map(drop)
}

/// Returns how many times the source sends the queue while a worker takes jobs for 30 rounds of reading.
async fn copies_of_a_queue(method: &str, commands: &[&str]) -> Result<usize> {
    const JOBS: usize = 50_000;
    let old = Server::redis("--rdbcompression no");
    repeat(&old, JOBS, "'RPUSH', '{a}queue', redis.sha1hex(i)");
    let source = with(old.address(), json!({"method": method}));
    let mut new = Target::start(2, 0, json!({"source": source})).await?;
    let masters = new.masters(&new.says("FollowingSource", &[]).await?).await?;
    let before = sent_bytes(&old);
    for round in 0..30 {
        commands.iter().for_each(|line| old.run(line));
        // Replication must read this key again too.
        old.run(&format!("SET {{a}}round {round}"));
        old.run("RENAME {a}round {b}round");
        until("the round is copied", || {
            masters
                .iter()
                .any(|port| command("GET {b}round").query(&mut connect(*port).unwrap()) == Ok(round))
        });
    }
    let copies = (sent_bytes(&old) - before) / (40 * JOBS);
    new.cut_over(&[old.port]).await.map(|_| copies)
}

const TAKE: &str = "LMOVE {a}queue {b}taken LEFT RIGHT";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_does_not_read_a_queue_from_which_jobs_move_to_another_shard() -> Result<()> {
    assert_eq!(copies_of_a_queue("Replicate", &[TAKE]).await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_reads_only_the_changes_of_long_streams() -> Result<()> {
    const ENTRIES: usize = 30_000;
    let old = Server::redis("--rdbcompression no");
    for key in ["busy", "idle"] {
        repeat(&old, ENTRIES, &format!("'XADD', '{key}', i, 'job', string.rep(redis.sha1hex(i), 5)"));
        old.run(&format!("XGROUP CREATE {key} workers 0"));
    }
    let (mut new, masters) = scan(&old, 1).await?;
    let before = sent_bytes(&old);
    for round in 1..=5 {
        old.run("XADD busy * job new");
        old.run("XREADGROUP GROUP workers one COUNT 3 STREAMS busy >");
        old.run(&format!("XACK busy workers {}", 3 * round));
        old.run(&format!("XDEL busy {}", 3 * round));
        await_marker(&old, &masters, round);
    }
    old.run("XREADGROUP GROUP workers two COUNT 3 STREAMS idle >");
    new.set("source", Value::Null).await?;
    new.says("WritesPaused", &[]).await?;
    let sent = sent_bytes(&old) - before;
    assert!(sent < 200 * ENTRIES / 2, "the source has sent {sent} bytes");
    new.cut_over(&[old.port]).await.map(drop)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_queue_that_must_be_read_whole_is_read_ever_less_often() -> Result<()> {
        for method in ["Replicate", "Scan"] {
            let copies = copies_of_a_queue(method, &[TAKE, "LMOVE {b}taken {a}queue LEFT RIGHT"]).await?;
            assert!(copies < 10, "{method}: {copies}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stream_that_is_replaced_with_a_similar_one_is_noticed() -> Result<()> {
        let old = Server::redis("");
        repeat(&old, 1000, "'XADD', 'renamed', i, 'name', i");
        repeat(&old, 1000, "'XADD', 'rebuilt', i, 'name', i");
        repeat(&old, 1000, "'XADD', 'redacted', i, 'name', i == 500 and 0 or i");
        let (mut new, masters) = scan(&old, 1).await?;
        old.run("RENAME redacted renamed");
        (0..4).for_each(|round| await_marker(&old, &masters, round));
        let rebuild = "redis.call('DEL', 'rebuilt') \
            for i = 1, 1000 do redis.call('XADD', 'rebuilt', i, 'name', i == 500 and 0 or i) end";
        command("EVAL").arg(rebuild).arg(0).exec(&mut connect(old.port)?)?;
        new.cut_over(&[old.port]).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn long_streams_are_equal_after_random_changes() -> Result<()> {
        const CHANGES: &[&str] = &[
            "XADD q# * a %",
            "XADD q# MAXLEN ~ 49## * a %",
            "XDEL q# % %",
            "XTRIM q# MINID ##",
            "XGROUP CREATE q# g# %",
            "XREADGROUP GROUP g# c# COUNT 3 STREAMS q# >",
            "XREADGROUP GROUP g# c# COUNT 2 STREAMS q# 0",
            "XACK q# g# % % % % % % % %",
            "XAUTOCLAIM q# g# c# 0 % COUNT 2",
            "XGROUP DELCONSUMER q# g# c1#",
            "XGROUP CREATECONSUMER q# g# c1#",
            "XGROUP DESTROY q# g1",
            "XGROUP SETID q# g2 %",
            "EXPIRE q# 9%000",
            "PERSIST q#",
        ];
        for old in [Server::redis(""), Server::redis_8("")] {
            (0..8).for_each(|n| repeat(&old, 5000, &format!("'XADD', 'q{n}', i, 'a', i")));
            let writer = Writer::start(vec![old.port], CHANGES.to_vec());
            let (mut new, masters) = scan(&old, 2).await?;
            (0..20).for_each(|round| await_marker(&old, &masters, round));
            drop(writer);
            new.cut_over(&[old.port]).await?;
            assert_eq!(new.log().matches("migration: Connecting").count(), 0, "{}", new.log());
        }
        Ok(())
    }
}
