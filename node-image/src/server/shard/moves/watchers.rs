//! Lets `WATCH` transactions finish before writes to their slots are paused.
//!
//! A watch does not migrate with its key, so its transaction would fail even though the key has not changed,
//! and some client libraries do not retry. After `KV HOLD`, new watches therefore wait, and writes continue
//! until the existing watches finish or time out.

use std::time::{Duration, Instant};

use kv_core::slot::SlotSet;

use super::export::{Export, LONGEST};
use crate::command::Args;
use crate::server::{Client, ClientKey, Server};

/// The timeout for watchers is the hold duration divided by this. Without it, a client could watch forever.
const SHARE_OF_HOLD: u32 = 4;

/// The clients that a hold waits for.
#[derive(Debug)]
pub(super) struct Watchers {
    clients: Vec<ClientKey>,
    until: Instant,
    /// Duration of the write pause that follows.
    hold: Duration,
}

impl Server {
    /// Pauses writes to the exported slots for `hold` as soon as no client is watching any of their keys.
    /// Idempotent.
    pub(super) fn hold_after_watchers(&mut self, hold: Duration) {
        let Some(export) = self.shard.moves.exports.first().filter(|export| !export.is_ending()) else {
            return;
        };
        let clients = self.clients.keys_where(|client| self.watches(client, export.slots()));
        let until = self.clock.instant + (hold / SHARE_OF_HOLD).min(LONGEST);
        if let Some(export) = self.shard.moves.exports.first_mut() {
            export.watchers = Some(Watchers { clients, until, hold });
        }
        self.step_watchers();
    }

    /// Starts a pending hold once its watchers have finished or timed out.
    pub(super) fn step_watchers(&mut self) {
        let Some(export) = self.shard.moves.exports.first() else { return };
        let Some(watchers) = &export.watchers else { return };
        let watches =
            |key: &ClientKey| self.clients.get(*key).is_some_and(|it| self.watches(it, export.slots()));
        if self.clock.instant < watchers.until && watchers.clients.iter().any(watches) {
            return;
        }
        let (name, hold) = (export.name().to_owned(), watchers.hold);
        self.hold_export(&name, hold);
    }

    /// Whether a `WATCH` must wait because its keys are about to be handed over. Clients that already watch
    /// keys in those slots may proceed.
    #[cold]
    pub(in crate::server) fn holds_watch(&self, client: &Client, args: Args<'_>) -> bool {
        let is_own = |slots: &SlotSet| self.routing.config().is_some_and(|it| it.slots.is_superset(slots));
        let ending =
            self.shard.moves.exports.first().filter(|it| it.is_ending() && self.routing.is_managed());
        ending.map(Export::slots).is_some_and(|slots| {
            args.from(1).iter().any(|key| slots.contains(self.keyspace.groups().slot(key)))
                && is_own(slots)
                && !self.watches(client, slots)
        })
    }

    fn watches(&self, client: &Client, slots: &SlotSet) -> bool {
        let mut keys = client.session.iter().flat_map(|session| session.watched_keys());
        keys.any(|key| slots.contains(self.keyspace.groups().slot(key)))
    }
}
