//! `status.moves`: slots that move from one shard to another.

use kv_core::plan::{self, MoveState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Slots that move together, or have just moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// The slots, as ranges.
    pub slots: Vec<String>,

    /// Index of the shard that the slots leave.
    pub from: u16,

    /// Index of the shard that gets the slots.
    pub to: u16,

    /// The present step of the move.
    pub state: MoveState,

    /// Bytes of keys and values that have been sent.
    #[serde(default)]
    pub bytes: u64,

    /// Bytes of keys and values when the move began.
    #[serde(default)]
    pub total_bytes: u64,

    /// Average rate since the move began, in bytes per second; absent while it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,

    /// The estimated time until the move is over, such as `12s`; absent while it is not known, and after the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_left: Option<String>,

    /// The longest time that writes to these slots had to wait, such as `12ms`; absent until the move is over.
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
