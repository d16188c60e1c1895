//! Chooses a cluster's shard count, replica count, memory limit and volume size.
//!
//! - [`load`] turns the nodes' counters into the figures that decisions are based on.
//! - [`autoscaler`] decides on scaling steps, and [`volume`] on volume growth and replacement.
//! - [`ceiling`] keeps the steps within limits such as quotas, and [`withdrawal`] takes back those that fail.
//! - [`record`] holds the decisions. The operator stores it with the KvCluster, and applies it on top of the spec.
//!
//! This crate must not know the planner or Kubernetes: it decides on a size, not on how to reach it. It does no
//! I/O and reads no clock. It is internal, and has no stable API.

#![doc(hidden)]

pub mod autoscaler;
pub mod ceiling;
pub mod load;
pub mod record;
mod scale_in;
mod scale_out;
pub mod step;
pub mod volume;
mod window;
pub mod withdrawal;

use serde::{Deserialize, Serialize};

const MI: u64 = 1 << 20;

/// A part of a cluster's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Dimension {
    Shards,
    ReplicasPerShard,
    Memory,
    Volume,
}

impl Dimension {
    pub const ALL: [Self; 4] = [Self::Shards, Self::ReplicasPerShard, Self::Memory, Self::Volume];

    /// The spec field that sets this dimension.
    #[must_use]
    pub const fn field(self) -> &'static str {
        match self {
            Self::Shards => "spec.shards",
            Self::ReplicasPerShard => "spec.replicasPerShard",
            Self::Memory => "spec.resources.limits.memory",
            Self::Volume => "spec.storage.volume.size",
        }
    }

    /// Formats a value as it would be written in the spec.
    #[must_use]
    pub fn format(self, value: u64) -> String {
        match self {
            Self::Shards | Self::ReplicasPerShard => value.to_string(),
            Self::Memory | Self::Volume => quantity(value),
        }
    }
}

/// Formats bytes as an exact Kubernetes quantity.
#[must_use]
pub fn quantity(bytes: u64) -> String {
    let units = [(1 << 40, "Ti"), (1 << 30, "Gi"), (MI, "Mi"), (1_000_000_000, "G"), (1_000_000, "M")];
    let unit = units.into_iter().find(|(size, _)| bytes > 0 && bytes.is_multiple_of(*size));
    unit.map_or_else(|| bytes.to_string(), |(size, name)| format!("{}{name}", bytes / size))
}

/// The size of a cluster. `memory` and `volume` are bytes per node, and 0 if there is no limit or no volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub shards: u64,
    pub replicas_per_shard: u64,
    pub memory: u64,
    pub volume: u64,
}

impl Size {
    #[must_use]
    pub const fn get(&self, dimension: Dimension) -> u64 {
        match dimension {
            Dimension::Shards => self.shards,
            Dimension::ReplicasPerShard => self.replicas_per_shard,
            Dimension::Memory => self.memory,
            Dimension::Volume => self.volume,
        }
    }

    #[must_use]
    pub const fn with(self, dimension: Dimension, value: u64) -> Self {
        match dimension {
            Dimension::Shards => Self { shards: value, ..self },
            Dimension::ReplicasPerShard => Self { replicas_per_shard: value, ..self },
            Dimension::Memory => Self { memory: value, ..self },
            Dimension::Volume => Self { volume: value, ..self },
        }
    }
}

/// The inclusive range that a dimension may be scaled in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub min: u64,
    pub max: u64,
}

impl Bounds {
    /// The nearest value within the bounds.
    fn clamp(self, value: u64) -> u64 {
        value.min(self.max).max(self.min)
    }
}

/// The values of `spec.autoscaling` and `spec.storage.volume.maxSize`. A dimension without bounds is not scaled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether steps are only reported. Does not apply to volumes.
    pub only_recommends: bool,
    pub shards: Option<Bounds>,
    pub replicas_per_shard: Option<Bounds>,
    pub memory: Option<Bounds>,
    pub max_volume: Option<u64>,
    /// Target utilization of `maxmemory`.
    pub memory_percent: u8,
    /// Target utilization of the thread that executes commands.
    pub cpu_percent: u8,
    /// How long a smaller size must have been sufficient before the cluster shrinks.
    pub scale_in_after_ms: u64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            only_recommends: false,
            shards: None,
            replicas_per_shard: None,
            memory: None,
            max_volume: None,
            memory_percent: 70,
            cpu_percent: 60,
            scale_in_after_ms: 3_600_000,
        }
    }
}

impl Policy {
    #[must_use]
    pub fn bounds(&self, dimension: Dimension) -> Option<Bounds> {
        match dimension {
            Dimension::Shards => self.shards,
            Dimension::ReplicasPerShard => self.replicas_per_shard,
            Dimension::Memory => self.memory,
            Dimension::Volume => self.max_volume.map(|max| Bounds { min: 0, max }),
        }
    }

    /// Whether the operator changes this dimension automatically.
    #[must_use]
    pub fn manages(&self, dimension: Dimension) -> bool {
        self.bounds(dimension).is_some() && (dimension == Dimension::Volume || !self.only_recommends)
    }

    /// Whether `spec.autoscaling` has bounds for any dimension.
    #[must_use]
    pub fn has_autoscaling(&self) -> bool {
        self.shards.or(self.replicas_per_shard).or(self.memory).is_some()
    }
}

/// Rounds up to a whole number of Mi, in steps of at most 1/16 of the value.
fn round_up(bytes: f64) -> u64 {
    let mebibytes = (bytes / MI as f64).ceil().clamp(1.0, 1e12) as u64;
    mebibytes.next_multiple_of(1 << mebibytes.ilog2().saturating_sub(4)) * MI
}
