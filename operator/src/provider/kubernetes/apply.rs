//! Writes the objects of a cluster where they differ from the wanted ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Api, DeleteParams, DynamicObject, Patch, PatchParams, Preconditions};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, ResourceExt};
use kv_core::control::digest;
use kv_core::plan::Workload;
use serde_json::{Value, json};

use super::build::{Built, ClaimTemplate, Cluster, Kind};
use super::differ::{difference, has_more, in_place_of, stamped};
use super::hidden::lost_labels;
use super::lifecycle::{self, ProxyRollout};
use super::orphans::Inheritance;
use super::retries::Object;
use super::stores::{Key, Stores};
use super::{explain, lock, names, volumes};
use crate::crd::ExternalType;
use crate::provider::backup::BackupWork;

/// Why an object is not as wanted.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ApplyError {
    /// The API server refused a request, or did not answer.
    #[error("cannot {verb} {kind} {name}: {why}")]
    Api {
        /// What the request was to do.
        verb: &'static str,
        /// Kind of the object.
        kind: &'static str,
        /// Name of the object.
        name: String,
        /// The answer of the API server.
        why: String,
    },
    /// An object of this name exists, and belongs to somebody else.
    #[error(
        "{kind} {name} exists and does not belong to this cluster; delete or rename it, or rename the cluster"
    )]
    NotOwned {
        /// Kind of the object.
        kind: &'static str,
        /// Name of the object.
        name: String,
    },
    /// An object of this name belongs to a deleted cluster with the same name. Kubernetes will collect it.
    #[error(
        "{kind} {name} is left over from a deleted cluster of this name; Kubernetes is about to delete it"
    )]
    Leftover {
        /// Kind of the object.
        kind: &'static str,
        /// Name of the object.
        name: String,
    },
    /// Somebody else keeps changing a field back.
    #[error(
        "{kind} {name} does not keep its {field}: something else writes it again and again; make that stop"
    )]
    Contested {
        /// Kind of the object.
        kind: &'static str,
        /// Name of the object.
        name: String,
        /// The path of the field.
        field: String,
    },
    /// A volume cannot grow to the wanted size.
    #[error("PersistentVolumeClaim {name} cannot grow to {size}: {why}")]
    Growth {
        /// Name of the claim.
        name: String,
        /// The wanted size.
        size: String,
        /// The answer of the API server.
        why: String,
    },
}

/// One write to the API server.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Create or change an object.
    Apply {
        /// The object as wanted.
        built: Built,
        /// The first field that differs; `None` if the object does not exist.
        field: Option<String>,
    },
    /// Delete an object that is no longer wanted.
    Delete {
        /// Kind of the object.
        kind: Kind,
        /// Name of the object.
        name: String,
        /// UID of the object, so that no later object of this name is deleted.
        uid: String,
    },
    /// Let a volume grow.
    Grow {
        /// Name of the claim.
        name: String,
        /// The wanted size.
        size: String,
    },
    /// Reduce the request of a claim whose volume could not grow.
    TakeBack {
        /// Name of the claim.
        name: String,
        /// The new size in the request.
        size: String,
    },
    /// Remove a label from a volume that earlier releases set, and by which Argo CD could delete the volume.
    Spare {
        /// Name of the claim.
        name: String,
    },
    /// Give the claim of a volume the labels and annotations of the spec.
    Describe {
        /// Name of the claim.
        name: String,
        /// The labels and annotations. The API server removes those that were applied before and are missing now.
        metadata: Value,
    },
    /// Restore the labels by which a pod is selected.
    Label {
        /// Name of the pod.
        name: String,
        /// UID of the pod, so that no later pod of this name gets the labels.
        uid: String,
        /// The labels.
        labels: Value,
    },
}

impl Change {
    /// Whether the change creates an object.
    #[must_use]
    pub const fn creates(&self) -> bool {
        matches!(self, Self::Apply { field: None, .. })
    }

    /// Whether the cluster is as wanted without the change, too.
    #[must_use]
    pub const fn is_courtesy(&self) -> bool {
        matches!(self, Self::TakeBack { .. } | Self::Delete { kind: Kind::Service, .. })
    }

    /// The error to report if somebody keeps undoing the change.
    #[must_use]
    pub fn contest(&self) -> Option<ApplyError> {
        let Self::Apply { built, field: Some(field) } = self else { return None };
        Some(ApplyError::Contested {
            kind: built.kind.name(),
            name: built.name.clone(),
            field: field.clone(),
        })
    }

    /// Differs between changes. It is short, since it is kept for minutes for each object.
    #[must_use]
    pub fn digest(&self) -> String {
        digest(format!("{self:?}").as_bytes())
    }

