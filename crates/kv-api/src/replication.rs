//! `spec.replication`: the replication topology of a shard, and when writes are acknowledged.

use std::time::Duration;

use kv_protocol::max_lag::{MAX_LAG, MAX_LAG_TIMEOUT};
use kv_protocol::quorum;
use kv_types::topology;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{KvClusterSpec, schema};

/// Replication from each shard's master to its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Replication {
    /// Replication topology within each shard.
    pub topology: Topology,

    /// When a write is acknowledged. Changes take effect without a restart.
    pub acknowledge: Acknowledge,
}

/// When a write is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "!has(self.replicas) || self.mode == 'SemiSync'",
        "message": "spec.replication.acknowledge.replicas is only valid with mode SemiSync",
    },
    {
        "rule": "!has(self.copies) || self.mode == 'Quorum'",
        "message": "spec.replication.acknowledge.copies is only valid with mode Quorum",
    },
    {
        "rule": "!has(self.maxLag) || self.mode != 'Quorum'",
        "message": "spec.replication.acknowledge.maxLag is not valid with mode Quorum, which loses no acknowledged write",
    },
]))]
pub struct Acknowledge {
    /// Async: acknowledge once the master has the write. If the master is lost, so are any writes that it has
    /// not replicated yet. SemiSync: also wait for `replicas` replicas. If they do not respond within
    /// `timeout`, the shard falls back to Async until they catch up, and the Durable condition reports this.
    /// Quorum: wait until `copies` nodes have the write, so that it survives the loss of fewer than `copies`
    /// nodes. If too few nodes respond within `timeout`, the client receives an UNCERTAIN error. While too
    /// few nodes are available, writes are rejected with NOREPLICAS. SemiSync and Quorum count only the
    /// master's direct replicas.
    pub mode: AcknowledgeMode,

    /// For SemiSync: how many replicas must have a write. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 8))]
    pub replicas: Option<u16>,

    /// For Quorum: how many nodes must have a write, including the master. Default: more than half of a shard's nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 2, max = 9))]
    pub copies: Option<u16>,

    /// For Async and SemiSync: the most that a failover may lose, from 100ms to 1h. While fewer than half of the
    /// replicas are within this lag, new writes wait for `timeout` and are then rejected with NOREPLICAS. Reads
    /// continue. With a single replica, this also happens while that replica restarts. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.replication.acknowledge.maxLag", "100ms", "1h"))
    )]
    pub max_lag: Option<String>,

    /// How long a write may wait for replicas, from 10ms to 60s. Async uses it only with `maxLag`.
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.replication.acknowledge.timeout", "10ms", "60s"))
    )]
    pub timeout: String,
}

impl Default for Acknowledge {
    fn default() -> Self {
        Self {
            mode: AcknowledgeMode::default(),
            replicas: None,
            copies: None,
            max_lag: None,
            timeout: "1s".into(),
        }
    }
}

impl Acknowledge {
    /// The directives that carry `maxLag` to the nodes. There are none if it is not set.
    pub(super) fn directives(&self) -> impl Iterator<Item = (String, String)> {
        let durations =
            self.max_lag.iter().flat_map(|max_lag| [(MAX_LAG, max_lag), (MAX_LAG_TIMEOUT, &self.timeout)]);
        durations.filter_map(|(name, text)| {
            Some((name.to_owned(), super::duration(text)?.as_millis().to_string()))
        })
    }
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum AcknowledgeMode {
    /// When the master has the write.
    #[default]
    Async,
    /// When some replicas also have the write, unless they fall behind.
    SemiSync,
    /// When enough nodes have the write.
    Quorum,
}

/// Replication topology within each shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "(self.type == 'Tree') == has(self.fanout)",
    "message": "spec.replication.topology.fanout must be set for type Tree, and unset for other types",
}]))]
pub struct Topology {
    /// Star: every replica replicates directly from the master. Chain: the first replica replicates from the
    /// master, and each further replica from the previous one. Tree: each node has up to `fanout` direct
    /// replicas.
    #[serde(rename = "type", default)]
    pub kind: TopologyType,

    /// Maximum number of direct replicas per node. Required for type Tree, and not allowed for other types.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 8))]
    pub fanout: Option<u16>,
}

/// The shape of the replication topology.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum TopologyType {
    /// Every replica replicates directly from the master.
    #[default]
    Star,
    /// The first replica replicates from the master, and each further replica from the previous one.
    Chain,
    /// Each node has up to `fanout` direct replicas.
    Tree,
}

impl Findings {
    pub(super) fn topology(&mut self, wanted: &Topology) -> topology::Topology {
        let field = "spec.replication.topology.fanout";
        match (wanted.kind, wanted.fanout) {
            (TopologyType::Tree, Some(fanout)) => {
                self.require((1..=8).contains(&fanout), field, || {
                    format!("must be from 1 to 8, not {fanout}")
                });
                topology::Topology::Tree { fanout }
            }
            (TopologyType::Tree, None) => {
                self.add(field, "must be set for type Tree");
                topology::Topology::Tree { fanout: 1 }
            }
            (other, fanout) => {
                self.require(fanout.is_none(), field, || {
                    format!("is not valid with type {other:?}; remove it")
                });
                if other == TopologyType::Chain {
                    topology::Topology::Chain
                } else {
                    topology::Topology::Star
                }
            }
        }
    }

