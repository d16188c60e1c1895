//! Lets `WATCH` transactions finish before their keys get a new master, in a switchover or a slot migration.
//!
//! A watch does not move with its key, so its transaction would fail even though the key has not changed, and some
//! client libraries do not retry. New watches therefore wait, and writes continue until the existing watches finish or
//! time out.

use std::time::{Duration, Instant};

use kv_types::slot::SlotSet;

use super::Gate;
use crate::command::{Args, requested_pause};
use crate::keyspace::Keyspace;
use crate::server::shard::moves::watchers::Watchers;
use crate::server::{Client, ClientKey, Clients, PauseReason, PauseScope, Pauses, Server, User};

/// How long a switchover waits for transactions. The proposer gets no reply meanwhile, so this must be well below its
/// request timeout and the shortest `downAfter`.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_millis(250);

/// If this `KV` command is a valid `KV PAUSE` that would start a pause, returns the duration.
pub(super) fn new_pause(server: &Server, key: ClientKey, args: Args<'_>) -> Option<Duration> {
    let is_operator = server.clients.get(key).is_some_and(|client| client.user == User::Operator);
    let is_request = is_operator && args.len() == 6 && args.is(1, "pause") && !server.gate.is_cut_off();
    if is_request && !server.pauses.has(PauseReason::Switchover) {
        requested_pause(server, args).ok()
    } else {
        None
    }
}

impl Gate {
    /// Whether `KV PAUSE` must wait for transactions. Its reply promises that writes are paused.
    pub(super) fn holds_pause(
        &mut self,
        clients: &Clients,
        keyspace: &Keyspace,
        pause: Duration,
        now: Instant,
    ) -> bool {
        if self.switchover.is_none() {
            let watchers = Watchers::new(clients, keyspace, SlotSet::all(), now + SWITCHOVER_TIMEOUT, pause);
            self.switchover = Some(watchers).filter(|it| !it.are_done(clients, keyspace, now));
        }
        self.switchover.is_some()
    }

    /// Whether a `WATCH` must wait for the outcome of a switchover. A client may add keys to its existing watch.
    #[cold]
    pub(super) fn holds_watch(&self, pauses: &Pauses, client: &Client) -> bool {
        (self.switchover.is_some() || pauses.has(PauseReason::Switchover))
            && client.session.as_ref().is_none_or(|session| session.watched() == 0)
    }

    /// Starts the write pause of a switchover once the transactions have finished or timed out. Returns whether it did, in
    /// which case held requests must be retried.
    #[inline]
    pub(in crate::server) fn step_switchover(
        &mut self,
        clients: &Clients,
        keyspace: &Keyspace,
        pauses: &mut Pauses,
        now: Instant,
    ) -> bool {
        let Some(watchers) = self.switchover.take_if(|it| it.are_done(clients, keyspace, now)) else {
            return false;
        };
        pauses.begin(PauseReason::Switchover, PauseScope::Stream, Some(now + watchers.pause), now);
        true
    }
}
