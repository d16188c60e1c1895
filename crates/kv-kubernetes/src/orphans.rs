//! Adopts objects left behind by a previous KvCluster with the same name, after `--cascade=orphan` or a
//! restore from a backup.
//!
//! A node is given its cluster UID at startup. Adopted nodes keep the old UID, even in new pods, and the new
//! KvCluster's UID is only used for object ownership.

use std::borrow::Cow;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use kube::api::{Patch, PatchParams};
use kube::{Resource, ResourceExt};
use kv_api::KvCluster;
use serde_json::json;

use super::apply::{api_of, failed};
use super::build::{DesiredCluster, Kind};
use super::hidden::UID_FLAG;
use super::stores::{Key, Objects, Stores, containers, unfolded};
use super::{Error, KubernetesProvider, names};

/// The flag that passes a node its DNS name, which includes the namespace.
pub(super) const HOSTNAME_FLAG: &str = "--cluster-announce-hostname";

/// The label that Velero sets on all objects of a restore.
const RESTORE: &str = "velero.io/restore-name";

/// What a KvCluster inherits from a previous one with the same name.
#[derive(Clone, Debug, Default)]
pub struct Inheritance {
    /// The cluster UID used by existing nodes, if there are any.
    nodes_uid: Option<String>,
    /// The KvCluster's creation time, and the Velero restore that created it.
    created: Option<Time>,
    restore: Option<String>,
}

/// An object that a cluster can adopt.
pub struct Orphan {
    pub kind: Kind,
    pub name: String,
    version: Option<String>,
}

impl Inheritance {
    /// Determines what this KvCluster inherits. A restore may recreate pods before their StatefulSet.
    pub fn of(object: &KvCluster, cluster: &DesiredCluster, stores: &Stores) -> Self {
        let this = Self::without_nodes(object);
        let key = key(cluster);
        let (sets, pods) = (stores.sets_of(&key), stores.pods_of(&key));
        let of_sets = sets.iter().filter_map(|set| {
            names::shard_of_set(&cluster.name, &set.name_any())?;
            let counts = is_owned(cluster, &set.metadata) || this.is_orphan(cluster, &set.metadata);
            counts.then(|| uid_of_set(cluster, set))?
        });
        let is_loose = |pod: &Pod| {
            names::node_of(&cluster.name, &pod.name_any()).is_some()
                && pod.owner_references().is_empty()
                && pod.metadata.deletion_timestamp.is_none()
        };
        let of_pods =
            pods.iter().filter(|pod| is_loose(pod)).filter_map(|pod| uid_in(cluster, &containers(pod)));
        let nodes_uid = of_sets.chain(of_pods).next();
        Self { nodes_uid, ..this }
    }

    fn without_nodes(object: &KvCluster) -> Self {
        Self {
            nodes_uid: None,
            created: object.creation_timestamp(),
            restore: object.labels().get(RESTORE).cloned(),
        }
    }

    /// Whether a StatefulSet is still owned by a deleted KvCluster. Either it is about to be garbage
    /// collected, or the watch has not yet seen it being orphaned.
    pub fn is_undecided(object: &KvCluster, cluster: &DesiredCluster, stores: &Stores) -> bool {
        let this = Self::without_nodes(object);
        stores.sets_of(&key(cluster)).iter().any(|set| {
            set.metadata.deletion_timestamp.is_none()
                && set.owner_references().iter().any(|owner| is_former(cluster, owner))
                && !this.is_orphan(cluster, &set.metadata)
        })
    }

    /// Returns the cluster with the UID that its nodes use.
    pub fn of_nodes<'a>(&self, cluster: &'a DesiredCluster) -> Cow<'a, DesiredCluster> {
        match self.nodes_uid.as_ref().filter(|uid| **uid != cluster.uid) {
            Some(uid) => Cow::Owned(DesiredCluster { uid: uid.clone(), ..cluster.clone() }),
            None => Cow::Borrowed(cluster),
        }
    }

    /// Whether an object has the cluster's label but no existing owner. Excludes objects that are being
    /// garbage collected after a cascading deletion.
    pub fn is_orphan(&self, cluster: &DesiredCluster, meta: &ObjectMeta) -> bool {
        let label = |name: &str| meta.labels.as_ref().and_then(|labels| labels.get(name));
        // Timestamps only have one-second resolution.
        let is_newer = self.created.is_some() && meta.creation_timestamp > self.created;
        let is_restored = is_newer || (self.restore.is_some() && label(RESTORE) == self.restore.as_ref());
        let mut owners = meta.owner_references.iter().flatten();
        label(names::CLUSTER) == Some(&cluster.name)
            && meta.deletion_timestamp.is_none()
            && owners.all(|owner| is_restored && is_former(cluster, owner))
    }

    /// Returns the orphaned objects that the operator created for a cluster with this name. User-made copies
    /// are excluded because their names differ.
    pub fn orphans(&self, cluster: &DesiredCluster, stores: &Stores) -> Vec<Orphan> {
        let mut found = self.among(cluster, Kind::StatefulSet, &stores.sets);
        // Nodes with a different UID cannot be managed. Nodes configured for another namespace are copies of
        // a cluster that may still be running.
        found.retain(|orphan| {
            let uid = stores.set(&cluster.namespace, &orphan.name).and_then(|set| uid_of_set(cluster, &set));
            uid.is_some_and(|uid| uid == self.of_nodes(cluster).uid)
        });
        found.extend(self.among(cluster, Kind::ConfigMap, &stores.configs));
        found.extend(self.among(cluster, Kind::Service, &stores.services));
        found.extend(self.among(cluster, Kind::PodDisruptionBudget, &stores.budgets));
        found.extend(self.among(cluster, Kind::NetworkPolicy, &stores.policies));
        found.extend(self.among(cluster, Kind::Deployment, &stores.deployments));
        found
    }

    fn among<K>(&self, cluster: &DesiredCluster, kind: Kind, objects: &Objects<K>) -> Vec<Orphan>
    where
        K: Resource<DynamicType = ()> + Clone + 'static,
    {
        let objects = objects.of(&key(cluster)).into_iter().filter(|object| {
            self.is_orphan(cluster, object.meta())
                && object.annotations().contains_key(names::APPLIED)
                && is_own_name(cluster, kind, &object.name_any())
        });
        objects
            .map(|object| Orphan { kind, name: object.name_any(), version: object.resource_version() })
            .collect()
    }
}

