//! API server stalls and outages. `KV_E2E_STALLS`, `KV_E2E_STALL_SECONDS` and `KV_E2E_AWAY_SECONDS` set their
//! count and duration.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use kv_e2e::cluster::kind::absent::{NoApiServer, stall_api_server};
use kv_e2e::cluster::kind::faults::Process;
use kv_e2e::cluster::kind::{Kind, OPERATOR_NAMESPACE};
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size, number};
use kv_testkit::short_or_long;
use serde_json::json;

const SIZE: Size = Size { shards: 1, nodes: 2 };

async fn operators(kind: &Kind) -> Result<Vec<Pod>> {
    let pods: Api<Pod> = Api::namespaced(kind.client(), OPERATOR_NAMESPACE);
    let mut pods =
        pods.list(&ListParams::default().labels("app.kubernetes.io/component=operator")).await?.items;
    pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    Ok(pods)
}

fn restarts(pods: &[Pod]) -> BTreeMap<String, i32> {
    let count = |pod: &Pod| pod.status.clone().unwrap().container_statuses.unwrap()[0].restart_count;
    pods.iter().map(|pod| (pod.name_any(), count(pod))).collect()
}

/// Changes the spec, and returns the seconds until an operator has rolled out the change.
async fn acts(kind: &mut Kind, round: u64) -> Result<f64> {
    let began = Instant::now();
    kind.apply(&patient_manifest("shop", 1, 1, &json!({"config": {"maxclients": 1000 + round}}))).await?;
    scenario::settled(&*kind, SIZE).await?;
    Ok(began.elapsed().as_secs_f64())
}

/// After a long outage, CoreDNS and kube-proxy can take a minute to resume their watches. The Services of the next
/// test would be unreachable until then.
async fn restart_service_discovery() -> Result<()> {
    for workload in ["daemonset/kube-proxy", "deployment/coredns"] {
        for action in [&["restart"][..], &["status", "--timeout=5m"]] {
            let mut kubectl = tokio::process::Command::new("kubectl");
            let output = kubectl
                .args(["--namespace=kube-system", "rollout"])
                .args(action)
                .arg(workload)
                .output()
                .await?;
            assert!(output.status.success(), "{output:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_operator_restarts_while_the_api_server_stalls_or_is_away() -> Result<()> {
    let stalls = number("KV_E2E_STALLS", short_or_long(1, 10))?;
    let stall = Duration::from_secs(number("KV_E2E_STALL_SECONDS", 12)?);
    let away = Duration::from_secs(number("KV_E2E_AWAY_SECONDS", short_or_long(15, 300))?);
    let mut kind = Kind::new("stalls").await?;
    acts(&mut kind, 0).await?;
    let mut ledger = kind.patient_ledger().await?;
    let pods = operators(&kind).await?;
    let processes = futures::future::try_join_all(pods.iter().map(Process::of)).await?;

    for round in 1..=stalls {
        stall_api_server(&kind, stall).await?;
        println!(
            "stall {round} of {stall:?}: a change was rolled out {:.1} s later",
            acts(&mut kind, round).await?
        );
    }
    let absent = NoApiServer::begin(&kind).await?;
    tokio::time::sleep(away).await; // the outage duration
    absent.end(&kind).await?;
    println!("away for {away:?}: a change was rolled out {:.1} s later", acts(&mut kind, stalls + 1).await?);

    for process in processes {
        assert!(process.runs().await?, "an operator has ended");
    }
    assert_eq!(restarts(&operators(&kind).await?), restarts(&pods));
    // The operator's watches work again, too.
    let secrets = kind.api::<k8s_openapi::api::core::v1::Secret>();
    secrets.delete("shop-connection", &DeleteParams::default()).await?;
    eventually("the Secret is back", SETTLE_WITHIN, async || Ok(Ok(secrets.get("shop-connection").await?)))
        .await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let report = ledger.finish(SETTLE_WITHIN).await?;
    println!("{report}");
    assert!(report.verdict.clean(), "{report}");
    restart_service_discovery().await
}
