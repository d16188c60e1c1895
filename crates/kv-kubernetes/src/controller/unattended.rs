//! Sets Ready to Unknown when the last operator stops, so that no cluster keeps reporting Ready while nothing
//! updates its status.
//!
//! An operator that stops for an update, a drain or a restart has a successor and changes nothing. It
//! inspects its Deployment to tell these cases apart.

use std::time::Duration;

use futures::{StreamExt, stream};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt};
use kv_api::{KvCluster, KvClusterStatus};
use tokio::time::timeout;

use super::publish::patch_status;
use crate::{explain, names};

/// Reason of the Ready condition while no operator is running.
pub const NO_OPERATOR: &str = "NoOperator";

/// Maximum time that this may delay shutdown. The pod's grace period is 10 seconds.
const WITHIN: Duration = Duration::from_secs(7);

/// Number of concurrent status writes.
const WRITERS: usize = 32;

/// Sets Ready to Unknown on this operator's clusters if its Deployment was scaled to 0 or deleted. `lease` is
/// the operator's Lease as `NAMESPACE/NAME`, and `watched` is the namespace it is restricted to, if any. All
/// engines must have stopped.
pub async fn mark_if_last(client: &Client, deployment: &str, lease: &str, watched: Option<&str>) {
    match timeout(WITHIN, mark(client, deployment, lease, watched)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(error = %explain(&error), "clusters may keep reporting Ready while no operator is running")
        }
        Err(_) => tracing::warn!(
            "clusters may keep reporting Ready while no operator is running: the API server timed out"
        ),
    }
}

async fn mark(
    client: &Client,
    deployment: &str,
    lease: &str,
    watched: Option<&str>,
) -> Result<(), kube::Error> {
    let own = Api::<Deployment>::default_namespaced(client.clone()).get_opt(deployment).await?;
    let goes_on = |own: Deployment| {
        own.metadata.deletion_timestamp.is_none() && own.spec.is_none_or(|spec| spec.replicas != Some(0))
    };
    if own.is_some_and(goes_on) {
        return Ok(());
    }
    let api: Api<KvCluster> = match watched {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };
    let mut clusters = api.list(&ListParams::default()).await?.items;
    clusters.retain(|cluster| cluster.annotations().get(names::OPERATOR).is_some_and(|named| named == lease));
    tracing::info!(
        clusters = clusters.len(),
        "the last operator is stopping; setting the Ready condition of its clusters to Unknown"
    );
    let now = Timestamp::now();
    let writes = stream::iter(clusters).map(|cluster| async move {
        match cluster.status.clone().and_then(|status| unattended(status, now)) {
            Some(status) => patch_status(client, &cluster, &status).await,
            None => Ok(()),
        }
    });
    let outcomes: Vec<_> = writes.buffer_unordered(WRITERS).collect().await;
    outcomes.into_iter().collect()
}

/// Returns the status with Ready set to Unknown. Returns `None` if the cluster is not Ready, so that the
/// existing reason is preserved.
fn unattended(mut status: KvClusterStatus, now: Timestamp) -> Option<KvClusterStatus> {
    let ready = status.conditions.iter_mut().find(|one| one.type_ == "Ready" && one.status == "True")?;
    let message = "the last operator has stopped; the status has not been updated since";
    (ready.status, ready.reason, ready.message) = ("Unknown".into(), NO_OPERATOR.into(), message.into());
    ready.last_transition_time = Time(now);
    status.state = None;
    Some(status)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use kv_engine::lock;
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::{Server, object, refusal};

    fn cluster(name: &str, lease: &str, ready: &str) -> Value {
        let mut cluster = object(&json!({ "name": name, "annotations": { names::OPERATOR: lease } }));
        let ready = json!({ "type": "Ready", "status": ready, "reason": "R", "message": "m",
            "lastTransitionTime": "2026-01-01T00:00:00Z" });
        cluster["status"] = json!({ "state": "Ready", "ready": "2/2", "conditions": [ready] });
        cluster
    }

    #[tokio::test]
    async fn only_the_last_operator_takes_back_that_its_clusters_are_ready() {
        let scaled = |replicas: u8| {
            (
                200,
                json!({ "metadata": { "name": "own" }, "spec": { "replicas": replicas, "selector": {}, "template": {} } }),
            )
        };
        for (deployment, is_last) in
            [(scaled(1), false), (scaled(0), true), (refusal(404, "gone"), true), (refusal(403, "no"), false)]
        {
            let server = Server::start(move |method, path| match path {
                "kvclusters" => {
                    let items =
                        [cluster("a", "x/own", "True"), cluster("b", "y/other", "True"), cluster("c", "x/own", "False")];
                    Some((200, json!({ "apiVersion": "v1", "kind": "KvClusterList", "metadata": {}, "items": items })))
                }
                _ if path.ends_with("/deployments/own") => Some(deployment.clone()),
                _ => (*method == Method::PATCH).then(|| (200, object(&json!({})))),
            })
            .await;
            mark_if_last(&server.client, "own", "x/own", Some("market")).await;
            let requests = lock(&server.requests);
            let written =
                requests.iter().filter(|(method, ..)| *method == Method::PATCH).map(|(_, path, body)| {
                    let status = &body["status"];
                    json!([path, status["conditions"][0]["status"], status["state"], status["ready"]])
                });
            let expected = is_last.then(|| json!(["kvclusters/a/status", "Unknown", null, "2/2"]));
            assert_eq!(written.collect::<Vec<_>>(), Vec::from_iter(expected));
        }
    }
}
