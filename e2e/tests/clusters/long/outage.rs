//! Cluster clients with default settings, while one of three shards is down for longer than their timeouts.

use std::time::Duration;

use kv_e2e::clients::{self, Client, Program};
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Error, Result, manifest};
use kv_e2e::scenario::{Size, settled};
use kv_types::slot::{even_share, key_slot};
use serde_json::json;
use tokio::time::{Instant, sleep};

const SIZE: Size = Size { shards: 3, nodes: 1 };

/// How long the first shard has no master.
const OUTAGE: Duration = Duration::from_secs(10);

/// Interval between kills during the outage, since the operator keeps restarting the node.
const AGAIN: Duration = Duration::from_millis(200);

/// Number of successful writes required to show that slots are being served.
const WRITES: usize = 20;

/// A client whose `connect` blocks while any shard is down, as it also does with Redis Cluster.
const CONNECTS_TO_ALL: Program = Program("node", "node_redis_cluster");

/// Whether the key that a program writes for `number` belongs to the first shard.
fn is_lost(program: Program, number: u64) -> bool {
    even_share(0, 3).contains(key_slot(format!("{}:{number}", program.1).as_bytes()))
}

async fn served(client: &Client, lost: bool) -> Result<()> {
    client.wait_for_more_of(WRITES, |number| is_lost(client.program, number) == lost).await
}

async fn outlast_an_outage(programs: &[Program]) -> Result<()> {
    let local = Local::up(&manifest("shop", SIZE.shards, SIZE.nodes - 1, &json!({}))).await?;
    let node = settled(&local, SIZE).await?.master(0).unwrap().to_owned();
    let addresses = local.access().await?.seeds.join(",");
    let old = clients::start(programs, &addresses, "").await?;
    for client in &old {
        served(client, true).await?;
    }
    let back_at = Instant::now() + OUTAGE;
    let away = async {
        while Instant::now() < back_at {
            let _ended_already = local.kill(&node).await;
            sleep(AGAIN).await;
        }
    };
    let meanwhile = async {
        local.wait("an outage", OUTAGE, |view| !view.settled(SIZE.shards, SIZE.nodes)).await?;
        let new = clients::start(programs, &addresses, "").await?;
        // Clients refresh their slot map after a few seconds.
        tokio::time::sleep_until(back_at - OUTAGE / 5).await;
        for client in old.iter().chain(new.iter().filter(|client| client.program != CONNECTS_TO_ALL)) {
            served(client, false).await?;
        }
        Ok::<_, Error>(new)
    };
    let ((), new) = tokio::join!(away, meanwhile);
    for client in old.into_iter().chain(new?) {
        served(&client, true).await?;
        served(&client, false).await?;
        client.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_clients_outlast_an_outage_of_one_shard() -> Result<()> {
    outlast_an_outage(&[
        CONNECTS_TO_ALL,
        Program("node", "ioredis_cluster"),
        Program("python", "redis_py_cluster"),
    ])
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lettuce_outlasts_an_outage_of_one_shard() -> Result<()> {
    outlast_an_outage(&[Program("java", "LettuceCluster")]).await
}
