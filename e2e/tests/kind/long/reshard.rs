//! Resharding on Kubernetes under load.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{ListParams, Patch, PatchParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

const NAME: &str = "shop";
const FIRST: usize = 2;

fn size(shards: usize) -> Size {
    Size { shards, nodes: 2 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_move_to_new_shards_and_back_without_a_lost_or_a_refused_write() -> Result<()> {
    let mut kind = Kind::new("reshard").await?;
    kind.apply(&patient_manifest(NAME, FIRST, 1, &json!({}))).await?;
    let before = scenario::settled(&kind, size(FIRST)).await?;
    let mut ledger = kind.patient_ledger().await?;
    let more = kv_testkit::short_or_long(3, 4);
    for shards in [more, FIRST] {
        // Use the scale subresource, as `kubectl scale` and autoscalers do.
        let wanted = Patch::Merge(json!({"spec": {"replicas": shards}}));
        kind.kvclusters().patch_scale(NAME, &PatchParams::default(), &wanted).await?;
        let settled = scenario::settled(&kind, size(shards)).await?;
        ledger.acknowledged(SETTLE_WITHIN).await?;
        assert!(settled.status.moves.iter().any(|one| one.pause.is_some()), "{:?}", settled.status.moves);
        eventually("an autoscaler sees one master for each shard", SETTLE_WITHIN, async || {
            let scale = kind.kvclusters().get_scale(NAME).await?.status.unwrap_or_default();
            let masters = ListParams::default().labels(&scale.selector.unwrap_or_default());
            let pods = kind.api::<Pod>().list(&masters).await?.items.len();
            let seen = (usize::try_from(scale.replicas).unwrap_or(0), pods);
            Ok(if seen == (shards, shards) { Ok(()) } else { Err(format!("{seen:?}")) })
        })
        .await?;
    }
    let after = scenario::settled(&kind, size(FIRST)).await?;
    assert_eq!(after.status.shards.len(), FIRST, "{}", after.summary());
    assert_eq!(scenario::full_syncs(&kind, &after).await?, scenario::full_syncs(&kind, &before).await?);
    let pods: Vec<String> = kind.pods().await?.iter().map(ResourceExt::name_any).collect();
    let gone = |pod: &&String| !["shop-0-", "shop-1-"].iter().any(|kept| pod.starts_with(kept));
    let left: Vec<_> = pods.iter().filter(|pod| pod.starts_with(NAME)).filter(gone).collect();
    assert!(left.is_empty(), "pods of shards that went are left: {left:?}");
    let lies = scenario::lies_of(&kind, &mut ledger).await?;
    assert!(lies.is_empty(), "Ready during {lies:?}");
    let report = ledger.finish(Duration::from_secs(60)).await?;
    println!("shards {FIRST} to {more} to {FIRST}: {report}");
    // Connections to a removed shard may fail, but MOVED is the only error that servers may return.
    let tally = report.tally();
    let mut said = tally.errors.keys().filter(|code| code.chars().all(|c| c.is_ascii_uppercase()));
    assert!(said.all(|code| code == "MOVED"), "{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}