    /// Kind and name of the object that the change writes.
    #[must_use]
    pub fn object(&self) -> Object {
        match self {
            Self::Apply { built, .. } => (built.kind.name(), built.name.clone()),
            Self::Delete { kind, name, .. } => (kind.name(), name.clone()),
            Self::Grow { name, .. }
            | Self::TakeBack { name, .. }
            | Self::Spare { name }
            | Self::Describe { name, .. } => ("PersistentVolumeClaim", name.clone()),
            Self::Label { name, .. } => ("Pod", name.clone()),
        }
    }
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Apply { built, field: None } => write!(f, "create {} {}", built.kind.name(), built.name),
            Self::Apply { built, field: Some(field) } => {
                write!(f, "update {} {} ({})", built.kind.name(), built.name, field.trim_start_matches('.'))
            }
            Self::Delete { kind, name, .. } => write!(f, "delete {} {name}", kind.name()),
            Self::Grow { name, size } => write!(f, "grow PersistentVolumeClaim {name} to {size}"),
            Self::TakeBack { name, size } => {
                write!(f, "have PersistentVolumeClaim {name} ask for {size} again")
            }
            Self::Spare { name } => {
                write!(f, "take the label {} from PersistentVolumeClaim {name}", names::INSTANCE)
            }
            Self::Describe { name, .. } => write!(f, "label PersistentVolumeClaim {name}"),
            Self::Label { name, .. } => write!(f, "give Pod {name} back its labels"),
        }
    }
}

/// Objects that the API server stored otherwise than they were written, because admission changes them, as with GKE
/// Autopilot and Kyverno. The stored form counts as wanted until somebody changes the object again.
#[derive(Debug, Default)]
pub struct Admitted(Mutex<BTreeMap<Object, Kept>>);

/// What was written, and what the API server stored instead.
#[derive(Debug)]
struct Kept {
    asked: Value,
    came: Value,
}

impl Admitted {
    /// Takes in what the API server stored for an object.
    fn note(&self, built: &Built, live: &Value) {
        let object = (built.kind.name(), built.name.clone());
        let mut kept = lock(&self.0);
        let Some(field) = difference(&built.object, live) else {
            kept.remove(&object);
            return;
        };
        let came = in_place_of(&built.object, live);
        let is_news = kept.get(&object).is_none_or(|before| before.came != came);
        if is_news {
            tracing::info!(kind = object.0, name = %object.1, %field, "the API server has changed a field; the operator leaves it like that");
        }
        kept.insert(object, Kept { asked: built.object.clone(), came });
    }

    /// Whether an object is still as it was stored when the same was last written.
    fn holds(&self, built: &Built, wanted: &Value, live: &Value) -> bool {
        let kept = lock(&self.0);
        let kept = kept.get(&(built.kind.name(), built.name.clone()));
        kept.is_some_and(|kept| kept.asked == *wanted && difference(&kept.came, live).is_none())
    }
}

/// The changes that make the cluster as wanted, and an error for each object that belongs to somebody else. `hidden`
/// are pods of the cluster that the watches do not show.
#[must_use]
pub fn changes(
    cluster: &Cluster,
    workloads: &[Workload],
    stores: &Stores,
    hidden: &[Arc<Pod>],
    admitted: &Admitted,
) -> (Vec<Change>, Vec<ApplyError>) {
    let rollout = ProxyRollout::present(cluster, stores);
    changes_for(None, cluster, &Inheritance::default(), workloads, stores, hidden, (admitted, &rollout, None))
}

