//! Builds the Services and ports that expose nodes to clients outside the pod network.

use kv_api::{ExternalType, Placeholders};
use kv_plan::Workload;
use serde_json::{Value, json};

use super::{Built, DesiredCluster, service_ports};
use crate::names::{self, EXTERNAL_PORTS};

/// The pod name label that a StatefulSet sets on each of its pods.
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";

impl DesiredCluster {
    /// Returns the template placeholders for the node with this shard and ordinal, or for the seed Service if
    /// `node` is `None`.
    #[must_use]
    pub fn placeholders(&self, node: Option<(u16, u16)>) -> Placeholders<'_> {
        Placeholders { cluster: &self.name, namespace: &self.namespace, node }
    }

    /// Builds the seed Service, which clients connect to first, and the per-node Services.
    pub(super) fn external_services(&self, workloads: &[Workload]) -> Vec<Built> {
        let Some(external) = self.spec.external() else { return Vec::new() };
        let kind = if external.kind == ExternalType::LoadBalancer { "LoadBalancer" } else { "NodePort" };
        let service = |node, mut spec: Value| {
            let ports = service_ports(EXTERNAL_PORTS.map(|port| port.name));
            names::merge(&mut spec, json!({ "type": kind, "ports": ports }));
            self.service(
                names::external(&self.name, node),
                spec,
                Some(&external.service(self.placeholders(node))),
            )
        };
        let mut services = vec![service(None, json!({ "selector": names::selector(&self.name, None) }))];
        for &Workload { shard, nodes } in workloads.iter().filter(|_| external.kind != ExternalType::HostPort)
        {
            services.extend((0..nodes).map(|ordinal| {
                let selector = json!({ POD_NAME: format!("{}-{ordinal}", names::shard(&self.name, shard)) });
                // Nodes redirect clients here regardless of pod readiness, and a terminating master still
                // sends redirections.
                service(
                    Some((shard, ordinal)),
                    json!({ "selector": selector, "publishNotReadyAddresses": true }),
                )
            }));
        }
        services
    }

    /// Adds the external ports to the container of a shard's nodes, if the spec asks for them.
    pub(super) fn open_external_ports(&self, container: &mut Value, shard: u16) {
        let Some(external) = self.spec.external() else { return };
        for (offset, port) in (2 * u32::from(shard)..).zip(EXTERNAL_PORTS) {
            if let Some(Value::Array(args)) = container.get_mut("args") {
                args.extend([json!(port.flag), json!(port.number.to_string())]);
            }
            let mut entry = json!({ "name": port.name, "containerPort": port.number, "protocol": "TCP" });
            if let Some(first) = external.first_port {
                names::merge(&mut entry, json!({ "hostPort": u32::from(first) + offset }));
            }
            if let Some(Value::Array(ports)) = container.get_mut("ports") {
                ports.push(entry);
            }
        }
    }
}
