//! `spec.replication`: how data is copied within a shard, and when a write is acknowledged.

use std::time::Duration;

use kv_core::{quorum, topology};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::validate::Findings;
use super::{KvClusterSpec, schema};

/// How data is copied from a shard's master to its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Replication {
    /// Which nodes feed the replicas of a shard.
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
        "message": "spec.replication.acknowledge.replicas has a meaning with mode SemiSync only",
    },
    {
        "rule": "!has(self.copies) || self.mode == 'Quorum'",
        "message": "spec.replication.acknowledge.copies has a meaning with mode Quorum only",
    },
]))]
pub struct Acknowledge {
    /// Async: when the master has the write. If the master is lost, so are the writes that it had not sent yet.
    /// SemiSync: when `replicas` replicas have it as well. If they do not answer within `timeout`, the shard goes on as
    /// with Async until they have caught up, and the condition Durable says so. Quorum: when `copies` nodes have it.
    /// Acknowledged writes survive the loss of fewer nodes than that. If too few nodes answer within `timeout`, the
    /// reply is the error UNCERTAIN, and while too few nodes are there, writes are refused with NOREPLICAS. For
    /// SemiSync and Quorum, only replicas that the master feeds itself count.
    pub mode: AcknowledgeMode,

    /// For SemiSync: how many replicas must have a write. Default: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 8))]
    pub replicas: Option<u16>,

    /// For Quorum: how many nodes must have a write, including the master. Default: more than half of a shard's nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 2, max = 9))]
    pub copies: Option<u16>,

    /// How long a reply may wait for replicas, from 10ms to 60s. Async ignores it.
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = r"^([0-9]+(\.[0-9]+)?(ms|s|m))+$"),
        extend("x-kubernetes-validations" = [{
            "rule": "duration(self) >= duration('10ms') && duration(self) <= duration('60s')",
            "message": "spec.replication.acknowledge.timeout must be from 10ms to 60s",
        }])
    )]
    pub timeout: String,
}

impl Default for Acknowledge {
    fn default() -> Self {
        Self { mode: AcknowledgeMode::default(), replicas: None, copies: None, timeout: "1s".into() }
    }
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum AcknowledgeMode {
    /// When the master has it.
    #[default]
    Async,
    /// When some replicas have it as well, unless they do not keep up.
    SemiSync,
    /// When enough nodes have it.
    Quorum,
}

/// Which nodes feed the replicas of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "(self.type == 'Tree') == has(self.fanout)",
    "message": "spec.replication.topology.fanout must be given with type Tree, and with no other type",
}]))]
pub struct Topology {
    /// Star: the master feeds every replica. Chain: the master feeds one replica, which feeds the next, and so on.
    /// Tree: the master and every replica feed up to `fanout` replicas each.
    #[serde(rename = "type", default)]
    pub kind: TopologyType,

    /// For Tree: how many replicas a node may feed. Tree needs this field, and the other types refuse it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 8))]
    pub fanout: Option<u16>,
}

/// Which nodes feed the replicas of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum TopologyType {
    /// The master feeds every replica.
    #[default]
    Star,
    /// The master feeds one replica, which feeds the next, and so on.
    Chain,
    /// The master and every replica feed up to `fanout` replicas each.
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
                self.add(field, "must be given with type Tree");
                topology::Topology::Tree { fanout: 1 }
            }
            (other, fanout) => {
                self.require(fanout.is_none(), field, || {
                    format!("has no meaning with type {other:?}; remove it")
                });
                if other == TopologyType::Chain {
                    topology::Topology::Chain
                } else {
                    topology::Topology::Star
                }
            }
        }
    }

    pub(super) fn acknowledge(
        &mut self,
        spec: &KvClusterSpec,
        topology: topology::Topology,
    ) -> quorum::Acknowledge {
        const FIELD: &str = "spec.replication.acknowledge";
        const COUNTED: &str = "only the master and the replicas that it feeds itself count";
        let wanted = &spec.replication.acknowledge;
        let bounds = Duration::from_millis(10)..=Duration::from_secs(60);
        let told = "from 10ms to 60s, such as 1s";
        let timeout_ms = self.duration(&format!("{FIELD}.timeout"), &wanted.timeout, bounds, told);
        let only = |mode| format!("has a meaning with mode {mode} only; remove it");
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
        // Only replicas that the master feeds itself can acknowledge a write.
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
                    format!(
                        "must be {range}, not {replicas}: only replicas that the master feeds itself count"
                    )
                });
                quorum::Acknowledge::SemiSync { replicas, timeout_ms }
            }
            AcknowledgeMode::Quorum => {
                let copies = wanted.copies.unwrap_or(spec.replicas_per_shard.div_ceil(2) + 1);
                let most = direct + 1;
                if wanted.copies.is_some() {
                    self.require((2..=most).contains(&copies), &format!("{FIELD}.copies"), || {
                        let range = if most == 2 { "2".to_owned() } else { format!("from 2 to {most}") };
                        format!("must be {range}, not {copies}: {COUNTED}")
                    });
                } else {
                    self.require(copies <= most, "spec.replication.topology", || {
                        format!(
                            "allows {most} copies of a write, and Quorum waits for {copies} by default: {COUNTED}; choose \
                             the type Star, or set {FIELD}.copies to {most}"
                        )
                    });
                }
                quorum::Acknowledge::Quorum { copies, timeout_ms }
            }
        }
    }
}
