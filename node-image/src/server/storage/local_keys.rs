//! Keys that clients of a writable replica have given a time to live. The master does not know of that, so the replica
//! removes them itself.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::command::{Args, CommandSpec};
use crate::keyspace::{At, ExpiryMode, Keyspace};
use crate::server::{ClientKey, Server};

/// How many of the keys are checked in one period of `hz`.
const CHECKED: usize = 1000;

/// A database and a key.
type Name = (usize, Box<[u8]>);

/// The keys, and how far they were checked.
#[derive(Debug, Default)]
pub(super) struct LocalKeys {
    /// Each key with the time that it was given here. With another time it is the master's again.
    names: BTreeMap<Name, u64>,
    last: Option<Name>,
    /// The keys of the write that runs, with their times before it.
    named: Vec<(Name, u64)>,
}

impl LocalKeys {
    /// Calls `visit` for those of the next `count` keys that still have their time, and forgets the others.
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
}

/// When a key expires; 0 if it does not, or is missing.
fn expiry(keyspace: &Keyspace, (db, key): &Name) -> u64 {
    keyspace.peek(At { db: *db, now: 0 }, key).map_or(0, |entry| entry.expire_at)
}

impl Server {
    /// The number of keys that this node removes itself although it is a replica.
    pub(crate) fn local_expiring_keys(&self) -> usize {
        self.storage.local_keys.names.len()
    }

    /// Records when the keys of a write expire, before a replica runs it for a client.
    #[cold]
    pub(in crate::server) fn begin_local_write(
        &mut self,
        key: ClientKey,
        spec: &CommandSpec,
        args: Args<'_>,
    ) {
        let Some(client) = self.clients.get(key).filter(|_| self.replication.link().is_some()) else {
            return;
        };
        for index in spec.keys.indices(args) {
            let name: Name = (client.db, args.at(index).into());
            let time = expiry(&self.keyspace, &name);
            self.storage.local_keys.named.push((name, time));
        }
    }

    /// Remembers the keys to which that write has given a time. Those that it only read stay the master's.
    #[cold]
    pub(in crate::server) fn end_local_write(&mut self) {
        let local = &mut self.storage.local_keys;
        for (name, before) in std::mem::take(&mut local.named) {
            let time = expiry(&self.keyspace, &name);
            if time != 0 && time != before && local.names.insert(name, time).is_none() {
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
