//! Adding and removing sites, losing replication streams, and resharding.

use kv_e2e::store::Store;

use super::super::*;
use crate::sites::active::load::{difference, read};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_is_added_takes_over_as_the_primary_and_is_removed() -> Result<()> {
    let mut mesh = Mesh::of(&[Size { shards: 2, nodes: 1 }, ONE], &json!({})).await?;
    let mut load = Load::new(&mesh).await?;
    load.write(&[EU, US], 1000).await;
    load.during(&[EU, US], async {
        mesh.start(Size { shards: 3, nodes: 1 }, 3, &json!({})).await?;
        mesh.sites[AP].says("PeersDiffer", "spec.sites.peers").await?;
        for own in [EU, US] {
            let peers = mesh.peers(own, 3);
            mesh.sites[own].change(|spec| spec["sites"]["peers"] = json!(peers)).await?;
        }
        mesh.in_sync().await
    })
    .await?;
    load.check(&mesh).await;

    let name_primary = async |mesh: &mut Mesh, name: &str| {
        for site in &mut mesh.sites {
            site.change(|spec| spec["sites"]["primary"] = json!(name)).await?;
        }
        Result::Ok(())
    };
    mesh.sites[EU].run(&["RPUSH", "queue", "eu"]).await;
    mesh.all_say(&["LLEN", "queue"], 1).await;
    name_primary(&mut mesh, "ap").await?;
    until("the primary", async || mesh.sites[AP].query::<()>(0, &["RPUSH", "queue", "ap"]).await.is_ok())
        .await;
    mesh.all_say(&["LRANGE", "queue", "0", "-1"], ["eu", "ap"].map(str::to_owned)).await;
    name_primary(&mut mesh, "eu").await?;

    // The last write from `ap` reaches `eu` only through `us`.
    mesh.cut(|reader, source| (reader, source) == (EU, AP));
    mesh.sites[AP].run(&["SET", "last", "ap"]).await;
    mesh.all_say(&["GET", "last"], "ap".to_owned()).await;
    drop(mesh.sites.pop());
    for own in [EU, US] {
        let peers = mesh.peers(own, 2);
        mesh.sites[own].change(|spec| spec["sites"]["peers"] = json!(peers)).await?;
        until("the primary", async || mesh.sites[EU].query::<()>(0, &["LPOP", "queue"]).await.is_ok()).await;
    }
    load.write(&[EU, US], 200).await;
    load.check(&mesh).await;
    assert!(load.failures.is_empty(), "{:?}", load.failures);
    mesh.in_sync().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_stream_slots_are_merged_and_no_dead_key_returns() -> Result<()> {
    let mesh = Mesh::of(&[ONE, Size { shards: 2, nodes: 1 }], &json!({})).await?;
    let (mut load, large) = (Load::new(&mesh).await?, "x".repeat(1 << 20));
    load.write(&[EU, US], 1000).await;
    load.check(&mesh).await;
    mesh.cut(|_, _| true);
    load.write(&[EU, US], 1000).await;
    for site in &mesh.sites {
        for _ in 0..80 {
            site.run(&["SET", "large", &large]).await;
        }
    }
    let merges = || mesh.sites.iter().map(|site| site.link_log().matches("were merged").count());
    let before: Vec<_> = merges().collect();
    mesh.heal();
    load.during(
        &[EU, US],
        until("merges", async || merges().zip(&before).all(|(now, before)| now > *before)),
    )
    .await;
    load.check(&mesh).await;
    assert!(load.failures.is_empty(), "{:?}", load.failures);
    mesh.in_sync().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_that_has_lost_its_data_gets_it_back() -> Result<()> {
    let mesh = Mesh::of(&[Size { shards: 2, nodes: 1 }, ONE], &json!({"storage": null})).await?;
    let mut load = Load::new(&mesh).await?;
    load.write(&[EU, US], 1000).await;
    load.check(&mesh).await;
    mesh.sites[EU].run(&["FUNCTION", "LOAD", faults::LIBRARY]).await;
    // The key is in the first shard.
    let has_library = async |site: usize| {
        mesh.sites[site].query::<()>(0, &["FCALL", "count", "1", "{b}calls"]).await.is_ok()
    };
    until("the library", async || has_library(US).await).await;
    let push = async |item: &str| mesh.sites[EU].query::<()>(0, &["RPUSH", "{b}queue", item]).await;
    push("old").await?;
    mesh.all_say(&["LLEN", "{b}queue"], 1).await;

    mesh.cut(|reader, _| reader == EU);
    mesh.sites[EU].local.kill("eu-0-0").await?;
    until("an empty primary", async || {
        mesh.sites[EU].query::<u8>(0, &["LLEN", "{b}queue"]).await.is_ok_and(|length| length == 0)
    })
    .await;
    assert_eq!(push("early").await.unwrap_err().code(), Some("TRYAGAIN"));
    mesh.heal();
    until("a push", async || push("new").await.is_ok()).await;
    assert!(has_library(EU).await && has_library(US).await, "a site lacks the library");
    mesh.all_say(&["LRANGE", "{b}queue", "0", "-1"], ["old", "new"].map(str::to_owned)).await;
    load.write(&[EU, US], 200).await;
    load.check(&mesh).await;

    mesh.sites[US].local.kill("us-0-0").await?;
    load.check(&mesh).await;
    load.write(&[EU, US], 200).await;
    load.check(&mesh).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_change_under_load_and_the_backup_restores_into_an_ordinary_cluster() -> Result<()> {
    let store = Store::folder()?;
    let rest = json!({"rebalance": {"stabilizationWindow": "0s"}});
    let mut mesh = Mesh::of(&[Size { shards: 2, nodes: 1 }, ONE], &rest).await?;
    let mut load = Load::new(&mesh).await?;
    // Partition first, so that the snapshots contain writes that lost a conflict, and counters from both sites. Later
    // writes expose and modify that state.
    mesh.cut(|_, _| true);
    load.write(&[EU, US], 1000).await;
    mesh.heal();
    load.check(&mesh).await;
    mesh.sites[EU].change(|spec| spec["backup"] = store.spec(json!({}))).await?;
    mesh.sites[EU].local.archived().await?;

    for shards in [3, 1] {
        mesh.sites[EU].change(|spec| spec["shards"] = json!(shards)).await?;
        load.during(&[EU, US], settled(&mesh.sites[EU].local, Size { shards, nodes: 1 })).await?;
        load.check(&mesh).await;
        assert!(load.failures.is_empty(), "{:?}", load.failures);
        mesh.in_sync().await?;

        let eu = &mesh.sites[EU];
        eu.local.archived().await?;
        let restore = json!({"restore": store.spec(json!({"cluster": "eu"}))});
        let restored = eu.local.beside(&patient_manifest("restored", 2, 0, &restore))?;
        restored.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
        settled(&restored, Size { shards: 2, nodes: 1 }).await?;
        assert_eq!(difference(&read(&eu.proxy).await?, &read(&restored.proxy().await?).await?), None);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_cannot_be_merged_is_named_and_holds_up_no_other() -> Result<()> {
    let mesh = Mesh::of(&[ONE, ONE], &json!({})).await?;
    // The slot of `b` comes before that of `a`.
    for list in ["b", "a"] {
        mesh.sites[EU].run(&["RPUSH", list, "first", "second", "third"]).await;
        mesh.all_say(&["LLEN", list], 3).await;
    }
    let (eu, us) = (&mesh.sites[EU], &mesh.sites[US]);
    us.run(&["CONFIG", "SET", "maxmemory", "1"]).await;
    for list in ["b", "a"] {
        eu.run(&["RPUSH", list, "fourth"]).await;
    }
    us.says("NoRoomForData", "raise maxmemory").await?;
    eu.run(&["LPOP", "a", "3"]).await;
    mesh.all_say(&["LLEN", "a"], 1).await;
    assert_eq!(us.query::<u8>(0, &["LLEN", "b"]).await?, 3);
    us.run(&["CONFIG", "SET", "maxmemory", "0"]).await;
    mesh.all_say(&["LLEN", "b"], 4).await;
    mesh.in_sync().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_gets_from_a_second_what_a_third_has_evicted() -> Result<()> {
    let mesh = Mesh::of(&[ONE, ONE, ONE], &json!({"storage": null})).await?;
    let (us, ap) = (&mesh.sites[US], &mesh.sites[AP]);
    let lacks =
        async |site: &Site| site.query::<u8>(0, &["EXISTS", "key"]).await.is_ok_and(|count| count == 0);
    mesh.sites[EU].run(&["SET", "key", "value"]).await;
    mesh.all_say(&["EXISTS", "key"], 1).await;
    us.run(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", "1"]).await;
    until("the eviction", async || lacks(us).await).await;
    us.run(&["CONFIG", "SET", "maxmemory", "0"]).await;

    mesh.cut(|reader, source| (reader, source) == (AP, EU));
    mesh.sites[EU].says("InSync", "warning: us evicts keys and this site does not").await?;
    ap.local.kill("ap-0-0").await?;
    until("an empty site", async || lacks(ap).await).await;
    us.run(&["SET", "later", "us"]).await;
    mesh.all_say(&["EXISTS", "later"], 1).await;
    ap.says("PeerUnreachable", "eu").await?;
    mesh.heal();
    mesh.in_sync().await?;
    until("the value", async || {
        ap.query::<String>(0, &["GET", "key"]).await.is_ok_and(|found| found == "value")
    })
    .await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_transaction_is_merged_in_chunks_while_both_sites_write() -> Result<()> {
    const FILL: &str = "for i = 1, 3000 do redis.call('HSET', KEYS[1], i, ('x'):rep(4000)) end";
    let mesh = Mesh::of(&[ONE, ONE], &json!({})).await?;
    let mut load = Load::new(&mesh).await?;
    load.during(&[EU, US], async {
        mesh.sites[EU].run(&["EVAL", FILL, "1", "large"]).await;
        mesh.all_say(&["HLEN", "large"], 3000).await;
        mesh.sites[US].run(&["DEL", "large"]).await;
        mesh.all_say(&["EXISTS", "large"], 0).await;
        mesh.in_sync().await
    })
    .await?;
    load.check(&mesh).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_update_and_a_stopped_master_add_no_slot_metadata() -> Result<()> {
    let size = Size { shards: 1, nodes: 3 };
    let mut mesh = Mesh::of(&[size, ONE], &json!({"storage": null})).await?;
    let metadata_after_write = async |mesh: &Mesh, count: u8| -> Result<u64> {
        mesh.sites[EU].run(&["INCR", "n"]).await;
        mesh.all_say(&["GET", "n"], count).await;
        let port = mesh.sites[US].local.processes().await?[0].port;
        let mut node = connect(&format!("127.0.0.1:{port}")).await?;
        let info: redis::InfoDict = redis::cmd("INFO").arg("replication").query_async(&mut node).await?;
        Ok(info.get("kv_site_slot_metadata_bytes").unwrap())
    };
    let bytes = metadata_after_write(&mesh, 1).await?;

    let eu = &mut mesh.sites[EU];
    let before = eu.local.processes().await?;
    eu.change(|spec| spec["config"] = json!({"tcp-backlog": 512})).await?;
    until("new processes", async || {
        let now = eu.local.processes().await.unwrap_or_default();
        now.len() == size.nodes && now.iter().all(|one| before.iter().all(|old| old.pid != one.pid))
    })
    .await;
    settled(&eu.local, size).await?;
    assert_eq!(metadata_after_write(&mesh, 2).await?, bytes);

    // Without an operator, the master hands over by itself.
    let eu = &mut mesh.sites[EU];
    let (view, nodes) = (settled(&eu.local, size).await?, eu.local.processes().await?);
    let master = nodes.iter().find(|node| Some(node.node.as_str()) == view.master(0)).unwrap();
    eu.local.kill_operator().await?;
    kill(Pid::from_raw(master.pid), Signal::SIGTERM).unwrap();
    until("the exit", async || tokio::net::TcpStream::connect(("127.0.0.1", master.port)).await.is_err())
        .await;
    eu.local.start_operator()?;
    let is_over = |now: &View| now.epoch(0) > view.epoch(0) && is_running(now, size);
    eu.local.wait("a switchover", SETTLE_WITHIN, is_over).await?;
    assert_eq!(metadata_after_write(&mesh, 3).await?, bytes);

    mesh.sites[EU].fail_over(0, size).await?;
    assert_eq!(metadata_after_write(&mesh, 4).await?, bytes + 16);
    Ok(())
}
