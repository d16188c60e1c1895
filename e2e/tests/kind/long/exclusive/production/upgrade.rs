//! An upgrade from an earlier release, a rollback and a second upgrade, under writes.

use std::path::Path;
use std::time::Instant;

use kv_e2e::cluster::{Cluster, Ledger, Result, eventually};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::json;

use super::{HEAL_WITHIN, Production};
use crate::long::backup::archived;
use crate::long::chart::release::Release;
use crate::long::chart::{CHART, earlier};

const NEW: &str = env!("CARGO_PKG_VERSION");

/// Waits until all pods run the image with this tag, and checks that every feature works.
async fn runs(production: &Production, ledger: &mut Ledger, tag: &str) -> Result<()> {
    let (began, image) = (Instant::now(), format!("kvcluster/node:{tag}"));
    for site in production.sites() {
        eventually(&format!("all pods run {tag}"), HEAL_WITHIN, async || {
            let mut containers = site.pods().await?.into_iter().flat_map(|pod| pod.spec.unwrap().containers);
            let are_replaced = containers.all(|container| container.image.as_ref() == Some(&image));
            Ok(if are_replaced { Ok(()) } else { Err(site.kind.view().await?.summary()) })
        })
        .await
        .unwrap();
    }
    production.healthy().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    println!("{tag} after {:.0?}: {}", began.elapsed(), ledger.tally().await?);
    archived(&production.primary.kind).await?;
    for site in production.sites() {
        production.verify(site).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrades_from_release_0_2_and_a_rollback_lose_no_write() -> Result<()> {
    upgrade_and_roll_back("e1374a1e").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrades_from_release_0_3_and_a_rollback_lose_no_write() -> Result<()> {
    upgrade_and_roll_back("b2b35d62").await
}

async fn upgrade_and_roll_back(commit: &str) -> Result<()> {
    let old_chart = earlier(commit, &["operator", "node"])?;
    let _release = Release::new()?;
    let old = Release::upgrade(&old_chart, "--reset-values", commit)?;
    let passwords = json!([{"secretRef": {"name": "shop-auth"}}]);
    let fields = json!({
        "config": {"maxmemory": "24mb"},
        "failover": {"downAfter": "15s", "busyAfter": "20s"},
        "users": [{"name": "app", "rules": "~app:* +@all", "passwordsFrom": passwords}],
        "proxy": {"replicas": 2, "reads": {"from": "Replicas"}, "transactionsAcrossShards": "Split"},
        "networkPolicy": {},
        "service": {"external": {"type": "NodePort"}},
    });
    let production = Production::start("upgrade", 60, &fields).await?;
    let kind = &production.primary.kind;
    let spec = kind.kvclusters().get("shop").await?.data["spec"].take();
    let mut ledger = kind.patient_ledger().await?;

    Release::upgrade(Path::new(CHART), "--reuse-values", NEW)?;
    runs(&production, &mut ledger, NEW).await?;
    Release::roll_back(&old)?;
    runs(&production, &mut ledger, commit).await?;
    Release::upgrade(Path::new(CHART), "--reuse-values", NEW)?;
    runs(&production, &mut ledger, NEW).await?;

    let report = ledger.finish(SETTLE_WITHIN).await?;
    println!("{report}");
    assert!(report.verdict.clean(), "{report}");
    assert_eq!(kind.kvclusters().get("shop").await?.data["spec"], spec);
    assert!(kind.query("shop-0-0", &["ACL", "DRYRUN", "app", "GET", "app:a"]).await?.contains("OK"));
    production.verify_copies().await
}