/// Like [`changes`], with NetworkPolicies that let in only the operators of this namespace, and for a cluster that may
/// have nodes of a former one. Its orphans get neither a change nor an error. `rollout` keeps the proxies to the update windows.
/// `backup` is the work of `kv-backup`.
pub(crate) fn changes_for(
    operator_namespace: Option<&str>,
    cluster: &Cluster,
    inheritance: &Inheritance,
    workloads: &[Workload],
    stores: &Stores,
    hidden: &[Arc<Pod>],
    (admitted, rollout, backup): (&Admitted, &ProxyRollout, Option<&BackupWork>),
) -> (Vec<Change>, Vec<ApplyError>) {
    let key: Key = (cluster.namespace.clone(), cluster.name.clone());
    let sets = stores.sets_of(&key);
    let claims_of = |shard| {
        let set = sets.iter().find(|set| set.name_any() == names::shard(&cluster.name, shard))?;
        claim_template(set)
    };
    let (mut changes, mut refused) = (Vec::new(), Vec::new());
    let of_nodes = inheritance.of_nodes(cluster);
    let mut objects = of_nodes.objects_for(operator_namespace, backup, workloads, claims_of);
    lifecycle::adjust(cluster, rollout, &mut objects);
    for owners in objects.iter_mut().filter_map(|built| built.object.pointer_mut("/metadata/ownerReferences"))
    {
        *owners = json!([cluster.owner_reference()]);
    }
    let orphans = inheritance.orphans(cluster, stores);
    let mut closed = surplus_external(cluster, &objects, stores, &key);
    closed.extend(surplus_beside_nodes(cluster, &objects, stores));
    for built in objects {
        let wanted = stamped(built.object.clone());
        let field = match stores.get(built.kind, &cluster.namespace, &built.name) {
            // The operator that created or deleted this Service knew whether it is needed.
            None if cluster.is_whole.is_none() && is_for_plain_clients(cluster, &built.name) => continue,
            None => None,
            Some(_) if orphans.iter().any(|one| one.kind == built.kind && one.name == built.name) => continue,
            Some(live) => {
                if let Err(error) = owned(cluster, built.kind.name(), &built.name, &live) {
                    refused.push(error);
                    continue;
                }
                // First the comparison without the stamp: it names the field that differs. The stamp only says that
                // something does.
                match difference(&built.object, &live).or_else(|| difference(&wanted, &live)) {
                    None => continue,
                    Some(_) if admitted.holds(&built, &wanted, &live) => continue,
                    different => different,
                }
            }
        };
        changes.push(Change::Apply { built: Built { object: wanted, ..built }, field });
    }
    let surplus = |kind, meta| surplus(cluster, workloads, kind, meta);
    changes.extend(sets.iter().filter_map(|set| surplus(Kind::StatefulSet, &set.metadata)));
    let budgets = stores.budgets_of(&key);
    changes.extend(budgets.iter().filter_map(|budget| surplus(Kind::PodDisruptionBudget, &budget.metadata)));
    if cluster.is_whole == Some(false) {
        changes.extend(stores.services_of(&key).iter().filter_map(|service| {
            let (name, uid) = (service.name_any(), service.uid()?);
            let goes = is_for_plain_clients(cluster, &name) && is_alive_and_own(cluster, &service.metadata);
            goes.then_some(Change::Delete { kind: Kind::Service, name, uid })
        }));
    }
    changes.extend(closed);
    if cluster.spec.network_policy.is_none() {
        changes.extend(stores.policies_of(&key).iter().filter_map(|policy| {
            let (name, uid) = (policy.name_any(), policy.uid()?);
            let goes = name == cluster.name && is_alive_and_own(cluster, &policy.metadata);
            goes.then_some(Change::Delete { kind: Kind::NetworkPolicy, name, uid })
        }));
    }
    let claims = stores.claims_of(&key);
    changes.extend(volumes::changes(cluster, workloads, &claims));
    changes.extend(unlabelled(&of_nodes, &stores.pods_of(&key)));
    changes.extend(unlabelled(&of_nodes, hidden));
    (changes, refused)
}

/// The deletion of an object, if it belongs to this cluster and to a shard that is no longer wanted.
fn surplus(cluster: &Cluster, workloads: &[Workload], kind: Kind, meta: &ObjectMeta) -> Option<Change> {
    let (name, uid) = (meta.name.clone()?, meta.uid.clone()?);
    // By the name, since labels can be lost.
    let shard = names::shard_of_set(&cluster.name, &name)?;
    let is_wanted = workloads.iter().any(|workload| workload.shard == shard);
    (is_alive_and_own(cluster, meta) && !is_wanted).then_some(Change::Delete { kind, name, uid })
}

/// The deletions of external Services that are no longer wanted. A removed node keeps its Service while it still
/// redirects clients.
fn surplus_external(cluster: &Cluster, wanted: &[Built], stores: &Stores, key: &Key) -> Vec<Change> {
    let wanted: BTreeSet<_> = wanted.iter().map(|built| &built.name).collect();
    let has_services =
        cluster.spec.external().is_some_and(|external| external.kind != ExternalType::HostPort);
    let deletion = |service: &Arc<Service>| {
        let (name, uid) = (service.name_any(), service.uid()?);
        let pod = stores.pods.get(&cluster.namespace, names::behind_external(&cluster.name, &name)?);
        let stays = wanted.contains(&name) || (has_services && pod.is_some());
        (!stays && is_alive_and_own(cluster, &service.metadata)).then_some(Change::Delete {
            kind: Kind::Service,
            name,
            uid,
        })
    };
    stores.services_of(key).iter().filter_map(deletion).collect()
}

