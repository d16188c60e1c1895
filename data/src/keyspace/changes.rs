//! The names of all keys that have changed, for clients that cache values.

use super::Keyspace;

/// With more keys than this in the list, all keys count as changed.
const MOST: usize = 1 << 20;

/// What has changed since [`Keyspace::take_changes`] was last called.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The keys that were written, removed, expired or evicted, in any database. A key may occur more than once.
    pub keys: Vec<Box<[u8]>>,
    /// Any key may have changed, because a database was emptied, swapped or replaced. `keys` is empty then.
    pub all: bool,
}

impl Changes {
    pub(super) fn add(&mut self, key: &[u8]) {
        if self.keys.len() >= MOST {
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
    /// Begins or ends the list of changes.
    pub fn list_changes(&mut self, lists: bool) {
        if lists != self.watches.changes.is_some() {
            self.watches.changes = lists.then(Changes::default);
        }
    }

    /// The changes since the last call, or `None` if they are not listed.
    pub fn take_changes(&mut self) -> Option<Changes> {
        self.watches.changes.as_mut().map(std::mem::take)
    }
}
