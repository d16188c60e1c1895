//! Changes the storage of a running cluster. This module is pure; `operation` talks to the API server.
//!
//! A StatefulSet's PVC template is immutable, so the StatefulSet is deleted without its pods and created again. The
//! planner then replaces the nodes whose storage is outdated, like any rolling update but with a temporary node.
//! All progress is read from the objects, so any operator can continue it.

mod blocked_set;
mod operation;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kv_api::template::NODE;
use kv_api::{WantedState, bytes, memory, sizing};
use kv_engine::provider::{Inventory, SightedNode, VOLUME_SIZE_REFUSED};
use kv_plan::{Problem, Template, Workload};
use kv_sizing::quantity;
use kv_sizing::record::Record;
use kv_sizing::volume::{self, DataSize, Request, Volume};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use self::blocked_set::new_pod;
pub(super) use self::operation::Operation;

use super::apply::claim_template;
use super::build::{Built, DesiredCluster, Kind};
use super::stores::{Key, Mount, Stores, is_in_memory, mount, unfolded};
use super::{claims, lifecycle, names, view, volumes};

/// Annotation on a PVC: the last size and class in the spec that the PVC satisfied. Without it, those of the
/// StatefulSet's template apply.
const ACCEPTED: &str = "kvcluster.io/accepted-storage";

/// Annotation on a PVC: the size that it could not be expanded to, because its class does not support expansion.
pub(super) const NOT_EXPANDABLE: &str = "kvcluster.io/not-expandable-to";

/// Annotation on a StatefulSet: the ordinal of its temporary node.
const TEMPORARY: &str = "kvcluster.io/temporary-node";

/// Like [`TEMPORARY`], for a node that keeps a quorum during a rolling update. No storage is being replaced then.
const UPDATE_NODE: &str = "kvcluster.io/temporary-update-node";

/// Disables the AOF in pods without a volume, while the shared configuration file still enables it for other pods.
const WITHOUT_AOF: [&str; 2] = ["--appendonly", "no"];

#[derive(Serialize, Deserialize)]
struct Accepted {
    /// The KvCluster's UID. Volumes retained from an earlier cluster are used as they are.
    uid: String,
    #[serde(flatten)]
    request: Request,
}

/// The storage of a cluster.
pub struct Storage<'a> {
    cluster: &'a DesiredCluster,
    stores: &'a Stores,
    /// The spec's request, or `None` for a cluster without volumes.
    wanted: Option<Request>,
}

/// The request of a StatefulSet's PVC template.
fn request_of(set: &StatefulSet) -> Option<Request> {
    let template = set.spec.as_ref()?.volume_claim_templates.as_ref()?.first()?;
    Some(Request { size: bytes(volumes::requested(template)?)?, class: class_of(template) })
}

fn class_of(claim: &PersistentVolumeClaim) -> Option<String> {
    claim.spec.as_ref()?.storage_class_name.clone()
}

fn replicas_of(set: &StatefulSet) -> u16 {
    set.spec.as_ref().and_then(|spec| spec.replicas?.try_into().ok()).unwrap_or(0)
}

fn annotated_ordinal(set: &StatefulSet, annotation: &str) -> Option<u16> {
    set.annotations().get(annotation)?.parse().ok()
}

fn first_node(cluster: &str) -> String {
    format!("{}-0", names::shard(cluster, 0))
}

/// Returns the chosen sizes as last copied to the first StatefulSet or PVC. These objects can outlive the KvCluster,
/// and a new one with the same name needs the same size for their data.
pub(crate) fn copied_sizes(stores: &Stores, (namespace, name): &Key) -> Option<Record> {
    let of_set =
        stores.set(namespace, &names::shard(name, 0)).and_then(|set| sizing::record_in(&set.metadata));
    of_set.or_else(|| {
        sizing::record_in(&stores.claims.get(namespace, &claims::name(&first_node(name)))?.metadata)
    })
}

