//! The Kubernetes backend for `dashboard`. All requests use the user's own kubeconfig, and none go to the
//! operator.

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use kube::config::Kubeconfig;
use kube::{Client, ResourceExt};
use kv_api::KvCluster;
use kv_api::annotations::switchover_request;
use kv_engine::quote::quoted;
use kv_kubernetes::controller::unknown;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use super::archive::Forwarded;
use super::reach::{InNamespace, answer};
use crate::Failure;
use crate::backup::Archive;
use crate::dashboard::{Backend, Board, Change, Denials, Seen};
use crate::reach::Reach;

mod watches;

/// Maximum number of attempts for a patch that conflicts with concurrent status updates.
const ATTEMPTS: usize = 10;

const UNREADABLE: &str = "this release of `kubectl kv` cannot read the spec, so the page shows defaults for it; correct the spec, or upgrade the plugin";

/// The KvClusters that the user may list.
pub(super) struct ApiServer {
    client: Client,
    /// Name of the kubeconfig context.
    context: Option<String>,
    /// `None` means all namespaces.
    namespace: Option<String>,
}

/// Returns a cluster's ID in the dashboard. The ID is unambiguous because namespaces cannot contain dots.
pub(super) fn id(cluster: &KvCluster) -> String {
    format!("{}.{}", cluster.namespace().unwrap_or_default(), cluster.name_any())
}

/// Checks that KvClusters can be listed in `namespace`, or in all namespaces if it is `None`.
async fn probe(client: &Client, namespace: Option<&str>) -> Result<(), Failure> {
    let api: Api<KvCluster> =
        namespace.map_or_else(|| Api::all(client.clone()), |name| Api::namespaced(client.clone(), name));
    answer(api.list_metadata(&ListParams::default().limit(1))).await.map(drop)
}

/// Builds the merge patch for a change.
fn patch(change: &Change) -> Value {
    let annotation = |shard: u16, node: Option<&str>| json!({ "metadata": { "annotations": { switchover_request::annotation(shard): node } } });
    match change {
        Change::Scale { shards, replicas } => {
            let fields = [("shards", shards), ("replicasPerShard", replicas)].into_iter();
            json!({ "spec": fields.filter_map(|(name, value)| Some((name.to_owned(), json!((*value)?)))).collect::<Map<_, _>>() })
        }
        Change::PauseMoves { paused } => json!({ "spec": { "rebalance": { "paused": paused } } }),
        Change::Switchover { shard, to } => annotation(*shard, to.as_deref()),
        Change::CancelSwitchover { shard } => annotation(*shard, None),
        Change::Backup { .. } => json!({}),
    }
}

impl ApiServer {
    /// Fails if the KvClusters in the namespace cannot be listed.
    pub(super) async fn of(
        client: Client,
        context: Option<String>,
        namespace: &str,
        is_only_one: bool,
    ) -> Result<Self, Failure> {
        let namespace = (is_only_one || probe(&client, None).await.is_err()).then(|| namespace.to_owned());
        probe(&client, namespace.as_deref())
            .await
            .map_err(|why| format!("the KvClusters cannot be listed: {why}"))?;
        let context = context.or_else(|| Kubeconfig::read().ok()?.current_context);
        Ok(Self { client, context, namespace })
    }

    fn in_namespace(&self, seen: &Seen) -> InNamespace {
        InNamespace {
            client: self.client.clone(),
            namespace: seen.place.clone(),
            name: seen.name().to_owned(),
        }
    }

    /// Describes the permission if the user lacks it. Returns `None` if the check itself fails, because the
    /// API server still enforces the permission later.
    async fn lacking(
        &self,
        seen: &Seen,
        verb: &str,
        group: &str,
        path: &str,
        name: Option<&str>,
    ) -> Option<String> {
        let (resource, subresource) =
            path.split_once('/').map_or((path, None), |(resource, part)| (resource, Some(part)));
        let attributes = ResourceAttributes {
            namespace: Some(seen.place.clone()),
            verb: Some(verb.to_owned()),
            group: Some(group.to_owned()),
            resource: Some(resource.to_owned()),
            subresource: subresource.map(str::to_owned),
            name: name.map(str::to_owned),
            ..ResourceAttributes::default()
        };
        let spec = SelfSubjectAccessReviewSpec {
            resource_attributes: Some(attributes),
            non_resource_attributes: None,
        };
        let review = SelfSubjectAccessReview { spec, ..SelfSubjectAccessReview::default() };
        let api = Api::<SelfSubjectAccessReview>::all(self.client.clone());
        let status = answer(api.create(&PostParams::default(), &review)).await.ok()?.status?;
        (!status.allowed)
            .then(|| format!("you are not allowed to {verb} {path} in the namespace {}", seen.place))
    }

