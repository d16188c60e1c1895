//! What the provider would observe after an edit of the KvCluster. Nothing is written.
//!
//! Kubernetes decides which pods are outdated by comparing templates that include its own defaults. The template after
//! an edit is therefore predicted by applying the operator's changes to the live one.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::jiff::Timestamp;
use kube::{Client, ResourceExt};
use kv_api::KvCluster;
use kv_api::annotations::own_annotations;
use kv_api::archiving::BackupWork;
use kv_api::lifecycle::Restarts;
use kv_engine::certificates::state_secret;
use kv_engine::preview::{Companion, Demand, Refusals};
use kv_engine::provider::{Inventory, SightedNode};
use kv_plan::{Problem, Template, Workload};
use serde_json::{Value, json};

use super::build::{Built, DesiredCluster, Kind};
use super::differ::applied_to;
use super::external::ExternalAccess;
use super::lifecycle::{self, ProxyRollout};
use super::orphans::Inheritance;
use super::revisions::{self, difference};
use super::storage::Storage;
use super::stores::{Key, Stores, unfolded};
use super::view::{self, REVISION};
use super::{admission, fit, hidden, memory, names, resize, secrets, update};

/// An edit of a cluster, and the objects that it starts from.
pub struct Prospect<'a> {
    /// The KvCluster with its new effective spec.
    pub object: &'a KvCluster,
    pub cluster: &'a DesiredCluster,
    /// The image for a spec that names none.
    pub default_image: &'a str,
    pub inheritance: &'a Inheritance,
    pub stores: &'a Stores,
    pub hidden: &'a [Arc<Pod>],
}

/// How the pods would reach the new spec.
pub struct Updates {
    pub inventory: Inventory,
    /// The pods that are resized in place.
    pub resizes: Vec<String>,
    pub proxy: Companion,
    pub backup: Companion,
    pub warnings: Vec<String>,
}