fn annotated(mut built: Built, name: &str, value: &str) -> Built {
    names::annotate(&mut built.object, name, value);
    built
}

fn without_aof(mut set: Built) -> Built {
    let containers = set.object.pointer_mut("/spec/template/spec/containers").and_then(Value::as_array_mut);
    let node = containers.into_iter().flatten().find(|one| one.get("name").is_some_and(|name| name == NODE));
    if let Some(Value::Array(args)) = node.and_then(|node| node.get_mut("args")) {
        args.extend(WITHOUT_AOF.map(Value::from));
    }
    set
}

impl<'a> Storage<'a> {
    pub fn of(cluster: &'a DesiredCluster, stores: &'a Stores) -> Self {
        let request = |volume: &kv_api::Volume| {
            Some(Request { size: bytes(&volume.size)?, class: volume.storage_class_name.clone() })
        };
        Self { cluster, stores, wanted: cluster.volume().and_then(request) }
    }

    fn key(&self) -> Key {
        (self.cluster.namespace.clone(), self.cluster.name.clone())
    }

    fn set(&self, shard: u16) -> Option<Arc<StatefulSet>> {
        self.stores.set(&self.cluster.namespace, &names::shard(&self.cluster.name, shard))
    }

    /// The names of a StatefulSet's nodes.
    fn nodes(set: &StatefulSet) -> impl Iterator<Item = String> {
        (0..replicas_of(set)).map(|ordinal| format!("{}-{ordinal}", set.name_any()))
    }

    fn pod(&self, node: &str) -> Option<Arc<Pod>> {
        self.stores.pods.get(&self.cluster.namespace, node)
    }

    fn claim(&self, node: &str) -> Option<Arc<PersistentVolumeClaim>> {
        self.stores.claims.get(&self.cluster.namespace, &claims::name(node))
    }

    fn accepted(&self, claim: &PersistentVolumeClaim) -> Option<Request> {
        let accepted: Accepted = serde_json::from_str(claim.annotations().get(ACCEPTED)?).ok()?;
        (accepted.uid == self.cluster.uid).then_some(accepted.request)
    }

    fn volume(&self, claim: &PersistentVolumeClaim) -> Option<Volume> {
        let (shard, _) = names::node_of_claim(&self.cluster.name, &claim.name_any())?;
        let of_set = || request_of(&*self.set(shard)?);
        let refused_size = claim.annotations().get(NOT_EXPANDABLE).and_then(|size| bytes(size));
        Some(Volume {
            accepted: self.accepted(claim).or_else(of_set).or_else(|| self.wanted.clone())?,
            class: class_of(claim),
            capacity: volumes::capacity(claim).and_then(bytes),
            is_fixed: self.wanted.as_ref().is_some_and(|wanted| refused_size == Some(wanted.size)),
        })
    }

    /// Whether a PVC must be replaced to match the spec.
    pub fn is_outdated(&self, claim: &PersistentVolumeClaim) -> bool {
        self.wanted
            .as_ref()
            .zip(self.volume(claim))
            .is_some_and(|(wanted, volume)| volume.is_outdated(wanted))
    }

    /// A node's PVC, if it must be replaced and its StatefulSet would create the right one in its place.
    pub fn replaceable_claim(&self, node: &SightedNode) -> Option<Arc<PersistentVolumeClaim>> {
        let set = self.set(node.shard).filter(|set| set.metadata.deletion_timestamp.is_none())?;
        self.claim(&node.name).filter(|claim| request_of(&set) == self.wanted && self.is_outdated(claim))
    }

    /// Marks a node as outdated if its storage differs from the spec, and returns whether it does. The shards that
    /// are being removed keep their storage.
    pub fn mark(&self, node: &mut SightedNode) -> bool {
        let mount = self.pod(&node.name).and_then(|pod| mount(&pod));
        let claim = self.claim(&node.name).filter(|claim| self.is_outdated(claim));
        let has_wrong_mount = mount.is_some_and(|mount| (mount == Mount::Claim) != self.wanted.is_some());
        if node.shard >= self.cluster.spec.shards || !(has_wrong_mount || claim.is_some()) {
            return false;
        }
        if !has_wrong_mount && claim.is_some_and(|claim| volumes::capacity(&claim).is_none()) {
            node.template = Template::Stuck;
        } else if node.template == Template::Current {
            node.template = Template::Outdated;
        }
        true
    }