    async fn send(&self, seen: &Seen, change: &Change, parameters: &PatchParams) -> Result<(), Failure> {
        if !unknown::is_read(&seen.cluster) {
            return Err(UNREADABLE.into());
        }
        let api = Api::<KvCluster>::namespaced(self.client.clone(), &seen.place);
        for _ in 0..ATTEMPTS {
            // Re-read the object, because the watch may lag. The resource version prevents the patch from
            // being applied to a newer spec.
            let now = answer(api.get_metadata(seen.name())).await?.metadata;
            change.check_same(&seen.cluster.metadata, &now)?;
            let mut patch = patch(change);
            let metadata =
                patch.as_object_mut().map(|patch| patch.entry("metadata").or_insert_with(|| json!({})));
            if let Some(metadata) = metadata.and_then(Value::as_object_mut) {
                metadata.insert("resourceVersion".to_owned(), json!(now.resource_version));
            }
            let is_sent = answer(async {
                match api.patch_metadata(seen.name(), parameters, &Patch::Merge(patch)).await {
                    Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
                    sent => sent.map(|_| true),
                }
            });
            if is_sent.await? {
                return Ok(());
            }
        }
        Err("the KvCluster keeps changing; try again".into())
    }
}

impl Backend for ApiServer {
    fn title(&self) -> String {
        let namespaces = self
            .namespace
            .as_ref()
            .map_or_else(|| "all namespaces".to_owned(), |name| format!("namespace {name}"));
        format!("{}, {namespaces}", self.context.as_deref().unwrap_or("Kubernetes"))
    }

    async fn watch(&self, board: watch::Sender<Board>) {
        // Run on another thread, because processing thousands of pods takes a while.
        _ = tokio::spawn(watches::keep(self.client.clone(), self.namespace.clone(), board)).await;
    }

    async fn denials(&self, seen: &Seen) -> Denials {
        let (change, backup, nodes) = tokio::join!(
            self.lacking(seen, "patch", "kvcluster.io", "kvclusters", Some(seen.name())),
            self.lacking(seen, "create", "kvcluster.io", "kvbackups", None),
            self.lacking(seen, "create", "", "pods/portforward", None),
        );
        Denials { change, backup: backup.or_else(|| nodes.clone()), nodes }
    }

    fn reach(&self, seen: &Seen) -> Result<impl Reach, Failure> {
        Ok(self.in_namespace(seen))
    }

    async fn archive(&self, seen: &Seen) -> Result<impl Archive, Failure> {
        Forwarded::of(self.in_namespace(seen)).await
    }

    fn command(&self, seen: &Seen, change: &Change) -> String {
        let context = self
            .context
            .as_ref()
            .map_or_else(String::new, |context| format!(" --context {}", quoted(context)));
        let (name, place) = (seen.name(), format!("-n {}{context}", seen.place));
        match change {
            Change::Backup { name: backup } => {
                format!("kubectl kv backup {name} {} {place}", backup.as_deref().unwrap_or_default())
            }
            change => format!(
                "kubectl patch kvcluster {name} {place} --type merge -p {}",
                quoted(&patch(change).to_string())
            ),
        }
    }

    async fn check(&self, seen: &Seen, change: &Change) -> Result<(), Failure> {
        self.send(seen, change, &PatchParams::default().dry_run()).await
    }

    async fn apply(&self, seen: &Seen, change: &Change) -> Result<(), Failure> {
        self.send(seen, change, &PatchParams::default()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_has_only_what_changes() {
        assert_eq!(
            patch(&Change::Scale { shards: Some(5), replicas: None }),
            json!({ "spec": { "shards": 5 } })
        );
        let removal = json!({ "metadata": { "annotations": { "kvcluster.io/switchover-2": null } } });
        assert_eq!(patch(&Change::CancelSwitchover { shard: 2 }), removal);
    }
}
