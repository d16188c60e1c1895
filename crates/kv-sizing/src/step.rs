//! The autoscaler's decisions, and their descriptions for users.

use std::fmt;

use kv_types::slot::Slot;

use super::{Dimension, MI, Size};

/// A change of the cluster's size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Step {
    pub from: Size,
    pub to: Size,
    pub cause: Cause,
}

/// Why the size should change.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cause {
    /// The fullest shard's utilization of `maxmemory`, and the growth of the data in bytes per second.
    Data { utilization: f64, growth: f64 },
    /// The share of lookups that twice the memory would turn into hits.
    HitRate { gain: f64 },
    /// A node was OOM-killed, or data that is being copied into the cluster does not fit.
    OutOfMemory,
    /// Utilization of the busiest master's data thread.
    MasterCpu { utilization: f64 },
    /// Utilization of the replicas' data threads, mostly by reads.
    ReplicaCpu { utilization: f64 },
    /// The space that the tiered data takes on the fullest volume.
    TieredData { utilization: f64 },
    /// The space that the fullest volume needs in bytes, and the time until it is full if it is growing.
    Volume { needed: f64, full_in_seconds: Option<f64> },
    /// A smaller size would have been enough for this long.
    Unused { for_ms: u64 },
    /// Half the memory would have cost a cache almost no hits for this long.
    CacheTooLarge { for_ms: u64 },
    /// The size exceeds a maximum.
    AboveMaximum,
}

/// Why a cluster that needs more capacity does not get it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Obstacle {
    /// Every dimension that would help is at its maximum or has no bounds.
    AtMaximum(Cause),
    /// One slot receives this percentage of the busiest master's commands.
    HotSlot { slot: Slot, percent: u8 },
    /// One slot has this many bytes, which is most of the fullest shard.
    LargeSlot { bytes: f64 },
    /// A second shard would break clients.
    SingleServerClients(Cause),
}

impl Step {
    /// Whether the step takes capacity away, or prepares for that.
    #[must_use]
    pub const fn is_scale_in(&self) -> bool {
        matches!(self.cause, Cause::Unused { .. } | Cause::CacheTooLarge { .. } | Cause::AboveMaximum)
    }
}

impl Obstacle {
    /// The reason in conditions and events.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::AtMaximum(Cause::Volume { .. }) => "VolumeAtMaximum",
            Self::AtMaximum(_) => "AtMaximum",
            Self::HotSlot { .. } => "HotSlot",
            Self::LargeSlot { .. } => "LargeSlot",
            Self::SingleServerClients(_) => "SingleServerClients",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changes = Dimension::ALL.into_iter().filter(|one| self.from.get(*one) != self.to.get(*one));
        let changes = changes.map(|dimension| {
            let name = match dimension {
                Dimension::Shards => "shards",
                Dimension::ReplicasPerShard => "replicas per shard",
                Dimension::Memory => "memory per node",
                Dimension::Volume => "volume size",
            };
            let [from, to] = [self.from, self.to].map(|size| dimension.format(size.get(dimension)));
            format!("{name} from {from} to {to}")
        });
        let prepares = self.is_scale_in() && self.to.memory > self.from.memory;
        let purpose = if prepares { " in order to remove shards" } else { "" };
        write!(f, "{}{purpose}, because {}", changes.collect::<Vec<_>>().join(" and "), self.cause)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |share: f64| format!("{:.0}%", share * 100.0);
        match *self {
            Self::Data { utilization, growth } => {
                write!(f, "the fullest shard uses {} of maxmemory", percent(utilization))?;
                match growth * 60.0 >= MI as f64 {
                    true => write!(f, " and the data is growing by {} per minute", mebibytes(growth * 60.0)),
                    false => Ok(()),
                }
            }
            Self::HitRate { gain } => {
                write!(f, "twice the memory would raise the hit rate by about {:.0} points", gain * 100.0)
            }
            Self::OutOfMemory => f.write_str("the data does not fit in a node's memory"),
            Self::MasterCpu { utilization } => {
                write!(f, "the busiest master is {} busy", percent(utilization))
            }
            Self::ReplicaCpu { utilization } => {
                write!(f, "the replicas of a shard are {} busy, mostly with reads", percent(utilization))
            }
            Self::TieredData { utilization } => {
                write!(f, "the fullest shard uses {} of its memory and volume", percent(utilization))
            }
            Self::Volume { needed, full_in_seconds } => {
                write!(
                    f,
                    "the fullest volume needs {} including space for an AOF rewrite",
                    mebibytes(needed)
                )?;
                full_in_seconds
                    .map_or(Ok(()), |seconds| write!(f, ", and would be full in {}", duration(seconds)))
            }
            Self::Unused { for_ms } => {
                write!(f, "a smaller size was sufficient for {}", duration(for_ms as f64 / 1000.0))
            }
            Self::CacheTooLarge { for_ms } => write!(
                f,
                "half the memory would have lowered the hit rate by less than one point for {}",
                duration(for_ms as f64 / 1000.0)
            ),
            Self::AboveMaximum => f.write_str("the size is above a maximum in spec.autoscaling"),
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtMaximum(cause) => {
                let field = match cause {
                    Cause::Volume { .. } => "spec.storage.volume.maxSize",
                    Cause::MasterCpu { .. } => "spec.autoscaling.shards.max",
                    Cause::ReplicaCpu { .. } => "spec.autoscaling.replicasPerShard.max",
                    Cause::OutOfMemory => "spec.autoscaling.memory.max",
                    Cause::TieredData { .. } => "spec.storage.volume.maxSize or spec.autoscaling.shards.max",
                    _ => "spec.autoscaling.memory.max or spec.autoscaling.shards.max",
                };
                write!(f, "{cause}, and the cluster may not grow further; raise {field}")
            }
            Self::HotSlot { slot, percent } => write!(
                f,
                "more shards would not help: slot {slot} receives {percent}% of the busiest master's commands, and a \
                 slot cannot be split; spread the hot key or hash tag over several slots, or read from replicas"
            ),
            Self::LargeSlot { bytes } => write!(
                f,
                "more shards would not help: one slot holds {}, which is most of the fullest shard, and a slot cannot \
                 be split; spread its keys over several slots, or raise spec.autoscaling.memory.max",
                mebibytes(*bytes)
            ),
            Self::SingleServerClients(cause) => write!(
                f,
                "{cause}, but clients may need a single server, so no second shard is added; move them to the proxy, \
                 or set spec.rebalance.singleServerClients to Refuse if they are all cluster-aware"
            ),
        }
    }
}

fn mebibytes(bytes: f64) -> String {
    format!("{:.0}Mi", (bytes / MI as f64).ceil())
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.0} h", seconds / 3600.0),
    }
}