    /// Adds the replacements that are due or in progress.
    pub fn add_to(&self, inventory: &mut Inventory) {
        let outdated =
            inventory.nodes.iter_mut().filter_map(|node| self.mark(node).then(|| node.name.clone()));
        inventory.replacements.outdated = outdated.collect();
        let sets = self.stores.sets_of(&self.key());
        let in_progress = sets.iter().filter(|set| annotated_ordinal(set, TEMPORARY).is_some());
        inventory.replacements.in_progress =
            in_progress.filter_map(|set| names::shard_of_set(&self.cluster.name, &set.name_any())).collect();
    }

    /// Whether the spec has volumes, but a pod has none.
    pub fn lacks_volumes(&self) -> bool {
        self.wanted.is_some() && self.stores.pods_of(&self.key()).iter().any(|pod| is_in_memory(pod))
    }

    /// Rejects a change that has not begun if the data does not fit in the new storage. Returns the cluster with its
    /// present storage, and the reason.
    pub fn refused(&self, data: DataSize) -> Option<(DesiredCluster, Problem)> {
        let message = match &self.wanted {
            Some(wanted) => volume::refusal(wanted.size, data.bytes)?,
            None => volume::refusal_of_removal(data, memory::capacity(&self.cluster.spec))?,
        };
        let size = |request: &Option<Request>| request.as_ref().map(|request| request.size);
        let present: Vec<_> = self.stores.sets_of(&self.key()).iter().map(|set| request_of(set)).collect();
        let has_begun = |request: &Option<Request>| match &self.wanted {
            Some(wanted) => size(request).is_some_and(|size| size <= wanted.size),
            None => request.is_none(),
        };
        if present.iter().any(has_begun) {
            return None;
        }
        let kept = present.into_iter().max_by_key(size)?;
        Some((self.with_request(kept), Problem { reason: VOLUME_SIZE_REFUSED.to_owned(), message }))
    }

    /// The cluster with its present storage, if the spec asks for other volumes, and nothing has been changed for them yet.
    pub(super) fn before_change(&self) -> Option<DesiredCluster> {
        let (wanted, sets) = (self.wanted.as_ref()?, self.stores.sets_of(&self.key()));
        if sets.iter().any(|set| request_of(set).as_ref() == Some(wanted)) {
            return None;
        }
        let present = request_of(sets.first()?);
        let is_expanding = |claim: &Arc<PersistentVolumeClaim>| {
            claim.annotations().get(names::GROWS_TO).and_then(|size| bytes(size)) == Some(wanted.size)
        };
        // An earlier expansion may have reached some volumes but not the template.
        let claims: Vec<_> =
            sets.iter().flat_map(|set| Self::nodes(set)).filter_map(|node| self.claim(&node)).collect();
        let has_begun =
            claims.iter().any(|claim| is_expanding(claim) || self.accepted(claim).as_ref() == Some(wanted));
        let accepted = claims.iter().filter_map(|claim| self.accepted(claim));
        let same_class =
            accepted.filter(|one| present.as_ref().is_some_and(|present| present.class == one.class));
        let kept = same_class.chain(present.clone()).max_by_key(|request| request.size);
        (!has_begun).then(|| self.with_request(kept))
    }

    /// The cluster with this storage in place of the spec's.
    fn with_request(&self, request: Option<Request>) -> DesiredCluster {
        let volume = request.map(|request| kv_api::Volume {
            size: quantity(request.size),
            storage_class_name: request.class,
            ..self.cluster.volume().cloned().unwrap_or_default()
        });
        let mut cluster = self.cluster.clone();
        cluster.spec.storage.get_or_insert_default().volume = volume;
        cluster
    }

