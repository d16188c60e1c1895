//! `spec.podTemplate`: user customizations for a cluster's pods.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Metadata;

/// Labels, annotations and other fields of the pods.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodTemplate {
    /// Pod labels and annotations. Changes are applied to running pods without a restart.
    #[serde(default, skip_serializing_if = "Metadata::is_empty")]
    pub metadata: Metadata,

    /// Pod spec fields, as in `kubectl explain pod.spec`. They are merged into the generated spec like a
    /// strategic merge patch: containers, volumes, environment variables and similar lists are merged by
    /// name, and other lists are replaced. The KV node's container is named `node`.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[schemars(schema_with = "pod_spec")]
    pub spec: Map<String, Value>,
}

/// Schema of the pod spec fields that the operator constrains. All other fields are standard Kubernetes
/// fields, which `typed` validates.
fn pod_spec(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": true,
        "properties": {
            "terminationGracePeriodSeconds": {
                "type": "integer", "format": "int64", "minimum": 30,
                "description": "How long a node may take to shut down, in seconds. A master with the only copy of \
                     the data waits up to this long for a replica.",
            },
            "containers": {
                "type": "array",
                "maxItems": 16,
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"],
                "description": "Additional containers, and overrides for these fields of the `node` container: \
                     `env`, `envFrom`, `volumeMounts`, `volumeDevices`, `securityContext`, `lifecycle` and \
                     `imagePullPolicy`.",
                "items": {
                    "type": "object",
                    "x-kubernetes-preserve-unknown-fields": true,
                    "required": ["name"],
                    "properties": {
                        "name": { "type": "string", "maxLength": 63, "description": "Name of the container." },
                        "image": { "type": "string", "description": "Image of the container." },
                        "resources": {
                            "type": "object", "x-kubernetes-preserve-unknown-fields": true,
                            "description": "Compute resources of the container.",
                        },
                    },
                    "x-kubernetes-validations": [{
                        "rule": "self.name != 'node' || !(has(self.image) || has(self.resources))",
                        "message": "use spec.image and spec.resources to set the image and resources of the node \
                             container",
                    }],
                },
            },
        },
    })
}
