//! `status.moves`: slot migrations between shards.

use kv_plan::{self as plan, MoveState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A slot migration that is in progress or has recently finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// The slots, as ranges.
    pub slots: Vec<String>,

    /// Index of the source shard.
    pub from: u16,

    /// Index of the target shard.
    pub to: u16,

    /// Current phase of the migration.
    pub state: MoveState,

    /// Bytes of keys and values that have been sent.
    #[serde(default)]
    pub bytes: u64,

    /// Total bytes of keys and values when the migration started.
    #[serde(default)]
    pub total_bytes: u64,

    /// Average transfer rate since the migration started, in bytes per second. Omitted if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,

    /// Estimated time remaining, such as `12s`. Omitted if unknown or if the migration has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_left: Option<String>,

    /// Longest time that writes to these slots were paused, such as `12ms`. Omitted until the migration has
    /// finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<String>,
}

impl From<&plan::MoveStatus> for MoveStatus {
    fn from(one: &plan::MoveStatus) -> Self {
        let progress = &one.progress;
        let is_over = one.state == MoveState::Done;
        let left = progress.left_ms().filter(|_| !is_over && progress.total_bytes > 0);
        Self {
            slots: one.slots.ranges().iter().map(ToString::to_string).collect(),
            from: one.from,
            to: one.to,
            state: one.state,
            bytes: progress.done_bytes,
            total_bytes: progress.total_bytes,
            bytes_per_second: progress.bytes_per_second(),
            time_left: left.map(|left| format!("{}s", left.div_ceil(1000))),
            pause: is_over.then(|| format!("{}ms", progress.pause_ms)),
        }
    }
}
