//! Makes the wanted Kubernetes objects of a cluster. Pure, and cannot fail.
//!
//! The objects are JSON, which is what is compared and applied. A test reads each through the API's own types, so no
//! field is misspelt.

use k8s_openapi::api::core::v1::ServiceSpec;
use kv_core::plan::Workload;
use serde_json::{Value, json};

use super::names;
use crate::crd::{KvClusterSpec, ServiceTemplate, Volume};
use crate::provider::backup::BackupWork;

mod backup;
mod external;
mod merge;
mod network;
mod pod;
mod proxy;
#[cfg(test)]
mod tests;

/// Everything that the objects of a cluster are made from.
#[derive(Clone, Debug, PartialEq)]
pub struct Cluster {
    /// Name of the KvCluster.
    pub name: String,
    /// Namespace of the KvCluster.
    pub namespace: String,
    /// UID of the KvCluster.
    pub uid: String,
    /// Its last valid spec.
    pub spec: KvClusterSpec,
    /// The image of the nodes: that of the spec, or the operator's default.
    pub image: String,
    /// Whether shard 0 serves all slots, so that clients may use the cluster as a single server; `None` if that is not
    /// known.
    pub is_whole: Option<bool>,
    /// Whether a LimitRange of the namespace has defaults for containers without requests and limits.
    pub is_limited: bool,
    /// Whether nodes start with TLS. This follows `spec.tls` as soon as such nodes can talk to the running ones.
    pub has_tls: bool,
}

/// The kinds of objects that a cluster owns, in the order in which they are created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Configuration of the nodes.
    ConfigMap,
    /// DNS names of the nodes.
    Service,
    /// The nodes of a shard.
    StatefulSet,
    /// How many nodes of a shard an eviction may take.
    PodDisruptionBudget,
    /// Who may connect to the nodes.
    NetworkPolicy,
    /// The proxies, or `kv-backup`.
    Deployment,
}

impl Kind {
    /// The API version of the kind.
    #[must_use]
    pub const fn api_version(self) -> &'static str {
        match self {
            Self::ConfigMap | Self::Service => "v1",
            Self::StatefulSet | Self::Deployment => "apps/v1",
            Self::PodDisruptionBudget => "policy/v1",
            Self::NetworkPolicy => "networking.k8s.io/v1",
        }
    }

    /// The name of the kind.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMap",
            Self::Service => "Service",
            Self::StatefulSet => "StatefulSet",
            Self::PodDisruptionBudget => "PodDisruptionBudget",
            Self::NetworkPolicy => "NetworkPolicy",
            Self::Deployment => "Deployment",
        }
    }
}

/// From what an existing StatefulSet makes volumes. Kubernetes does not allow to change it.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimTemplate {
    /// Size of the volumes.
    pub size: String,
    /// Name, labels and annotations of the volumes.
    pub metadata: Value,
}

/// A wanted object.
#[derive(Clone, Debug, PartialEq)]
pub struct Built {
    /// Kind of the object.
    pub kind: Kind,
    /// Name of the object.
    pub name: String,
    /// The whole object.
    pub object: Value,
}

impl Cluster {
    /// The volume that each node is to have; `None` for memory only.
    #[must_use]
    pub fn volume(&self) -> Option<&Volume> {
        self.spec.storage.as_ref().and_then(|storage| storage.volume.as_ref())
    }

    /// The owner reference that makes Kubernetes delete an object with the cluster.
    #[must_use]
    pub fn owner_reference(&self) -> Value {
        json!({
            "apiVersion": "kvcluster.io/v1alpha1",
            "kind": "KvCluster",
            "name": self.name,
            "uid": self.uid,
            "controller": true,
            "blockOwnerDeletion": true,
        })
    }

    /// All objects except the Secrets and those of `kv-backup`, in the order in which they are created. `claims` returns the claim template of a
    /// shard whose StatefulSet exists. The NetworkPolicies let in the operators of every namespace.
    #[must_use]
    pub fn objects(
        &self,
        workloads: &[Workload],
        claims: impl Fn(u16) -> Option<ClaimTemplate>,
    ) -> Vec<Built> {
        self.objects_for(None, None, workloads, claims)
    }