    /// Whether a StatefulSet must now be created again with the spec's PVC template.
    fn needs_new_set(&self, workload: Workload, set: &StatefulSet) -> bool {
        let present = request_of(set);
        let is_running =
            self.cluster.spec.state == WantedState::Running && lifecycle::hibernated_nodes(set).is_none();
        if present == self.wanted || !is_running || workload.shard >= self.cluster.spec.shards {
            return false;
        }
        match (present, &self.wanted) {
            // A pod that restarts from now on loses its volume, so the data must be in memory, and the update must
            // have begun with the temporary node.
            (_, None) => {
                let pods: Vec<_> = Self::nodes(set).filter_map(|node| self.pod(&node)).collect();
                let has_begun = workload.nodes > self.cluster.spec.replicas_per_shard + 1;
                pods.iter().any(|pod| view::is_ready(pod))
                    && (has_begun || pods.iter().all(|pod| is_in_memory(pod)))
            }
            // New pods get the old size until it is known that the new one can be provided.
            (Some(present), Some(wanted)) if present.class == wanted.class && present.size < wanted.size => {
                let volumes: Vec<_> =
                    Self::nodes(set).filter_map(|node| self.volume(&*self.claim(&node)?)).collect();
                let are_expanded = volumes
                    .iter()
                    .all(|volume| volume.capacity.is_none_or(|capacity| capacity >= wanted.size));
                // A new StatefulSet would lose the annotation, and the temporary node's PVC would be left behind.
                let has_update_node = annotated_ordinal(set, UPDATE_NODE).is_some();
                volumes.iter().any(|volume| volume.is_outdated(wanted)) || (are_expanded && !has_update_node)
            }
            _ => true,
        }
    }

    pub(super) fn has_outdated_nodes(&self, workload: Workload) -> bool {
        let set = names::shard(&self.cluster.name, workload.shard);
        (0..workload.nodes).map(|ordinal| format!("{set}-{ordinal}")).any(|node| {
            let mount = self.pod(&node).and_then(|pod| mount(&pod));
            mount.is_some_and(|mount| (mount == Mount::Claim) != self.wanted.is_some())
                || self.claim(&node).is_some_and(|claim| self.is_outdated(&claim))
        })
    }

    /// The annotation that records the workload's temporary node, and that node's ordinal.
    fn temporary_node(&self, workload: Workload) -> Option<(&'static str, u16)> {
        let (ordinal, set) = (self.cluster.spec.replicas_per_shard + 1, self.set(workload.shard));
        if workload.nodes <= ordinal {
            return None;
        }
        let is_recorded = |name| set.as_ref().and_then(|set| annotated_ordinal(set, name)) == Some(ordinal);
        // A StatefulSet that is being created again has lost its annotation.
        let replicas = set.as_deref().map(replicas_of);
        let is_new = replicas.is_none_or(|replicas| replicas <= ordinal);
        if is_recorded(TEMPORARY) || (is_new && self.has_outdated_nodes(workload)) {
            return Some((TEMPORARY, ordinal));
        }
        // Unlike a replica that a scale-in has yet to remove, a temporary node is added beyond the spec. A PVC that exists
        // already belongs to a former replica, so the retention policy applies to it.
        let claim = self.claim(&format!("{}-{ordinal}", names::shard(&self.cluster.name, workload.shard)));
        let is_retained = claim.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
        let is_added = self.wanted.is_some() && replicas == Some(ordinal) && !is_retained;
        (is_recorded(UPDATE_NODE) || is_added).then_some((UPDATE_NODE, ordinal))
    }

