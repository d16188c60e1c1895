//! The `config` entries in which the released `ClusterSpec` and `Launch` carry lifecycle and backup settings.

use std::collections::BTreeMap;

use kv_plan::spec::{ClusterSpec, PlannerSpec};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::archiving::Archiving;
use crate::lifecycle::Lifecycle;
use crate::{InvalidField, KvCluster};

pub const LIFECYCLE: &str = "spec.state";
pub const ARCHIVING: &str = "spec.backup";

pub fn released_spec(cluster: &KvCluster, mut spec: PlannerSpec) -> ClusterSpec {
    insert(&mut spec.config, &Lifecycle::of(cluster), &Archiving::of(cluster));
    spec.into()
}

pub fn insert(config: &mut BTreeMap<String, String>, lifecycle: &Lifecycle, archiving: &Archiving) {
    if *lifecycle != Lifecycle::default() {
        config.insert(LIFECYCLE.to_owned(), json!(lifecycle).to_string());
    }
    if *archiving != Archiving::default() {
        config.insert(ARCHIVING.to_owned(), json!(archiving).to_string());
    }
}

/// Removes and parses an entry. Only a missing entry yields the default.
pub fn take<T: DeserializeOwned + Default>(
    config: &mut BTreeMap<String, String>,
    key: &str,
) -> Result<T, InvalidField> {
    let Some(text) = config.remove(key) else { return Ok(T::default()) };
    serde_json::from_str(&text).map_err(|error| InvalidField {
        field: key.to_owned(),
        reason: format!("the config entry is malformed ({error}); use the one from KvCluster::to_core"),
    })
}
