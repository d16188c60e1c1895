//! `spec.service.external`: how clients outside the pods' network reach a cluster, and `status.external`.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::KvClusterSpec;
use super::metadata::is_domain;
use super::service_template::ServiceTemplate;
use super::validate::Findings;

/// The highest `firstPort`: it leaves two ports for each of 1024 shards.
const LAST_FIRST_PORT: u16 = 63488;

/// How clients outside the pods' network reach the nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(transform = super::added::in_schema::<super::settle_time::SettleTime>, extend("x-kubernetes-validations" = [{
    "rule": "has(self.firstPort) == (self.type == 'HostPort')",
    "message": "spec.service.external.firstPort must be set for the type HostPort, and for no other",
}]))]
pub struct External {
    /// LoadBalancer and NodePort: a Service of this type for each node. HostPort: a port of the node's machine, without a
    /// Service.
    #[serde(rename = "type")]
    pub kind: ExternalType,

    /// DNS name of each node, such as `{node}.kv.example.com`. The placeholders are `{cluster}`, `{namespace}`, `{node}`,
    /// `{shard}` and `{ordinal}`. Clients are told these names if spec.config has `cluster-preferred-endpoint-type:
    /// hostname`, as it has by default with spec.tls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub host_template: Option<String>,

    /// DNS name of the Service `NAME-external`, such as `{cluster}.kv.example.com`. The placeholders are `{cluster}` and
    /// `{namespace}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub bootstrap_host: Option<String>,

    /// Which address of a machine clients are told, if it has both kinds. Default: ExternalIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_address: Option<MachineAddress>,

    /// For HostPort: the nodes of shard N take the port firstPort + 2N of their machines, and the next one for the
    /// Sentinel protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1024, max = LAST_FIRST_PORT))]
    pub first_port: Option<u16>,

    /// The Service `NODE-external` of each node. Annotations can have the placeholders of hostTemplate, and `{host}` for
    /// its result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<ServiceTemplate>,

    /// The Service `NAME-external`, from which clients start. It leads to all nodes. Annotations can have the placeholders
    /// of bootstrapHost, and `{host}` for its result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<ServiceTemplate>,
}

/// How each node is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum ExternalType {
    /// Through a load balancer of its own.
    LoadBalancer,
    /// At a port that Kubernetes chooses, and opens on all machines.
    NodePort,
    /// At a fixed port of its own machine.
    HostPort,
}

/// A kind of address of a machine, as `kubectl get nodes -o wide` shows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum MachineAddress {
    /// The public address.
    ExternalIP,
    /// The address in the machines' own network.
    InternalIP,
}

/// Where clients outside the pods' network start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExternalStatus {
    /// DNS name or IP address. For a NodePort it is one machine; all others work, too.
    pub host: String,

    /// Port for clients of Redis Cluster.
    pub port: u16,

    /// Port for clients of Sentinel.
    pub sentinel_port: u16,
}

/// What the placeholders of host names and annotations stand for.
#[derive(Clone, Copy, Debug)]
pub struct Placeholders<'a> {
    /// Name of the KvCluster.
    pub cluster: &'a str,
    /// Namespace of the KvCluster.
    pub namespace: &'a str,
    /// Shard and ordinal of a node; `None` for the Service from which clients start.
    pub node: Option<(u16, u16)>,
}

impl Placeholders<'_> {
    fn fill(self, text: &str) -> String {
        let mut text = text.to_owned();
        if let Some((shard, ordinal)) = self.node {
            text = text.replace("{node}", "{cluster}-{shard}-{ordinal}");
            text = text.replace("{shard}", &shard.to_string()).replace("{ordinal}", &ordinal.to_string());
        }
        text.replace("{cluster}", self.cluster).replace("{namespace}", self.namespace)
    }
}

impl External {
    /// The DNS name that the user chose for a node, or for the Service from which clients start.
    #[must_use]
    pub fn host(&self, of: Placeholders<'_>) -> Option<String> {
        let template = if of.node.is_some() { &self.host_template } else { &self.bootstrap_host };
        template.as_deref().map(|template| of.fill(template))
    }

    /// What the user adds to a Service, with the placeholders filled in. Other braces stay: annotations may hold JSON.
    #[must_use]
    pub fn service(&self, of: Placeholders<'_>) -> ServiceTemplate {
        let template = if of.node.is_some() { &self.nodes } else { &self.bootstrap };
        let (mut template, host) = (template.clone().unwrap_or_default(), self.host(of));
        for value in template.metadata.annotations.values_mut() {
            *value = of.fill(value).replace("{host}", host.as_deref().unwrap_or("{host}"));
        }
        template
    }
}

impl KvClusterSpec {
    /// `spec.service.external`.
    #[must_use]
    pub fn external(&self) -> Option<&External> {
        self.service.as_ref()?.external.as_deref()
    }
}

impl Findings {
    /// Checks `spec.service.external` of the cluster with this name and namespace.
    pub(super) fn external(&mut self, external: &External, cluster: &str, namespace: &str) {
        let field = |name: &str| format!("spec.service.external.{name}");
        let of = |node| Placeholders { cluster, namespace, node };
        let is_host_port = external.kind == ExternalType::HostPort;
        let fits = |port| is_host_port && (1024..=LAST_FIRST_PORT).contains(&port);
        self.require(external.first_port.map_or(!is_host_port, fits), &field("firstPort"), || {
            format!("must be from 1024 to {LAST_FIRST_PORT} for the type HostPort, and absent for the others")
        });
        self.require(!is_host_port || external.nodes.is_none(), &field("nodes"), || {
            "must be absent for the type HostPort, whose nodes have no Services".to_owned()
        });
        // The last possible node has the longest name.
        for (host, service, node) in
            [("hostTemplate", "nodes", Some((1023, 8))), ("bootstrapHost", "bootstrap", None)]
        {
            if let Some(name) = external.host(of(node)).filter(|name| !is_host(name)) {
                self.add(&field(host), format!("must give a DNS name in lower case, unlike {name:?}"));
            }
            for (name, value) in external.service(of(node)).metadata.annotations {
                let path = field(&format!("{service}.metadata.annotations.{name}"));
                self.require(!value.contains("{host}"), &path, || {
                    format!("has {{host}}, so {host} must be set")
                });
                let names_node = ["{node}", "{shard}", "{ordinal}"].iter().any(|word| value.contains(word));
                self.require(!names_node, &path, || {
                    "must not name a node: this Service leads to all".to_owned()
                });
            }
        }
        // With NodePort the port tells the nodes apart, so they can share a name.
        if let Some(template) =
            external.host_template.as_ref().filter(|_| external.kind != ExternalType::NodePort)
        {
            let has = |word| template.contains(word);
            self.require(
                has("{node}") || (has("{shard}") && has("{ordinal}")),
                &field("hostTemplate"),
                || "must differ between nodes: use {node}, or {shard} and {ordinal}".to_owned(),
            );
        }
    }
}

/// Whether a client can dial this, and a certificate can name it.
fn is_host(text: &str) -> bool {
    (is_domain(text) && text.split('.').all(|label| label.len() <= 63)) || text.parse::<IpAddr>().is_ok()
}
