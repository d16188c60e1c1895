//! A shard without volumes loses all of its nodes. Users get an event, a receipt (failover record) and a metric.

use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{DeleteParams, ListParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::absent::NoOperator;
use kv_e2e::cluster::kind::faults::Process;
use kv_e2e::cluster::{Cluster, Result, eventually, manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

const SIZE: Size = Size { shards: 1, nodes: 2 };
const PODS: [&str; 2] = ["shop-0-0", "shop-0-1"];

async fn start(purpose: &str) -> Result<Kind> {
    let mut kind = Kind::new(purpose).await?;
    kind.apply(&manifest("shop", 1, 1, &json!({"storage": {}, "proxy": {"replicas": 0}}))).await?;
    expect_losses_and_write(&kind, 0).await?;
    Ok(kind)
}

async fn expect_losses_and_write(kind: &Kind, count: usize) -> Result<()> {
    let labels = format!(r#"namespace="{}",kvcluster="shop",extent="all""#, kind.namespace());
    let sample = format!("\nkv_cluster_data_losses_total{{{labels}}} {count}\n");
    eventually("the loss is reported", SETTLE_WITHIN, async || {
        let Ok(operator) = kind.operator_process().await else { return Ok(Err("no leader".to_owned())) };
        let metrics = operator.page(8080, "/metrics").await?;
        let warnings = ListParams::default().fields("reason=DataLost,type=Warning");
        let events = kind.api::<Event>().list(&warnings).await?.items;
        // Events with the same message are merged into one series.
        let warnings: i32 = events
            .iter()
            .map(|event| event.series.as_ref().and_then(|series| series.count).unwrap_or(1))
            .sum();
        let is_reported = metrics.contains(&sample) && usize::try_from(warnings) == Ok(count);
        let samples: Vec<_> = metrics.lines().filter(|line| line.contains(&labels)).collect();
        Ok(if is_reported { Ok(()) } else { Err(format!("{warnings} warnings, {samples:?}")) })
    })
    .await?;
    let object = kind.kvclusters().get("shop").await?;
    let receipts = object.data["status"]["failovers"].as_array().into_iter().flatten();
    assert_eq!(receipts.filter(|receipt| receipt["lost"] == "All").count(), count, "{object:?}");
    let view = scenario::settled(kind, SIZE).await?;
    assert_eq!(kind.query(view.master(0).unwrap(), &["INCR", "key"]).await?.trim(), "1");
    Ok(())
}

/// The containers restart in their pods, and so keep their node ids and configs.
async fn kill_containers(kind: &Kind) -> Result<()> {
    let [first, second] = [kind.pod(PODS[0]).await?, kind.pod(PODS[1]).await?];
    let [first, second] = [Process::of(&first).await?, Process::of(&second).await?];
    second.signal("STOP").await?;
    first.signal("KILL").await?;
    second.signal("KILL").await
}

async fn delete_pods(kind: &Kind) -> Result<()> {
    // Freeze the nodes, so that a terminating pod cannot replicate to a new pod.
    for pod in PODS {
        Process::of(&kind.pod(pod).await?).await?.signal("STOP").await?;
    }
    let nodes = ListParams::default().labels("kvcluster.io/cluster");
    kind.api::<Pod>().delete_collection(&DeleteParams::default().grace_period(1), &nodes).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_containers_and_deleted_pods_are_reported() -> Result<()> {
    let kind = start("data-loss").await?;
    kill_containers(&kind).await?;
    expect_losses_and_write(&kind, 1).await?;
    delete_pods(&kind).await?;
    expect_losses_and_write(&kind, 2).await
}

mod long {
    use super::*;

    mod exclusive {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn without_an_operator_the_next_one_reports_the_loss() -> Result<()> {
            let kind = start("unseen-loss").await?;
            let absent = NoOperator::begin(&kind).await?;
            kill_containers(&kind).await?;
            eventually("the nodes elect a master", SETTLE_WITHIN, async || {
                for pod in PODS {
                    if kind.query(pod, &["DEL", "key"]).await.is_ok_and(|reply| reply.trim() == "0") {
                        return Ok(Ok(()));
                    }
                }
                Ok(Err("no node accepts writes".to_owned()))
            })
            .await?;
            absent.end().await?;
            expect_losses_and_write(&kind, 1).await?;
            let absent = NoOperator::begin(&kind).await?;
            delete_pods(&kind).await?;
            absent.end().await?;
            expect_losses_and_write(&kind, 2).await
        }
    }
}
