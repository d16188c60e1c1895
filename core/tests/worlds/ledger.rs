//! What clients were told, and the rules that it is held against.

use std::collections::{BTreeMap, VecDeque};

use kv_core::id::Epoch;

use crate::data::{Entry, Key};
use crate::node::Waiting;

/// How many of the keys that were written last are read.
const RECENT: usize = 3;

/// What was acknowledged.
#[derive(Default)]
pub struct Ledger {
    pub acked: u64,
    /// How many reads were answered.
    pub answered: u64,
    /// The keys of the last promises.
    recent: VecDeque<Key>,
    /// The newest epoch of each shard that a write was acknowledged under.
    newest: BTreeMap<u16, Epoch>,
    /// Keys of which it was promised that they are there, or that they are not; `None`: nobody knows, as a write has no
    /// answer yet.
    promised: BTreeMap<Key, Option<bool>>,
}

impl Ledger {
    /// A client asks for a write.
    pub fn begin(&mut self, entry: Entry) {
        if let Entry::Delete(key) = entry {
            self.promised.insert(key, None);
        }
    }

    /// A client is told that its write was carried out, by a shard's master under this epoch.
    pub fn acknowledge(
        &mut self,
        shard: u16,
        epoch: Epoch,
        write: Waiting,
        promises: bool,
    ) -> Result<(), String> {
        let newest = self.newest.entry(shard).or_default();
        if epoch < *newest {
            return Err(format!("a write is acknowledged under {epoch}, and one was under {newest} before"));
        }
        *newest = epoch;
        self.acked += 1;
        match write.entry {
            _ if !promises => {}
            Entry::Put(key, 0) | Entry::Persist(key) => _ = self.promised.entry(key).or_insert(Some(true)),
            Entry::Delete(key) => _ = self.promised.insert(key, Some(false)),
            Entry::Put(..) | Entry::Barrier(_) => {}
        }
        if let Some(key) = write.entry.key().filter(|key| promises && self.promised.contains_key(key)) {
            self.recent.push_front(key);
            self.recent.truncate(RECENT);
        }
        Ok(())
    }

    /// The keys of the last promises that still hold, and whether each must be there.
    pub fn last_promises(&self) -> impl Iterator<Item = (Key, bool)> {
        self.recent.iter().filter_map(|key| Some((*key, (*self.promised.get(key)?)?)))
    }

    /// A shard was taken away. If there is one of this index again, its epochs begin anew.
    pub fn end_shard(&mut self, shard: u16) {
        self.newest.remove(&shard);
    }

    /// A user who chose Async takes the loss of a master for the loss of what it had not sent. What has no answer yet has none still.
    pub fn forget(&mut self) {
        self.promised.retain(|_, there| there.is_none());
    }

    /// The first promise that was broken; `is_there`: whether a key is.
    pub fn broken(&self, is_there: impl Fn(Key) -> bool) -> Option<String> {
        let broken = |(key, there): (&Key, &Option<bool>)| match there {
            Some(there) => is_there(*key) != *there,
            None => false,
        };
        let (key, there) = self.promised.iter().find(|(key, there)| broken((key, there)))?;
        let what = if *there == Some(true) { "is lost" } else { "is there again" };
        Some(format!("{key:?} {what}"))
    }
}