    /// Like [`Self::objects`], with NetworkPolicies that let in only the operators of this namespace, and with the objects of
    /// `kv-backup` if it has work.
    pub(crate) fn objects_for(
        &self,
        operator_namespace: Option<&str>,
        backup: Option<&BackupWork>,
        workloads: &[Workload],
        claims: impl Fn(u16) -> Option<ClaimTemplate>,
    ) -> Vec<Built> {
        let selector = names::selector(&self.name, None);
        let wishes = self.spec.service.clone().unwrap_or_default();
        let mut objects = vec![
            self.config_map(),
            self.service(self.name.clone(), json!({ "selector": selector }), wishes.cluster.as_ref()),
        ];
        if self.is_whole != Some(false) {
            objects.push(self.service_of(names::master(&self.name), "master", wishes.master.as_ref()));
            objects.push(self.service_of(names::readonly(&self.name), "replica", wishes.readonly.as_ref()));
        }
        objects.push(self.nodes_service());
        objects.extend(self.external_services(workloads));
        objects.extend(self.node_policy(operator_namespace, backup.is_some()));
        for workload in workloads {
            objects.push(self.stateful_set(*workload, claims(workload.shard)));
            objects.push(self.disruption_budget(workload.shard));
        }
        objects.extend(self.proxy_objects(operator_namespace));
        objects.extend(backup.into_iter().flat_map(|work| self.backup_objects(work, operator_namespace)));
        objects
    }

    fn finish(&self, kind: Kind, name: String, shard: Option<u16>, body: Value) -> Built {
        let mut object = json!({
            "apiVersion": kind.api_version(),
            "kind": kind.name(),
            "metadata": {
                "name": name,
                "namespace": self.namespace,
                "labels": names::labels(&self.name, shard),
                "ownerReferences": [self.owner_reference()],
            },
        });
        names::merge(&mut object, body);
        Built { kind, name, object }
    }

    fn config_map(&self) -> Built {
        let valid_spec = serde_json::to_string(&self.spec).unwrap_or_default();
        let mut built = self.finish(
            Kind::ConfigMap,
            names::config(&self.name),
            None,
            json!({ "data": { "node.conf": self.node_conf() } }),
        );
        if let Some(metadata) = built.object.get_mut("metadata") {
            names::merge(metadata, json!({ "annotations": { names::VALID_SPEC: valid_spec } }));
        }
        built
    }

    /// The configuration file of every node. It lacks the directives that a running node can change: they are sent to
    /// the nodes, so that removing one from the spec restores its default.
    fn node_conf(&self) -> String {
        let appendonly = if self.volume().is_some() { "yes" } else { "no" };
        let mut lines = vec![
            format!("# Written by {}; changes belong into spec.config of the KvCluster.", names::MANAGER),
            format!("appendonly {appendonly}"),
            "save \"\"".to_owned(),
        ];
        lines.extend(self.spec.restricts_default().then(|| "kv-await-users yes".to_owned()));
        lines.extend(self.fixed_directives());
        lines.push(String::new());
        lines.join("\n")
    }

    /// The directives of the spec that take effect only when a node starts, one on each line.
    fn fixed_directives(&self) -> impl Iterator<Item = String> {
        use kv_core::directive::is_fixed;
        let fixed = self.spec.config.iter().filter(|(name, _)| is_fixed(name));
        fixed.map(|(name, value)| {
            let value = value.to_string();
            let value = if value.trim_ascii().is_empty() { "\"\"" } else { &value };
            // A line break in a value would start another directive.
            format!("{name} {value}").replace(['\n', '\r'], " ")
        })
    }

    fn service(&self, name: String, extra: Value, template: Option<&ServiceTemplate>) -> Built {
        let mut spec = json!({ "ports": service_ports(["client", "sentinel"]) });
        names::merge(&mut spec, extra);
        let all = self.spec.service.as_ref();
        if let Some(policy) = all.and_then(|all| all.ip_family_policy) {
            names::merge(&mut spec, json!({ "ipFamilyPolicy": policy }));
        }
        if let Some(all) = all.filter(|all| !all.ip_families.is_empty()) {
            names::merge(&mut spec, json!({ "ipFamilies": all.ip_families }));
        }
        if let Some(template) = template.filter(|template| !template.spec.is_empty()) {
            spec = merge::merged::<ServiceSpec>(spec, &template.spec);
        }
        let mut built = self.finish(Kind::Service, name, None, json!({ "spec": spec }));
        let described = all.map(|all| &all.metadata).into_iter().chain(template.map(|one| &one.metadata));
        if let Some(metadata) = built.object.get_mut("metadata") {
            described.for_each(|wished| merge::describe(metadata, wished));
        }
        built
    }

