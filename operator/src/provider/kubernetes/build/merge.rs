//! Merges what users want of an object into the operator's own.

use k8s_openapi::DeepMerge;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::crd::{Metadata, template};
use crate::provider::kubernetes::names;

/// Merges fields by the rules of Kubernetes: items of lists such as containers by their names, other lists as a whole.
/// Fields that the check of the spec refuses change nothing.
pub(super) fn merged<K>(own: Value, wished: &Map<String, Value>) -> Value
where
    K: DeepMerge + DeserializeOwned + Serialize,
{
    let wished = template::typed::<K>("", &json!(wished));
    let (Ok(wished), Ok(mut whole)) = (wished, serde_json::from_value::<K>(own.clone())) else { return own };
    whole.merge_from(wished);
    serde_json::to_value(whole).unwrap_or(own)
}

/// Adds labels and annotations to the metadata of an object.
pub(super) fn describe(metadata: &mut Value, wished: &Metadata) {
    let Value::Object(metadata) = metadata else { return };
    for (name, map) in [("labels", &wished.labels), ("annotations", &wished.annotations)] {
        if !map.is_empty() {
            names::merge(metadata.entry(name).or_insert_with(|| json!({})), json!(map));
        }
    }
}
