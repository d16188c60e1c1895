//! Validates the Kubernetes types embedded in a spec. The CRD does not include their schemas.

use k8s_openapi::api::core::v1::{PodSpec, ServiceSpec};
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::validate::Findings;
use super::{External, InvalidField, KvClusterSpec, PodTemplate, ServiceTemplate};

/// Name of the node container.
pub const NODE: &str = super::NODE_CONTAINER;

/// Fields of the node container that users may set.
const OPEN: [&str; 8] = [
    "name",
    "env",
    "envFrom",
    "imagePullPolicy",
    "lifecycle",
    "securityContext",
    "volumeDevices",
    "volumeMounts",
];

/// Forbidden pod fields, which would keep nodes from starting or from finding each other.
const CLOSED: [&str; 8] = [
    "activeDeadlineSeconds",
    "ephemeralContainers",
    "hostNetwork",
    "hostname",
    "hostnameOverride",
    "nodeName",
    "restartPolicy",
    "subdomain",
];

/// Forbidden Service fields, which control routing to the nodes.
const CLOSED_OF_SERVICES: [&str; 5] =
    ["clusterIP", "clusterIPs", "externalName", "publishNotReadyAddresses", "selector"];

/// Volume names, mount paths and environment variables reserved for the operator.
const VOLUMES: [&str; 2] = ["config", "data"];
const FOLDERS: [&str; 2] = ["/data", "/etc/kv"];
const VARIABLES: [&str; 3] = ["POD_NAME", "POD_IP", GRACE];

/// Environment variable that passes a non-default termination grace period to the node, in seconds.
pub const GRACE: &str = "KV_STOP_GRACE_SECONDS";

/// Deserializes the part of a spec at path `field` as a Kubernetes API type.
///
/// # Errors
/// Returns all unknown fields, or the first field that is invalid or missing.
pub fn typed<K: DeserializeOwned + Serialize>(field: &str, value: &Value) -> Result<K, Vec<InvalidField>> {
    let invalid = |path: &str, reason: String| InvalidField { field: format!("{field}{path}"), reason };
    let mut unknown = Vec::new();
    let read: K = super::fields::read(value.clone(), &mut unknown).map_err(|error| {
        vec![invalid(&format!(".{}", error.path()), super::expected::of_any(error.inner()))]
    })?;
    if !unknown.is_empty() {
        let unknown =
            unknown.iter().map(|path| invalid(&indexed(path), "Kubernetes has no such field".into()));
        return Err(unknown.collect());
    }
    match missing(&json!(read), value) {
        Some(path) => Err(vec![invalid(&path, "must be set".into())]),
        None => Ok(read),
    }
}

/// Converts a field path such as `a.0.b` to `.a[0].b`.
fn indexed(path: &str) -> String {
    let part = |part: &str| match part.parse::<usize>() {
        Ok(index) => format!("[{index}]"),
        Err(_) => format!(".{part}"),
    };
    path.split('.').map(part).collect()
}

/// The path of the first required field that is missing from `given`.
fn missing(written: &Value, given: &Value) -> Option<String> {
    match (written, given) {
        (Value::Object(written), Value::Object(given)) => {
            written.iter().find_map(|(name, written)| match given.get(name) {
                Some(given) => missing(written, given).map(|inner| format!(".{name}{inner}")),
                None if *written == json!([]) => None,
                None => Some(format!(".{name}")),
            })
        }
        (Value::Array(written), Value::Array(given)) => written
            .iter()
            .zip(given)
            .enumerate()
            .find_map(|(index, (written, given))| Some(format!("[{index}]{}", missing(written, given)?))),
        _ => None,
    }
}

fn items<'a>(fields: &'a Map<String, Value>, name: &str) -> impl Iterator<Item = (usize, &'a Value)> {
    fields.get(name).and_then(Value::as_array).into_iter().flatten().enumerate()
}

fn word<'a>(item: &'a Value, field: &str) -> &'a str {
    item.get(field).and_then(Value::as_str).unwrap_or_default()
}

impl Findings {
    /// Validates all Kubernetes types embedded in a spec.
    pub(super) fn templates(&mut self, spec: &KvClusterSpec) {
        if let Some(template) = &spec.pod_template {
            self.pod(template);
        }
        for (name, template) in spec.service.iter().flat_map(super::Service::templates) {
            self.one_service(&format!("spec.service.{name}"), template, &[6379, 26379]);
        }
        if let Some(template) = spec.proxy.as_ref().and_then(|proxy| proxy.service.as_ref()) {
            self.one_service("spec.proxy.service", template, &[6379]);
        }
        if let Some(external) = spec.external() {
            self.external_services(external);
        }
        let policy = spec.network_policy.iter();
        let peers = policy.flat_map(|policy| {
            [("clients", &policy.clients), ("external", &policy.external), ("metrics", &policy.metrics)]
        });
        for (name, peers) in peers {
            for (index, peer) in peers.iter().flatten().enumerate() {
                self.fields::<NetworkPolicyPeer>(&format!("spec.networkPolicy.{name}[{index}]"), peer);
            }
        }
    }

