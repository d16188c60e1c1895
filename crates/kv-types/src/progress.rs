//! Slot migration progress, as measured by the source.

use serde::{Deserialize, Serialize};

use crate::slot::SlotSet;

/// The progress of one slot migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Size of the slots' data when the migration started.
    pub total_bytes: u64,
    /// Bytes that were sent.
    pub done_bytes: u64,
    /// Milliseconds since the migration started, or its total duration once finished.
    pub elapsed_ms: u64,
    /// The longest time that writes to the slots had to wait, in milliseconds.
    pub pause_ms: u64,
}

impl Progress {
    /// Bytes per second on average; `None` if nothing was sent yet.
    #[must_use]
    pub fn bytes_per_second(&self) -> Option<u64> {
        self.done_bytes.saturating_mul(1000).checked_div(self.elapsed_ms).filter(|rate| *rate > 0)
    }

    /// Milliseconds until the rest is sent, at the average rate; `None` if the rate is not known.
    #[must_use]
    pub fn left_ms(&self) -> Option<u64> {
        let left = self.total_bytes.saturating_sub(self.done_bytes);
        if left == 0 { Some(0) } else { left.saturating_mul(1000).checked_div(self.bytes_per_second()?) }
    }
}

/// A completed outgoing slot migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Moved {
    /// The migrated slots.
    pub slots: SlotSet,
    /// Index of the target shard.
    pub to: u16,
    /// The amount of data migrated, and the duration of the migration.
    pub progress: Progress,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_told_from_what_was_done() {
        let progress = Progress { total_bytes: 3000, done_bytes: 1000, elapsed_ms: 500, pause_ms: 0 };
        assert_eq!((progress.bytes_per_second(), progress.left_ms()), (Some(2000), Some(1000)));
        assert_eq!(Progress { done_bytes: 0, ..progress }.left_ms(), None);
        assert_eq!(Progress { elapsed_ms: 0, ..progress }.left_ms(), None);
        assert_eq!(Progress { done_bytes: 3000, ..progress }.left_ms(), Some(0));
    }
}
