//! Asks the API server whether it would create a node's pod. This covers Pod Security, LimitRanges, PriorityClasses,
//! admission policies and webhooks.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, PostParams};
use kube::{Client, ResourceExt};
use kv_plan::Workload;
use tokio::time::timeout;

use crate::apply::ApplyError;
use crate::build::DesiredCluster;
use crate::explain;
use crate::storage::new_pod;
use crate::stores::Stores;

/// A webhook may take 10 seconds by default.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(12);

#[derive(Debug)]
pub(super) enum Outcome {
    /// Also used if the caller may not create pods, and therefore cannot find out.
    Admitted,
    /// A ResourceQuota has no space for an additional pod. Quotas are checked last, so nothing else objects.
    QuotaFull,
    Rejected(String),
}

/// Tries the pod that the first shard would get from this spec.
pub(super) async fn of_spec(
    client: &Client,
    cluster: &DesiredCluster,
    stores: &Stores,
) -> Result<Outcome, ApplyError> {
    let built = cluster.stateful_set(Workload { shard: 0, nodes: 1 }, None);
    let set = stores.set(&cluster.namespace, &built.name).and_then(|live| {
        let spec = serde_json::from_value::<StatefulSet>(built.object).ok()?.spec;
        Some(StatefulSet { spec, ..StatefulSet::clone(&live) })
    });
    match set.and_then(|set| new_pod(&set, 0)) {
        Some(pod) => create(client, cluster, &pod).await,
        None => Ok(Outcome::Admitted),
    }
}

pub(super) async fn create(
    client: &Client,
    cluster: &DesiredCluster,
    pod: &Pod,
) -> Result<Outcome, ApplyError> {
    let api: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace);
    let params = PostParams { dry_run: true, ..PostParams::default() };
    let why = match timeout(TIMEOUT, api.create(&params, pod)).await {
        Ok(Ok(_)) => return Ok(Outcome::Admitted),
        Ok(Err(kube::Error::Api(status))) => match outcome(status.code, &status.message) {
            Some(outcome) => return Ok(outcome),
            None => status.message,
        },
        Ok(Err(error)) => explain(&error),
        Err(_) => "the API server did not respond".to_owned(),
    };
    Err(ApplyError::Api { verb: "dry-run the creation of", kind: "Pod", name: pod.name_any(), why })
}

/// Interprets an error. Returns `None` if it is transient.
fn outcome(code: u16, message: &str) -> Option<Outcome> {
    match code {
        // The API server looks for a pod with the same name only after admission.
        409 => Some(Outcome::Admitted),
        403 if message.contains("cannot create resource") => Some(Outcome::Admitted),
        403 if message.contains("exceeded quota") => Some(Outcome::QuotaFull),
        403 if message.contains("status unknown for quota") => None,
        400 | 403 | 422 => Some(Outcome::Rejected(message.to_owned())),
        // A webhook can choose any code.
        _ => message.contains("denied the request").then(|| Outcome::Rejected(message.to_owned())),
    }
}