    fn fields<K: DeserializeOwned + Serialize>(&mut self, field: &str, value: &Map<String, Value>) {
        for InvalidField { field, reason } in typed::<K>(field, &json!(value)).err().into_iter().flatten() {
            self.add(&field, reason);
        }
    }

    fn closed(&mut self, field: &str, value: &Map<String, Value>, closed: &[&str]) {
        for name in value.keys().filter(|name| closed.contains(&name.as_str())) {
            self.add(&format!("{field}.{name}"), "is set by the operator, and cannot be changed");
        }
    }

    fn pod(&mut self, template: &PodTemplate) {
        let (field, spec) = ("spec.podTemplate.spec", &template.spec);
        self.metadata("spec.podTemplate.metadata", &template.metadata);
        self.fields::<PodSpec>(field, spec);
        self.closed(field, spec, &CLOSED);
        let grace = spec.get("terminationGracePeriodSeconds").and_then(Value::as_i64);
        self.require(
            grace.is_none_or(|grace| grace >= 30),
            &format!("{field}.terminationGracePeriodSeconds"),
            || "must be at least 30: a master needs time to switch over".to_owned(),
        );
        for (index, volume) in items(spec, "volumes") {
            self.require(
                !VOLUMES.contains(&word(volume, "name")),
                &format!("{field}.volumes[{index}].name"),
                || format!("must not be {}, which are reserved for the operator", VOLUMES.join(" or ")),
            );
        }
        for (index, container) in items(spec, "containers") {
            if let Some(container) = container.as_object().filter(|_| word(container, "name") == NODE) {
                self.node(&format!("{field}.containers[{index}]"), container);
            }
        }
    }

    fn node(&mut self, field: &str, container: &Map<String, Value>) {
        for name in container.keys().filter(|name| !OPEN.contains(&name.as_str())) {
            let reason = match name.as_str() {
                "image" | "resources" => format!("must not be set for the nodes: use spec.{name}"),
                _ => "is set by the operator, and cannot be changed".to_owned(),
            };
            self.add(&format!("{field}.{name}"), reason);
        }
        for (index, variable) in items(container, "env") {
            let is_own = VARIABLES.contains(&word(variable, "name"));
            self.require(!is_own, &format!("{field}.env[{index}].name"), || {
                format!("must not be one of {}, which the operator sets", VARIABLES.join(", "))
            });
        }
        for (index, mount) in items(container, "volumeMounts") {
            let path = std::path::Path::new(word(mount, "mountPath"));
            let is_own = FOLDERS.iter().any(|folder| path.starts_with(folder));
            self.require(!is_own, &format!("{field}.volumeMounts[{index}].mountPath"), || {
                format!("must not be in {}, which are reserved for the operator", FOLDERS.join(" or "))
            });
        }
    }

    fn external_services(&mut self, external: &External) {
        let of_nodes = external.nodes.iter().flat_map(|nodes| nodes.spec.keys());
        for name in of_nodes {
            let reason = match name.as_str() {
                "type" => "must not be set here: use spec.service.external.type",
                "externalIPs" | "healthCheckNodePort" | "loadBalancerIP" | "ports" => {
                    "cannot be the same for all nodes"
                }
                _ => continue,
            };
            self.add(&format!("spec.service.external.nodes.spec.{name}"), reason);
        }
        let kind = external.bootstrap.as_ref().and_then(|bootstrap| bootstrap.spec.get("type"));
        self.require(kind != Some(&json!("ClusterIP")), "spec.service.external.bootstrap.spec.type", || {
            "must be NodePort or LoadBalancer".to_owned()
        });
    }