impl Prospect<'_> {
    fn key(&self) -> Key {
        (self.cluster.namespace.clone(), self.cluster.name.clone())
    }

    /// The KvCluster with the spec that the objects were last built from, or `None` if there are none yet.
    pub fn applied(&self) -> Option<KvCluster> {
        Some(KvCluster { spec: lifecycle::applied_spec(self.cluster, self.stores)?, ..self.object.clone() })
    }

    /// The state of the pods before the edit.
    pub fn inventory(&self) -> Inventory {
        let mut inventory =
            view::inventory(self.stores, &self.cluster.namespace, &self.cluster.name, self.hidden);
        if let Some(exposure) = ExternalAccess::of(self.cluster, self.stores) {
            exposure.add_to(&mut inventory, self.hidden);
            let settling = exposure.settling(self.hidden);
            inventory.nodes.iter_mut().for_each(|node| node.renewed |= settling.contains(&node.name));
        }
        inventory
    }

    /// Returns the cluster that objects would be built from, and the reasons for any deviation from the spec.
    pub fn applicable(&self, demand: Demand) -> (DesiredCluster, Refusals) {
        let (kept, storage) = Storage::of(self.cluster, self.stores).refused(demand.data).unzip();
        let mut cluster = kept.unwrap_or_else(|| self.cluster.clone());
        let (sets, pods) = (self.stores.sets_of(&self.key()), self.stores.pods_of(&self.key()));
        let refused = memory::refused(&cluster, &sets, &pods, demand.memory)
            .or_else(|| fit::exceeds_hosts(&cluster, self.stores, &own_annotations(&self.object.metadata)));
        let resources = refused.map(|refused| {
            cluster.spec.resources = refused.kept;
            refused.problem
        });
        (cluster, Refusals { resources, storage })
    }

    /// Withholds the changes that the namespace would refuse. Returns the remaining cluster, the refusals, and a warning if
    /// the changes could not be checked.
    pub async fn admitted(
        &self,
        client: &Client,
        cluster: DesiredCluster,
    ) -> (DesiredCluster, Vec<Problem>, Option<String>) {
        let admitted = admission::preview(client, cluster.clone(), self.stores).await;
        if let Some(error) = admitted.error {
            return (cluster, Vec::new(), Some(format!("admission control could not be checked: {error}")));
        }
        let refusals = admitted.refusals.into_iter().chain(admitted.provisional);
        (Arc::unwrap_or_clone(admitted.cluster), refusals.map(|refusal| refusal.problem).collect(), None)
    }

    /// Compares every pod with the templates for `cluster`, which is the result of [`Self::applicable`].
    ///
    /// # Errors
    /// Fails if the revision of a pod that is already outdated cannot be read.
    pub async fn updates(&self, client: &Client, cluster: &DesiredCluster) -> Result<Updates, kube::Error> {
        let mut inventory = self.inventory();
        let (applied, workloads) = (self.applied(), inventory.workloads.clone());
        let present = ProxyRollout::present(cluster, self.stores);
        let rollout = ProxyRollout::wanted(
            cluster,
            self.stores,
            &Restarts::of(&self.object.metadata),
            Timestamp::now(),
        );
        let new = self.build(cluster, &workloads, &rollout, BackupWork::of(self.object));
        // The operator's default image may change along with the spec.
        let present_image = default_image(cluster, self.stores);
        let old = applied.as_ref().and_then(|applied| {
            let before = DesiredCluster {
                is_limited: cluster.is_limited,
                pod_ids: cluster.pod_ids,
                has_tls: self.has_tls(),
                route: cluster.present_route(self.stores),
                ..DesiredCluster::of(applied, present_image.as_deref().unwrap_or(self.default_image))?
            };
            Some(self.build(&before, &workloads, &present, BackupWork::of(applied)))
        });
        let templates = Templates {
            stores: self.stores,
            namespace: &cluster.namespace,
            old: old.unwrap_or_default(),
            new,
        };
        let (mut resizes, mut warnings, mut known) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut verdict = None;
        for node in &mut inventory.nodes {
            let Some(pod) = hidden::shown(self.stores, &cluster.namespace, &node.name) else { continue };
            let Some((live, next)) =
                templates.of(Kind::StatefulSet, &names::shard(&cluster.name, node.shard))
            else {
                continue;
            };
            let own = match pod.labels().get(REVISION).filter(|_| node.template != Template::Current) {
                None => Some(live),
                Some(revision) if known.contains_key(revision) => known.get(revision).cloned().flatten(),
                Some(revision) => {
                    let found =
                        revisions::template(client, &cluster.namespace, revision).await?.map(normalized);
                    known.entry(revision.clone()).or_insert(found).clone()
                }
            };
            let is_same = own.as_ref() == Some(&next);
            let in_place = own.and_then(|own| difference(own, next.clone()).in_place(&pod));
            node.template = match (view::outdated(&pod), in_place) {
                _ if is_same => Template::Current,
                (Template::Outdated, Some((_, false))) => Template::Current,
                (Template::Outdated, Some((_, true))) => {
                    // The API server's answer depends on the resources, which are the same for all pods.
                    if verdict.is_none() {
                        verdict = Some(try_resize(client, &pod, &next, &mut warnings).await);
                    }
                    resized(node, verdict == Some(true), &mut resizes)
                }
                (outdated, _) => outdated,
            };
        }
        let begun = resize::find(cluster, self.stores, Timestamp::now());
        let others = inventory.nodes.iter_mut().filter(|node| !resizes.contains(&node.name));
        others.for_each(|node| update::mark_failed_resize(&begun, node));
        Storage::of(cluster, self.stores).add_to(&mut inventory);
        inventory.lacks_volumes = Storage::of(self.cluster, self.stores).lacks_volumes();
        resizes.retain(|node| !inventory.replacements.outdated.contains(node));
        let mut proxy = templates.companion(names::proxy(&cluster.name));
        proxy.restarts |= proxy.after > 0 && lifecycle::are_proxies_deferred(cluster, self.stores);
        proxy.is_deferred = rollout.is_paused;
        Ok(Updates {
            inventory,
            resizes,
            proxy,
            backup: templates.companion(names::backup(&cluster.name)),
            warnings,
        })
    }

    /// Whether the nodes start with TLS now.
    fn has_tls(&self) -> bool {
        let secret = state_secret(&self.cluster.name);
        self.stores.sets_of(&self.key()).iter().any(|set| secrets::uses(set, &self.cluster.uid, &secret))
    }

    /// Builds the objects as `apply` does. A StatefulSet that must be created again is included as well.
    fn build(
        &self,
        cluster: &DesiredCluster,
        workloads: &[Workload],
        rollout: &ProxyRollout,
        backup: Option<BackupWork>,
    ) -> Vec<Built> {
        let of_nodes = self.inheritance.of_nodes(cluster);
        let plain = of_nodes.objects_for(None, backup.as_ref(), workloads, |_| None);
        let mut objects = plain.clone();
        Storage::of(cluster, self.stores).adjust(&of_nodes, workloads, &mut objects);
        lifecycle::adjust(cluster, rollout, &mut objects);
        objects.extend(plain);
        objects
    }
}