    /// Adapts the desired objects to the storage that the shards still have. `nodes` is the cluster that they were
    /// built from.
    pub fn adjust(&self, nodes: &DesiredCluster, workloads: &[Workload], objects: &mut Vec<Built>) {
        let as_nodes = |cluster: DesiredCluster| DesiredCluster { uid: nodes.uid.clone(), ..cluster };
        let mut replace = |kind: Kind, name: &str, change: &dyn Fn(Built) -> Option<Built>| {
            if let Some(index) = objects.iter().position(|built| built.kind == kind && built.name == name) {
                let built = objects.remove(index);
                change(built).into_iter().for_each(|built| objects.insert(index, built));
            }
        };
        for (workload, set) in
            workloads.iter().filter_map(|workload| Some((*workload, self.set(workload.shard)?)))
        {
            let (name, present) = (set.name_any(), request_of(&set));
            if self.needs_new_set(workload, &set) {
                replace(Kind::StatefulSet, &name, &|_| None);
            } else if present != self.wanted {
                let built =
                    as_nodes(self.with_request(present.clone())).stateful_set(workload, claim_template(&set));
                replace(Kind::StatefulSet, &name, &|_| Some(built.clone()));
            }
            if self.wanted.is_some()
                && Self::nodes(&set).filter_map(|node| self.pod(&node)).any(|pod| is_in_memory(&pod))
            {
                let built = self.with_request(None).disruption_budget(workload.shard);
                replace(Kind::PodDisruptionBudget, &name, &|_| Some(built.clone()));
            }
        }
        // A node with a volume must never start without its AOF, since the removal of the volumes may be reverted.
        let is_removing = self.wanted.is_none() && self.has_volumes();
        if is_removing {
            let built = self.cluster.config_map(true);
            replace(Kind::ConfigMap, &built.name, &|_| Some(built.clone()));
        }
        for workload in workloads.iter().filter(|workload| self.overrides_aof(workload.shard, is_removing)) {
            replace(Kind::StatefulSet, &names::shard(&self.cluster.name, workload.shard), &|built| {
                Some(without_aof(built))
            });
        }
        if let Some(record) = self.size_record().filter(|record| !record.is_empty()) {
            replace(Kind::StatefulSet, &names::shard(&self.cluster.name, 0), &|built| {
                Some(annotated(built, sizing::ANNOTATION, &json!(record).to_string()))
            });
        }
        for workload in workloads {
            let Some((annotation, ordinal)) = self.temporary_node(*workload) else { continue };
            replace(Kind::StatefulSet, &names::shard(&self.cluster.name, workload.shard), &|built| {
                Some(annotated(built, annotation, &ordinal.to_string()))
            });
        }
    }

    /// Whether any pod or StatefulSet has a volume.
    fn has_volumes(&self) -> bool {
        self.stores.pods_of(&self.key()).iter().any(|pod| mount(pod) == Some(Mount::Claim))
            || self.stores.sets_of(&self.key()).iter().any(|set| request_of(set).is_some())
    }

    /// Whether a shard's pods need [`WITHOUT_AOF`]. The flag stays after the removal, to avoid another restart.
    fn overrides_aof(&self, shard: u16, is_removing: bool) -> bool {
        let is_set_by_user =
            self.cluster.spec.config.keys().any(|name| name.eq_ignore_ascii_case("appendonly"));
        let has_flag = |set: Arc<StatefulSet>| {
            let containers =
                unfolded(&set).spec.and_then(|spec| spec.template.spec).map(|spec| spec.containers);
            let node = containers.into_iter().flatten().find(|container| container.name == NODE);
            node.and_then(|node| node.args).is_some_and(|args| args.iter().any(|arg| arg == WITHOUT_AOF[0]))
        };
        self.wanted.is_none() && !is_set_by_user && self.set(shard).map_or(is_removing, has_flag)
    }

    fn size_record(&self) -> Option<&Record> {
        self.cluster.spec.sizing.as_ref().map(|sizing| &sizing.record)
    }

    /// Updates the first PVC's copy of the chosen sizes; see [`copied_sizes`].
    fn copy_sizes(&self) -> Option<Operation> {
        let record = self.size_record()?;
        let claim = self.claim(&first_node(&self.cluster.name))?;
        (sizing::record_in(&claim.metadata).unwrap_or_default() != *record).then(|| {
            Operation::AnnotateClaim {
                name: claim.name_any(),
                uid: claim.uid(),
                annotation: (sizing::ANNOTATION, json!(record).to_string()),
            }
        })
    }

