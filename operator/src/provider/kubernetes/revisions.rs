//! Updates labels and annotations on running pods in place. Kubernetes considers a pod outdated after any
//! change to its StatefulSet's template, but a restart is pointless if only labels and annotations changed.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join};
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, ResourceExt};
use kv_core::plan::Template;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use super::apply::{ApplyError, failed};
use super::build::DesiredCluster;
use super::stores::{Key, Stores};
use super::view::REVISION;
use super::{lock, names};
use crate::provider::SightedNode;

/// Maximum number of revision pairs compared per reconciliation pass.
const MOST: usize = 64;

/// Timeout for fetching the revisions to compare.
const LIMIT: Duration = Duration::from_millis(300);

/// Maximum time that a restart waits for the comparison, so that a slow API server cannot block an update
/// forever.
const PATIENCE: Duration = Duration::from_secs(30);

/// The template annotation that `kubectl rollout restart` sets to force new pods.
const RESTARTED: &str = "kubectl.kubernetes.io/restartedAt";

/// A pod's revision and its StatefulSet's update revision.
type Pair = (String, String);

/// New labels and annotations for a running pod.
#[derive(Clone, Debug, PartialEq)]
pub struct Relabelling {
    /// Name of the pod.
    pub pod: String,
    metadata: Value,
}

/// Tracks how outdated pods differ from the current template.
#[derive(Debug, Default)]
pub struct Revisions {
    /// The label and annotation changes for each compared pair, or `None` if anything else differs.
    known: Mutex<BTreeMap<Pair, Option<Value>>>,
    /// The pods whose revisions could not be compared yet, and since when.
    undecided: Mutex<BTreeMap<String, Instant>>,
}

impl Revisions {
    /// Marks nodes as current if their pods only need new labels and annotations, and returns those changes.
    /// A pod stays outdated until its revisions have been compared.
    pub(crate) async fn plan_relabelling(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        stores: &Stores,
        nodes: &mut [SightedNode],
    ) -> Vec<Relabelling> {
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let sets = stores.sets_of(&key);
        let pair = |node: &SightedNode| {
            let name = names::shard(&cluster.name, node.shard);
            let set = sets.iter().find(|set| set.name_any() == name)?;
            let pod = stores.pods.get(&cluster.namespace, &node.name)?;
            let new = set.status.as_ref()?.update_revision.clone()?;
            Some(((pod.labels().get(REVISION)?.clone(), new), pod))
        };
        let outdated = nodes.iter_mut().filter(|node| node.template == Template::Outdated);
        let outdated: Vec<_> =
            outdated.filter_map(|node| pair(node).map(|(pair, pod)| (node, pair, pod))).collect();
        self.compare(client, cluster, outdated.iter().map(|(_, pair, _)| pair)).await;
        let known = lock(&self.known);
        let mut undecided = lock(&self.undecided);
        let before = std::mem::take(&mut *undecided);
        let settled = outdated.into_iter().filter_map(|(node, pair, pod)| {
            let Some(changes) = known.get(&pair) else {
                let since = before.get(&node.name).copied().unwrap_or_else(Instant::now);
                undecided.insert(node.name.clone(), since);
                return None;
            };
            let mut metadata = changes.clone()?;
            node.template = Template::Current;
            names::merge(metadata.get_mut("labels")?, json!({ REVISION: pair.1 }));
            names::merge(
                &mut metadata,
                json!({ "uid": pod.uid(), "resourceVersion": pod.resource_version() }),
            );
            Some(Relabelling { pod: node.name.clone(), metadata })
        });
        settled.collect()
    }

    /// Whether a pod's restart should wait because relabelling may turn out to be enough.
    pub fn holds_back(&self, pod: &str) -> bool {
        lock(&self.undecided).get(pod).is_some_and(|since| since.elapsed() < PATIENCE)
    }

