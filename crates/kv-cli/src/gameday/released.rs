//! The released forms of the game day's types, which cannot gain the partial failures.

use std::time::Duration;

use serde::Serialize;

/// A fault to inject into a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// The process exits immediately, as with `kill -9`.
    Kill,
    /// The data thread hangs: connections are accepted, but get no replies.
    Freeze,
    /// The node is partitioned from the other nodes and the operator, but clients can still reach it.
    Isolate,
}

impl From<Fault> for super::Fault {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Kill => Self::Kill,
            Fault::Freeze => Self::Freeze,
            Fault::Isolate => Self::Isolate,
        }
    }
}

/// The options of a game day.
#[derive(Clone, Debug)]
pub struct Options {
    /// The shards whose masters are targeted. Empty means all shards.
    pub shards: Vec<u16>,
    /// The faults for each master.
    pub faults: Vec<Fault>,
    /// Maximum allowed write downtime per shard. `None` means `downAfter` plus 3 seconds.
    pub within: Option<Duration>,
}

impl From<&Options> for super::Options {
    fn from(Options { shards, faults, within }: &Options) -> Self {
        Self {
            shards: shards.clone(),
            faults: faults.iter().copied().map(Into::into).collect(),
            within: *within,
        }
    }
}

/// The outcome of a fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// Index of the shard.
    pub shard: u16,
    /// The fault.
    pub fault: Fault,
    /// The targeted node, which was master at the time.
    pub node: String,
    /// The master afterwards.
    pub successor: Option<String>,
    /// The shard's write downtime, in milliseconds.
    pub interrupted_ms: u64,
    /// The longest write downtime of any other shard, in milliseconds.
    pub others_interrupted_ms: u64,
    /// Milliseconds from the fault to full recovery, or `None` if the cluster did not recover.
    pub settled_ms: Option<u64>,
    /// Number of canary writes that the shard acknowledged.
    pub acknowledged: usize,
    /// Number of acknowledged writes that were lost.
    pub lost: usize,
    /// Whether all checks passed.
    pub passed: bool,
    /// The checks that failed.
    pub problems: Vec<String>,
}

impl super::Outcome {
    /// The released form, or `None` for a fault that the released [`Options`] cannot request.
    #[must_use]
    pub fn to_released(&self) -> Option<Outcome> {
        let mut faults = [Fault::Kill, Fault::Freeze, Fault::Isolate].into_iter();
        Some(Outcome {
            shard: self.shard,
            fault: faults.find(|fault| self.fault == (*fault).into())?,
            node: self.node.clone(),
            successor: self.successor.clone(),
            interrupted_ms: self.interrupted_ms,
            others_interrupted_ms: self.others_interrupted_ms,
            settled_ms: self.settled_ms,
            acknowledged: self.acknowledged,
            lost: self.lost,
            passed: self.passed,
            problems: self.problems.clone(),
        })
    }
}