    /// Describes [`Self::operations`] for a preview.
    pub fn describe_operations(&self, workloads: &[Workload]) -> Vec<String> {
        self.operations(workloads).iter().map(ToString::to_string).collect()
    }

    /// Returns the writes that are due in addition to the desired objects. They must be made first.
    pub(super) fn operations(&self, workloads: &[Workload]) -> Vec<Operation> {
        let mut operations = Vec::from_iter(self.copy_sizes());
        for (workload, set) in
            workloads.iter().filter_map(|workload| Some((*workload, self.set(workload.shard)?)))
        {
            if set.metadata.deletion_timestamp.is_some()
                || !super::orphans::is_owned(self.cluster, &set.metadata)
            {
                continue;
            }
            let needs_new_set = self.needs_new_set(workload, &set);
            let annotations = self.acceptances(&set, needs_new_set);
            if needs_new_set && annotations.is_empty() {
                operations.push(Operation::OrphanPods { set: set.name_any(), uid: set.uid() });
            }
            operations.extend(annotations);
            let leftover = self.leftover_claim(workload, &set);
            operations.extend(
                leftover.map(|claim| Operation::DeleteClaim { name: claim.name_any(), uid: claim.uid() }),
            );
            operations.extend(blocked_set::operations(self, &set));
        }
        operations
    }

    /// The PVC of a temporary node that is no longer needed.
    fn leftover_claim(&self, workload: Workload, set: &StatefulSet) -> Option<Arc<PersistentVolumeClaim>> {
        let recorded = annotated_ordinal(set, TEMPORARY).or_else(|| annotated_ordinal(set, UPDATE_NODE));
        let ordinal = recorded.unwrap_or(self.cluster.spec.replicas_per_shard + 1);
        let claim_of = |ordinal: u16| self.claim(&format!("{}-{ordinal}", set.name_any()));
        let claim = claim_of(ordinal)
            .filter(|claim| workload.nodes <= ordinal && claim.metadata.deletion_timestamp.is_none())?;
        // When a change is reverted, the old StatefulSet may create the PVC again just before its own deletion.
        let differs = |first: Arc<PersistentVolumeClaim>| {
            class_of(&first) != class_of(&claim) || volumes::requested(&first) != volumes::requested(&claim)
        };
        let is_abandoned = volumes::capacity(&claim).is_none() && claim_of(0).is_some_and(differs);
        (recorded.is_some() || is_abandoned).then_some(claim)
    }

    /// Records the request that each PVC of a StatefulSet satisfies. If its template is about to change, this includes
    /// the PVCs that rely on that template, even those of removed nodes.
    fn acceptances(&self, set: &StatefulSet, needs_new_set: bool) -> Vec<Operation> {
        let ordinals = if needs_new_set { MAX_NODES } else { replicas_of(set) };
        let claims = (0..ordinals).filter_map(|ordinal| self.claim(&format!("{}-{ordinal}", set.name_any())));
        let alive = claims.filter(|claim| claim.metadata.deletion_timestamp.is_none());
        let due = alive.filter_map(|claim| {
            let volume = self.volume(&claim)?;
            let request = match self.wanted.clone().filter(|wanted| !volume.is_outdated(wanted)) {
                Some(wanted) if wanted != volume.accepted => wanted,
                _ if needs_new_set && self.accepted(&claim).is_none() => volume.accepted,
                _ => return None,
            };
            let value = json!(Accepted { uid: self.cluster.uid.clone(), request }).to_string();
            Some(Operation::AnnotateClaim {
                name: claim.name_any(),
                uid: claim.uid(),
                annotation: (ACCEPTED, value),
            })
        });
        due.collect()
    }
}

/// The most nodes that a shard can have, including a temporary one.
const MAX_NODES: u16 = 10;
