//! Each kind of change under quotas and LimitRanges. It either completes or is withheld, and deleted pods always return.

use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::core::v1::{LimitRange, Namespace, ResourceQuota};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use super::storage::has_volumes;
use super::tiering;
use super::volumes::run;

const ONE: Size = Size { shards: 1, nodes: 2 };
const TWO: Size = Size { shards: 2, nodes: 2 };
const QUOTA: &str = "ResourcesExceedQuota";
const TEMPLATE: &str = "PodTemplateRefused";

pub async fn set_quota(kind: &Kind, hard: Value) -> Result<()> {
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "team"}, "spec": {"hard": hard}});
    let api = kind.api::<ResourceQuota>();
    api.patch("team", &PatchParams::apply("kv-e2e"), &Patch::Apply(quota)).await?;
    eventually("the quota is in effect", SETTLE_WITHIN, async || {
        let status = json!(api.get("team").await?.status);
        Ok(if status["hard"] == hard { Ok(()) } else { Err(status.to_string()) })
    })
    .await
}

pub async fn set_range(kind: &Kind, limits: Value) -> Result<()> {
    let range = json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "sizes"}, "spec": {"limits": limits}});
    kind.api::<LimitRange>().patch("sizes", &PatchParams::apply("kv-e2e"), &Patch::Apply(range)).await?;
    Ok(())
}

/// A cluster with one replica per shard, 64Mi of memory and volumes of 1Gi, unless `fields` says otherwise.
pub fn manifest(shards: usize, fields: &Value) -> Value {
    let mut all = json!({"resources": {"limits": {"memory": "64Mi"}}});
    all.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    patient_manifest("shop", shards, 1, &all)
}

/// Waits until the current spec makes the cluster `Degraded` with this reason and text, and returns the message.
pub async fn degraded(kind: &Kind, reason: &str, text: &str) -> Result<String> {
    let holds = |view: &View| {
        view.status.observed_generation == view.metadata.generation
            && view
                .condition("Degraded")
                .is_some_and(|one| one.reason == reason && one.message.contains(text))
    };
    let view = kind.wait(&format!("{reason} with {text}"), SETTLE_WITHIN, holds).await?;
    let message = view.condition("Degraded").unwrap().message.clone();
    println!("{reason}: {message}");
    Ok(message)
}

async fn deleted_pod_returns(kind: &Kind) -> Result<()> {
    let old = kind.pod("shop-0-1").await?.uid();
    kind.delete_pod("shop-0-1", None).await?;
    eventually("the deleted pod is back", SETTLE_WITHIN, async || {
        let pod = kind.pods().await?.into_iter().find(|pod| pod.name_any() == "shop-0-1" && pod.uid() != old);
        let is_ready = pod.is_some_and(|pod| json!(pod.status)["containerStatuses"][0]["ready"] == true);
        Ok(if is_ready { Ok(()) } else { Err(kind.view().await?.summary()) })
    })
    .await
}

/// Applies a change that must be withheld as a whole.
async fn is_withheld(kind: &mut Kind, manifest: &Value, reason: &str, field: &str) -> Result<()> {
    let pods = kind.pods().await?.len();
    kind.apply(manifest).await?;
    degraded(kind, reason, field).await?;
    deleted_pod_returns(kind).await?;
    assert_eq!(kind.pods().await?.len(), pods);
    Ok(())
}

async fn running(purpose: &str, size: Size, fields: &Value) -> Result<Kind> {
    let mut kind = Kind::new(purpose).await?;
    kind.apply(&manifest(size.shards, fields)).await?;
    scenario::settled(&kind, size).await?;
    Ok(kind)
}