/// The operator's default node image, if the cluster's nodes use it.
pub fn default_image(cluster: &DesiredCluster, stores: &Stores) -> Option<String> {
    lifecycle::applied_spec(cluster, stores).filter(|spec| spec.image.is_none())?;
    let set = stores.set(&cluster.namespace, &names::shard(&cluster.name, 0))?;
    resize::node_container(unfolded(&set).spec?.template.spec?.containers)?.image
}

fn resized(node: &SightedNode, is_allowed: bool, resizes: &mut Vec<String>) -> Template {
    resizes.extend(is_allowed.then(|| node.name.clone()));
    if is_allowed { Template::Current } else { Template::Outdated }
}

/// Asks the API server whether a pod may get the resources of `template` in place.
async fn try_resize(client: &Client, pod: &Pod, template: &Value, warnings: &mut Vec<String>) -> bool {
    let containers =
        template.pointer("/spec/containers").and_then(|all| serde_json::from_value(all.clone()).ok());
    let Some(wanted) = containers.and_then(resize::node_container) else { return false };
    let outcome = resize::dry_run(client, pod, &wanted).await;
    warnings.push(match &outcome {
        Ok(None) => "a pod is restarted instead of resized if its Kubernetes node lacks the capacity".to_owned(),
        Ok(Some(why)) => format!("the pods cannot be resized in place: {why}"),
        Err(why) => format!(
            "the pods are restarted instead if Kubernetes refuses to resize them, which could not be checked: {why}"
        ),
    });
    !matches!(outcome, Ok(Some(_)))
}

/// The objects before and after an edit, as the operator builds them.
struct Templates<'a> {
    stores: &'a Stores,
    namespace: &'a str,
    old: Vec<Built>,
    new: Vec<Built>,
}

fn field<'a>(objects: &'a [Built], kind: Kind, name: &str, path: &str) -> Option<&'a Value> {
    objects.iter().find(|built| built.kind == kind && built.name == name)?.object.pointer(path)
}

impl Templates<'_> {
    /// An object's pod template now, and after the edit.
    fn of(&self, kind: Kind, name: &str) -> Option<(Value, Value)> {
        const PATH: &str = "/spec/template";
        let live = normalized(self.stores.get(kind, self.namespace, name)?.pointer_mut(PATH)?.take());
        let old = field(&self.old, kind, name, PATH).unwrap_or(&Value::Null);
        let next = normalized(applied_to(&live, old, field(&self.new, kind, name, PATH)?));
        Some((live, next))
    }

    fn companion(&self, name: String) -> Companion {
        const PATH: &str = "/spec/replicas";
        let count = |replicas: Option<&Value>| replicas.and_then(|count| count.as_u64()?.try_into().ok());
        let live = self.stores.get(Kind::Deployment, self.namespace, &name);
        let before = count(live.as_ref().and_then(|live| live.pointer(PATH))).unwrap_or(0);
        let after = count(field(&self.new, Kind::Deployment, &name, PATH)).unwrap_or(0);
        let has_changed = self.of(Kind::Deployment, &name).is_some_and(|(live, next)| live != next);
        Companion {
            name,
            before,
            after,
            restarts: has_changed && before > 0 && after > 0,
            is_deferred: false,
        }
    }
}

/// Drops the fields that are not part of a pod template, such as the patch directive in a revision.
fn normalized(template: Value) -> Value {
    serde_json::from_value::<PodTemplateSpec>(template.clone()).map_or(template, |typed| json!(typed))
}
