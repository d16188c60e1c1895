//! Expiration and flushes across a network partition.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_in_use_outlives_a_partition_and_a_flush_reaches_both_sites() -> Result<()> {
    let mesh = Mesh::of(&[ONE, ONE], &json!({"storage": null})).await?;
    let (eu, us) = (&mesh.sites[EU], &mesh.sites[US]);
    eu.run(&["HSET", "session", "user", "ada"]).await;
    mesh.all_say(&["HLEN", "session"], 1).await;
    mesh.cut(|_, _| true);
    eu.says("PeerUnreachable", "us").await?;
    us.says("PeerUnreachable", "eu").await?;
    eu.run(&["EXPIRE", "session", "3600"]).await;
    eu.run(&["HSET", "session", "visits", "1"]).await;
    us.run(&["PEXPIRE", "session", "1"]).await;
    until("the expiration", async || us.ask::<u8>(0, &["DBSIZE"]).await == Ok(0)).await;
    mesh.heal();
    mesh.all_say(&["HLEN", "session"], 2).await;
    mesh.in_sync().await?;
    us.run(&["FLUSHDB"]).await;
    mesh.all_say(&["DBSIZE"], 0).await;
    Ok(())
}
