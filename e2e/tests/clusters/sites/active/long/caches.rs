//! Tombstones of keys with a TTL across a network partition.

use super::super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_that_needs_purged_tombstones_raises_a_warning() -> Result<()> {
    let config = json!({"maxmemory": "16mb", "repl-backlog-size": "1mb"});
    let mesh = Mesh::of(&[ONE, ONE], &json!({"storage": null, "config": config})).await?;
    let (eu, us) = (&mesh.sites[EU], &mesh.sites[US]);
    eu.run(&["SET", "token", "valid", "EX", "3600"]).await;
    mesh.all_say(&["EXISTS", "token"], 1).await;
    mesh.cut(|_, _| true);
    eu.says("PeerUnreachable", "us").await?;
    assert!(!us.says("PeerUnreachable", "eu").await?.contains("tombstones"));
    us.run(&["EXPIRE", "token", "7200"]).await;
    eu.run(&["DEL", "token"]).await;
    // These writes exceed both the tombstone limit and the 64 MiB of backlog that is retained for a peer.
    let churn =
        "for n = 1, 1000 do redis.call('SET', KEYS[1], ARGV[1], 'EX', 3600) redis.call('DEL', KEYS[1]) end";
    for key in 0..40 {
        eu.run(&["EVAL", churn, "1", &key.to_string(), &"v".repeat(2000)]).await;
    }
    let master = format!("127.0.0.1:{}", eu.local.processes().await?[0].port);
    until("the oldest tombstones are purged", async || {
        let mut line = connect(&master).await.unwrap();
        let info: redis::InfoDict = redis::cmd("INFO").query_async(&mut line).await.unwrap();
        info.get::<u64>("kv_site_tombstones_bytes").is_some_and(|bytes| bytes <= 512 << 10)
    })
    .await;
    mesh.heal();
    us.says("InSync", "tombstones that a peer had purged").await?;
    assert!(!eu.says("InSync", "is active").await?.contains("tombstones"));
    Ok(())
}
