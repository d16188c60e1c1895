//! Keys that clients of a writable replica have given a time to live. The master does not know of that, so the replica
//! removes them itself.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::command::{Args, CommandSpec};
use crate::keyspace::{At, ExpiryMode, Keyspace};
use crate::server::{ClientKey, Server};

/// How many of the keys are checked in one period of `hz`.
const CHECKED: usize = 1000;

/// A database and a key.
type Name = (usize, Box<[u8]>);

/// The keys, and the one that was checked last.
#[derive(Debug, Default)]
pub(super) struct LocalKeys {
    names: BTreeSet<Name>,
    last: Option<Name>,
}

impl LocalKeys {
    /// Calls `visit` for the next `count` keys, and forgets those that have no time to live afterwards.
    fn sweep(&mut self, keyspace: &mut Keyspace, count: usize, visit: impl Fn(&mut Keyspace, &Name)) {
        let from = self.last.take().map_or(Bound::Unbounded, Bound::Excluded);
        let next: Vec<Name> = self.names.range((from, Bound::Unbounded)).take(count).cloned().collect();
        for name in &next {
            visit(keyspace, name);
            if !expires(keyspace, name) {
                self.names.remove(name);
            }
        }
        self.last = next.into_iter().nth(count - 1);
    }
}

fn expires(keyspace: &Keyspace, (db, key): &Name) -> bool {
    keyspace.peek(At { db: *db, now: 0 }, key).is_some_and(|entry| entry.expire_at != 0)
}

impl Server {
    /// The number of keys that this node removes itself although it is a replica.
    pub(crate) fn local_expiring_keys(&self) -> usize {
        self.storage.local_keys.names.len()
    }

    /// Remembers the keys of a write that a client has sent to a replica, if they expire.
    #[cold]
    pub(in crate::server) fn note_local_write(&mut self, key: ClientKey, spec: &CommandSpec, args: Args<'_>) {
        let Some(client) = self.clients.get(key).filter(|_| self.replication.link().is_some()) else {
            return;
        };
        let local = &mut self.storage.local_keys;
        for index in spec.keys.positions(args) {
            let name = (client.db, args.at(index).into());
            if expires(&self.keyspace, &name) && local.names.insert(name) {
                // Keys that are gone are forgotten faster than new ones come.
                local.sweep(&mut self.keyspace, 2, |_, _| {});
            }
        }
    }

    /// Removes some of these keys if they have expired. A master has no use for the list.
    pub(super) fn expire_local_keys(&mut self) {
        if self.replication.link().is_none() {
            self.storage.local_keys = LocalKeys::default();
        } else if self.local_expiring_keys() > 0 && self.storage.loading().is_none() && !self.holds_writes() {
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
