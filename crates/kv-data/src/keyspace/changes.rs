//! Tracks the names of changed keys for client-side caching.

use super::Keyspace;

/// Maximum number of tracked keys. Beyond this limit, all keys are treated as changed.
const MAX: usize = 1 << 20;

/// What has changed since [`Keyspace::take_changes`] was last called.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys that were written, removed, expired or evicted, in any database. A key may occur more than once.
    pub keys: Vec<Box<[u8]>>,
    /// Whether any key may have changed, because a database was flushed, swapped or replaced. If set, `keys`
    /// is empty.
    pub all: bool,
}

impl Changes {
    pub(super) fn add(&mut self, key: &[u8]) {
        if self.keys.len() >= MAX {
            self.add_all();
        } else if !self.all {
            self.keys.push(key.into());
        }
    }

    pub(super) fn add_all(&mut self) {
        *self = Self { keys: Vec::new(), all: true };
    }
}

impl Keyspace {
    /// Enables or disables change tracking.
    pub fn list_changes(&mut self, lists: bool) {
        if lists != self.watches.changes.is_some() {
            self.watches.changes = lists.then(Changes::default);
        }
    }

    /// Returns the changes since the last call, or `None` if change tracking is disabled.
    pub fn take_changes(&mut self) -> Option<Changes> {
        self.watches.changes.as_mut().map(std::mem::take)
    }
}
