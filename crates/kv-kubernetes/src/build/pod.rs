//! Builds the pod template for a shard. It complies with the *restricted* Pod Security level.
//!
//! The template must not depend on the operator's release, or an operator upgrade would make all pods
//! outdated.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodSpec;
use kv_api::template::{GRACE, NODE};
use kv_engine::certificates;
use kv_protocol::control::STOP_GRACE;
use kv_types::digest::digest;
use serde_json::{Value, json};

use super::{DesiredCluster, merge};
use crate::names;
use crate::pod_ids::PodIds;

/// Path of the certificate bundle within the configuration volume.
pub(super) const TLS_FILE: &str = "tls/node.json";

/// Default resource requests for a node. A pod without requests is the first to be killed under memory
/// pressure and the last to get CPU time. These values are small enough to fit on any Kubernetes node.
const LEAST: [(&str, &str); 2] = [("cpu", "10m"), ("memory", "32Mi")];

/// Annotation that tells cluster-autoscaler which local volumes do not block a scale-down.
pub(super) const MAY_GO: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

impl DesiredCluster {
    pub(super) fn pod_template(&self, shard: u16) -> Value {
        let labels = names::selector(&self.name, Some(shard));
        let mut annotations = json!({ "kubectl.kubernetes.io/default-container": "node" });
        names::merge(&mut annotations, self.pod_ids.annotations());
        let fixed: Vec<String> = self.fixed_directives().collect();
        if !fixed.is_empty() {
            // These directives are in the ConfigMap, so add their digest to make a change roll the pods.
            names::merge(&mut annotations, json!({ names::FIXED: digest(fixed.join("\n").as_bytes()) }));
        }
        if self.volume().is_none() {
            // In-memory data is protected by disruption budgets and replicas, not by this volume.
            names::merge(&mut annotations, json!({ MAY_GO: names::VOLUME }));
        }
        let mut spec = json!({
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": STOP_GRACE.as_secs(),
            "securityContext": pod_security(self.pod_ids),
            "affinity": { "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{
                    "weight": 100,
                    "podAffinityTerm": {
                        "topologyKey": "kubernetes.io/hostname",
                        "labelSelector": { "matchLabels": labels },
                    },
                }],
            } },
            "topologySpreadConstraints": [
                spread("kubernetes.io/hostname", &labels),
                spread("topology.kubernetes.io/zone", &labels),
            ],
            "containers": [self.container(shard)],
            "volumes": self.volumes(),
        });
        self.place(&mut spec);
        let mut metadata =
            json!({ "labels": names::labels(&self.name, Some(shard)), "annotations": annotations });
        if let Some(template) = &self.spec.pod_template {
            merge::describe(&mut metadata, &template.metadata);
            if !template.spec.is_empty() {
                spec = merge::merged::<PodSpec>(spec, &template.spec);
            }
        }
        json!({ "metadata": metadata, "spec": spec })
    }

    /// The spec of a node's pod. The shards differ only in their arguments.
    pub(crate) fn pod_spec(&self) -> Option<PodSpec> {
        serde_json::from_value(self.pod_template(0).get_mut("spec")?.take()).ok()
    }

    /// Returns the termination grace period in seconds, if the spec sets one.
    fn grace(&self) -> Option<i64> {
        self.spec.pod_template.as_ref()?.spec.get("terminationGracePeriodSeconds")?.as_i64()
    }

    fn container(&self, shard: u16) -> Value {
        let mut env = vec![field("POD_NAME", "metadata.name"), field("POD_IP", "status.podIP")];
        env.extend(self.grace().map(|seconds| json!({ "name": GRACE, "value": seconds.to_string() })));
        let mut container = json!({
            "name": NODE,
            "image": self.image,
            "imagePullPolicy": "IfNotPresent",
            "command": ["/kv-node"],
            "args": self.arguments(shard),
            // This makes the last log lines available for the KvCluster's conditions.
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "env": env,
            "ports": [
                { "name": "client", "containerPort": names::CLIENT_PORT, "protocol": "TCP" },
                { "name": "sentinel", "containerPort": names::SENTINEL_PORT, "protocol": "TCP" },
                { "name": "metrics", "containerPort": names::HEALTH_PORT, "protocol": "TCP" },
            ],
            "readinessProbe": {
                "httpGet": { "path": "/readyz", "port": "metrics" },
                "periodSeconds": 1,
                "timeoutSeconds": 1,
                "failureThreshold": 2,
            },
            // Use generous limits: a restart loses in-memory data, and failover does not depend on this
            // probe.
            "livenessProbe": {
                "httpGet": { "path": "/livez", "port": "metrics" },
                "periodSeconds": 10,
                "timeoutSeconds": 5,
                "failureThreshold": 4,
            },
            "securityContext": container_security(),
            "volumeMounts": [
                { "name": "data", "mountPath": "/data" },
                { "name": "config", "mountPath": "/etc/kv", "readOnly": true },
            ],
        });
        if let Some(resources) = self.resources(self.spec.resources.as_ref().map(|given| json!(given))) {
            names::merge(&mut container, json!({ "resources": resources }));
        }
        self.open_external_ports(&mut container, shard);
        container
    }

    /// Returns a container's resources: those from the spec, or minimal requests if neither the spec nor a
    /// LimitRange sets any.
    pub(crate) fn resources(&self, given: Option<Value>) -> Option<Value> {
        let says_nothing = given.as_ref().is_none_or(|given| *given == json!({})) && !self.is_limited;
        let least = || json!({ "requests": LEAST.into_iter().collect::<BTreeMap<_, _>>() });
        if says_nothing { Some(least()) } else { given }
    }

    /// Adds the scheduling constraints and image pull Secrets to a pod spec.
    pub(super) fn place(&self, spec: &mut Value) {
        if let Some(scheduling) = &self.spec.scheduling {
            names::merge(spec, json!(scheduling));
        }
        if !self.spec.image_pull_secrets.is_empty() {
            names::merge(spec, json!({ "imagePullSecrets": self.spec.image_pull_secrets }));
        }
    }

    /// Returns the projected volume source for the certificate bundle, or `None` without TLS.
    pub(super) fn tls_source(&self) -> Option<Value> {
        let items = json!([{ "key": certificates::BUNDLE, "path": TLS_FILE }]);
        self.has_tls
            .then(|| json!({ "secret": { "name": certificates::state_secret(&self.name), "items": items } }))
    }

    fn arguments(&self, shard: u16) -> Vec<String> {
        let hostname = names::hostname(&self.name, &self.namespace, "$(POD_NAME)");
        let flags = [
            ("port", names::CLIENT_PORT.to_string()),
            ("bind", "* -::*".to_owned()),
            ("dir", "/data".to_owned()),
            ("cluster-enabled", "yes".to_owned()),
            ("cluster-announce-ip", "$(POD_IP)".to_owned()),
            ("cluster-announce-hostname", hostname),
            ("cluster-announce-bus-port", names::BUS_PORT.to_string()),
            ("kv-cluster-uid", self.uid.clone()),
            ("kv-shard", shard.to_string()),
            ("kv-node-name", "$(POD_NAME)".to_owned()),
            ("kv-control-password-file", "/etc/kv/control/control-password".to_owned()),
            ("kv-password-file", "/etc/kv/auth/password".to_owned()),
            ("kv-health-port", names::HEALTH_PORT.to_string()),
            ("sentinel-port", names::SENTINEL_PORT.to_string()),
        ];
        let tls = self.has_tls.then(|| ("kv-tls-file", format!("/etc/kv/{TLS_FILE}")));
        // Pods of older releases share node.conf, and could not restart if it contained this directive.
        let names = self.spec.sentinel_directive().map(|(name, value)| (name, value.replace('$', "$$")));
        let flags =
            flags.into_iter().chain(tls).chain(names).flat_map(|(name, value)| [format!("--{name}"), value]);
        std::iter::once("/etc/kv/node.conf".to_owned()).chain(flags).collect()
    }

    /// Builds one projected volume for all read-only files, so that their directories can be nested, and a
    /// data volume unless the StatefulSet provides a PVC with that name.
    fn volumes(&self) -> Value {
        let secret = self.spec.password_secret().map_or_else(|| names::auth(&self.name), str::to_owned);
        let mut config = json!({
            "name": "config",
            "projected": {
                "defaultMode": self.pod_ids.file_mode(),
                "sources": [
                    { "configMap": {
                        "name": names::config(&self.name),
                        "items": [{ "key": "node.conf", "path": "node.conf" }],
                    } },
                    { "secret": {
                        "name": names::control(&self.name),
                        "items": [{ "key": "control-password", "path": "control/control-password" }],
                    } },
                    { "secret": { "name": secret, "items": [{ "key": self.spec.password_key(), "path": "auth/password" }] } },
                ],
            },
        });
        if let Some(Value::Array(sources)) = config.pointer_mut("/projected/sources") {
            sources.extend(self.tls_source());
        }
        if self.volume().is_some() {
            json!([config])
        } else {
            json!([config, { "name": "data", "emptyDir": {} }])
        }
    }
}

/// The security context of a pod.
pub(super) fn pod_security(ids: PodIds) -> Value {
    let mut context = json!({
        "runAsNonRoot": true,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": { "type": "RuntimeDefault" },
    });
    names::merge(&mut context, ids.security_context());
    context
}

/// The security context of a container.
pub(super) fn container_security() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "runAsNonRoot": true,
        "capabilities": { "drop": ["ALL"] },
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

fn field(name: &str, path: &str) -> Value {
    json!({ "name": name, "valueFrom": { "fieldRef": { "apiVersion": "v1", "fieldPath": path } } })
}

fn spread(key: &str, labels: &Value) -> Value {
    json!({
        "maxSkew": 1,
        "topologyKey": key,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": { "matchLabels": labels },
    })
}
