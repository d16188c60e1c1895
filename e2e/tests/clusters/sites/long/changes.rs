//! A standby keeps replicating through spec changes and faults at both sites.

use crate::example_type;
use crate::sites::ledger::Writers;
use crate::sites::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sites_change_their_shards_and_switch_over_meanwhile() -> Result<()> {
    let size = |shards| Size { shards, nodes: 2 };
    let mut sites =
        pair([size(2), size(2)], Duration::from_millis(5), async |eu| eu.local.stock(true).await.map(drop))
            .await?;
    let (stock, writers) = (sites[EU].local.stock(false).await?, Writers::start(&proxies(&sites)));
    for (shards, primary) in [([3, 2], EU), ([3, 4], EU), ([1, 3], US), ([3, 1], EU)] {
        writers.write(100).await;
        for site in [EU, US] {
            let rebalance = json!({"stabilizationWindow": "0s"});
            sites[site]
                .change(|spec| (spec["shards"], spec["rebalance"]) = (json!(shards[site]), rebalance))
                .await?;
        }
        switch(&mut sites, primary, EU).await?;
        for site in [EU, US] {
            settled(&sites[site].local, size(shards[site])).await?;
        }
    }
    let writes = writers.stop().await;
    assert_has(&equal(&sites).await, &writes);
    assert_eq!(ledger::changes(&writes).len(), 2);
    for site in &sites {
        assert_eq!(site.local.stock(false).await?, stock);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outages_and_restarts_need_no_copy() -> Result<()> {
    let size = Size { shards: 2, nodes: 2 };
    let mut sites = pair([size, size], Duration::ZERO, async |_| Ok(())).await?;
    let (copies, writers) = (sites[US].copies(), Writers::start(&proxies(&sites)));
    for _ in 0..3 {
        writers.write(200).await;
        sites[US].kill_link().await;
    }
    sites[EU].line.cut(true);
    sites[US].says("PeerUnreachable", "lagging by more than").await?;
    sites[EU].line.cut(false);
    in_sync(&sites, EU, 1).await?;

    // Rewrite on half of the nodes, so that positions are restored from both AOF bases and AOF commands.
    for node in sites[US].local.view().await?.nodes().step_by(2) {
        sites[US].local.run(&node.name, &["BGREWRITEAOF"]).await?;
    }
    writers.write(200).await;
    sites[US].local.kill_all();
    sites[US].local.kill_operator().await?;
    writers.write(200).await;
    sites[US].local.start_operator()?;
    until("the standby", async || sites[US].refuses_writes().await).await;
    settled(&sites[US].local, size).await?;

    // Changing a directive that needs a restart triggers a rolling update.
    for site in &mut sites {
        let before = site.local.processes().await?;
        site.change(|spec| spec["config"] = json!({"tcp-backlog": 512})).await?;
        let is_new = |now: &[kv_e2e::cluster::local::Process]| {
            now.len() == 4 && now.iter().all(|one| before.iter().all(|old| old.pid != one.pid))
        };
        until("new processes", async || site.local.processes().await.is_ok_and(|now| is_new(&now))).await;
        settled(&site.local, size).await?;
    }
    let writes = writers.stop().await;
    assert_has(&equal(&sites).await, &writes);
    assert_eq!((sites[US].copies(), ledger::changes(&writes).len()), (copies, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flushes_commands_across_slots_and_large_values_arrive_and_only_the_primary_removes_keys()
-> Result<()> {
    let large = "x".repeat(1 << 20);
    let mut sites = pair([ONE, Size { shards: 3, nodes: 2 }], Duration::ZERO, async |eu| {
        for part in 0..12 {
            eu.run(&["SET", &format!("{{large}}{part}"), &large]).await;
        }
        Ok(())
    })
    .await?;
    let [eu, us] = &mut sites;
    let has = async |us: &Site, db, key: &str, value: Option<&str>| {
        until(key, async || us.query::<Option<String>>(db, &["GET", key]).await.unwrap().as_deref() == value)
            .await;
    };
    assert_eq!(us.query(0, &["DBSIZE"]).await, Ok(12));
    eu.run(&["MSET", "a", "1", "b", "2", "c", "3", "{large}0", &large.repeat(3)]).await;
    eu.run(&["RENAME", "a", "b"]).await;
    has(us, 0, "b", Some("1")).await;
    has(us, 0, "a", None).await;
    has(us, 0, "{large}0", Some(&large.repeat(3))).await;
    eu.run(&["SWAPDB", "0", "1"]).await;
    has(us, 1, "c", Some("3")).await;
    eu.run(&["FLUSHALL"]).await;
    until("the flush", async || us.query(1, &["DBSIZE"]).await == Ok(0)).await;

    // The key's TTL passes on the standby, although the primary has removed the TTL.
    eu.run(&["SET", "kept", "1"]).await;
    has(us, 0, "kept", Some("1")).await;
    eu.run(&["EXPIRE", "kept", "5"]).await;
    until("the time", async || us.query::<i64>(0, &["TTL", "kept"]).await.unwrap() >= 0).await;
    eu.line.cut(true);
    assert_eq!(eu.query(0, &["PERSIST", "kept"]).await, Ok(1));
    has(us, 0, "kept", None).await;
    eu.line.cut(false);
    has(us, 0, "kept", Some("1")).await;

    us.change(|spec| spec["config"] = json!({"maxmemory": "4mb", "maxmemory-policy": "allkeys-lru"})).await?;
    until("maxmemory", async || {
        us.query::<Vec<String>>(0, &["CONFIG", "GET", "maxmemory"]).await.unwrap()[1] != "0"
    })
    .await;
    for part in 0..12 {
        eu.run(&["SET", &format!("{{kept}}{part}"), &large]).await;
    }
    us.says("NoRoomForData", "cannot evict keys").await?;
    us.change(|spec| spec["config"] = json!({})).await?;
    until("all keys", async || us.query(0, &["DBSIZE"]).await == Ok(13)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_is_repeated_after_its_spool_was_interrupted_inside_a_command() -> Result<()> {
    const SLOT_0: &str = "{06S}";
    let mut sites = pair([ONE, ONE], Duration::from_millis(30), async |_| Ok(())).await?;
    let [eu, us] = &mut sites;
    let exceed_backlog = async || {
        eu.line.cut(true);
        for _ in 0..100 {
            eu.run(&["SET", "k", &"x".repeat(1 << 20)]).await;
        }
        eu.run(&["DEL", "k"]).await;
        eu.line.cut(false);
    };

    // A copy writes some slots, and then waits for memory.
    us.change(|spec| spec["config"] = json!({"maxmemory": "4mb"})).await?;
    until("maxmemory", async || {
        us.query::<Vec<String>>(0, &["CONFIG", "GET", "maxmemory"]).await.unwrap()[1] != "0"
    })
    .await;
    eu.line.cut(true);
    eu.run(&["SET", SLOT_0, "1"]).await;
    for key in 0..200 {
        eu.run(&["SETRANGE", &key.to_string(), "40000", "x"]).await;
    }
    exceed_backlog().await;
    us.says("NoRoomForData", "").await?;

    // Only the first of these writes reach the spool.
    eu.line.cut(true);
    let incompressible: String = std::iter::repeat_with(fastrand::alphanumeric).take(100_001).collect();
    for n in 0..400 {
        match n {
            0 => eu.run(&["DEL", SLOT_0]).await,
            10 | 20 => eu.run(&["SETRANGE", &format!("{SLOT_0}{n}"), "5000000", "x"]).await,
            _ => {}
        }
        eu.run(&["PUBLISH", "c", &incompressible]).await;
    }
    let before = eu.line.bytes();
    eu.line.cut(false);
    until("spooling", async || eu.line.bytes() > before + (6 << 20)).await;
    exceed_backlog().await;
    until("the interruption", async || us.link_log().contains("stopped spooling")).await;

    // The copy times out, and the standby applies the spool as far as its memory allows.
    until("the deletion", async || us.query(0, &["EXISTS", SLOT_0]).await == Ok(0)).await;
    us.change(|spec| spec["config"] = json!({})).await?;
    until("all keys", async || us.query(0, &["DBSIZE"]).await == Ok(202)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn module_values_reach_a_standby_by_copy_and_by_stream() -> Result<()> {
    if example_type::is_unavailable() {
        return Ok(());
    }
    let [eu, us] =
        pair([ONE, ONE], Duration::ZERO, async |eu| example_type::write(&eu.local, "copied").await).await?;
    assert!(example_type::is_intact(&us.local, "copied").await?);
    example_type::write(&eu.local, "streamed").await?;
    until("the write", async || example_type::is_intact(&us.local, "streamed").await.unwrap()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_standby_recovers_once_the_primary_has_shrunk() -> Result<()> {
    let mut sites = pair([Size { shards: 2, nodes: 1 }, ONE], Duration::ZERO, async |_| Ok(())).await?;
    let [eu, us] = &mut sites;
    us.change(|spec| spec["config"] = json!({"maxmemory": "20mb"})).await?;
    until("maxmemory", async || {
        us.query::<Vec<String>>(0, &["CONFIG", "GET", "maxmemory"]).await.unwrap()[1] != "0"
    })
    .await;
    let write = async |bytes: usize| {
        let mut proxy = connect(&eu.proxy).await?;
        for key in 0..100 {
            redis::cmd("SET").arg(key).arg("x".repeat(bytes)).exec_async(&mut proxy).await?;
        }
        RedisResult::Ok(())
    };
    write(260_000).await?;
    us.says("NoRoomForData", "").await?;
    assert_eq!(us.copies(), 2, "a copy is pointless while the data does not fit");
    // No slot shrinks to half its size.
    write(150_000).await?;
    us.says("InSync", "").await?;
    for key in 0..100 {
        assert_eq!(us.query(0, &["STRLEN", &key.to_string()]).await, Ok(150_000));
    }
    Ok(())
}
