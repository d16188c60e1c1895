//! Client-side caching (`CLIENT TRACKING`): notifies clients when keys that they may have cached become
//! invalid.
//!
//! The keyspace records every changed key, regardless of the cause. That list is drained before and after
//! each client command and at the end of each tick. An invalidation is queued after all earlier replies, so
//! it never overtakes the value that it invalidates. As in Redis, keys with the same name in different
//! databases are treated as one key.

mod messages;
mod prefixes;
mod readers;

use std::collections::{BTreeMap, BTreeSet};

pub use crate::server::clients::tracker::{Mode, Tracker, Wishes};
use kv_types::slot::{SLOT_COUNT, SlotSet};

use crate::command::{Args, CommandResult, CommandSpec, Flags};
use crate::config::Tunables;
use crate::keyspace::{Changes, Keyspace};
use crate::server::{Client, ClientKey, Clients, Routing, Server};

/// Number of keys evicted at a time from a table that exceeds `tracking-table-max-keys`, in addition to the
/// number that the command added.
const SHED: usize = 100;

/// How this node learns of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Supply {
    /// The node may miss changes: its upstream link is down, or another node may have become master.
    #[default]
    Cut,
    Leading,
    /// From the upstream, over the link with this generation number.
    Following(u64),
}

/// Tracking clients and the keys that they may have cached.
#[derive(Debug, Default)]
pub(crate) struct Tracking {
    /// Tracking clients by ID.
    clients: BTreeMap<u64, ClientKey>,
    readers: readers::Readers,
    prefixes: prefixes::Prefixes,
    /// IDs of clients that have missed messages because they were not reading.
    behind: BTreeSet<u64>,
    supply: Supply,
    /// The slots of this node's shard.
    slots: SlotSet,
}

impl Tracking {
    /// Whether any client has tracking enabled.
    #[inline]
    pub(in crate::server) fn is_used(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Number of clients with tracking enabled.
    pub(crate) fn clients(&self) -> usize {
        self.clients.len()
    }

    /// Total numbers of tracked keys, key readers and prefixes.
    pub(crate) fn totals(&self) -> (usize, usize, usize) {
        (self.readers.keys(), self.readers.items(), self.prefixes.len())
    }

    /// Disables tracking for a client, if it is enabled.
    pub(crate) fn disable(&mut self, clients: &mut Clients, keyspace: &mut Keyspace, key: ClientKey) {
        let Some(client) = clients.get_mut(key) else { return };
        let Some(tracker) = client.session.as_mut().and_then(|session| session.tracker.take()) else {
            return;
        };
        tracker.prefixes().for_each(|prefix| self.prefixes.remove(prefix, client.id));
        self.clients.remove(&client.id);
        self.behind.remove(&client.id);
        if !self.is_used() {
            self.readers.clear();
            self.prefixes.take_written();
            keyspace.list_changes(false);
        }
        clients.tidy_session(key);
    }

    fn tracker<'a>(&self, clients: &'a Clients, id: u64) -> Option<&'a Tracker> {
        clients.get(*self.clients.get(&id)?)?.tracker()
    }

    /// Whether the tracking table exceeds its key limit or a sixteenth of the node's memory limit.
    pub(in crate::server) fn is_over_limit(&self, tunables: &Tunables) -> bool {
        const SMALL: usize = 1 << 20;
        let bytes = self.readers.memory();
        self.readers.exceed(tunables.tracked_keys)
            || (bytes > SMALL
                && crate::memory::budget::container_limit().is_some_and(|limit| bytes > limit / 16))
    }
}

impl Client {
    /// The client's tracking state, if tracking is enabled.
    #[must_use]
    pub fn tracker(&self) -> Option<&Tracker> {
        self.session.as_ref()?.tracker.as_deref()
    }

    /// The client's tracking state, if tracking is enabled.
    pub fn tracker_mut(&mut self) -> Option<&mut Tracker> {
        self.session.as_mut()?.tracker.as_deref_mut()
    }
}

/// The slots of the shard that this node is a member of.
fn own_slots(routing: &Routing) -> SlotSet {
    let me = routing.id();
    let own = routing.shards().find(|config| config.member(me).is_some());
    let Some(shard) = own.map(|config| config.shard) else { return SlotSet::default() };
    (0..SLOT_COUNT).filter(|slot| routing.owner(*slot) == Some(shard)).collect()
}

impl Server {
    /// `CLIENT TRACKING ON`: enables tracking for a client or updates its options. Fails if the prefixes
    /// overlap or are too large.
    pub(crate) fn begin_tracking(&mut self, key: ClientKey, options: &Wishes<'_>) -> CommandResult {
        let Some(client) = self.clients.get_mut(key) else { return Ok(()) };
        let (id, max) = (client.id, self.tunables.query_buffer);
        let listen = |prefix| self.tracking.prefixes.add(prefix, id);
        if let Some(tracker) = client.tracker_mut() {
            tracker.adopt(options, max, listen)?;
        } else {
            let mut tracker = Box::<Tracker>::default();
            tracker.adopt(options, max, listen)?;
            client.session.get_or_insert_default().tracker = Some(tracker);
        }
        if !self.tracking.is_used() {
            self.keyspace.list_changes(true);
            (self.tracking.supply, self.tracking.slots) = (self.supply(), own_slots(&self.routing));
        }
        self.tracking.clients.insert(id, key);
        Ok(())
    }