/// The deletions of the objects of proxies and `kv-backup` that are no longer wanted. The proxies' Secret stays: its password
/// opens nothing once the nodes have dropped the user.
fn surplus_beside_nodes(cluster: &Cluster, wanted: &[Built], stores: &Stores) -> Vec<Change> {
    let deletion = |(kind, name): (Kind, String)| {
        let live = stores.get(kind, &cluster.namespace, &name)?;
        let meta: ObjectMeta = serde_json::from_value(live.get("metadata")?.clone()).ok()?;
        let stays = wanted.iter().any(|built| built.kind == kind && built.name == name);
        let goes = !stays && is_alive_and_own(cluster, &meta);
        goes.then_some(Change::Delete { kind, name, uid: meta.uid? })
    };
    let kinds = [Kind::Service, Kind::Deployment, Kind::PodDisruptionBudget, Kind::NetworkPolicy];
    let named = kinds.map(|kind| (kind, names::proxy(&cluster.name)));
    let of_backup = [Kind::Service, Kind::Deployment, Kind::NetworkPolicy]
        .map(|kind| (kind, names::backup(&cluster.name)));
    named
        .into_iter()
        .chain([(Kind::Service, names::proxies(&cluster.name))])
        .chain(of_backup)
        .filter_map(deletion)
        .collect()
}

fn is_alive_and_own(cluster: &Cluster, meta: &ObjectMeta) -> bool {
    let is_own = meta.owner_references.iter().flatten().any(|owner| owner.uid == cluster.uid);
    is_own && meta.deletion_timestamp.is_none()
}

/// Whether a Service of this name is for clients that know no cluster.
fn is_for_plain_clients(cluster: &Cluster, name: &str) -> bool {
    [names::master(&cluster.name), names::readonly(&cluster.name)].iter().any(|service| service == name)
}

fn unlabelled<'a>(cluster: &'a Cluster, pods: &'a [Arc<Pod>]) -> impl Iterator<Item = Change> + 'a {
    pods.iter().filter_map(|pod| {
        let labels = lost_labels(cluster, pod)?;
        Some(Change::Label { name: pod.name_any(), uid: pod.uid()?, labels })
    })
}

fn claim_template(set: &StatefulSet) -> Option<ClaimTemplate> {
    let template = set.spec.as_ref()?.volume_claim_templates.as_ref()?.first()?;
    let ObjectMeta { name, labels, annotations, .. } = template.metadata.clone();
    let metadata = ObjectMeta { name, labels, annotations, ..ObjectMeta::default() };
    Some(ClaimTemplate {
        size: volumes::requested(template)?.to_owned(),
        metadata: serde_json::to_value(metadata).unwrap_or_default(),
    })
}

fn owned(cluster: &Cluster, kind: &'static str, name: &str, live: &Value) -> Result<(), ApplyError> {
    let owners = live.pointer("/metadata/ownerReferences").cloned().unwrap_or_default();
    let owners: Vec<OwnerReference> = serde_json::from_value(owners).unwrap_or_default();
    if owners.iter().any(|owner| owner.uid == cluster.uid) {
        Ok(())
    } else {
        Err(foreign(cluster, kind, name, &owners))
    }
}

/// The error for an object that is not the cluster's own, by its owner references.
pub(super) fn foreign(
    cluster: &Cluster,
    kind: &'static str,
    name: &str,
    owners: &[OwnerReference],
) -> ApplyError {
    let name = name.to_owned();
    match owners.iter().any(|owner| owner.kind == "KvCluster" && owner.name == cluster.name) {
        true => ApplyError::Leftover { kind, name },
        false => ApplyError::NotOwned { kind, name },
    }
}

