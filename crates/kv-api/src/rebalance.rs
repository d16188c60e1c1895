//! `spec.rebalance`: slot distribution and migration between shards.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_types::rebalance::{self, Strategy, Weights};
use kv_types::slot::SLOT_COUNT;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::quantity;
use super::validate::Findings;

/// How slots are distributed and migrated between shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Rebalance {
    /// The metric to balance across shards. Slots: the number of slots. Memory: the memory used by keys.
    /// Commands: the rate of key commands, averaged over five minutes.
    pub strategy: RebalanceStrategy,

    /// Relative shard weights from 1 to 100, keyed by shard index. The default weight is 1, so `{"2": 3}`
    /// gives shard 2 three times the share of any other shard. A weight may be set before the shard exists.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "weights")]
    pub weights: BTreeMap<String, u16>,

    /// Maximum number of slots per migration. Writes to these slots pause briefly while ownership is
    /// transferred.
    #[schemars(range(min = 1, max = 16384))]
    pub batch_slots: u16,

    /// Maximum number of concurrent slot migrations. A shard takes part in at most one at a time.
    #[schemars(range(min = 1, max = 64))]
    pub max_concurrent_moves: u16,

    /// Per-shard rate limit for slot migration in bytes per second, such as `50Mi`. Minimum: 1Ki. New writes
    /// to migrating slots count towards the limit but are not throttled. If unset, there is no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 32),
        extend("x-kubernetes-validations" = [{
            "rule": "isQuantity(self) && quantity(self).compareTo(quantity('1Ki')) >= 0",
            "message": "spec.rebalance.maxBytesPerSecond must be a quantity of at least 1Ki, such as 50Mi",
        }])
    )]
    pub max_bytes_per_second: Option<String>,

    /// How long spec.shards must stay lower before surplus shards are removed, up to 24h. This keeps a
    /// flapping autoscaler from moving data. Scale-out is immediate, and migrations in progress continue. The
    /// timer resets when the operator restarts.
    #[schemars(
        length(max = super::schema::MAX_DURATION),
        regex(pattern = super::duration::PATTERN),
        extend("x-kubernetes-validations" = super::duration::rules("spec.rebalance.stabilizationWindow", "0s", "24h"))
    )]
    pub stabilization_window: String,

    /// If true, no new slot migrations start. Migrations in progress still complete. The Rebalancing
    /// condition shows how many slots remain.
    pub paused: bool,

    /// How to treat non-cluster-aware clients when a single-shard cluster scales out. Protect: migrate slots
    /// only after ten minutes without a cross-slot command. Refuse: migrate immediately, after which such
    /// commands fail with CROSSSLOT.
    pub single_server_clients: SingleServerClients,
}

/// How to treat non-cluster-aware clients that send cross-slot commands when a single-shard cluster scales
/// out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum SingleServerClients {
    /// Migrate slots only after ten minutes without a cross-slot command. The Rebalancing condition reports
    /// the wait.
    #[default]
    Protect,
    /// Migrate slots immediately. Cross-slot commands then fail with CROSSSLOT.
    Refuse,
}

impl SingleServerClients {
    /// Converts to the planner's type.
    #[must_use]
    pub fn to_core(self) -> rebalance::SingleServerClients {
        match self {
            Self::Protect => rebalance::SingleServerClients::Protect,
            Self::Refuse => rebalance::SingleServerClients::Refuse,
        }
    }
}

/// The metric to balance across shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum RebalanceStrategy {
    /// The number of slots. Slots move only if the number of shards or their weights change.
    #[default]
    Slots,
    /// Memory used by keys. Slots also migrate if a shard deviates from its share by 10%.
    Memory,
    /// Rate of key commands, averaged over five minutes. Slots also migrate if a shard deviates from its
    /// share by 20%.
    Commands,
}

impl RebalanceStrategy {
    /// Converts to the planner's type.
    #[must_use]
    pub fn to_core(self) -> Strategy {
        match self {
            Self::Slots => Strategy::Slots,
            Self::Memory => Strategy::Memory,
            Self::Commands => Strategy::Commands,
        }
    }
}

impl Default for Rebalance {
    fn default() -> Self {
        Self {
            strategy: RebalanceStrategy::default(),
            weights: BTreeMap::new(),
            batch_slots: 1024,
            max_concurrent_moves: 1,
            max_bytes_per_second: None,
            stabilization_window: "0s".to_owned(),
            paused: false,
            single_server_clients: SingleServerClients::default(),
        }
    }
}

impl Rebalance {
    /// Returns the shard weights, keyed by shard index. Invalid indexes are skipped.
    #[must_use]
    pub fn weights(&self) -> Weights {
        self.weights.iter().filter_map(|(shard, weight)| Some((shard.parse().ok()?, *weight))).collect()
    }
}

impl Findings {
    pub(super) fn rebalance(&mut self, wanted: &Rebalance) -> rebalance::Rebalance {
        const MAX_MOVES: u16 = 64;
        for (shard, weight) in &wanted.weights {
            let index = shard.parse().ok().filter(|index: &u16| *index < 1024 && index.to_string() == *shard);
            self.require(index.is_some(), "spec.rebalance.weights", || {
                format!("must identify shards by index, 0 to 1023, not {shard:?}")
            });
            let max = Weights::MOST;
            self.require((1..=max).contains(weight), &format!("spec.rebalance.weights.{shard}"), || {
                format!("must be from 1 to {max}, not {weight}")
            });
        }
        let (batch_slots, max_concurrent_moves) = (wanted.batch_slots, wanted.max_concurrent_moves);
        self.require((1..=SLOT_COUNT).contains(&batch_slots), "spec.rebalance.batchSlots", || {
            format!("must be from 1 to {SLOT_COUNT}, not {batch_slots}")
        });
        self.require(
            (1..=MAX_MOVES).contains(&max_concurrent_moves),
            "spec.rebalance.maxConcurrentMoves",
            || format!("must be from 1 to {MAX_MOVES}, not {max_concurrent_moves}"),
        );
        let limit = wanted.max_bytes_per_second.as_deref();
        let bytes = limit.and_then(quantity).filter(|bytes| *bytes >= 1024.0);
        self.require(limit.is_some() == bytes.is_some(), "spec.rebalance.maxBytesPerSecond", || {
            format!("must be a quantity of at least 1Ki, such as 50Mi, not {:?}", limit.unwrap_or_default())
        });
        // The cast saturates, and the number is positive.
        let max_bytes_per_second = bytes.map(|bytes| bytes as u64);
        let bounds = Duration::ZERO..=Duration::from_secs(24 * 3600);
        let (field, window) = ("spec.rebalance.stabilizationWindow", &wanted.stabilization_window);
        let stabilization_ms = self.duration(field, window, bounds, "up to 24h, such as 10m");
        rebalance::Rebalance {
            strategy: wanted.strategy.to_core(),
            weights: wanted.weights(),
            batch_slots,
            max_concurrent_moves,
            max_bytes_per_second,
            paused: wanted.paused,
            single_server_clients: wanted.single_server_clients.to_core(),
            stabilization_ms,
        }
    }
}

fn weights(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 1024,
        "additionalProperties": { "type": "integer", "format": "uint16", "minimum": 1, "maximum": Weights::MOST },
    })
}
