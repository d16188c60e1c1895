//! Builds a cluster's desired Kubernetes objects. The code is pure and infallible.
//!
//! Objects are built as JSON, the form in which they are compared and applied. A test deserializes each one
//! into its API type to catch misspelled fields.

use k8s_openapi::api::core::v1::ServiceSpec;
use kv_api::archiving::BackupWork;
use kv_api::{KvClusterSpec, ServiceTemplate, Volume};
use kv_engine::provider::ClientRoute;
use kv_plan::Workload;
use serde_json::{Value, json};

use super::names;
use super::pod_ids::PodIds;

mod backup;
mod external;
mod merge;
mod network;
mod pod;
mod proxy;
#[cfg(test)]
mod tests;

/// The inputs for building a cluster's objects.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredCluster {
    /// Name of the KvCluster.
    pub name: String,
    /// Namespace of the KvCluster.
    pub namespace: String,
    /// UID of the KvCluster.
    pub uid: String,
    /// The last valid spec.
    pub spec: KvClusterSpec,
    /// The node image from the spec, or the operator's default.
    pub image: String,
    /// Whether shard 0 serves all slots, so that clients may use the cluster as a single server; `None` if that is not
    /// known.
    pub is_whole: Option<bool>,
    /// Where standalone clients are routed. The engine controls this.
    pub route: ClientRoute,
    /// Whether a LimitRange in the namespace sets defaults for containers without requests and limits.
    pub is_limited: bool,
    /// Who chooses the pods' user and group IDs.
    pub pod_ids: PodIds,
    /// Whether nodes start with TLS. Follows `spec.tls` as soon as new nodes would be able to talk to the
    /// running ones.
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
    /// Limits how many of a shard's nodes can be evicted.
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

/// The PVC template of an existing StatefulSet, which is immutable.
#[derive(Clone, Debug, PartialEq)]
pub struct ClaimTemplate {
    /// Size of the volumes.
    pub size: String,
    /// Name, labels and annotations of the volumes.
    pub metadata: Value,
}

/// A desired object.
#[derive(Clone, Debug, PartialEq)]
pub struct Built {
    /// Kind of the object.
    pub kind: Kind,
    /// Name of the object.
    pub name: String,
    /// The whole object.
    pub object: Value,
}

impl DesiredCluster {
    /// Returns the volume spec for each node, or `None` for an in-memory cluster.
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

    /// Builds all objects except Secrets and the `kv-backup` objects, in creation order. `claims` returns a
    /// shard's PVC template if its StatefulSet exists. The NetworkPolicies allow operators from any
    /// namespace.
    #[must_use]
    pub fn objects(
        &self,
        workloads: &[Workload],
        claims: impl Fn(u16) -> Option<ClaimTemplate>,
    ) -> Vec<Built> {
        self.objects_for(None, None, workloads, claims)
    }