fn volume(size: &str) -> Value {
    json!({"storage": {"volume": {"size": size, "retention": "Delete"}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_replicas_and_proxies_are_added_only_within_the_quotas() -> Result<()> {
    let mut kind = running("growth", TWO, &json!({})).await?;
    for hard in
        [json!({"pods": "5"}), json!({"persistentvolumeclaims": "5"}), json!({"requests.storage": "5Gi"})]
    {
        set_quota(&kind, hard.clone()).await?;
        let resource = hard.as_object().unwrap().keys().next().unwrap();
        is_withheld(&mut kind, &manifest(3, &json!({})), QUOTA, &format!("limits {resource} to")).await?;
        degraded(&kind, QUOTA, "lower spec.shards").await?;
    }
    set_quota(&kind, json!({"limits.memory": "320Mi"})).await?;
    is_withheld(&mut kind, &manifest(2, &json!({"replicasPerShard": 2})), QUOTA, "spec.replicasPerShard")
        .await?;
    let proxy = json!({"proxy": {"replicas": 2, "resources": {"limits": {"memory": "64Mi"}}}});
    is_withheld(&mut kind, &manifest(2, &proxy), QUOTA, "spec.proxy").await?;
    set_quota(&kind, json!({"limits.memory": "384Mi"})).await?;
    kind.wait("the proxies", SETTLE_WITHIN, |view| view.settled(2, 2) && view.proxy(2).is_some())
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_are_replaced_shard_by_shard_once_the_quota_admits_one_temporary_node() -> Result<()> {
    let mut kind = running("storage", TWO, &volume("1Gi")).await?;
    set_range(&kind, json!([{"type": "PersistentVolumeClaim", "max": {"storage": "2Gi"}}])).await?;
    is_withheld(&mut kind, &manifest(2, &volume("3Gi")), QUOTA, "2Gi; correct spec.storage.volume").await?;
    set_quota(&kind, json!({"requests.storage": "7Gi"})).await?;
    is_withheld(&mut kind, &manifest(2, &volume("2Gi")), QUOTA, "7Gi; correct spec.storage.volume").await?;
    set_quota(&kind, json!({"requests.storage": "10Gi", "pods": "4"})).await?;
    is_withheld(&mut kind, &manifest(2, &volume("2Gi")), "TemporaryNodeRefused", "spec.storage.volume")
        .await?;
    set_quota(&kind, json!({"requests.storage": "10Gi", "pods": "5", "persistentvolumeclaims": "5"})).await?;
    has_volumes(&kind, TWO, "standard", "2Gi").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_template_is_applied_from_which_pods_cannot_be_created() -> Result<()> {
    let mut kind = running("template", ONE, &json!({})).await?;
    set_quota(&kind, json!({"limits.memory": "128Mi"})).await?;
    let privileged = json!({"spec": {"hostPID": true}});
    for (fields, reason, field) in [
        (json!({"resources": {"requests": {"memory": "64Mi"}}}), TEMPLATE, "correct spec.resources,"),
        (json!({"scheduling": {"priorityClassName": "absent"}}), TEMPLATE, "correct spec.scheduling,"),
        (json!({"podTemplate": privileged}), TEMPLATE, "correct spec.podTemplate,"),
        (json!({"resources": {"limits": {"memory": "96Mi"}}}), QUOTA, "correct spec.resources,"),
    ] {
        is_withheld(&mut kind, &manifest(1, &fields), reason, field).await?;
    }
    set_range(&kind, json!([{"type": "Container", "max": {"memory": "80Mi"}}])).await?;
    set_quota(&kind, json!({"limits.memory": "1Gi"})).await?;
    degraded(&kind, QUOTA, "LimitRange sizes").await?;
    deleted_pod_returns(&kind).await?;
    kind.api::<LimitRange>().delete("sizes", &DeleteParams::default()).await?;
    kind.wait("the new size", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("UpToDate")).await?;

    // A rolling update must not stop a pod that could not return.
    let uids = async |kind: &Kind| {
        Ok::<_, kv_e2e::cluster::Error>(Vec::from_iter(kind.pods().await?.iter().map(ResourceExt::uid)))
    };
    let before = uids(&kind).await?;
    set_quota(&kind, json!({"pods": "1"})).await?;
    let update = json!({"resources": {"limits": {"memory": "96Mi"}}, "config": {"tcp-backlog": 256}});
    kind.apply(&manifest(1, &update)).await?;
    degraded(&kind, "RestartRefused", "limits pods to 1").await?;
    assert_eq!(uids(&kind).await?, before);
    set_quota(&kind, json!({"pods": "2"})).await?;
    kind.wait("the update", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("UpToDate"))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_autoscaler_withdraws_memory_that_a_policy_refuses_and_adds_a_shard() -> Result<()> {
    let bounds = json!({
        "autoscaling": {"memory": {"min": "64Mi", "max": "1Gi"}, "shards": {"min": 1, "max": 2}},
        "rebalance": {"singleServerClients": "Refuse"},
    });
    let kind = running("withdrawal", ONE, &bounds).await?;
    let master = kind.view().await?.master(0).unwrap().to_owned();
    kind.query(&master, &["PING"]).await?;
    // The autoscaler knows nothing of this policy until it has taken a step.
    let name = kind.namespace();
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let policy = json!({
        "matchConstraints": {"resourceRules": [rule], "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}},
        "validations": [{"expression": "object.spec.containers.all(c, c.name != 'node' || c.resources.limits.memory == '64Mi')"}],
    });
    // The garbage collector deletes both objects with the namespace.
    let uid = Api::<Namespace>::all(kind.client()).get(name).await?.uid();
    let metadata = json!({"name": name, "ownerReferences": [{"apiVersion": "v1", "kind": "Namespace", "name": name, "uid": uid}]});
    let binding = json!({"metadata": metadata, "spec": {"policyName": name, "validationActions": ["Deny"]}});
    let policy: ValidatingAdmissionPolicy =
        serde_json::from_value(json!({"metadata": metadata, "spec": policy})).unwrap();
    let binding: ValidatingAdmissionPolicyBinding = serde_json::from_value(binding).unwrap();
    Api::all(kind.client()).create(&PostParams::default(), &policy).await?;
    Api::all(kind.client()).create(&PostParams::default(), &binding).await?;

    // The forecast triggers the steps. The writes must end before slots migrate.
    tiering::fill(&kind, &master, 2048).await?;
    scenario::settled(&kind, TWO).await?;
    let events =
        run(&["kubectl", "get", "events", "-n", name, "--field-selector=reason=StepWithdrawn"]).await?;
    assert!(events.contains("spec.resources.limits.memory"), "{events}");
    for pod in kind.pods().await? {
        assert_eq!(json!(pod.spec)["containers"][0]["resources"]["limits"]["memory"], "64Mi");
    }
    Ok(())
}
