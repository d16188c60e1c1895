//! `spec.podTemplate`: what users add to the pods of a cluster.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Metadata;

/// Labels, annotations and other fields of the pods.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodTemplate {
    /// Labels and annotations of the pods. Running pods get them without a restart.
    #[serde(default, skip_serializing_if = "Metadata::is_empty")]
    pub metadata: Metadata,

    /// Fields as in `kubectl explain pod.spec`. They are merged into those of the operator as by `kubectl patch`: containers,
    /// volumes, environment variables and the like by their names, other lists as a whole. The container of the nodes is
    /// named `node`.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[schemars(schema_with = "pod_spec")]
    pub spec: Map<String, Value>,
}

/// The fields of a pod's spec that the operator needs for itself. All others are those of Kubernetes; the operator checks
/// them by `typed`.
fn pod_spec(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": true,
        "properties": {
            "terminationGracePeriodSeconds": {
                "type": "integer", "format": "int64", "minimum": 30,
                "description": "How long a node may take to stop, in seconds. A master that is the only one with the data waits for a \
                                replica for as long.",
            },
            "containers": {
                "type": "array",
                "maxItems": 16,
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"],
                "description": "More containers, and changes to the container `node`: `env`, `envFrom`, `volumeMounts`, `volumeDevices`, \
                                `securityContext`, `lifecycle` and `imagePullPolicy`.",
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
                        "message": "the container node has its image by spec.image, and its resources by spec.resources",
                    }],
                },
            },
        },
    })
}