    /// Like [`Self::objects`], but NetworkPolicies only allow operators from `operator_namespace`, and the
    /// `kv-backup` objects are included if there is work for it.
    pub(crate) fn objects_for(
        &self,
        operator_namespace: Option<&str>,
        backup: Option<&BackupWork>,
        workloads: &[Workload],
        claims: impl Fn(u16) -> Option<ClaimTemplate>,
    ) -> Vec<Built> {
        let selector = names::selector(&self.name, None);
        let custom = self.spec.service.clone().unwrap_or_default();
        let mut objects = vec![
            self.config_map(self.volume().is_some()),
            self.service(self.name.clone(), json!({ "selector": selector }), custom.cluster.as_ref()),
        ];
        if self.has_standalone_services() != Some(false) {
            objects.push(self.service_of(names::master(&self.name), "master", custom.master.as_ref()));
            objects.push(self.service_of(names::readonly(&self.name), "replica", custom.readonly.as_ref()));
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

    /// `has_volumes` enables the AOF.
    pub(super) fn config_map(&self, has_volumes: bool) -> Built {
        let valid_spec = serde_json::to_string(&self.spec).unwrap_or_default();
        let mut built = self.finish(
            Kind::ConfigMap,
            names::config(&self.name),
            None,
            json!({ "data": { "node.conf": self.node_conf(has_volumes) } }),
        );
        if let Some(metadata) = built.object.get_mut("metadata") {
            names::merge(metadata, json!({ "annotations": { names::VALID_SPEC: valid_spec } }));
        }
        built
    }

    /// Renders the node configuration file. Directives that can be changed at runtime are omitted and sent to
    /// the nodes instead, so that removing one from the spec restores its default.
    fn node_conf(&self, has_volumes: bool) -> String {
        // The first `appendonly` tells the node whether it has a volume, even if the spec overrides it below.
        let appendonly = if has_volumes { "yes" } else { "no" };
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

    /// Returns the spec's directives that only take effect at startup, one per line.
    fn fixed_directives(&self) -> impl Iterator<Item = String> {
        use kv_types::directive::is_fixed;
        let fixed = self.spec.config.iter().filter(|(name, _)| is_fixed(name));
        let fixed = fixed.map(|(name, value)| (name.clone(), value.to_string()));
        fixed.map(|(name, value)| {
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
            described.for_each(|custom| merge::describe(metadata, custom));
        }
        built
    }

    /// Builds a Service that selects nodes by role, for non-cluster-aware clients. It only selects shard 0,
    /// because a second shard may exist that owns no slots yet.
    ///
    /// On the route through the proxies, only the selector and the target ports differ, so the Service keeps its IP
    /// addresses and node ports.
    fn service_of(&self, name: String, role: &str, template: Option<&ServiceTemplate>) -> Built {
        if self.route == ClientRoute::Proxies {
            // Proxy pods do not declare the additional ports, because a changed template would restart them.
            let client = if role == "master" { names::PROXY_MASTER_PORT } else { names::PROXY_READONLY_PORT };
            let ports = service_ports([client, names::SENTINEL_PORT]);
            return self.service(
                name,
                json!({ "selector": names::proxy_selector(&self.name), "ports": ports }),
                template,
            );
        }
        let mut selector = names::selector(&self.name, Some(0));
        names::merge(&mut selector, json!({ names::ROLE: role }));
        let mut spec = json!({ "selector": selector });
        if role == "master" {
            // Kubernetes marks pods as not ready when their kubelet stops reporting, even if they keep serving.
            // There is no other master to route to, and the label moves if this one fails.
            names::merge(&mut spec, json!({ "publishNotReadyAddresses": true }));
        }
        self.service(name, spec, template)
    }

    fn nodes_service(&self) -> Built {
        let extra = json!({
            "clusterIP": "None",
            // Nodes must be able to find each other in order to become ready.
            "publishNotReadyAddresses": true,
            "selector": names::selector(&self.name, None),
        });
        self.service(names::nodes(&self.name), extra, None)
    }

    pub(super) fn disruption_budget(&self, shard: u16) -> Built {
        let selector = names::selector(&self.name, Some(shard));
        // Block eviction of the only in-memory copy until another node has taken over the data or a user
        // deletes the pod.
        let alone = self.spec.replicas_per_shard == 0 && self.volume().is_none();
        let mut spec = if alone { json!({ "minAvailable": 1 }) } else { json!({ "maxUnavailable": 1 }) };
        names::merge(&mut spec, json!({ "selector": { "matchLabels": selector } }));
        if self.volume().is_some() {
            // An unready shard must not block a drain. This is only safe with volumes: otherwise the pod may
            // hold the last copy.
            names::merge(&mut spec, json!({ "unhealthyPodEvictionPolicy": "AlwaysAllow" }));
        }
        let name = names::shard(&self.name, shard);
        self.finish(Kind::PodDisruptionBudget, name, Some(shard), json!({ "spec": spec }))
    }

    pub(crate) fn stateful_set(&self, workload: Workload, claims: Option<ClaimTemplate>) -> Built {
        let Workload { shard, nodes } = workload;
        let mut spec = json!({
            "replicas": nodes,
            "serviceName": names::nodes(&self.name),
            "podManagementPolicy": "Parallel",
            // Unlike the StatefulSet controller, the operator switches masters over before replacing pods one
            // at a time.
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

/// Builds Service ports that target container ports, by name or by number.
fn service_ports([data, sentinel]: [impl Into<Value>; 2]) -> Value {
    json!([
        service_port("client", names::CLIENT_PORT, data),
        service_port("sentinel", names::SENTINEL_PORT, sentinel)
    ])
}

fn service_port(name: &str, port: u16, target: impl Into<Value>) -> Value {
    // Service meshes guess the protocol of a port without `appProtocol`.
    json!({ "name": name, "port": port, "protocol": "TCP", "appProtocol": "tcp", "targetPort": target.into() })
}
