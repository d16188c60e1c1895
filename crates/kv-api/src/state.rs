//! `spec.state`.

use std::collections::BTreeSet;

use schemars::{Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::KvClusterSpec;
use super::validate::Findings;

/// The value of `spec.state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WantedState {
    #[default]
    Running,
    Paused,
    Hibernated,
}

impl WantedState {
    pub(super) const FIELD: &str = "spec.state";

    pub(super) fn is_default(&self) -> bool {
        *self == Self::Running
    }

    pub(super) fn schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Running: the operator reconciles the cluster normally. Paused: spec changes are \
                 deferred, and the operator does not change workloads, configuration or slots, or restart \
                 anything; failover still works. Hibernated: all nodes and proxies are stopped, while \
                 volumes, Secrets and Services are kept. Hibernated requires spec.storage.volume.",
            "type": "string",
            "enum": ["Running", "Paused", "Hibernated"],
            "default": "Running",
        })
    }
}

impl KvClusterSpec {
    /// Paths of the top-level spec fields that differ from `other`.
    pub(crate) fn differences(&self, other: &Self) -> Vec<String> {
        let both = [json!(self), json!(other)];
        let names: BTreeSet<_> =
            both.iter().filter_map(Value::as_object).flat_map(|spec| spec.keys()).collect();
        let [one, other] = &both;
        let differing = names.into_iter().filter(|name| one.get(name) != other.get(name));
        differing.map(|name| format!("spec.{name}")).collect()
    }
}

impl Findings {
    pub(super) fn state(&mut self, spec: &KvClusterSpec, has_volumes: bool) {
        self.require(has_volumes || spec.state != WantedState::Hibernated, WantedState::FIELD, || {
            "Hibernated requires spec.storage.volume: without volumes, stopping the nodes would lose the data"
                .to_owned()
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn only_a_cluster_with_volumes_may_hibernate() {
        let errors = cluster("state: Hibernated").validate().unwrap_err();
        assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), ["spec.state"]);
        assert!(cluster("state: Hibernated, storage: {volume: {size: 1Gi}}").validate().is_ok());
        assert!(cluster("state: Paused").validate().is_ok());
        assert_eq!(cluster("state: Running").spec, cluster("").spec);
    }
}
