//! The current binaries open a cluster that an earlier release has stopped: its AOFs, node state, users, certificates, tiered
//! values and backup archive. The tests in `sites` do the same for the data of sites.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::restore::Restore;
use kv_e2e::cluster::{Cluster, Programs, Result, eventually, info_number, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled, until};
use kv_e2e::store::Store;
use redis::Value;
use serde_json::json;

const SIZE: Size = Size { shards: 2, nodes: 2 };

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Release {
    First,
    WithTls,
    WithBackups,
    WithJson,
}

/// The first release that has a feature, a write, and a request that reads it back. `{b}` is in shard 0, and `#` is the round.
const FEATURES: [(Release, &str, &str); 6] = [
    (Release::First, "HSET {b}hash# field value", "HGETALL {b}hash#"),
    (
        Release::WithTls,
        "HPEXPIREAT {b}hash# 4102444800000 FIELDS 1 field",
        "HPEXPIRETIME {b}hash# FIELDS 1 field",
    ),
    (Release::WithTls, "BF.ADD {b}filter# item", "BF.MEXISTS {b}filter# item other"),
    (Release::WithTls, "ACL SETUSER user# on >secret ~app:* +get", "ACL DRYRUN user# GET app:1"),
    (Release::WithBackups, "SETRANGE {b}large# 20000 end", "GETRANGE {b}large# 19990 -1"),
    (Release::WithJson, r#"JSON.SET {b}document# $ {"list":[1,2.5,null]}"#, "JSON.GET {b}document#"),
];

/// One round is written before an AOF rewrite and one after it, so that the base and the incremental file have every type.
const ROUNDS: [&str; 2] = ["1", "2"];

/// The number of 10 kB values, which together exceed `maxmemory`.
const TIERED_VALUES: usize = 2000;

fn manifest(release: Release, store: &Store) -> serde_json::Value {
    let mut spec = json!({});
    if release >= Release::WithTls {
        spec["tls"] = json!({"plaintext": "Allow"});
    }
    if release >= Release::WithBackups {
        spec["backup"] = store.spec(json!({}));
        spec["keyGroups"] = json!([{"prefix": "stock:list:"}]);
        spec["storage"] = json!({"volume": {"size": "1Gi", "retention": "Delete"}, "tiering": {}});
        spec["config"] = json!({"maxmemory": "12mb"});
    }
    patient_manifest("shop", SIZE.shards, SIZE.nodes - 1, &spec)
}

async fn first_master(local: &Local) -> Result<String> {
    Ok(settled(local, SIZE).await?.master(0).unwrap().to_owned())
}

/// Runs space-separated commands on the master of shard 0.
async fn run_all(local: &Local, commands: impl Iterator<Item = String>) -> Result<Vec<Value>> {
    let (master, mut replies) = (first_master(local).await?, Vec::new());
    for command in commands {
        replies.push(local.run(&master, &command.split(' ').collect::<Vec<_>>()).await?);
    }
    Ok(replies)
}

fn features(release: Release) -> impl Iterator<Item = (&'static str, &'static str)> {
    FEATURES.into_iter().filter(move |(since, ..)| *since <= release).map(|(_, write, read)| (write, read))
}

async fn rewrite_aof(local: &Local, node: &str) {
    until("a rewrite", async || local.run(node, &["BGREWRITEAOF"]).await.is_ok()).await;
    let is_idle =
        |info: String| info.contains("aof_rewrite_in_progress:0") && info.contains("aof_rewrite_scheduled:0");
    until("the end of the rewrite", async || local.info(node).await.is_ok_and(is_idle)).await;
}

async fn fill(local: &Local, release: Release) -> Result<()> {
    let master = first_master(local).await?;
    let writes = |round| features(release).map(move |(write, _)| write.replace('#', round));
    local.stock(true).await?;
    run_all(local, writes(ROUNDS[0])).await?;
    if release >= Release::WithBackups {
        let script = "for i = 1, 100 do redis.call('SET', KEYS[1] .. i, string.rep('x', 10000) .. i) end";
        for batch in 0..TIERED_VALUES / 100 {
            let prefix = format!("{{b}}tiered:{batch}:");
            // The node rejects writes while it spills.
            until("a write", async || local.run(&master, &["EVAL", script, "1", &prefix]).await.is_ok())
                .await;
        }
        assert!(info_number(&local.info(&master).await?, "tiering_cold_bytes") > Some(0));
    }
    for node in ["shop-0-0", "shop-0-1"] {
        rewrite_aof(local, node).await;
    }
    run_all(local, writes(ROUNDS[1])).await.map(drop)
}

async fn read(local: &Local, release: Release) -> Result<(String, Vec<Value>)> {
    let reads =
        ROUNDS.into_iter().flat_map(|round| features(release).map(move |(_, read)| read.replace('#', round)));
    let tiered = (0..TIERED_VALUES / 100).map(|batch| format!("GETRANGE {{b}}tiered:{batch}:7 9990 -1"));
    let replies = run_all(local, reads.chain(tiered).chain(["DBSIZE".to_owned()])).await?;
    Ok((local.stock(false).await?, replies))
}

async fn opens(release: Release, commit: &str) -> Result<()> {
    let store = Store::folder()?;
    let mut local = Local::up_from(&manifest(release, &store), Programs::of_commit(commit).await?).await?;
    fill(&local, release).await?;
    let before = read(&local, release).await?;
    let archived_ms = if release >= Release::WithBackups { Some(local.archived().await?) } else { None };

    local.upgrade().await?;
    let after =
        eventually("the upgrade", SETTLE_WITHIN, async || read(&local, release).await.map(Ok)).await?;
    assert_eq!(after, before);

    if archived_ms.is_some() {
        run_all(&local, ["DEL {b}hash1 {b}filter2 {b}tiered:0:7".to_owned()].into_iter()).await?;
        local.archived().await?;
        local.restore_keys("{b}*", archived_ms, false).await?;
        assert_eq!(read(&local, release).await?, before);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_release_0_1_opens() -> Result<()> {
    opens(Release::First, "9ba4bab").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_release_0_1_opens() -> Result<()> {
    opens(Release::WithTls, "764e4932").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_0_2_opens() -> Result<()> {
    opens(Release::WithBackups, "e1374a1e").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_0_3_opens() -> Result<()> {
    opens(Release::WithJson, "b2b35d62").await
}
