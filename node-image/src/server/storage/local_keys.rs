//! Tracks keys whose TTL was set by a client of a writable replica. The master is unaware of those TTLs, so
//! the replica expires the keys itself.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::command::{Args, CommandSpec};
use crate::keyspace::{At, ExpiryMode, Keyspace};
use crate::replication::ParentLink;
use crate::server::{ClientKey, Clients, Server};

/// Number of keys checked per `hz` period.
const CHECKED: usize = 1000;

/// A database and a key.
type Name = (usize, Box<[u8]>);

/// The tracked keys and the sweep position.
#[derive(Debug, Default)]
pub(crate) struct LocalKeys {
    /// Each key with its locally set expiry time. If the time changes, the master is responsible for the key
    /// again.
    names: BTreeMap<Name, u64>,
    last: Option<Name>,
    /// The keys of the write in progress, with their previous expiry times.
    named: Vec<(Name, u64)>,
}

impl LocalKeys {
    /// Checks the next `count` keys. Calls `visit` for those whose expiry time is unchanged, and stops
    /// tracking the rest.
    fn sweep(&mut self, keyspace: &mut Keyspace, count: usize, visit: impl Fn(&mut Keyspace, &Name)) {
        let from = self.last.take().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.names.range((from, Bound::Unbounded)).take(count);
        let next: Vec<(Name, u64)> = next.map(|(name, time)| (name.clone(), *time)).collect();
        for (name, time) in &next {
            if expiry(keyspace, name) == *time {
                visit(keyspace, name);
            }
            if expiry(keyspace, name) != *time {
                self.names.remove(name);
            }
        }
        self.last = next.into_iter().nth(count - 1).map(|(name, _)| name);
    }

    /// Number of keys that this replica expires locally.
    pub(crate) fn count(&self) -> usize {
        self.names.len()
    }

    /// Records the expiry times of a write's keys before a replica runs the write for a client.
    #[cold]
    pub(in crate::server) fn begin_write(
        &mut self,
        clients: &Clients,
        keyspace: &Keyspace,
        upstream: Option<&ParentLink>,
        key: ClientKey,
        spec: &CommandSpec,
        args: Args<'_>,
    ) {
        let Some(client) = clients.get(key).filter(|_| upstream.is_some()) else {
            return;
        };
        for index in spec.keys.indices(args) {
            let name: Name = (client.db, args.at(index).into());
            let time = expiry(keyspace, &name);
            self.named.push((name, time));
        }
    }

    /// Starts tracking the keys whose TTL the write has set. Keys that it only read are still expired by the
    /// master.
    #[cold]
    pub(in crate::server) fn end_write(&mut self, keyspace: &mut Keyspace) {
        for (name, before) in std::mem::take(&mut self.named) {
            let time = expiry(keyspace, &name);
            if time != 0 && time != before && self.names.insert(name, time).is_none() {
                // Sweep two entries per insertion, so that stale entries are dropped faster than new ones
                // arrive.
                self.sweep(keyspace, 2, |_, _| {});
            }
        }
    }
}

/// A key's expiry time, or 0 if it has none or does not exist.
fn expiry(keyspace: &Keyspace, (db, key): &Name) -> u64 {
    keyspace.peek_entry(At { db: *db, now: 0 }, key).map_or(0, |entry| entry.expire_at)
}

impl Server {
    /// Removes a batch of tracked keys that have expired. A master does not need the list and clears it.
    pub(super) fn expire_local_keys(&mut self) {
        if self.replication.link().is_none() {
            self.storage.local_keys = LocalKeys::default();
        } else if self.storage.local_keys.count() > 0
            && self.storage.loading().is_none()
            && !self.pauses.blocks_writes()
        {
            let now = self.clock.unix_ms;
            self.keyspace.set_expiry_mode(ExpiryMode::Delete);
            let expire =
                |keyspace: &mut Keyspace, (db, key): &Name| keyspace.expire_if_due(At { db: *db, now }, key);
            self.storage.local_keys.sweep(&mut self.keyspace, CHECKED, expire);
            self.set_expiry_mode();
            self.replicate_expired(None);
        }
    }
}
