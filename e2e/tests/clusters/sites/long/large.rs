//! A standby receives keys, slots and transactions of any size, with a memory limit on every process.

use std::sync::atomic::{AtomicBool, Ordering};

use kv_e2e::cluster::containers::{Containers, Limits};

use super::super::*;

const MB: usize = 1 << 20;

/// Two sites with these additions to their specs. The standby cannot reach the primary yet.
async fn partitioned(sizes: [Size; 2], node_mb: u64, spec: &Value) -> Result<([Site; 2], Arc<Containers>)> {
    let containers = Containers::new(Limits { backup: 64 << 20, ..Limits::each(node_mb << 20) })?;
    let lines = [Line::new(Duration::ZERO), Line::new(Duration::ZERO)];
    lines[EU].cut(true);
    let [eu, us] = [EU, US].map(|site| {
        let mut cluster = cluster(site, sizes[site], &lines[1 - site]);
        cluster["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        cluster
    });
    let ([to_eu, to_us], first) = (lines, Local::up_in(&with_secret(&eu), &containers).await?);
    let us = Site::new(first.beside(&with_secret(&us))?, us, sizes[US], to_us).await?;
    Ok(([Site::new(first, eu, sizes[EU], to_eu).await?, us], containers))
}

/// A connection to the master of a site with one shard.
async fn master(site: &Site) -> Result<MultiplexedConnection> {
    let view = site.local.wait("a master", SETTLE_WITHIN, |view| view.master(0).is_some()).await?;
    Ok(connect(&format!("127.0.0.1:{}", site.local.process(view.master(0).unwrap()).await?.port)).await?)
}

/// Writes 256 values per megabyte. The last word of `command` gets a sequence number.
async fn fill(site: &Site, command: &str, megabytes: usize) -> Result<()> {
    let mut node = master(site).await?;
    for megabyte in 0..megabytes {
        let mut pipe = redis::pipe();
        for n in megabyte * 256..(megabyte + 1) * 256 {
            let line = format!("{command}{n} {n:04096}");
            pipe.add_command(redis::Cmd::new()).arg(line.split(' ').collect::<Vec<_>>());
        }
        pipe.exec_async(&mut node).await?;
    }
    Ok(())
}

async fn catch_up([eu, us]: &[Site; 2]) {
    let mark: u64 = eu.query(0, &["INCR", "mark"]).await.unwrap();
    until("the last write", async || us.query(0, &["GET", "mark"]).await == Ok(mark)).await;
}

fn assert_within_limits(containers: &Containers) {
    containers.usage().iter().for_each(|usage| println!("{usage}"));
    assert!(!containers.usage().iter().any(|usage| usage.exceeded()));
}

async fn copy_under_writes(megabytes: usize) -> Result<()> {
    let storage = json!({"volume": {"size": "8Gi", "retention": "Delete"}, "tiering": {}});
    let spec = json!({"storage": storage, "config": {"maxmemory": "64mb"}});
    let (sites, containers) = partitioned([ONE, ONE], 256, &spec).await?;
    let [eu, us] = &sites;
    fill(eu, "HSET hash field", megabytes).await?;
    fill(eu, "SET {group}", megabytes / 2).await?;
    let (mut standby, is_copied) = (master(us).await?, AtomicBool::new(false));
    eu.line.cut(false);
    let write = async {
        let value = "x".repeat(MB / 2);
        while !is_copied.load(Ordering::Relaxed) {
            eu.run(&["HINCRBY", "hash", "count", "1"]).await;
            eu.query::<()>(1, &["SET", "cached", &value]).await.unwrap();
            eu.query::<()>(1, &["FLUSHDB"]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let read = async {
        let (began, mut was_loading) = (Instant::now(), false);
        while us.copies() == 0 {
            match redis::cmd("HLEN").arg("hash").query_async::<usize>(&mut standby).await {
                Ok(fields) => assert!(fields > megabytes * 256, "{fields}"),
                Err(error) => was_loading |= error.code() == Some("LOADING"),
            }
            assert!(began.elapsed() < SETTLE_WITHIN + Duration::from_secs(megabytes as u64 / 2));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        is_copied.store(true, Ordering::Relaxed);
        assert!(was_loading);
    };
    tokio::join!(write, read);
    catch_up(&sites).await;
    for command in ["DBSIZE", "HLEN hash", "TTL hash", "HMGET hash count field7", "GET {group}99"] {
        let words: Vec<_> = command.split(' ').collect();
        assert_eq!(us.query::<redis::Value>(0, &words).await?, eu.query(0, &words).await?, "{command}");
    }
    assert_eq!(us.copies(), 1);
    println!("{}{} writes", us.link_log(), eu.query::<u64>(0, &["HGET", "hash", "count"]).await?);
    assert_within_limits(&containers);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_hash_and_key_group_are_copied_once_under_writes_and_flushes() -> Result<()> {
    copy_under_writes(70).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_hash_and_key_group_are_copied_at_scale() -> Result<()> {
    copy_under_writes(1000).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_flushes_and_cross_slot_commands_need_no_copy() -> Result<()> {
    let (sites, containers) =
        partitioned([ONE, Size { shards: 2, nodes: 1 }], 512, &json!({"storage": null})).await?;
    let [eu, us] = &sites;
    eu.line.cut(false);
    in_sync(&sites, EU, 1).await?;
    let mut primary = master(eu).await?;
    redis::cmd("SET").arg("huge").arg(vec![7_u8; 100 * MB]).exec_async(&mut primary).await?;
    until("the large value", async || us.query(0, &["STRLEN", "huge"]).await == Ok(100 * MB)).await;
    // The keys b and c belong to the first shard, a and d to the second.
    let mut transaction = redis::pipe();
    transaction.atomic().cmd("FLUSHALL").cmd("MSET").arg(&["{a}1", &"x".repeat(MB), "{b}1", "1"]);
    for line in ["RPUSH a 3 1 2", "LMOVE a b LEFT LEFT", "SORT a DESC STORE c", "RENAME b d", "COPY d b DB 2"]
    {
        transaction.add_command(redis::Cmd::new()).arg(line.split(' ').collect::<Vec<_>>());
    }
    transaction.exec_async(&mut primary).await?;
    eu.run(&["RPOPLPUSH", "c", "d"]).await;
    for (db, key) in [(0, "c"), (0, "d"), (0, "a"), (0, "b"), (2, "b")] {
        let list = async |site: &Site| site.query::<Vec<u64>>(db, &["LRANGE", key, "0", "-1"]).await.unwrap();
        until(key, async || list(us).await == list(eu).await).await;
    }
    assert_eq!((us.query(0, &["DBSIZE"]).await, us.query(0, &["STRLEN", "{a}1"]).await), (Ok(5), Ok(MB)));
    assert_eq!(us.copies(), 1);
    assert_within_limits(&containers);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_standby_first_deletes_the_keys_that_the_primary_has_flushed() -> Result<()> {
    let (sites, _containers) =
        partitioned([ONE, ONE], 256, &json!({"config": {"maxmemory": "20mb"}})).await?;
    let [eu, us] = &sites;
    fill(eu, "SET {a}", 12).await?;
    eu.run(&["EVAL", "for n = 1, 25000 do redis.call('SET', '{a}tiny' .. n, 1) end", "1", "{a}"]).await;
    eu.line.cut(false);
    catch_up(&sites).await;
    eu.line.cut(true);
    eu.run(&["FLUSHDB"]).await;
    // Exceed the backlog, so that the flush arrives by a copy.
    for _ in 0..6 {
        fill(eu, "SET {b}", 13).await?;
    }
    eu.line.cut(false);
    until("the copy", async || us.copies() == 2).await;
    assert_eq!(us.query(0, &["DBSIZE"]).await, Ok(13 * 256));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_copy_is_not_served_after_a_failover_or_detaching() -> Result<()> {
    let size = Size { shards: 1, nodes: 2 };
    let ([mut eu, mut us], _containers) =
        partitioned([ONE, size], 256, &json!({"config": {"maxmemory": "8mb"}})).await?;
    eu.change(|spec| spec["config"] = json!({"maxmemory": "100mb"})).await?;
    until("room at the primary", async || fill(&eu, "HSET hash field", 16).await.is_ok()).await;
    eu.line.cut(false);
    us.says("NoRoomForData", "").await?;
    eu.line.cut(true);
    us.fail_over(0, size).await?;
    assert_eq!(us.query::<usize>(0, &["HLEN", "hash"]).await.unwrap_err().code(), Some("LOADING"));
    us.change(|spec| _ = spec.as_object_mut().unwrap().remove("sites")).await?;
    until("the deletion of the incomplete hash", async || us.query(0, &["DBSIZE"]).await == Ok(0)).await;
    Ok(())
}
