//! Adopts the objects that a former KvCluster of the same name has left running: after `--cascade=orphan`, or a restore
//! from a backup.
//!
//! A node gets the UID of its cluster when it starts. So the nodes keep the UID that they have, also in later pods, and
//! the UID of the new KvCluster only says who owns the objects.

use std::borrow::Cow;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use kube::api::{Patch, PatchParams};
use kube::{Resource, ResourceExt};
use serde_json::json;

use super::apply::{api_of, failed};
use super::build::{Cluster, Kind};
use super::hidden::UID_FLAG;
use super::stores::{Key, Objects, Stores, containers, unfolded};
use super::{Error, KubernetesProvider, names};
use crate::crd::KvCluster;

/// The flag by which a node gets its DNS name, which has the namespace in it.
pub(super) const HOSTNAME_FLAG: &str = "--cluster-announce-hostname";

/// The label by which Velero marks all objects of one restore.
const RESTORE: &str = "velero.io/restore-name";

/// What a KvCluster has from a former one of its name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inheritance {
    /// The UID that the nodes know their cluster by, if it has had nodes before.
    nodes_uid: Option<String>,
    /// When the KvCluster was created, and by which restore.
    created: Option<Time>,
    restore: Option<String>,
}

/// An object that a cluster can adopt.
pub(crate) struct Orphan {
    pub kind: Kind,
    pub name: String,
    version: Option<String>,
}

impl Inheritance {
    /// What this KvCluster inherits. A backup may bring back pods before their StatefulSet.
    pub fn of(object: &KvCluster, cluster: &Cluster, stores: &Stores) -> Self {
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

    /// Whether a StatefulSet still names a deleted KvCluster as its owner. Either Kubernetes is about to collect it, or the
    /// watch has yet to show that it is an orphan.
    pub fn is_undecided(object: &KvCluster, cluster: &Cluster, stores: &Stores) -> bool {
        let this = Self::without_nodes(object);
        stores.sets_of(&key(cluster)).iter().any(|set| {
            set.metadata.deletion_timestamp.is_none()
                && set.owner_references().iter().any(|owner| is_former(cluster, owner))
                && !this.is_orphan(cluster, &set.metadata)
        })
    }

    /// The cluster with the UID that its nodes know.
    pub fn of_nodes<'a>(&self, cluster: &'a Cluster) -> Cow<'a, Cluster> {
        match self.nodes_uid.as_ref().filter(|uid| **uid != cluster.uid) {
            Some(uid) => Cow::Owned(Cluster { uid: uid.clone(), ..cluster.clone() }),
            None => Cow::Borrowed(cluster),
        }
    }

    /// Whether an object has the cluster's label, and no owner that exists. The objects of a KvCluster that was deleted with
    /// its dependents do not count: Kubernetes is collecting them.
    pub fn is_orphan(&self, cluster: &Cluster, meta: &ObjectMeta) -> bool {
        let label = |name: &str| meta.labels.as_ref().and_then(|labels| labels.get(name));
        // Times have whole seconds.
        let is_newer = self.created.is_some() && meta.creation_timestamp > self.created;
        let is_restored = is_newer || (self.restore.is_some() && label(RESTORE) == self.restore.as_ref());
        let mut owners = meta.owner_references.iter().flatten();
        label(names::CLUSTER) == Some(&cluster.name)
            && meta.deletion_timestamp.is_none()
            && owners.all(|owner| is_restored && is_former(cluster, owner))
    }

    /// The orphans that the operator has made for a cluster of this name. A user's copy of such an object has another name.
    pub fn orphans(&self, cluster: &Cluster, stores: &Stores) -> Vec<Orphan> {
        let mut found = self.among(cluster, Kind::StatefulSet, &stores.sets);
        // Nodes with another UID could not be managed. Those of another namespace are copies of a cluster that may still run.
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

    fn among<K>(&self, cluster: &Cluster, kind: Kind, objects: &Objects<K>) -> Vec<Orphan>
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

fn key(cluster: &Cluster) -> Key {
    (cluster.namespace.clone(), cluster.name.clone())
}

/// Whether this KvCluster owns the object.
pub(super) fn is_owned(cluster: &Cluster, meta: &ObjectMeta) -> bool {
    meta.owner_references.iter().flatten().any(|owner| owner.uid == cluster.uid)
}

/// Whether an owner is a former KvCluster of this name.
pub(super) fn is_former(cluster: &Cluster, owner: &OwnerReference) -> bool {
    owner.kind == "KvCluster" && owner.name == cluster.name && owner.uid != cluster.uid
}

/// Whether a cluster of this name has such an object, with any spec.
fn is_own_name(cluster: &Cluster, kind: Kind, name: &str) -> bool {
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

fn uid_of_set(cluster: &Cluster, set: &StatefulSet) -> Option<String> {
    uid_in(cluster, &unfolded(set).spec?.template.spec?.containers)
}

/// The UID that these containers start a node with, if the node was made for the cluster's name and namespace.
fn uid_in(cluster: &Cluster, containers: &[Container]) -> Option<String> {
    let value = |flag: &str| {
        let mut pairs = containers.iter().flat_map(|one| &one.args).flat_map(|args| args.windows(2));
        pairs.find(|pair| pair.first().is_some_and(|first| first == flag))?.get(1).cloned()
    };
    let domain = names::hostname(&cluster.name, &cluster.namespace, "");
    value(UID_FLAG).filter(|_| value(HOSTNAME_FLAG).is_some_and(|name| name.ends_with(&domain)))
}

impl KubernetesProvider {
    /// Takes in the cluster that a KvCluster asks for. The spec does not tell how adopted nodes have shared out the slots, so the
    /// Services for clients of a single server stay as they are until the status does.
    pub(crate) fn follow(&self, object: &KvCluster, mut cluster: Cluster) {
        let is_adopted = self.inheritance.of_nodes(&cluster).uid != cluster.uid;
        let mut shards = object.status.iter().flat_map(|status| &status.shards);
        if is_adopted && shards.all(|shard| shard.slots.is_empty()) {
            cluster.is_whole = None;
        }
        self.set_cluster(cluster);
    }

    /// Makes the KvCluster the owner of these objects. While it is being deleted, its objects are orphans on purpose. An object
    /// that is refused holds up no other.
    pub(super) async fn adopt(&self, cluster: &Cluster, orphans: &[Orphan]) -> Result<(), Error> {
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
                // The object has changed, and is looked at again.
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
                Err(source) => refused = refused.or(Some(failed("adopt", kind.name(), name, source))),
            }
        }
        if let Some((first, others)) = adopted.split_first() {
            let more =
                if others.is_empty() { String::new() } else { format!(" and {} more objects", others.len()) };
            self.tell(cluster, "Adopted", format!("adopted {first}{more}, which had lost the owner")).await;
        }
        refused.map_or(Ok(()), |error| Err(error.into()))
    }
}
