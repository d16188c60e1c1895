//! Slot sizes, which tell a full standby whether a copy from the primary would free memory.

use std::collections::BTreeMap;

use kv_types::slot::{Slot, SlotSet};
use serde::{Deserialize, Serialize};

use super::Batch;

/// The reply to `SITESYNC SIZES` and `KV SITE SIZES`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Sizes {
    /// The size of each non-empty slot in memory and on disk, in bytes.
    pub slots: BTreeMap<Slot, u64>,
    /// Whether a standby master rejects batches because its memory is full.
    pub is_full: bool,
}

impl Sizes {
    /// The total size of `slots`.
    #[must_use]
    pub fn of(&self, slots: &SlotSet) -> u64 {
        slots.iter().filter_map(|slot| self.slots.get(&slot)).fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// Whether this standby master is full, and a copy of `slots` from `primary` would shrink them by more than 5%.
    ///
    /// A standby is full at 12.5% above `maxmemory`. If the primary's data fits, this is therefore true for the slots
    /// of at least one primary shard.
    #[must_use]
    pub fn is_relieved_by(&self, primary: &Self, slots: &SlotSet) -> bool {
        let own = self.of(slots);
        self.is_full && primary.of(slots) < own - own / 20
    }
}

/// A batch of a copy. Earlier releases ignore the additional field.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizedBatch {
    #[serde(flatten)]
    pub batch: Batch,
    /// The size of the batch's slots at the primary, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
}
