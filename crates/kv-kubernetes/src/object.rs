//! Requests about the KvCluster itself: whether it exists, its annotations, and its events.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Resource, ResourceExt};
use kv_api::KvCluster;
use serde_json::json;

use super::apply::{self, ApplyError};
use super::build::DesiredCluster;
use super::{Error, KubernetesProvider, names};

/// Maximum number of attempts to annotate the KvCluster when writes conflict.
const ANNOTATE_TRIES: usize = 5;

impl KubernetesProvider {
    /// Whether the KvCluster still exists. Its objects may be deleted or orphaned before this operator sees
    /// its deletion, and re-adopting an orphan would then get it garbage collected.
    pub(super) async fn stands(&self, cluster: &DesiredCluster) -> Result<bool, ApplyError> {
        let api: Api<KvCluster> = Api::namespaced(self.client.clone(), &cluster.namespace);
        match api.get_metadata(&cluster.name).await {
            Ok(object) => {
                Ok(object.uid().as_ref() == Some(&cluster.uid)
                    && object.metadata.deletion_timestamp.is_none())
            }
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
            Err(source) => Err(apply::failed("get", "KvCluster", &cluster.name, source)),
        }
    }

    /// Sets or removes an annotation on the KvCluster, provided that `due` returns true for the current
    /// metadata.
    pub(super) async fn annotate(
        &self,
        name: &str,
        value: Option<&str>,
        due: impl Fn(&ObjectMeta) -> bool,
    ) -> Result<(), Error> {
        let cluster = self.desired();
        let api: Api<KvCluster> = Api::namespaced(self.client.clone(), &cluster.namespace);
        let failed = |verb, source| Err(apply::failed(verb, "KvCluster", &cluster.name, source).into());
        for tries_left in (0..ANNOTATE_TRIES).rev() {
            let object = match api.get_metadata(&cluster.name).await {
                Ok(object) => object,
                Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
                Err(source) => return failed("get", source),
            };
            if !due(&object.metadata) {
                return Ok(());
            }
            let version = object.resource_version();
            let patch = json!({ "metadata": { "resourceVersion": version, "annotations": { name: value } } });
            match api.patch_metadata(&cluster.name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => {
                    self.metrics.wrote("KvCluster");
                    return Ok(());
                }
                // The object was modified concurrently, for example by a status update.
                Err(kube::Error::Api(status)) if status.code == 409 && tries_left > 0 => {}
                Err(source) => return failed("patch", source),
            }
        }
        Ok(())
    }

    /// Publishes a Normal event. Works without an engine.
    pub(super) async fn notify(&self, cluster: &DesiredCluster, reason: &str, note: String) {
        tracing::info!(namespace = %cluster.namespace, cluster = %cluster.name, reason, "{note}");
        let regarding = ObjectReference {
            api_version: Some(KvCluster::api_version(&()).into()),
            kind: Some(KvCluster::kind(&()).into()),
            namespace: Some(cluster.namespace.clone()),
            name: Some(cluster.name.clone()),
            uid: Some(cluster.uid.clone()),
            ..ObjectReference::default()
        };
        let (type_, action) = (EventType::Normal, reason.to_owned());
        let event = Event { type_, reason: reason.to_owned(), note: Some(note), action, secondary: None };
        let recorder = Recorder::new(self.client.clone(), names::MANAGER.into());
        if let Err(error) = recorder.publish(&event, &regarding).await {
            tracing::warn!(namespace = %cluster.namespace, cluster = %cluster.name, %error, "an event could not be published");
        }
    }
}