/// Writes one change. Returns false if nothing had to be written: the watches may have been late.
///
/// # Errors
/// If the API server refuses it, or the object belongs to somebody else.
pub async fn write(
    client: &Client,
    cluster: &Cluster,
    change: &Change,
    admitted: &Admitted,
) -> Result<bool, ApplyError> {
    match change {
        Change::Apply { built, field } => {
            let Some(live) = write_object(client, cluster, built, field.is_none()).await? else {
                return Ok(false);
            };
            admitted.note(built, &live);
            Ok(true)
        }
        Change::Delete { kind, name, uid } => {
            let api = api_of(client, cluster, *kind);
            let only = Preconditions { uid: Some(uid.clone()), resource_version: None };
            let params = DeleteParams { preconditions: Some(only), ..DeleteParams::background() };
            match api.delete(name, &params).await {
                Ok(_) => Ok(true),
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(false),
                // The role in an older chart does not permit this change.
                Err(kube::Error::Api(status)) if status.code == 403 && change.is_courtesy() => Ok(false),
                Err(source) => Err(failed("delete", kind.name(), name, source)),
            }
        }
        Change::Grow { name, size } => match resize(client, cluster, name, size).await {
            Ok(()) => Ok(true),
            Err(source) => {
                Err(ApplyError::Growth { name: name.clone(), size: size.clone(), why: explain(&source) })
            }
        },
        Change::TakeBack { name, size } => match resize(client, cluster, name, size).await {
            Ok(()) => Ok(true),
            // Before Kubernetes 1.32, no claim can request less. The volume has the right size all the same.
            Err(kube::Error::Api(status)) if status.code == 422 => Ok(false),
            Err(source) => Err(failed("patch", "PersistentVolumeClaim", name, source)),
        },
        Change::Spare { name } => {
            let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &cluster.namespace);
            let metadata = json!({
                "labels": { names::INSTANCE: null }, "annotations": names::claim_annotations(),
            });
            let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
            match api.patch_metadata(name, &params, &Patch::Merge(json!({ "metadata": metadata }))).await {
                Ok(_) => Ok(true),
                Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
                Err(source) => Err(failed("label", "PersistentVolumeClaim", name, source)),
            }
        }
        Change::Describe { name, metadata } => {
            let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &cluster.namespace);
            let patch = json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata });
            match api
                .patch_metadata(name, &PatchParams::apply(names::MANAGER).force(), &Patch::Apply(patch))
                .await
            {
                Ok(_) => Ok(true),
                // The claim is gone, and another one of this name may exist.
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(false),
                Err(source) => Err(failed("label", "PersistentVolumeClaim", name, source)),
            }
        }
        Change::Label { name, uid, labels } => {
            let api: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace);
            let metadata = json!({ "name": name, "uid": uid, "labels": labels });
            let patch = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata });
            let params = PatchParams::apply(names::MANAGER).force();
            match api.patch_metadata(name, &params, &Patch::Apply(patch)).await {
                Ok(_) => Ok(true),
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(false),
                Err(source) => Err(failed("label", "Pod", name, source)),
            }
        }
    }
}

async fn resize(client: &Client, cluster: &Cluster, name: &str, size: &str) -> Result<(), kube::Error> {
    let api: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &cluster.namespace);
    let patch = json!({
        "metadata": { "annotations": { names::GROWS_TO: size } },
        "spec": { "resources": { "requests": { "storage": size } } },
    });
    let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
    api.patch(name, &params, &Patch::Merge(patch)).await.map(drop)
}

pub(super) fn api_of(client: &Client, cluster: &Cluster, kind: Kind) -> Api<DynamicObject> {
    let (group, version) = kind.api_version().split_once('/').unwrap_or(("", kind.api_version()));
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind.name()));
    Api::namespaced_with(client.clone(), &cluster.namespace, &resource)
}

/// Returns the object as the API server stored it; `None` if nothing had to be written.
async fn write_object(
    client: &Client,
    cluster: &Cluster,
    built: &Built,
    mut new: bool,
) -> Result<Option<Value>, ApplyError> {
    let api = api_of(client, cluster, built.kind);
    let fail = |verb| move |source| failed(verb, built.kind.name(), &built.name, source);
    let json = |object: DynamicObject| serde_json::to_value(object).unwrap_or_default();
    if new {
        // Without this check, a forced apply would take over an object that belongs to somebody else.
        let found = api.get_opt(&built.name).await.map_err(fail("get"))?;
        if let Some(live) = found.map(json) {
            match owned(cluster, built.kind.name(), &built.name, &live) {
                Err(ApplyError::Leftover { .. }) => return Ok(None),
                owned => owned?,
            }
            if difference(&built.object, &live).is_none() {
                return Ok(None);
            }
            new = false;
        }
    }
    let params = PatchParams::apply(names::MANAGER).force();
    match api.patch(&built.name, &params, &Patch::Apply(&built.object)).await.map(json) {
        Ok(applied) if new || !has_more(&built.object, &applied) => return Ok(Some(applied)),
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 422 && !new => {}
        Err(error) => return Err(fail("apply")(error)),
    }
    // An apply keeps list entries that others have added, such as another port. A merge patch replaces the lists.
    let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
    let fixed = api.patch(&built.name, &params, &Patch::Merge(&built.object)).await;
    fixed.map(json).map(Some).map_err(fail("fix"))
}

/// The error for a request that the API server refused.
pub(super) fn failed(verb: &'static str, kind: &'static str, name: &str, source: kube::Error) -> ApplyError {
    ApplyError::Api { verb, kind, name: name.to_owned(), why: explain(&source) }
}
