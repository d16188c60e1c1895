//! Backups to a real S3 server, and recovery from a deleted namespace.

mod exclusive;
mod losses;
mod lost_shard;
pub mod s3;

use std::process::Command;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Programs, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use crate::long::chart::run;
use s3::S3;

const KEYS: usize = 200;

/// The output of `kubectl kv SUBCOMMAND shop`.
pub fn plugin(kind: &Kind, subcommand: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(Programs::find()?.path("kubectl-kv"));
    run(command.args([subcommand, "shop", "--namespace", kind.namespace()]).args(arguments))
}

pub fn query(kind: &Kind, line: &str) -> Result<String> {
    let words: Vec<_> = ["--"].into_iter().chain(line.split_whitespace()).collect();
    Ok(plugin(kind, "cli", &words)?.trim().to_owned())
}

/// Waits until the output of `kubectl kv backups` satisfies `is_wanted`.
async fn listed(kind: &Kind, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<()> {
    eventually(what, SETTLE_WITHIN, async || {
        let said = plugin(kind, "backups", &["--output=json"])?;
        Ok(if is_wanted(&serde_json::from_str(&said).unwrap()) { Ok(()) } else { Err(said) })
    })
    .await
}

/// Waits until the archive has a recovery point that includes all writes so far.
pub async fn archived(kind: &Kind) -> Result<()> {
    let written = Timestamp::now();
    let is_later = |time: &str| time.parse::<Timestamp>().unwrap() > written;
    listed(kind, "the last write", |list| list["restorableUntil"].as_str().is_some_and(is_later)).await
}

fn kvbackups(kind: &Kind) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("kvcluster.io", "v1alpha1", "KvBackup"));
    Api::namespaced_with(kind.client(), kind.namespace(), &resource)
}

async fn request(kind: &Kind, name: &str) -> Result<()> {
    let object = json!({"apiVersion": "kvcluster.io/v1alpha1", "kind": "KvBackup", "metadata": {"name": name}, "spec": {"cluster": "shop"}});
    kvbackups(kind).create(&PostParams::default(), &serde_json::from_value(object).unwrap()).await?;
    Ok(())
}

/// Waits until a KvBackup has this phase and reason. Returns its status.
async fn reaches(kind: &Kind, name: &str, phase: &str, reason: &str) -> Result<Value> {
    eventually(&format!("{name} is {phase}: {reason}"), SETTLE_WITHIN, async || {
        let status = kvbackups(kind).get(name).await?.data["status"].take();
        let is_reached = status["phase"] == phase && status["conditions"][0]["reason"] == reason;
        Ok(if is_reached { Ok(status) } else { Err(status.to_string()) })
    })
    .await
}

async fn a_drill_passes(kind: &Kind) -> Result<()> {
    let series = format!("kv_backup_drill_passed_timestamp_seconds{{namespace=\"{}\"", kind.namespace());
    eventually("a drill passes", SETTLE_WITHIN, async || {
        let page = kind.operator_process().await?.page(8080, "/metrics").await?;
        Ok(if page.contains(&series) { Ok(()) } else { Err(kind.view().await?.summary()) })
    })
    .await
}

async fn pod_uids(kind: &Kind) -> Result<Vec<Option<String>>> {
    Ok(kind.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect())
}

async fn delete_namespace(kind: Kind) -> Result<()> {
    let namespaces = Api::<Namespace>::all(kind.client());
    namespaces.delete(kind.namespace(), &DeleteParams::default()).await?;
    eventually("the namespace is gone", SETTLE_WITHIN, async || {
        Ok(namespaces
            .get_opt(kind.namespace())
            .await?
            .map_or(Ok(()), |left| Err(format!("{:?}", left.status))))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_made_tried_and_deleted_and_bring_a_deleted_namespace_back_in_more_shards() -> Result<()>
{
    let mut kind = Kind::new("backup").await?;
    let s3 = S3::start(&kind).await?;
    let (mut backup, template) = s3.introduce(&kind).await?;
    let mut rest = json!({"tls": {}, "networkPolicy": {"clients": []}, "podTemplate": template});
    request(&kind, "early").await?;
    reaches(&kind, "early", "Pending", "ClusterNotFound").await?;
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    scenario::settled(&kind, Size { shards: 2, nodes: 2 }).await?;
    reaches(&kind, "early", "Pending", "NoStore").await?;
    let pairs: Vec<_> = (0..KEYS).map(|number| format!("key:{number} {number}")).collect();
    query(&kind, &format!("MSET {}", pairs.join(" ")))?;

    let before = pod_uids(&kind).await?;
    let each_minute = json!({"cron": "* * * * *"});
    (backup["schedule"], backup["drill"]) = (each_minute.clone(), each_minute);
    rest["backup"] = backup;
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    assert_eq!(reaches(&kind, "early", "Completed", "Completed").await?["keys"], KEYS);
    kind.wait("Restorable", SETTLE_WITHIN, |view| view.holds("Restorable")).await?;

    // Deleting a KvBackup leaves the backup, so its name is taken.
    let made: Value = serde_json::from_str(&plugin(&kind, "backup", &["--output=json"])?).unwrap();
    let name = made["name"].as_str().unwrap();
    reaches(&kind, name, "Completed", "Completed").await?;
    kvbackups(&kind).delete(name, &DeleteParams::default()).await?;
    request(&kind, name).await?;
    reaches(&kind, name, "Failed", "NameInUse").await?;

    listed(&kind, "scheduled backups", |list| list["backups"].as_array().unwrap().len() >= 4).await?;
    a_drill_passes(&kind).await?;
    assert!(s3.objects()?.contains("early"));
    rest["backup"]["retention"] = json!("1m");
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    reaches(&kind, "early", "Expired", "Expired").await?;
    let objects = s3.objects()?;
    assert!(objects.contains("shop") && !objects.contains("early"), "{objects}");

    // A KvCluster that adopts the pods may be a copy, so it starts an archive of its own.
    let orphaning = ["kubectl", "delete", "kvcluster", "shop", "--cascade=orphan", "-n", kind.namespace()];
    super::volumes::run(&orphaning).await?;
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    let uid = kind.kvclusters().get("shop").await?.metadata.uid.unwrap();
    request(&kind, "adopted").await?;
    assert_eq!(reaches(&kind, "adopted", "Completed", "Completed").await?["cluster"], format!("shop/{uid}"));
    assert_eq!(pod_uids(&kind).await?, before, "no node has restarted");

    query(&kind, "SET last write")?;
    archived(&kind).await?;
    delete_namespace(kind).await?;

    let mut kind = Kind::new("restore").await?;
    let (mut restore, template) = s3.introduce(&kind).await?;
    restore["cluster"] = json!("shop");
    let rest =
        json!({"tls": {}, "networkPolicy": {"clients": []}, "podTemplate": template, "restore": restore});
    kind.apply(&patient_manifest("shop", 3, 1, &rest)).await?;
    let view = kind.wait("Ready", SETTLE_WITHIN, |view| view.ready() && view.holds("Restored")).await?;
    println!("{}", view.condition("Restored").unwrap().message);
    assert_eq!(query(&kind, "DBSIZE")?, (KEYS + 1).to_string());
    assert_eq!([query(&kind, "GET last")?, query(&kind, "GET key:7")?], ["write", "7"]);
    assert_eq!(query(&kind, "SET new 1")?, "OK");
    eventually("kv-backup is removed", SETTLE_WITHIN, async || {
        Ok(kind
            .api::<Deployment>()
            .get_opt("shop-backup")
            .await?
            .map_or(Ok(()), |_| Err("it is there".into())))
    })
    .await
}
