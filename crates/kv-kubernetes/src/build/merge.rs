//! Merges user overrides into the objects that the operator builds.

use k8s_openapi::DeepMerge;
use kv_api::{Metadata, template};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::names;

/// Merges fields using Kubernetes rules: lists such as containers are merged by name, and other lists are
/// replaced. Overrides that fail spec validation have no effect.
pub(super) fn merged<K>(own: Value, custom: &Map<String, Value>) -> Value
where
    K: DeepMerge + DeserializeOwned + Serialize,
{
    let custom = template::typed::<K>("", &json!(custom));
    let (Ok(custom), Ok(mut whole)) = (custom, serde_json::from_value::<K>(own.clone())) else { return own };
    whole.merge_from(custom);
    serde_json::to_value(whole).unwrap_or(own)
}

/// Adds labels and annotations to the metadata of an object.
pub(super) fn describe(metadata: &mut Value, custom: &Metadata) {
    let Value::Object(metadata) = metadata else { return };
    for (name, map) in [("labels", &custom.labels), ("annotations", &custom.annotations)] {
        if !map.is_empty() {
            names::merge(metadata.entry(name).or_insert_with(|| json!({})), json!(map));
        }
    }
}
