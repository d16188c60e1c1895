//! `HGETALL` of a hash that takes 70 % of `maxmemory`, in a cluster that would lose all data if both nodes were killed.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use kv_testkit::short_or_long;
use serde_json::json;

/// Each batch adds 500 fields of 10 kB, which makes 140 MB in all.
const BATCHES: usize = 28;
const ADD_BATCH: &str =
    "for i = 1, 500 do redis.call('HSET', KEYS[1], ARGV[1] .. ':' .. i, ('x'):rep(10000)) end return 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_hgetall_of_a_huge_hash_restarts_no_container() -> Result<()> {
    let spec = json!({
        "resources": {"requests": {"cpu": "50m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
        "proxy": {"replicas": 2, "resources": {"limits": {"memory": "128Mi"}}},
    });
    let mut kind = Kind::new("large-replies").await?;
    let mut manifest = patient_manifest("shop", 1, 1, &spec);
    manifest["spec"].as_object_mut().unwrap().remove("storage");
    kind.apply(&manifest).await?;
    let is_settled = |view: &View| view.settled(1, 2) && view.proxy(2).is_some();
    let view = kind.wait("nodes and proxies are ready", SETTLE_WITHIN, is_settled).await?;
    let master = view.master(0).unwrap();
    let proxy = view.status.proxy.as_ref().unwrap().instances[0].name.as_str();
    let digest = kind.stock(true).await?;
    for batch in 0..BATCHES {
        kind.query(master, &["EVAL", ADD_BATCH, "1", "big", &batch.to_string()]).await?;
    }

    for pod in [master, proxy] {
        let deadline = Instant::now() + Duration::from_secs(short_or_long(3, 60));
        while Instant::now() < deadline {
            let reply = kind.query(pod, &["HGETALL", "big"]).await?;
            assert!(reply.len() > BATCHES * 500 * 10_000, "{pod}: {reply:.300}");
            let reply = kind.query(pod, &["DUMP", "big"]).await.unwrap_or_else(|error| error.to_string());
            assert!(reply.contains("OOM") && reply.contains("less data at a time"), "{pod}: {reply:.300}");
        }
        assert_eq!(kind.query(pod, &["HLEN", "big"]).await?.trim(), (BATCHES * 500).to_string());
    }

    assert_eq!(kind.stock(false).await?, digest);
    let keys = kind.query(master, &["DBSIZE"]).await?;
    for pod in kind.pods().await? {
        eventually("each node has all keys", SETTLE_WITHIN, async || {
            let found = kind.query(&pod.name_any(), &["DBSIZE"]).await?;
            Ok(if found == keys { Ok(()) } else { Err(found) })
        })
        .await?;
    }
    for pod in kind.api::<Pod>().list(&ListParams::default()).await? {
        let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        assert!(
            containers.all(|container| container.restart_count == 0),
            "{}: {:?}",
            pod.name_any(),
            pod.status
        );
    }
    Ok(())
}
