//! Whether and when a cluster may be changed: `spec.state`, `spec.updates`, and the restarts that users have asked for.
//!
//! A paused cluster goes on with the spec that was in force before. So a node that restarts meanwhile gets the directives and users that
//! the others have.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::crd::{KvCluster, KvClusterSpec, Updates, WantedState};
use crate::object::ObjectMeta;
use crate::provider::local::launch::RESTARTED;

/// The entry of the planner's `config` that brings a [`Lifecycle`] to engine and provider, whose types can get no further field.
const ENTRY: &str = "spec.state";

/// An annotation of the copy that [`KvCluster::paused_at`] makes: the fields whose changes wait. It is stored nowhere.
const WAITING: &str = "kvcluster.io/waiting-fields";

/// Whether and when a cluster may be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lifecycle {
    pub state: WantedState,
    pub updates: Updates,
    pub restarts: Restarts,
    /// The fields of the spec whose changes wait for the end of a pause, as a text.
    pub waiting: Option<String>,
}

impl Lifecycle {
    /// The entry for the `config` of a cluster; `None` if it may be changed at any time, and nobody has asked for a restart.
    pub(crate) fn entry(cluster: &KvCluster) -> Option<(String, String)> {
        let lifecycle = Self {
            state: cluster.spec.state(),
            updates: cluster.spec.added().unwrap_or_default(),
            restarts: Restarts::of(&cluster.metadata),
            waiting: cluster.metadata.annotations.as_ref().and_then(|all| all.get(WAITING)).cloned(),
        };
        let text = serde_json::to_string(&lifecycle).ok().filter(|_| lifecycle != Self::default())?;
        Some((ENTRY.to_owned(), text))
    }

    /// Reads that entry.
    pub(crate) fn of(config: &BTreeMap<String, String>) -> Self {
        config.get(ENTRY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}

impl KvCluster {
    /// A paused cluster as the operator keeps it: with the spec that was in force before.
    pub(crate) fn paused_at(&self, in_force: KvClusterSpec) -> Self {
        let mut kept = self.clone();
        kept.spec = in_force.paused();
        let waiting = self.spec.differences(&kept.spec);
        if !waiting.is_empty() {
            kept.metadata.annotations.get_or_insert_default().insert(WAITING.to_owned(), waiting.join(", "));
        }
        kept
    }
}

/// The requests for restarts. Each is an annotation of the KvCluster with a time: what was started until then is to be restarted. So
/// a request does nothing once it is carried out, whether it stays or is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restarts {
    /// The time for all nodes and proxies, in microseconds since 1970.
    all: Option<i64>,
    /// The times for single nodes, by their names.
    nodes: BTreeMap<String, i64>,
}

impl Restarts {
    /// The name of the annotation for a node of this cluster, such as `kvcluster.io/restarted-0-1`, or without a node for all.
    pub(crate) fn annotation(cluster: &str, node: Option<&str>) -> String {
        format!("{RESTARTED}{}", node.and_then(|node| node.strip_prefix(cluster)).unwrap_or_default())
    }

    pub(crate) fn of(meta: &ObjectMeta) -> Self {
        let mut restarts = Self::default();
        for (name, value) in meta.annotations.iter().flatten() {
            let Some(seat) = name.strip_prefix(RESTARTED) else { continue };
            let Ok(time) = value.parse().map(Timestamp::as_microsecond) else { continue };
            match seat {
                "" => restarts.all = Some(time),
                _ => {
                    _ = restarts
                        .nodes
                        .insert(format!("{}{seat}", meta.name.as_deref().unwrap_or_default()), time)
                }
            }
        }
        restarts
    }

    /// The time of the request for which a node, or without a name a proxy, is to be restarted. `started` says when it was started. A
    /// request for a time to come waits until then: its successor would be restarted, too.
    pub(crate) fn due(
        &self,
        node: Option<&str>,
        started: impl FnOnce() -> Option<Timestamp>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let own = node.and_then(|node| self.nodes.get(node).copied());
        let latest = self.all.into_iter().chain(own).filter(|time| *time <= now.as_microsecond()).max()?;
        Timestamp::from_microsecond(latest)
            .ok()
            .filter(|_| started().is_some_and(|at| at.as_microsecond() <= latest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster;

    #[test]
    fn a_paused_cluster_keeps_the_spec_before_and_names_what_waits() {
        let before = cluster("config: {maxmemory: 1gb}");
        let paused = cluster("state: Paused, replicasPerShard: 2, config: {maxmemory: 2gb}");
        let spec = paused.paused_at(before.spec.clone()).to_core().unwrap();
        assert_eq!((spec.replicas_per_shard, spec.config["maxmemory"].as_str()), (1, "1gb"));
        let lifecycle = Lifecycle::of(&spec.config);
        assert_eq!(lifecycle.state, WantedState::Paused);
        assert_eq!(lifecycle.waiting.as_deref(), Some("spec.config, spec.replicasPerShard"));
        let unchanged = cluster("state: Paused, config: {maxmemory: 1gb}").paused_at(before.spec);
        assert_eq!(Lifecycle::of(&unchanged.to_core().unwrap().config).waiting, None);
    }

    #[test]
    fn a_restart_is_due_for_what_was_started_until_its_time() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let mut meta = cluster("").metadata;
        let requests = [
            (None, at(100).to_string()),
            (Some("shop-0-1"), at(200).to_string()),
            (Some("shop-0-0"), "soon".into()),
        ];
        meta.annotations =
            Some(requests.map(|(node, time)| (Restarts::annotation("shop", node), time)).into());
        let restarts = Restarts::of(&meta);
        for (node, started, now, expected) in [
            (None, 100, 300, true),
            (None, 101, 300, false),
            (Some("shop-0-0"), 100, 300, true),
            (Some("shop-0-0"), 150, 300, false),
            (Some("shop-0-1"), 150, 300, true),
            (Some("shop-0-1"), 201, 300, false),
            (Some("shop-0-1"), 150, 199, false),
        ] {
            let due = restarts.due(node, || Some(at(started)), at(now));
            assert_eq!(due.is_some(), expected, "{node:?} {started} {now}");
        }
    }
}
