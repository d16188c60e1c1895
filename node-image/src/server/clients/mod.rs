//! All connected clients, and the state of each. `connections` moves their bytes, and `execution` runs their commands.

pub(super) mod client;
pub(super) mod entrance;
pub(super) mod fetching;
pub(super) mod incoming;
mod maintenance;
pub(super) mod session;
pub(super) mod socket;
mod spares;
pub(super) mod streamed;
pub(super) mod subscriptions;
pub(super) mod totals;
pub(super) mod tracker;
pub(super) mod upload;
pub(super) mod waiting;

use std::time::{Duration, Instant};

use slab::Slab;

use crate::config::Tunables;
use crate::replication::{Feed, FeedState};
use crate::resp::Reply;
use client::{Client, ClientKey, IDLE_BUFFER, Kind};
use spares::Spares;
use totals::{Peaks, Totals};

/// All connected clients, with the read and write queues.
#[derive(Debug, Default)]
pub struct Clients {
    slab: Slab<Client>,
    queue: Vec<ClientKey>,
    /// The clients that are replicas.
    replicas: Vec<ClientKey>,
    /// Clients whose socket or buffer may contain more requests.
    pub ready: Vec<ClientKey>,
    /// Total number of entries ever added to `ready`.
    turns: u64,
    /// Peak buffer sizes over the last few seconds.
    pub peaks: Peaks,
    totals: Totals,
    spares: Spares,
    /// Receives the replies to clients that are muted or gone.
    discarded: Vec<u8>,
    next_id: u64,
    /// The index at which the next periodic scan of the clients begins.
    swept: usize,
    /// When a non-cluster-aware client that has since disconnected was last active.
    pub(in crate::server) last_closed_plain: Option<Instant>,
}

impl Clients {
    /// The network that a client comes from.
    #[must_use]
    pub fn side(&self, key: ClientKey) -> crate::server::Side {
        self.get(key).map(|client| client.side).unwrap_or_default()
    }

