//! The extent of a master's replication stream, as reported to backups and to other sites.

use serde::{Deserialize, Serialize};

use crate::id::Epoch;

/// The state of a master's stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Head {
    /// The master's epoch.
    pub epoch: Epoch,
    /// The replication ID.
    pub replid: String,
    /// The previous replication ID, and the offset up to which both histories are identical.
    pub previous: Option<(String, u64)>,
    /// The oldest offset still available.
    pub start: u64,
    /// The length of the stream.
    pub end: u64,
    /// The offset up to which the stream would survive a failover.
    pub confirmed: u64,
}

impl Head {
    /// Whether a reader at `offset` of the history `replid` can resume from this master without a gap.
    #[must_use]
    pub fn continues(&self, replid: &str, offset: u64) -> bool {
        let shared = match &self.previous {
            _ if self.replid == replid => self.end,
            Some((previous, switch)) if previous == replid => *switch,
            _ => return false,
        };
        (self.start..=shared).contains(&offset)
    }
}
