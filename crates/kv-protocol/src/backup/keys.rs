//! `KV RESTORE`: how `kv-backup` writes archived keys to a master that is serving clients.
//!
//! Each request is `KV RESTORE verb uid shard job arguments`, where `job` is a [`Job`], and the reply is an
//! [`Answer`]. Both are JSON.
//!
//! | verb | arguments | effect |
//! |---|---|---|
//! | `PROBE` | `db key` ... | None. Replies with [`Answer::Sizes`]. |
//! | `FIT` | `bytes` | None. Fails if an active-active site lacks the memory to replicate a value of this size. |
//! | `STAGE` | `key token commands` | Adds a part to a large value, which is built under a temporary name. |
//! | `WRITE` | `db key ordinal token commands` ... | Restores keys. |
//! | `COUNT` | | None. Replies with [`Answer::Counts`]. |
//! | `CLEAR` | | Deletes all progress markers and staged values. Replies like `COUNT`. |
//!
//! The keys of a slot are numbered from 0 (their `ordinal`). Each slot has a progress marker, an ordinary key that is
//! written in the same transaction as the restored keys, and is therefore replicated and migrated with them. A
//! master ignores keys that the marker already counts, so any `WRITE` can be repeated without overwriting what
//! clients have written since.
//!
//! A `token` identifies the state of a staged value. It comes from the last [`Answer::Staged`], and is 0 if nothing is
//! staged. `WRITE` moves the staged value to its key before it runs `commands`. An expired key has no commands.

use kv_types::key_groups::KeyGroups;
use kv_types::slot::{SlotSet, hash_tag};
use serde::{Deserialize, Serialize};

/// The error code of a refusal that a retry cannot overcome.
pub const REFUSED: &str = "NORESTORE";

/// What follows the hash tag in the names of progress markers and staged values.
pub const NAMESPACE: &str = "kvcluster-restore:";

/// Whether `key` is a progress marker or a staged value.
#[must_use]
pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(b"{")
        && key.get(hash_tag(key).len() + 2..).is_some_and(|rest| rest.starts_with(NAMESPACE.as_bytes()))
}

/// The parameters that all requests of a restore share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Identifies the restore. Progress markers of other restores are ignored.
    pub id: String,
    /// The key groups with which the keys were assigned to slots.
    pub groups: KeyGroups,
    /// Whether existing keys are overwritten.
    pub replaces: bool,
}

/// What happened to the keys of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Keys that were written.
    pub restored: u64,
    /// Keys that were skipped because they exist.
    pub existing: u64,
    /// Keys that were skipped because they have expired.
    pub expired: u64,
}

impl Counts {
    /// The number of keys that have been handled.
    #[must_use]
    pub const fn total(self) -> u64 {
        self.restored.saturating_add(self.existing).saturating_add(self.expired)
    }

    /// The sum of both counts.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            restored: self.restored.saturating_add(other.restored),
            existing: self.existing.saturating_add(other.existing),
            expired: self.expired.saturating_add(other.expired),
        }
    }
}

/// A master's reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The approximate size of each key's value in bytes, or `None` if the key does not exist.
    Sizes(Vec<Option<u64>>),
    /// The token of the staged value.
    Staged(u64),
    /// All keys have been handled.
    Written,
    /// The master's slots, and the sum of their progress markers.
    Counts(SlotSet, Counts),
    /// Nothing was done, because writes are paused or a replica is catching up.
    Paused,
    /// The token does not match, so the value must be staged from its beginning.
    NeedsValue,
    /// A progress marker lacks earlier keys of its slot, for example after a failover that lost writes.
    Gap,
}