    /// Compares the pairs that are not cached yet, and drops cached pairs that are no longer needed.
    async fn compare<'a>(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        pairs: impl Iterator<Item = &'a Pair> + Clone,
    ) {
        let unknown: Vec<Pair> = {
            let mut known = lock(&self.known);
            known.retain(|pair, _| pairs.clone().any(|other| other == pair));
            let mut unknown: Vec<_> = pairs.filter(|pair| !known.contains_key(pair)).cloned().collect();
            unknown.dedup();
            unknown.truncate(MOST);
            unknown
        };
        if unknown.is_empty() {
            return;
        }
        let api: Api<ControllerRevision> = Api::namespaced(client.clone(), &cluster.namespace);
        let template = async |name: &str| match api.get_opt(name).await {
            Ok(revision) => {
                Ok(revision.and_then(|revision| revision.data?.0.pointer("/spec/template").cloned()))
            }
            // The RBAC role in older Helm charts does not permit reading revisions.
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
            Err(error) => Err(error),
        };
        let compared = unknown.into_iter().map(async |pair: Pair| {
            let (old, new) =
                timeout(LIMIT, try_join(template(&pair.0), template(&pair.1))).await.ok()?.ok()?;
            Some((pair, old.zip(new).and_then(|(old, new)| relabelled(&old, &new))))
        });
        let compared = join_all(compared).await;
        lock(&self.known).extend(compared.into_iter().flatten());
    }
}

/// Returns the label and annotation changes between two pod templates, or `None` if pods must be recreated.
fn relabelled(old: &Value, new: &Value) -> Option<Value> {
    let rest = |template: &Value| {
        let mut fields = template.as_object()?.clone();
        fields.remove("metadata");
        Some(fields)
    };
    if rest(old)? != rest(new)? {
        return None;
    }
    let nothing = Map::new();
    let changes = |kind: &str| {
        let map = |template| {
            let found: Option<&Map<_, _>> =
                Value::pointer(template, &format!("/metadata/{kind}"))?.as_object();
            found
        };
        let (old, new) = (map(old).unwrap_or(&nothing), map(new).unwrap_or(&nothing));
        let gone = old.keys().filter(|name| !new.contains_key(*name)).map(|name| (name.clone(), Value::Null));
        let changed = new.iter().filter(|(name, value)| old.get(*name) != Some(value));
        let changes: Map<_, _> =
            gone.chain(changed.map(|(name, value)| (name.clone(), value.clone()))).collect();
        let restarts = |name: &String| name == RESTARTED || name.starts_with("kvcluster.io/");
        (!changes.keys().any(restarts)).then_some(changes)
    };
    Some(json!({ "labels": changes("labels")?, "annotations": changes("annotations")? }))
}

/// Updates a running pod's labels and annotations, and marks it as using the current revision. Returns false
/// if the pod has changed since it was observed.
pub(super) async fn write(
    client: &Client,
    cluster: &DesiredCluster,
    change: &Relabelling,
) -> Result<bool, ApplyError> {
    let api: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace);
    let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
    let patch = Patch::Merge(json!({ "metadata": change.metadata }));
    match api.patch_metadata(&change.pod, &params, &patch).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(false),
        Err(source) => Err(failed("label", "Pod", &change.pod, source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_made_anew_only_for_what_they_cannot_get_while_they_run() {
        let template = |labels: Value, annotations: Value, image: &str| json!({ "$patch": "replace", "metadata": { "labels": labels, "annotations": annotations }, "spec": { "image": image } });
        let old =
            template(json!({ "a": "1", "b": "1" }), json!({ "kvcluster.io/fixed-directives": "x" }), "v1");
        let kept = json!({ "kvcluster.io/fixed-directives": "x", "c": "2" });
        let new = template(json!({ "a": "2" }), kept, "v1");
        let expected = json!({ "labels": { "a": "2", "b": null }, "annotations": { "c": "2" } });
        assert_eq!(relabelled(&old, &new), Some(expected));
        for new in [
            template(json!({ "a": "1", "b": "1" }), json!({ "kvcluster.io/fixed-directives": "x" }), "v2"),
            template(json!({ "a": "1", "b": "1" }), json!({ "kvcluster.io/fixed-directives": "y" }), "v1"),
            template(
                json!({ "a": "1", "b": "1" }),
                json!({ "kvcluster.io/fixed-directives": "x", "kubectl.kubernetes.io/restartedAt": "now" }),
                "v1",
            ),
        ] {
            assert_eq!(relabelled(&old, &new), None, "{new}");
        }
    }
}
