//! Controls whether and when a cluster may be changed: `spec.state`, `spec.updates` and user-requested
//! restarts.
//!
//! A paused cluster keeps the spec that was in effect before the pause, so a node that restarts in the
//! meantime gets the same directives and users as the others.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::object::ObjectMeta;
use crate::{KvCluster, KvClusterSpec, Updates, WantedState};

/// Annotation on a KvCluster: when a user last asked for a restart of all nodes.
pub const RESTARTED: &str = "kvcluster.io/restarted";

/// Annotation that lists the fields with deferred changes. It exists only on the in-memory copy made by
/// [`KvCluster::paused_at`].
const WAITING: &str = "kvcluster.io/waiting-fields";

/// Whether and when a cluster may be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifecycle {
    pub state: WantedState,
    pub updates: Updates,
    pub restarts: Restarts,
    /// Comma-separated spec fields whose changes are deferred by the pause.
    pub waiting: Option<String>,
}

impl Lifecycle {
    pub fn of(cluster: &KvCluster) -> Self {
        Self {
            state: cluster.spec.state,
            updates: cluster.spec.updates.clone(),
            restarts: Restarts::of(&cluster.metadata),
            waiting: cluster.metadata.annotations.as_ref().and_then(|all| all.get(WAITING)).cloned(),
        }
    }
}

impl KvCluster {
    /// Returns a paused copy of the cluster with the spec that was previously in effect.
    pub fn paused_at(&self, in_force: KvClusterSpec) -> Self {
        let mut kept = self.clone();
        kept.spec = KvClusterSpec { state: WantedState::Paused, ..in_force };
        let waiting = self.spec.differences(&kept.spec);
        if !waiting.is_empty() {
            kept.metadata.annotations.get_or_insert_default().insert(WAITING.to_owned(), waiting.join(", "));
        }
        kept
    }
}

/// Restart requests. Each is a timestamp annotation on the KvCluster, and applies to processes started at or
/// before that time. A completed request therefore has no further effect, whether or not it is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// Request time for all nodes and proxies, as Unix time in microseconds.
    all: Option<i64>,
    /// Request times for individual nodes, by name.
    nodes: BTreeMap<String, i64>,
}

impl Restarts {
    /// The annotation name for one node, such as `kvcluster.io/restarted-0-1`, or for the whole cluster if
    /// `node` is `None`.
    pub fn annotation(cluster: &str, node: Option<&str>) -> String {
        format!("{RESTARTED}{}", node.and_then(|node| node.strip_prefix(cluster)).unwrap_or_default())
    }

    pub fn of(meta: &ObjectMeta) -> Self {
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

    /// Returns the time of the pending restart request for a node, or for a proxy if `node` is `None`.
    /// `started` returns the process's start time. Requests in the future are ignored until then, because the
    /// replacement would otherwise be restarted too.
    pub fn due(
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
        let paused = paused.paused_at(before.spec.clone());
        let spec = paused.validate().unwrap();
        assert_eq!((spec.replicas_per_shard, spec.config["maxmemory"].as_str()), (1, "1gb"));
        let lifecycle = Lifecycle::of(&paused);
        assert_eq!(lifecycle.state, WantedState::Paused);
        assert_eq!(lifecycle.waiting.as_deref(), Some("spec.config, spec.replicasPerShard"));
        let unchanged = cluster("state: Paused, config: {maxmemory: 1gb}").paused_at(before.spec);
        assert_eq!(Lifecycle::of(&unchanged).waiting, None);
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