    /// Called after a client's command. Invalidates what it changed, and then tracks what it read.
    pub(in crate::server) fn track_command(&mut self, key: ClientKey, spec: &CommandSpec, args: Args<'_>) {
        let Some(client) = self.clients.get(key) else { return };
        let (id, caches) = (client.id, client.tracker().is_some_and(Tracker::caches_reads));
        self.invalidate_changed(Some(id));
        // The commands that a script calls are tracked individually.
        if caches && spec.flags.contains(Flags::READONLY) && spec.has_keys() && !spec.runs_script() {
            let Tracking { readers, clients, .. } = &mut self.tracking;
            for index in spec.keys.indices(args) {
                readers.add(args.at(index), id, |id| clients.contains_key(&id));
            }
            self.shed_keys(args.len() + SHED);
        }
    }

    /// Invalidates the keys that have changed since the last call. `by` is the id of the client that changed them.
    pub(in crate::server) fn invalidate_changed(&mut self, by: Option<u64>) {
        // No change list means that the keyspace has just been loaded from files.
        let changes = self.keyspace.take_changes().unwrap_or(Changes { keys: Vec::new(), all: true });
        if changes.all {
            self.keyspace.list_changes(self.tracking.is_used());
            self.invalidate_all();
        }
        for name in &changes.keys {
            self.tracking.prefixes.note(name, by);
            self.notify_readers(name, by);
        }
    }

    /// Sends an invalidation to a key's readers and stops tracking the key.
    fn notify_readers(&mut self, name: &[u8], by: Option<u64>) {
        for id in self.tracking.readers.take(name) {
            let hears = |it: &Tracker| it.mode != Mode::Broadcast && !(it.no_loop && by == Some(id));
            if self.tracking.tracker(&self.clients, id).is_some_and(hears) {
                self.send_invalidation(id, Some(&[name]));
            }
        }
    }

    pub(in crate::server) fn invalidate_all(&mut self) {
        self.tracking.readers.clear();
        let ids: Vec<u64> = self.tracking.clients.keys().copied().collect();
        ids.into_iter().for_each(|id| self.send_invalidation(id, None));
    }

    /// Evicts up to `count` keys from the tracking table while it exceeds `tracking-table-max-keys`.
    fn shed_keys(&mut self, count: usize) {
        for _ in 0..count {
            if !self.tracking.is_over_limit(&self.tunables) {
                return;
            }
            let Some(name) = self.tracking.readers.next_in_turn() else { return };
            self.notify_readers(&name, None);
        }
    }

    /// Called at the end of a tick, before replies are held. Sends all invalidations that are due.
    pub(in crate::server) fn send_invalidations(&mut self) {
        self.invalidate_changed(None);
        let supply = self.supply();
        let before = std::mem::replace(&mut self.tracking.supply, supply);
        if before != supply && before != Supply::Cut {
            self.invalidate_all(); // clients might not be notified of later changes
        }
        self.shed_keys(10 * SHED);
        for (written, listeners) in self.tracking.prefixes.take_written() {
            for id in listeners {
                let own = self
                    .tracking
                    .tracker(&self.clients, id)
                    .is_some_and(|tracker| tracker.no_loop)
                    .then_some(id);
                let others = written.iter().filter(|(_, by)| own.is_none() || **by != own);
                let keys: Vec<&[u8]> = others.map(|(key, _)| &**key).collect();
                if !keys.is_empty() {
                    self.send_invalidation(id, Some(&keys));
                }
            }
        }
        for id in std::mem::take(&mut self.tracking.behind) {
            self.send_invalidation(id, None);
        }
    }

    fn supply(&self) -> Supply {
        match self.replication.link() {
            Some(link) if link.client().is_some() => Supply::Following(link.generation),
            None if self.routing.may_write() && !self.shard.isolated() => Supply::Leading,
            _ => Supply::Cut,
        }
    }

    /// Called when slot ownership changes. Invalidates tracked keys in slots that have moved away, whether or
    /// not the keys exist.
    pub(crate) fn invalidate_foreign_keys(&mut self) {
        /// Scanning more tracked keys than this would stall the data thread, so everything is invalidated
        /// instead.
        const MAX_SEARCHED: usize = 50_000;
        if !self.tracking.is_used() {
            return;
        }
        let own = own_slots(&self.routing);
        let left = std::mem::replace(&mut self.tracking.slots, own).without(&self.tracking.slots);
        if left.is_empty() {
            return;
        }
        if self.tracking.readers.keys() > MAX_SEARCHED {
            return self.invalidate_all();
        }
        for name in self.tracking.readers.keys_where(|name| left.contains(self.keyspace.groups().slot(name)))
        {
            self.notify_readers(&name, None);
        }
        // The keys cached by broadcast clients are unknown.
        let listens = |id: &u64| {
            self.tracking.tracker(&self.clients, *id).is_some_and(|tracker| tracker.mode == Mode::Broadcast)
        };
        let ids: Vec<u64> = self.tracking.clients.keys().copied().filter(listens).collect();
        ids.into_iter().for_each(|id| self.send_invalidation(id, None));
    }
}
