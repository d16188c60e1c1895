//! Slowly provisioned load balancers. The test assigns their addresses, and never connects to them.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::faults::Fault;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, json};

fn shop(shards: usize, replicas: usize, settle_time: &str) -> Value {
    let external = json!({"type": "LoadBalancer", "settleTime": settle_time});
    patient_manifest("shop", shards, replicas, &json!({"storage": {}, "service": {"external": external}}))
}

async fn balance(kind: &Kind, behind: &str) -> Result<()> {
    let patch = Patch::Merge(
        json!({"status": {"loadBalancer": {"ingress": [{"hostname": format!("{behind}.invalid")}]}}}),
    );
    let (services, name) = (kind.api::<Service>(), format!("{behind}-external"));
    let write = async || Ok(Ok(services.patch_status(&name, &PatchParams::default(), &patch).await?));
    eventually(&name, SETTLE_WITHIN, write).await.map(drop)
}

fn tells(view: &View, text: &str) -> bool {
    view.status.conditions.iter().any(|one| one.reason == text || one.message.contains(text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_wait_for_a_new_load_balancer_and_a_failover_does_not() -> Result<()> {
    let mut kind = Kind::new("balancers").await?;
    kind.apply(&shop(1, 1, "1h")).await?;
    for behind in ["shop", "shop-0-0", "shop-0-1"] {
        balance(&kind, behind).await?;
    }
    let view =
        kind.wait("settling", SETTLE_WITHIN, |view| view.settled(1, 2) && tells(view, "Settling")).await?;
    assert!(!view.holds("Exposed"));
    let master = view.master(0).unwrap();
    let fault = Fault::cut_off_pod(&kind.pod(master).await?).await?;
    kind.wait("another master", SETTLE_WITHIN, |view| view.master(0).is_some_and(|now| now != master))
        .await?;
    drop(fault);
    kind.wait("both nodes", SETTLE_WITHIN, |view| view.settled(1, 2)).await?;

    let began = std::time::Instant::now();
    kind.apply(&shop(2, 1, "1h")).await?;
    kind.wait("a Service", SETTLE_WITHIN, |view| tells(view, "shop-1-0-external is waiting")).await?;
    let early = kind.api::<StatefulSet>().get_opt("shop-1").await?;
    assert!(early.is_none() || began.elapsed().as_secs() >= 59, "pods wait a minute for their addresses");
    for behind in ["shop-1-0", "shop-1-1"] {
        balance(&kind, behind).await?;
    }
    let is_waiting = |view: &View| view.status.ready == "4/4" && tells(view, "external clients can reach");
    let view = kind.wait("slots that wait", SETTLE_WITHIN, is_waiting).await?;
    assert_eq!(view.status.shards[0].slots, ["0-16383"]);

    kind.apply(&shop(2, 1, "10s")).await?;
    let has_moved = |view: &View| {
        let is_balanced = view.settled(2, 2) && view.condition("Rebalancing").is_none();
        is_balanced && view.holds("Exposed") && !view.status.shards[1].slots.is_empty()
    };
    let moved = kind.wait("slots at the new shard", SETTLE_WITHIN, has_moved).await?;

    // New pods have a 15 s delay. The completed migration shows that it has passed, so only `settleTime` can
    // delay the next one.
    kind.apply(&shop(1, 1, "1h")).await?;
    let is_waiting = |view: &View| {
        assert_eq!(view.status.shards[1].slots, moved.status.shards[1].slots, "{}", view.summary());
        view.status.observed_generation == view.metadata.generation
            && tells(view, "external clients can reach")
    };
    kind.wait("slots that wait for old pods", SETTLE_WITHIN, is_waiting).await.map(drop)
}
