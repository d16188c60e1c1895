//! Restores into a running cluster: a shard that has lost all its volumes, and deleted keys.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::restore::Restore;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

use super::s3::S3;
use super::{listed, query};

/// Waits until the archive has all writes so far. Returns a time that it covers, in Unix milliseconds.
async fn archived(kind: &Kind) -> Result<u64> {
    // A recovery point is up to a second older than the time that is restored.
    let time = Timestamp::from_millisecond(Timestamp::now().as_millisecond() + 3000).unwrap();
    let is_later = |until: &str| until.parse::<Timestamp>().unwrap() > time;
    listed(kind, "the last write", |list| list["restorableUntil"].as_str().is_some_and(is_later)).await?;
    Ok(time.as_millisecond().unsigned_abs())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_loses_all_its_volumes_comes_back_and_the_other_loses_no_write() -> Result<()> {
    let (mut kind, size) = (Kind::new("lost-shard").await?, Size { shards: 2, nodes: 2 });
    let s3 = S3::start(&kind).await?;
    let (backup, template) = s3.introduce(&kind).await?;
    let rest =
        json!({"tls": {}, "networkPolicy": {"clients": []}, "podTemplate": template, "backup": backup});
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    scenario::settled(&kind, size).await?;
    kind.wait("Restorable", SETTLE_WITHIN, |view| view.holds("Restorable")).await?;
    // The tag `a` belongs to shard 1, and `b` to shard 0.
    let pairs: Vec<_> = (0..200).map(|number| format!("{{a}}{number} {number}")).collect();
    query(&kind, &format!("MSET {}", pairs.join(" ")))?;
    let time = archived(&kind).await?;

    for claim in ["data-shop-1-0", "data-shop-1-1"] {
        kind.api::<PersistentVolumeClaim>().delete(claim, &DeleteParams::default()).await?;
    }
    let nodes = ListParams::default().labels("kvcluster.io/cluster=shop,kvcluster.io/shard=1");
    kind.api::<Pod>().delete_collection(&DeleteParams::default(), &nodes).await?;
    let remedy = format!("`kubectl kv restore -n {} shop --shard 1`", kind.namespace());
    let names_remedy =
        |view: &View| view.condition("Degraded").is_some_and(|one| one.message.contains(&remedy));
    kind.wait("VolumesLost", SETTLE_WITHIN, names_remedy).await?;

    // Shard 0 acknowledges writes that no recovery point contains, before and during the restore.
    let (mut command, mut writes) = (kind.restore_command().await?, 1);
    assert_eq!(query(&kind, "INCR {b}counter")?, "1");
    let mut restore = command.args(["--shard", "1", "--yes"]).kill_on_drop(true).spawn()?;
    let began = std::time::Instant::now();
    while restore.try_wait()?.is_none() {
        assert!(began.elapsed() < SETTLE_WITHIN, "{}", kind.view().await?.summary());
        writes += 1;
        assert_eq!(query(&kind, "INCR {b}counter")?, writes.to_string());
    }
    assert!(restore.wait().await?.success());
    scenario::settled(&kind, size).await?;
    assert_eq!([query(&kind, "DBSIZE")?, query(&kind, "GET {a}7")?], ["201", "7"]);
    assert_eq!(query(&kind, "GET {b}counter")?, writes.to_string());

    // Archiving resumes, and the time before the loss can still be restored.
    assert_eq!(query(&kind, "DEL {a}7")?, "1");
    archived(&kind).await?;
    let said = kind.restore_keys("{a}*", Some(time), false).await?;
    assert!(said.contains("1 restored, 199 skipped as existing"), "{said}");
    assert_eq!(query(&kind, "GET {a}7")?, "7");
    Ok(())
}
