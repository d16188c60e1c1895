//! `spec.state`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::added::Added;
use super::validate::Findings;
use super::{KvClusterSpec, Scalar};

/// The value of `spec.state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WantedState {
    #[default]
    Running,
    Paused,
    Hibernated,
}

impl Added for WantedState {
    const FIELD: &'static str = "spec.state";

    fn is_default(&self) -> bool {
        *self == Self::Running
    }

    fn schema() -> Value {
        json!({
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
    /// The value of `spec.state`.
    pub(crate) fn state(&self) -> WantedState {
        self.added().unwrap_or_default()
    }

    /// The same spec with the state Paused.
    pub(crate) fn paused(mut self) -> Self {
        let state = json!(WantedState::Paused).to_string();
        self.config.insert(WantedState::FIELD.to_owned(), Scalar::Text(state));
        self
    }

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
        self.require(has_volumes || spec.state() != WantedState::Hibernated, WantedState::FIELD, || {
            "Hibernated needs spec.storage.volume: without volumes, stopping the nodes would lose the data"
                .to_owned()
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn only_a_cluster_with_volumes_may_hibernate() {
        let errors = cluster("state: Hibernated").to_core().unwrap_err();
        assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), ["spec.state"]);
        assert!(cluster("state: Hibernated, storage: {volume: {size: 1Gi}}").to_core().is_ok());
        assert!(cluster("state: Paused").to_core().is_ok());
        assert_eq!(cluster("state: Running").spec, cluster("").spec);
    }
}
