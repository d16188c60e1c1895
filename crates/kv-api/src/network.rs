//! `spec.networkPolicy`: who may connect to the nodes.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::KvClusterSpec;

/// Who may connect to the nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicy {
    /// Peers that may connect as clients, in the format of a NetworkPolicy's `from` list: `podSelector`,
    /// `namespaceSelector` and `ipBlock`. If unset, all pods in the namespace may connect. An empty list
    /// allows none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "peers")]
    pub clients: Option<Vec<Map<String, Value>>>,

    /// Peers that may connect through spec.service.external, in the same format as `clients`. If unset,
    /// anyone may connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "peers")]
    pub external: Option<Vec<Map<String, Value>>>,

    /// Peers that may scrape metrics, in the same format as `clients`. If unset, anyone may, because some
    /// network plugins also apply the policy to kubelet probes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "peers")]
    pub metrics: Option<Vec<Map<String, Value>>>,
}

impl KvClusterSpec {
    /// Returns a warning if the external ports let pods bypass the `clients` list.
    pub fn network_advice(&self) -> Option<String> {
        let policy = self.network_policy.as_ref().filter(|_| self.external().is_some())?;
        let text = "every pod can reach the data on port 6380, regardless of spec.networkPolicy.clients; list \
             the clients of spec.service.external in spec.networkPolicy.external";
        (policy.clients.is_some() && policy.external.is_none()).then(|| text.to_owned())
    }
}

fn peers(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "array",
        "nullable": true,
        "maxItems": 64,
        "items": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
    })
}
