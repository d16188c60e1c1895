//! Lets `WATCH` transactions finish before their keys get a new master, in a switchover or a slot migration.
//!
//! A watch does not move with its key, so its transaction would fail even though the key has not changed, and some
//! client libraries do not retry. New watches therefore wait, and writes continue until the existing watches finish or
//! time out.

use std::time::{Duration, Instant};

use kv_core::slot::SlotSet;

use crate::command::{Args, requested_pause};
use crate::keyspace::Keyspace;
use crate::server::{Client, ClientKey, Clients, PauseReason, PauseScope, Server, User};

/// How long a switchover waits for transactions. The proposer gets no reply meanwhile, so this must be well below its
/// request timeout and the shortest `downAfter`.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_millis(250);

/// The clients whose `WATCH` transactions must finish before writes are paused.
#[derive(Debug)]
pub(in crate::server) struct Watchers {
    clients: Vec<ClientKey>,
    slots: SlotSet,
    deadline: Instant,
    /// Duration of the write pause that follows.
    pub(in crate::server) pause: Duration,
}

impl Watchers {
    /// Finds the clients that are watching keys in `slots`.
    pub(in crate::server) fn new(
        clients: &Clients,
        keyspace: &Keyspace,
        slots: SlotSet,
        deadline: Instant,
        pause: Duration,
    ) -> Self {
        let clients = clients.keys_where(|client| is_watching(keyspace, client, &slots));
        Self { clients, slots, deadline, pause }
    }

    /// Whether all transactions have finished or timed out.
    pub(in crate::server) fn are_done(&self, clients: &Clients, keyspace: &Keyspace, now: Instant) -> bool {
        let mut connected = self.clients.iter().filter_map(|key| clients.get(*key));
        now >= self.deadline || !connected.any(|client| is_watching(keyspace, client, &self.slots))
    }
}

/// Whether the client is watching a key in `slots`.
pub(in crate::server) fn is_watching(keyspace: &Keyspace, client: &Client, slots: &SlotSet) -> bool {
    let mut keys = client.session.iter().flat_map(|session| session.watched_keys());
    keys.any(|key| slots.contains(keyspace.groups().slot(key)))
}

impl Server {
    /// Whether this `KV` command is a `KV PAUSE` that must wait for transactions. Its reply promises that writes are paused.
    pub(super) fn holds_pause(&mut self, key: ClientKey, args: Args<'_>) -> bool {
        let is_operator = self.clients.get(key).is_some_and(|client| client.user == User::Operator);
        let is_request = is_operator && args.len() == 6 && args.is(1, "pause") && !self.gate.is_cut_off();
        if !is_request || self.pauses.has(PauseReason::Switchover) {
            return false;
        }
        let Ok(pause) = requested_pause(self, args) else { return false };
        if self.gate.switchover.is_none() {
            let (now, deadline) = (self.clock.instant, self.clock.instant + SWITCHOVER_TIMEOUT);
            let watchers = Watchers::new(&self.clients, &self.keyspace, SlotSet::all(), deadline, pause);
            self.gate.switchover =
                Some(watchers).filter(|it| !it.are_done(&self.clients, &self.keyspace, now));
        }
        self.gate.switchover.is_some()
    }

    /// Whether a `WATCH` must wait for the outcome of a switchover. A client may add keys to its existing watch.
    #[cold]
    pub(super) fn holds_watch(&self, client: &Client) -> bool {
        (self.gate.switchover.is_some() || self.pauses.has(PauseReason::Switchover))
            && client.session.as_ref().is_none_or(|session| session.watched() == 0)
    }

    /// Starts the write pause of a switchover once the transactions have finished or timed out.
    #[inline]
    pub(in crate::server) fn step_switchover(&mut self) {
        let now = self.clock.instant;
        if let Some(watchers) =
            self.gate.switchover.take_if(|it| it.are_done(&self.clients, &self.keyspace, now))
        {
            self.pauses.begin(PauseReason::Switchover, PauseScope::Stream, Some(now + watchers.pause), now);
            self.retry_held();
        }
    }
}