    /// A writer for the client's output. If the client has gone or wants no reply, the output is dropped.
    #[inline]
    pub(crate) fn reply(&mut self, tunables: &Tunables, key: ClientKey) -> Reply<'_> {
        self.queue_write(key);
        match self.slab.get_mut(key.0) {
            Some(client) if !client.replies.are_muted() => client.reply(tunables),
            muted => {
                self.discarded.clear();
                Reply::new(&mut self.discarded, muted.map(|client| client.protocol).unwrap_or_default())
                    .limited(0)
            }
        }
    }

    /// Number of clients.
    #[must_use]
    pub fn len(&self) -> usize {
        self.slab.len()
    }

    /// Whether there are no clients.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }

    /// The id for a new client.
    pub fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// The key that the next inserted client gets.
    #[must_use]
    pub fn vacant_key(&self) -> ClientKey {
        ClientKey(self.slab.vacant_key())
    }

    /// Adds a client.
    pub fn insert(&mut self, client: Client) -> ClientKey {
        let key = ClientKey(self.slab.insert(client));
        self.account(key);
        key
    }

    /// Updates the totals with a client's current memory usage.
    pub fn account(&mut self, key: ClientKey) {
        if let Some(client) = self.slab.get_mut(key.0) {
            let counted = (client.account(), client.memory());
            self.totals.change(client.counted, counted);
            client.counted = counted;
        }
    }

    /// Gives an output buffer to a client that has none.
    pub(in crate::server) fn lend_output(&mut self, key: ClientKey) {
        if let Some(client) = self.slab.get_mut(key.0)
            && client.output.capacity() == 0
        {
            client.output = self.spares.take(client.last_output as usize);
        }
    }

    /// Reclaims a client's empty output buffer, so that idle clients use little memory.
    pub(in crate::server) fn reclaim_output(&mut self, key: ClientKey) {
        let Some(client) = self.slab.get_mut(key.0) else { return };
        if client.output.is_empty() && client.output.capacity() > IDLE_BUFFER {
            self.spares.put(std::mem::take(&mut client.output));
        }
    }

    /// Frees the large output buffers that no client has needed since the last call.
    pub(in crate::server) fn trim_spares(&mut self) {
        self.spares.trim();
        self.discarded = Vec::new();
    }

    /// The memory of all clients, as last counted.
    #[must_use]
    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Removes a client.
    pub fn remove(&mut self, key: ClientKey) -> Option<Client> {
        self.replicas.retain(|replica| *replica != key);
        let removed = self.slab.try_remove(key.0)?;
        self.totals.change(removed.counted, (removed.counted.0, 0));
        if removed.is_plain() {
            self.last_closed_plain = self.last_closed_plain.max(Some(removed.active));
        }
        Some(removed)
    }

    /// The client with this key.
    #[must_use]
    pub fn get(&self, key: ClientKey) -> Option<&Client> {
        self.slab.get(key.0)
    }

    /// The client with this key.
    pub fn get_mut(&mut self, key: ClientKey) -> Option<&mut Client> {
        self.slab.get_mut(key.0)
    }

    /// All clients.
    pub fn iter(&self) -> impl Iterator<Item = (ClientKey, &Client)> {
        self.slab.iter().map(|(key, client)| (ClientKey(key), client))
    }

    /// All clients.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (ClientKey, &mut Client)> {
        self.slab.iter_mut().map(|(key, client)| (ClientKey(key), client))
    }

    /// The clients that are replicas.
    #[must_use]
    pub fn replicas(&self) -> &[ClientKey] {
        &self.replicas
    }

    /// The replicas that have completed the handshake.
    pub fn feeds(&self) -> impl Iterator<Item = (&Client, &Feed)> {
        self.replicas.iter().filter_map(|key| {
            let client = self.get(*key)?;
            Some((client, client.feed().filter(|feed| feed.state != FeedState::Handshake)?))
        })
    }

    /// The replica state of a client, which becomes a replica if it is not one yet. `None` if the client no longer
    /// exists.
    pub fn make_replica(&mut self, key: ClientKey, now: Instant) -> Option<&mut Feed> {
        let client = self.slab.get_mut(key.0)?;
        if !matches!(client.kind, Kind::Replica(_)) {
            client.kind = Kind::Replica(Box::new(Feed::new(now)));
            self.replicas.push(key);
        }
        client.feed_mut()
    }

    /// The keys of all clients for which `wanted` is true.
    pub fn keys_where(&self, wanted: impl Fn(&Client) -> bool) -> Vec<ClientKey> {
        self.iter().filter(|(_, client)| wanted(client)).map(|(key, _)| key).collect()
    }

    /// Returns the next batch of keys to check, some of which may be vacant. Covers all clients within
    /// `calls` calls.
    pub(in crate::server) fn sweep(&mut self, calls: u64) -> impl Iterator<Item = ClientKey> + use<> {
        const LEAST: usize = 64;
        let places = self.slab.capacity();
        let calls = usize::try_from(calls).unwrap_or(usize::MAX).max(1);
        let from = if self.swept < places { self.swept } else { 0 };
        self.swept = from + places.div_ceil(calls).max(LEAST);
        (from..self.swept.min(places)).map(ClientKey)
    }

    /// The number of clients, excluding replicas and upstream connections.
    #[must_use]
    pub fn normal(&self, parents: usize) -> usize {
        self.len().saturating_sub(self.replicas.len() + parents)
    }

    /// Queues the client for writing at the end of this tick.
    pub fn queue_write(&mut self, key: ClientKey) {
        if let Some(client) = self.slab.get_mut(key.0)
            && !client.queued
        {
            client.queued = true;
            self.queue.push(key);
        }
    }

    /// Holds this tick's replies that reveal data beyond the `durable` offset, and adds their clients to
    /// `waiting`. If `dirty` is set, replies to reads are not held.
    pub fn hold_queued(&mut self, durable: u64, dirty: bool, now: Instant, waiting: &mut Vec<ClientKey>) {
        for key in &self.queue {
            let Some(client) = self.slab.get_mut(key.0) else { continue };
            let revealed = if dirty { 0 } else { client.read_offset };
            let offset = client.write_offset.max(revealed);
            let waits = client.held.as_ref().is_some_and(|held| held.waits());
            if matches!(client.kind, Kind::Normal) && !client.user.is_peer() && (waits || offset > durable) {
                client.hold(offset, now);
                if !waits && client.held.as_ref().is_some_and(|held| held.waits()) {
                    waiting.push(*key);
                }
            }
        }
    }

    /// Holds this tick's replies that require the lease, and adds their clients to `waiting`. Call after
    /// [`Clients::hold_queued`], which holds the replies that also await replication.
    pub(in crate::server) fn hold_for_lease(&mut self, now: Instant, waiting: &mut Vec<ClientKey>) {
        for key in &self.queue {
            let Some(client) = self.slab.get_mut(key.0) else { continue };
            if !client.needs_lease || !matches!(client.kind, Kind::Normal) || client.user.is_peer() {
                continue;
            }
            let waited = client.held.as_ref().is_some_and(|held| held.waits());
            client.hold(0, now);
            if let Some(held) = client.held.as_mut().filter(|held| held.waits()) {
                held.awaits_lease = true;
                waiting.extend((!waited).then_some(*key));
            }
        }
    }

    /// Whether any client is queued for writing.
    #[must_use]
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Takes the write queue.
    pub fn take_queue(&mut self) -> Vec<ClientKey> {
        std::mem::take(&mut self.queue)
    }

    /// Gives back the write queue, so that its allocation is reused.
    pub fn restore_queue(&mut self, mut list: Vec<ClientKey>) {
        if self.queue.is_empty() {
            list.clear();
            self.queue = list;
        }
    }

    /// Queues the client for reading in this tick or the next.
    pub fn wake(&mut self, key: ClientKey) {
        if let Some(client) = self.slab.get_mut(key.0)
            && !client.woken
        {
            client.woken = true;
            self.turns += 1;
            client.turn = self.turns;
            self.ready.push(key);
        }
    }

    /// Marks the client to be closed at the end of this tick.
    pub fn doom(&mut self, key: ClientKey) {
        if let Some(client) = self.get_mut(key) {
            client.doomed = true;
        }
        self.queue_write(key);
    }
}

/// How long a plain client that has disconnected still counts, since some connect for each request.
const RECENT: Duration = Duration::from_secs(600);

impl Clients {
    /// Whether a plain client is connected, or was active recently.
    pub(in crate::server) fn has_plain_clients(&self, now: Instant) -> bool {
        self.last_closed_plain.is_some_and(|at| now.saturating_duration_since(at) < RECENT)
            || self.iter().any(|(_, client)| client.is_plain())
    }

    /// Closes a client once its remaining output has been sent.
    pub(crate) fn close_when_answered(&mut self, key: ClientKey) {
        self.end_delay(key);
        if let Some(client) = self.get_mut(key) {
            client.closing = true;
        }
        self.queue_write(key);
    }
}
