//! Decides who chooses the user and group IDs of a cluster's pods.
//!
//! OpenShift assigns IDs from a range for each namespace, and rejects pods that ask for others. The decision is
//! made when a cluster is created and is then read from its pod templates, because a change would restart every pod.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Client, ResourceExt};
use kv_api::KvCluster;
use serde_json::{Value, json};

use crate::stores::Stores;

/// Marks the pod templates of nodes whose IDs the platform assigns.
const ANNOTATION: &str = "kvcluster.io/ids-assigned-by";

/// The user and group of the images.
const FIXED_ID: i64 = 65532;

/// Who chooses the user and group IDs, unless `spec.podTemplate` sets them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PodIds {
    /// The pods run as the user of the images.
    #[default]
    Fixed,
    /// The templates have no IDs, and the platform adds them when it admits a pod.
    Platform,
}

impl PodIds {
    /// Returns the choice that an existing cluster must keep, or `None` if the cluster is new.
    #[must_use]
    pub fn in_use(object: &KvCluster, stores: &Stores) -> Option<Self> {
        let key = (object.namespace().unwrap_or_default(), object.name_any());
        let mut shards = object.status.iter().flat_map(|status| &status.shards);
        let has_served = shards.any(|shard| !shard.slots.is_empty());
        let (sets, mut pods) = (stores.sets_of(&key), stores.pods_of(&key));
        // A deleted cluster with the same name may still have terminating pods.
        pods.retain(|pod| has_served || pod.metadata.deletion_timestamp.is_none());
        let templates = sets.iter().filter_map(|set| set.spec.as_ref()?.template.metadata.as_ref());
        // Pods outlive a StatefulSet that is being recreated.
        let mut metadata = templates.chain(pods.iter().map(|pod| &pod.metadata));
        let is_marked =
            |meta: &ObjectMeta| meta.annotations.as_ref().is_some_and(|all| all.contains_key(ANNOTATION));
        if metadata.any(is_marked) {
            return Some(Self::Platform);
        }
        // A cluster whose pods have always been rejected has nothing to restart, and counts as new.
        let is_hibernated =
            sets.iter().any(|set| set.spec.as_ref().is_some_and(|spec| spec.replicas == Some(0)));
        let has_run = !pods.is_empty() || is_hibernated || (has_served && !sets.is_empty());
        has_run.then_some(Self::Fixed)
    }

    /// Returns the choice in use, or else the right one for this platform.
    ///
    /// # Errors
    /// Fails for a new cluster if API discovery is unavailable, because a guess could not be corrected later.
    pub(crate) async fn of(
        object: &KvCluster,
        stores: &Stores,
        client: &Client,
    ) -> Result<Self, kube::Error> {
        match Self::in_use(object, stores) {
            Some(ids) => Ok(ids),
            None if is_openshift(client).await? => Ok(Self::Platform),
            None => Ok(Self::Fixed),
        }
    }

    /// The fields of a pod's security context.
    pub(crate) fn security_context(self) -> Value {
        match self {
            Self::Fixed => json!({ "runAsUser": FIXED_ID, "runAsGroup": FIXED_ID, "fsGroup": FIXED_ID }),
            Self::Platform => json!({}),
        }
    }

    /// The annotations of a node's pod template, from which [`Self::in_use`] reads the choice.
    pub(crate) fn annotations(self) -> Value {
        match self {
            Self::Fixed => json!({}),
            Self::Platform => json!({ ANNOTATION: "platform" }),
        }
    }

    /// The mode of mounted Secrets and configuration files. They belong to root and the pod's `fsGroup`, and not every
    /// security context constraint assigns an `fsGroup`.
    pub(crate) const fn file_mode(self) -> u32 {
        match self {
            Self::Fixed => 0o440,
            Self::Platform => 0o444,
        }
    }
}