    /// The Service of the nodes with a role, for clients that do not know Redis Cluster. It selects only shard 0: a
    /// second shard may exist that serves nothing yet.
    fn service_of(&self, name: String, role: &str, template: Option<&ServiceTemplate>) -> Built {
        let mut selector = names::selector(&self.name, Some(0));
        names::merge(&mut selector, json!({ names::ROLE: role }));
        self.service(name, json!({ "selector": selector }), template)
    }

    fn nodes_service(&self) -> Built {
        let extra = json!({
            "clusterIP": "None",
            // Nodes must find each other before they are ready, or they never become so.
            "publishNotReadyAddresses": true,
            "selector": names::selector(&self.name, None),
        });
        self.service(names::nodes(&self.name), extra, None)
    }

    fn disruption_budget(&self, shard: u16) -> Built {
        let selector = names::selector(&self.name, Some(shard));
        // The only copy of data in memory waits until another node has taken it over, or a user deletes it.
        let alone = self.spec.replicas_per_shard == 0 && self.volume().is_none();
        let mut spec = if alone { json!({ "minAvailable": 1 }) } else { json!({ "maxUnavailable": 1 }) };
        names::merge(&mut spec, json!({ "selector": { "matchLabels": selector } }));
        if self.volume().is_some() {
            // A shard that does not get ready must not keep a machine from being drained. What is in memory only may be the last copy.
            names::merge(&mut spec, json!({ "unhealthyPodEvictionPolicy": "AlwaysAllow" }));
        }
        let name = names::shard(&self.name, shard);
        self.finish(Kind::PodDisruptionBudget, name, Some(shard), json!({ "spec": spec }))
    }

    fn stateful_set(&self, workload: Workload, claims: Option<ClaimTemplate>) -> Built {
        let Workload { shard, nodes } = workload;
        let mut spec = json!({
            "replicas": nodes,
            "serviceName": names::nodes(&self.name),
            "podManagementPolicy": "Parallel",
            // The operator replaces pods one at a time, and has masters switch over before. A StatefulSet would not.
            "updateStrategy": { "type": "OnDelete" },
            "revisionHistoryLimit": 2,
            "selector": { "matchLabels": names::selector(&self.name, Some(shard)) },
            "template": self.pod_template(shard),
        });
        if let Some(volume) = self.volume() {
            names::merge(&mut spec, self.claims(volume, shard, claims));
        }
        self.finish(Kind::StatefulSet, names::shard(&self.name, shard), Some(shard), json!({ "spec": spec }))
    }

    fn claims(&self, volume: &Volume, shard: u16, existing: Option<ClaimTemplate>) -> Value {
        let template = existing.unwrap_or_else(|| ClaimTemplate {
            size: volume.size.clone(),
            metadata: json!({
                "name": names::VOLUME,
                "labels": names::claim_labels(&self.name, shard),
                "annotations": names::claim_annotations(),
            }),
        });
        let mut claim = json!({
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": template.size } },
        });
        if let Some(class) = &volume.storage_class_name {
            names::merge(&mut claim, json!({ "storageClassName": class }));
        }
        let retention = format!("{:?}", volume.retention);
        json!({
            "persistentVolumeClaimRetentionPolicy": { "whenDeleted": retention, "whenScaled": retention },
            "volumeClaimTemplates": [{
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": template.metadata,
                "spec": claim,
            }],
        })
    }
}

/// The ports of a Service, which lead to the container's ports of these names.
fn service_ports([data, sentinel]: [&str; 2]) -> Value {
    json!([
        service_port("client", names::CLIENT_PORT, data),
        service_port("sentinel", names::SENTINEL_PORT, sentinel)
    ])
}

fn service_port(name: &str, port: u16, target: &str) -> Value {
    // Service meshes guess the protocol of a port without `appProtocol`.
    json!({ "name": name, "port": port, "protocol": "TCP", "appProtocol": "tcp", "targetPort": target })
}