    fn one_service(&mut self, field: &str, template: &ServiceTemplate, ports: &[u16]) {
        self.metadata(&format!("{field}.metadata"), &template.metadata);
        let (field, spec) = (format!("{field}.spec"), &template.spec);
        self.fields::<ServiceSpec>(&field, spec);
        self.closed(&field, spec, &CLOSED_OF_SERVICES);
        self.require(spec.get("type") != Some(&json!("ExternalName")), &format!("{field}.type"), || {
            "must be ClusterIP, NodePort or LoadBalancer".to_owned()
        });
        for (index, port) in items(spec, "ports") {
            let field = format!("{field}.ports[{index}]");
            let is_own = port.get("port").is_some_and(|port| ports.iter().any(|own| port == own));
            self.require(is_own, &format!("{field}.port"), || {
                format!("must be {}", ports.iter().map(u16::to_string).collect::<Vec<_>>().join(" or "))
            });
            if let Some(port) = port.as_object() {
                self.closed(&field, port, &["appProtocol", "name", "protocol", "targetPort"]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::describe;
    use crate::testing::cluster;

    /// Each case lists the `spec` fields and the expected error prefixes.
    #[test]
    fn what_would_break_a_node_is_refused_by_name() {
        let cases: &[(&str, &[&str])] = &[
            (
                "podTemplate: {metadata: {labels: {team: a}}, spec: {serviceAccountName: kv, schedulerName: mine, \
                 topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}], \
                 initContainers: [{name: first, image: a}], volumes: [{name: more, emptyDir: {sizeLimit: 1Gi}}], \
                 containers: [{name: node, env: [{name: TZ, value: UTC}], volumeMounts: [{name: more, mountPath: /more}]}, \
                 {name: agent, image: b, args: [c], resources: {limits: {cpu: 1}}, volumeMounts: [{name: data, mountPath: /data}]}]}}",
                &[],
            ),
            (
                "podTemplate: {spec: {serviceAcountName: kv, containers: [{name: agent, imge: b}]}}",
                &[
                    "spec.podTemplate.spec.containers[0].imge: Kubernetes has no such field",
                    "spec.podTemplate.spec.serviceAcountName: Kubernetes has no such field",
                ],
            ),
            (
                "podTemplate: {spec: {containers: [{name: agent, ports: [{containerPort: many}]}]}}",
                &["spec.podTemplate.spec.containers[0].ports[0].containerPort: must be a whole number"],
            ),
            (
                "podTemplate: {spec: {topologySpreadConstraints: [{topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]}}",
                &["spec.podTemplate.spec.topologySpreadConstraints[0].maxSkew: must be set"],
            ),
            (
                "podTemplate: {metadata: {labels: {kvcluster.io/role: master}}, spec: {restartPolicy: Never, \
                 terminationGracePeriodSeconds: 5, volumes: [{name: data, emptyDir: {}}], containers: [{name: node, image: a, \
                 args: [b], env: [{name: POD_IP, value: c}], volumeMounts: [{name: x, mountPath: /data/x}]}]}}",
                &[
                    "spec.podTemplate.metadata.labels.kvcluster.io/role: ",
                    "spec.podTemplate.spec.restartPolicy: is set by the operator",
                    "spec.podTemplate.spec.terminationGracePeriodSeconds: must be at least 30",
                    "spec.podTemplate.spec.volumes[0].name: ",
                    "spec.podTemplate.spec.containers[0].args: is set by the operator",
                    "spec.podTemplate.spec.containers[0].image: must not be set for the nodes: use spec.image",
                    "spec.podTemplate.spec.containers[0].env[0].name: ",
                    "spec.podTemplate.spec.containers[0].volumeMounts[0].mountPath: ",
                ],
            ),
            (
                "service: {master: {metadata: {annotations: {a: b}}, spec: {type: LoadBalancer, ports: [{port: 6379, \
                 nodePort: 30379}], loadBalancerSourceRanges: [10.0.0.0/8]}}, readonly: {spec: {trafficDistribution: PreferClose}}}",
                &[],
            ),
            (
                "service: {cluster: {spec: {selector: {a: b}, type: ExternalName, ports: [{port: 1, targetPort: 2}]}}}",
                &[
                    "spec.service.cluster.spec.selector: ",
                    "spec.service.cluster.spec.type: ",
                    "spec.service.cluster.spec.ports[0].port: must be 6379 or 26379",
                    "spec.service.cluster.spec.ports[0].targetPort: ",
                ],
            ),
            ("service: {external: {type: NodePort, hostTemplate: kv.example.com}}", &[]),
            (
                "service: {external: {type: HostPort, hostTemplate: '{pod}.example.com', nodes: {}}}",
                &[
                    "spec.service.external.firstPort: must be from 1024",
                    "spec.service.external.nodes: must be unset",
                    "spec.service.external.hostTemplate: must expand to a lower-case DNS name",
                    "spec.service.external.hostTemplate: must differ between nodes",
                ],
            ),
            (
                "service: {external: {type: LoadBalancer, nodes: {metadata: {annotations: {a: '{host}'}}, spec: {\
                 loadBalancerIP: 192.0.2.1}}, bootstrap: {metadata: {annotations: {a: '{node}'}}, spec: {type: ClusterIP}}}}",
                &[
                    "spec.service.external.nodes.metadata.annotations.a: contains {host}, so hostTemplate must be set",
                    "spec.service.external.bootstrap.metadata.annotations.a: must not use node placeholders",
                    "spec.service.external.nodes.spec.loadBalancerIP: cannot be the same",
                    "spec.service.external.bootstrap.spec.type: must be NodePort or LoadBalancer",
                ],
            ),
            ("networkPolicy: {clients: [{podSelector: {matchLabels: {app: shop}}}], metrics: []}", &[]),
            (
                "networkPolicy: {clients: [{podSelektor: {}}]}",
                &["spec.networkPolicy.clients[0].podSelektor: Kubernetes has no such field"],
            ),
        ];
        for (spec, expected) in cases {
            let found = cluster(spec).validate().err().unwrap_or_default();
            assert_eq!(found.len(), expected.len(), "{spec}: {}", describe(&found));
            for (found, expected) in found.iter().zip(*expected) {
                assert!(found.to_string().starts_with(expected), "{expected}: {found}");
            }
        }
    }
}