    fn max_lag(&mut self, spec: &KvClusterSpec, max_lag: &str) {
        const FIELD: &str = "spec.replication.acknowledge.maxLag";
        let bounds = Duration::from_millis(100)..=Duration::from_secs(3600);
        self.duration(FIELD, max_lag, bounds, "from 100ms to 1h, such as 1s");
        self.require(spec.replication.acknowledge.mode != AcknowledgeMode::Quorum, FIELD, || {
            "is not valid with mode Quorum, which loses no acknowledged write; remove it".to_owned()
        });
        self.require(spec.replicas_per_shard > 0, "spec.replicasPerShard", || {
            format!("must be at least 1 while {FIELD} is set; raise it, or remove maxLag")
        });
    }

    pub(super) fn acknowledge(
        &mut self,
        spec: &KvClusterSpec,
        topology: topology::Topology,
    ) -> quorum::Acknowledge {
        const FIELD: &str = "spec.replication.acknowledge";
        const COUNTED: &str = "only the master and its direct replicas count";
        let wanted = &spec.replication.acknowledge;
        let bounds = Duration::from_millis(10)..=Duration::from_secs(60);
        let allowed = "from 10ms to 60s, such as 1s";
        let timeout_ms = self.duration(&format!("{FIELD}.timeout"), &wanted.timeout, bounds, allowed);
        let only = |mode| format!("is only valid with mode {mode}; remove it");
        self.require(
            wanted.replicas.is_none() || wanted.mode == AcknowledgeMode::SemiSync,
            &format!("{FIELD}.replicas"),
            || only("SemiSync"),
        );
        self.require(
            wanted.copies.is_none() || wanted.mode == AcknowledgeMode::Quorum,
            &format!("{FIELD}.copies"),
            || only("Quorum"),
        );
        if let Some(max_lag) = &wanted.max_lag {
            self.max_lag(spec, max_lag);
        }
        // Only the master's direct replicas can acknowledge a write.
        let direct = spec.replicas_per_shard.min(u16::try_from(topology.fanout()).unwrap_or(u16::MAX));
        match wanted.mode {
            AcknowledgeMode::Async => quorum::Acknowledge::Async,
            mode if spec.replicas_per_shard == 0 => {
                let reason = format!(
                    "must be at least 1 while {FIELD}.mode is {mode:?}; raise it, or set the mode to Async"
                );
                self.add("spec.replicasPerShard", reason);
                quorum::Acknowledge::Async
            }
            AcknowledgeMode::SemiSync => {
                let replicas = wanted.replicas.unwrap_or(1);
                self.require((1..=direct).contains(&replicas), &format!("{FIELD}.replicas"), || {
                    let range = if direct == 1 { "1".to_owned() } else { format!("from 1 to {direct}") };
                    format!("must be {range}, not {replicas}: only the master's direct replicas count")
                });
                quorum::Acknowledge::SemiSync { replicas, timeout_ms }
            }
            AcknowledgeMode::Quorum => {
                let copies = wanted.copies.unwrap_or(spec.replicas_per_shard.div_ceil(2) + 1);
                let max = direct + 1;
                if wanted.copies.is_some() {
                    self.require((2..=max).contains(&copies), &format!("{FIELD}.copies"), || {
                        let range = if max == 2 { "2".to_owned() } else { format!("from 2 to {max}") };
                        format!("must be {range}, not {copies}: {COUNTED}")
                    });
                } else {
                    self.require(copies <= max, "spec.replication.topology", || {
                        format!(
                            "allows {max} copies of a write, and Quorum waits for {copies} by default: {COUNTED}; choose \
                             the type Star, or set {FIELD}.copies to {max}"
                        )
                    });
                }
                quorum::Acknowledge::Quorum { copies, timeout_ms }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster;

    #[test]
    fn max_lag_and_its_timeout_become_directives() {
        let directives = |acknowledge: &str| {
            let config =
                cluster(&format!("replication: {{acknowledge: {acknowledge}}}")).validate().unwrap().config;
            config.iter().map(|(name, value)| format!("{name} {value}")).collect::<Vec<_>>()
        };
        assert_eq!(directives("{maxLag: 1.5s}"), ["kv-max-lag 1500", "kv-max-lag-timeout 1000"]);
        assert_eq!(
            directives("{mode: SemiSync, maxLag: 1h, timeout: 60s}"),
            ["kv-max-lag 3600000", "kv-max-lag-timeout 60000"]
        );
        assert!(directives("{timeout: 5s}").is_empty());
    }

    #[test]
    fn max_lag_needs_a_replica_and_a_mode_that_can_lose_writes() {
        const MAX_LAG: &str = "spec.replication.acknowledge.maxLag";
        for (acknowledge, rest, expected) in [
            ("maxLag: 99ms", "", MAX_LAG),
            ("maxLag: 61m", "", MAX_LAG),
            ("maxLag: '0'", "", MAX_LAG),
            ("maxLag: soon", "", MAX_LAG),
            ("maxLag: 1s, mode: Quorum", "", MAX_LAG),
            ("maxLag: 1s", "replicasPerShard: 0", "spec.replicasPerShard"),
            ("", "config: {kv-max-lag: 1000}", "spec.config.kv-max-lag"),
        ] {
            let fields = format!("replication: {{acknowledge: {{{acknowledge}}}}}, {rest}");
            let errors = cluster(&fields).validate().unwrap_err();
            assert_eq!(errors.iter().map(|error| &error.field).collect::<Vec<_>>(), [expected], "{fields}");
        }
    }
}
