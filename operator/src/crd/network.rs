//! `spec.networkPolicy`: who may connect to the nodes.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::KvClusterSpec;

/// Who may connect to the nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicy {
    /// Who may connect as a client, as in `from` of a NetworkPolicy: `podSelector`, `namespaceSelector` and `ipBlock`.
    /// Absent: all pods of the namespace. Empty: nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "peers")]
    pub clients: Option<Vec<Map<String, Value>>>,

    /// Who may connect through spec.service.external, in the same form. Absent: everybody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "peers")]
    pub external: Option<Vec<Map<String, Value>>>,

    /// Who may read the metrics, in the same form. Absent: everybody, since some networks treat the checks of kubelets like
    /// any other connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "peers")]
    pub metrics: Option<Vec<Map<String, Value>>>,
}

impl KvClusterSpec {
    /// A warning if the external ports let in those whom the list of clients keeps out.
    pub(crate) fn network_advice(&self) -> Option<String> {
        let policy = self.network_policy.as_ref().filter(|_| self.external().is_some())?;
        let text = "every pod can reach the data at port 6380, whatever spec.networkPolicy.clients says; name the clients of \
                    spec.service.external in spec.networkPolicy.external";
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