fn key(cluster: &DesiredCluster) -> Key {
    (cluster.namespace.clone(), cluster.name.clone())
}

/// Whether this KvCluster owns the object.
pub(super) fn is_owned(cluster: &DesiredCluster, meta: &ObjectMeta) -> bool {
    meta.owner_references.iter().flatten().any(|owner| owner.uid == cluster.uid)
}

/// Whether `owner` is a previous KvCluster with the same name.
pub(super) fn is_former(cluster: &DesiredCluster, owner: &OwnerReference) -> bool {
    owner.kind == "KvCluster" && owner.name == cluster.name && owner.uid != cluster.uid
}

/// Whether the cluster could own an object with this kind and name under any spec.
fn is_own_name(cluster: &DesiredCluster, kind: Kind, name: &str) -> bool {
    let own = &cluster.name;
    let is_of_shard = names::shard_of_set(own, name).is_some();
    let is_of_proxies = name == names::proxy(own);
    let is_of_backup = name == names::backup(own);
    let is_known = match kind {
        Kind::ConfigMap => name == names::config(own),
        Kind::StatefulSet => is_of_shard,
        Kind::PodDisruptionBudget => is_of_shard || is_of_proxies,
        Kind::NetworkPolicy => name == own || is_of_proxies || is_of_backup,
        Kind::Deployment => is_of_proxies || is_of_backup,
        Kind::Service => {
            is_of_proxies
                || is_of_backup
                || [names::master(own), names::readonly(own), names::proxies(own)]
                    .iter()
                    .any(|service| service == name)
                || names::behind_external(own, name).is_some()
        }
    };
    is_known || cluster.objects(&[], |_| None).iter().any(|built| built.kind == kind && built.name == name)
}

fn uid_of_set(cluster: &DesiredCluster, set: &StatefulSet) -> Option<String> {
    uid_in(cluster, &unfolded(set).spec?.template.spec?.containers)
}

/// Returns the cluster UID from the container arguments, if they were built for this cluster's name and
/// namespace.
fn uid_in(cluster: &DesiredCluster, containers: &[Container]) -> Option<String> {
    let value = |flag: &str| {
        let mut pairs = containers.iter().flat_map(|one| &one.args).flat_map(|args| args.windows(2));
        pairs.find(|pair| pair.first().is_some_and(|first| first == flag))?.get(1).cloned()
    };
    let domain = names::hostname(&cluster.name, &cluster.namespace, "");
    value(UID_FLAG).filter(|_| value(HOSTNAME_FLAG).is_some_and(|name| name.ends_with(&domain)))
}

impl KubernetesProvider {
    /// Updates the desired cluster. The spec does not say how slots are distributed among adopted nodes, so
    /// the Services for non-cluster-aware clients are left unchanged until the status shows it.
    pub(crate) fn follow(&self, object: &KvCluster, mut cluster: DesiredCluster) {
        let is_adopted = self.inheritance.of_nodes(&cluster).uid != cluster.uid;
        let mut shards = object.status.iter().flat_map(|status| &status.shards);
        if is_adopted && shards.all(|shard| shard.slots.is_empty()) {
            cluster.is_whole = None;
        }
        self.set_desired(cluster);
    }

    /// Makes the KvCluster the owner of `orphans`. Does nothing while it is being deleted, because its
    /// objects are then orphaned deliberately. A failure on one object does not block the others.
    pub(super) async fn adopt(&self, cluster: &DesiredCluster, orphans: &[Orphan]) -> Result<(), Error> {
        if orphans.is_empty() || !self.stands(cluster).await? {
            return Ok(());
        }
        let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
        let (mut adopted, mut refused) = (Vec::new(), None);
        for Orphan { kind, name, version } in orphans {
            let metadata =
                json!({ "resourceVersion": version, "ownerReferences": [cluster.owner_reference()] });
            let patch = Patch::Merge(json!({ "metadata": metadata }));
            match api_of(&self.client, cluster, *kind).patch(name, &params, &patch).await {
                Ok(_) => {
                    self.metrics.wrote(kind.name());
                    adopted.push(format!("{} {name}", kind.name()));
                }
                // The object has changed and will be checked again.
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
                Err(source) => refused = refused.or(Some(failed("adopt", kind.name(), name, source))),
            }
        }
        if let Some((first, others)) = adopted.split_first() {
            let more =
                if others.is_empty() { String::new() } else { format!(" and {} more objects", others.len()) };
            self.notify(cluster, "Adopted", format!("adopted orphaned {first}{more}")).await;
        }
        refused.map_or(Ok(()), |error| Err(error.into()))
    }
}
