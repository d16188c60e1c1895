//! Backups, drills and restores over a slow link to a store that fails.

use std::time::{Duration, Instant};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::settled;
use kv_e2e::store::Store;
use redis::Commands;
use redis::cluster::{ClusterClient, ClusterConnection};
use serde_json::json;

use super::proxy::{Faults, Proxy};
use crate::backups::restored::restoring;
use crate::backups::{NAME, SMALL, archiving};

const VALUE: usize = 64 << 10;
const WITHIN: Duration = Duration::from_secs(600);

/// A value that does not compress.
fn value(key: usize) -> Vec<u8> {
    let mut value = vec![0; VALUE];
    fastrand::Rng::with_seed(key as u64).fill(&mut value);
    value
}

async fn connect(local: &Local) -> Result<ClusterConnection> {
    let master = local.process(settled(local, SMALL).await?.master(0).unwrap()).await?;
    Ok(ClusterClient::new([("127.0.0.1", master.port)])?.get_connection()?)
}

/// Backs up `bytes` of data, runs a drill and restores the data, each with `faults`. Returns the traffic of each step
/// as a multiple of the data.
async fn traffic_with(faults: Faults, bytes: usize) -> Result<Vec<f64>> {
    let Some(mut store) = Store::seaweedfs()? else { return Ok(Vec::new()) };
    let proxy = Proxy::start(store.endpoint.as_deref().unwrap())?;
    store.endpoint = Some(proxy.url.clone());
    let mut local = Local::up(&patient_manifest(NAME, SMALL.shards, 0, &json!({}))).await?;
    let mut client = connect(&local).await?;
    for key in 0..bytes / VALUE {
        client.set::<_, _, ()>(key, value(key))?;
    }
    let (mut ratios, mut began) = (Vec::new(), Instant::now());
    let mut measure = |step: &str| {
        let (traffic, took) = (proxy.reset(faults), std::mem::replace(&mut began, Instant::now()).elapsed());
        let ratio = traffic.bytes as f64 / bytes as f64;
        println!("{step}: {ratio:.2} times the data in {} s; {traffic:?}", took.as_secs());
        assert!(traffic.errors > 0 && ratio >= 1.0, "{step} did not pass through the failures");
        assert_eq!(traffic.hangs > 0, faults.hang_every.is_some());
        assert_eq!(traffic.outage_end.is_some(), faults.outage.is_some());
        ratios.push(ratio);
    };

    proxy.reset(faults);
    local.apply(&archiving(&store, SMALL, json!({}))).await?;
    local.wait("Restorable", WITHIN, |view| view.holds("Restorable")).await?;
    measure("backup");

    local.apply(&archiving(&store, SMALL, json!({"drill": {"cron": "* * * * *"}}))).await?;
    local.wait("a drill", WITHIN, |_| local.log().contains("DrillPassed")).await?;
    local.destroy();
    measure("drill");

    let local = Local::up(&restoring(&store, SMALL, json!({}))).await?;
    local.wait("Restored", WITHIN, |view| view.holds("Restored")).await?;
    measure("restore");
    let mut client = connect(&local).await?;
    for key in 0..bytes / VALUE {
        assert!(client.get::<_, Vec<u8>>(key)? == value(key), "key {key} differs");
    }
    Ok(ratios)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_on_a_slow_link_add_little_traffic_at_scale() -> Result<()> {
    const BYTES: usize = 48 << 20;
    let faults = Faults {
        error_every: Some(20),
        hang_every: Some(50),
        bytes_per_second: Some(5e6 / 8.0),
        outage: Some((BYTES / 3, Duration::from_secs(60))),
    };
    let ratios = traffic_with(faults, BYTES).await?;
    assert!(ratios.iter().all(|ratio| *ratio <= 1.3), "{ratios:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_survives_frequent_errors_and_a_short_outage() -> Result<()> {
    const BYTES: usize = 24 << 20;
    let outage = Some((BYTES / 3, Duration::from_secs(3)));
    traffic_with(Faults { error_every: Some(4), outage, ..Faults::default() }, BYTES).await.map(drop)
}