/// Whether the API server has OpenShift's security context constraints.
async fn is_openshift(client: &Client) -> Result<bool, kube::Error> {
    match client.list_api_group_resources("security.openshift.io/v1").await {
        Ok(list) => Ok(list.resources.iter().any(|resource| resource.name == "securitycontextconstraints")),
        // OpenShift lets every service account use discovery.
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 403 => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Method;
    use kv_api::archiving::BackupWork;
    use kv_api::testing;

    use super::*;
    use crate::build::DesiredCluster;
    use crate::tests::{Server, WORKLOADS, labels, object, pod, provider, refusal, set, shop};

    const DISCOVERY: &str = "/apis/security.openshift.io/v1";

    async fn server(code: u16) -> Server {
        let constraints = json!({
            "name": "securitycontextconstraints", "singularName": "", "namespaced": false,
            "kind": "SecurityContextConstraints", "verbs": [],
        });
        let list = json!({ "groupVersion": "security.openshift.io/v1", "resources": [constraints] });
        let answer = if code == 200 { (200, list) } else { refusal(code, "no") };
        Server::start(move |_, path| (path == DISCOVERY).then(|| answer.clone())).await
    }

    async fn ids(server: &Server, has_served: bool, sets: &[Value], pods: &[Value]) -> Option<PodIds> {
        let mut object: KvCluster = serde_json::from_value(object(&json!({}))).unwrap();
        if has_served {
            let status = json!({ "shards": [{ "index": 0, "slots": ["0-16383"], "nodes": [] }] });
            object.status = serde_json::from_value(status).unwrap();
        }
        PodIds::of(&object, &provider(server, sets, pods).stores, &server.client).await.ok()
    }

    #[tokio::test]
    async fn a_new_cluster_follows_the_platform_and_waits_if_that_is_unknown() {
        let (fixed, platform) = (Some(PodIds::Fixed), Some(PodIds::Platform));
        for (code, expected) in [(200, platform), (404, fixed), (403, fixed), (503, None)] {
            let server = server(code).await;
            assert_eq!(ids(&server, false, &[], &[]).await, expected, "{code}");
            assert_eq!(ids(&server, false, &[set()], &[]).await, expected, "{code}, with rejected pods");
            assert_eq!(ids(&server, true, &[], &[]).await, expected, "{code}, with deleted StatefulSets");
            let mut old = pod(0, &labels("old"), "True");
            old["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            assert_eq!(ids(&server, false, &[], &[old]).await, expected, "{code}, after a deleted cluster");
        }
    }

    #[tokio::test]
    async fn an_existing_cluster_keeps_its_choice_without_discovery() {
        let (mut marked_set, plain_pod) = (set(), pod(0, &labels("new"), "True"));
        let mut marked_pod = plain_pod.clone();
        marked_set["spec"]["template"]["metadata"] = json!({ "annotations": PodIds::Platform.annotations() });
        marked_pod["metadata"]["annotations"] = PodIds::Platform.annotations();
        let mut hibernated = set();
        hibernated["spec"]["replicas"] = json!(0);
        let cases = [
            (false, vec![hibernated], vec![], PodIds::Fixed),
            (false, vec![set()], vec![plain_pod.clone()], PodIds::Fixed),
            (false, vec![], vec![plain_pod], PodIds::Fixed),
            (true, vec![set()], vec![], PodIds::Fixed),
            (true, vec![marked_set], vec![], PodIds::Platform),
            (true, vec![], vec![marked_pod], PodIds::Platform),
        ];
        for code in [200, 404, 503] {
            let server = server(code).await;
            for (has_served, sets, pods, expected) in &cases {
                assert_eq!(ids(&server, *has_served, sets, pods).await, Some(*expected), "{sets:?} {pods:?}");
            }
            assert_eq!(server.count(&Method::GET, DISCOVERY), 0);
        }
    }

    #[test]
    fn no_pod_has_an_id_or_depends_on_a_group_if_the_platform_assigns_them() {
        let object = testing::with_spec(
            "{shards: 1, proxy: {}, backup: {store: {url: 's3://b', credentials: {secretRef: {name: s3}}}}}",
        );
        let work = BackupWork::of(&object);
        let cluster = DesiredCluster { pod_ids: PodIds::Platform, ..shop(object) };
        let objects = cluster.objects_for(None, work.as_ref(), &WORKLOADS, |_| None);
        let pods: Vec<_> =
            objects.iter().filter_map(|built| built.object.pointer("/spec/template/spec")).collect();
        assert_eq!(pods.len(), 3);
        for pod in pods {
            assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
            for unwanted in ["\"runAsUser\"", "\"runAsGroup\"", "\"fsGroup\"", "\"defaultMode\":288"] {
                assert!(!pod.to_string().contains(unwanted), "{unwanted} in {pod}");
            }
        }
    }
}
