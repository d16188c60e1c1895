//! Lets `WATCH` transactions finish before writes to their slots are paused.
//!
//! A watch does not migrate with its key, so its transaction would fail even though the key has not changed,
//! and some client libraries do not retry. After `KV HOLD`, new watches therefore wait, and writes continue
//! until the existing watches finish or time out.

use std::time::{Duration, Instant};

use kv_core::slot::SlotSet;

use super::Moves;
use super::export::{Export, Handover, LONGEST};
use crate::command::Args;
use crate::keyspace::Keyspace;
use crate::server::{Client, ClientKey, Routing};

/// Divisor of the write pause duration that gives the timeout for `WATCH` transactions. Without a timeout, a client
/// could delay the migration forever.
const SHARE_OF_HOLD: u32 = 4;

/// The clients whose `WATCH` transactions must finish before writes are paused.
#[derive(Debug)]
pub(super) struct Watchers {
    clients: Vec<ClientKey>,
    until: Instant,
    /// Duration of the write pause that follows.
    hold: Duration,
}

impl Moves {
    /// Whether a `WATCH` must wait because its keys are about to be handed over. Clients that already watch
    /// keys in those slots may proceed.
    #[cold]
    pub(in crate::server) fn holds_watch(
        &self,
        keyspace: &Keyspace,
        routing: &Routing,
        client: &Client,
        args: Args<'_>,
    ) -> bool {
        let is_own = |slots: &SlotSet| routing.config().is_some_and(|it| it.slots.is_superset(slots));
        let ending = self.exports.first().filter(|it| it.is_ending() && routing.is_managed());
        ending.map(Export::slots).is_some_and(|slots| {
            args.from(1).iter().any(|key| slots.contains(keyspace.groups().slot(key)))
                && is_own(slots)
                && !watches(keyspace, client, slots)
        })
    }
}

fn watches(keyspace: &Keyspace, client: &Client, slots: &SlotSet) -> bool {
    let mut keys = client.session.iter().flat_map(|session| session.watched_keys());
    keys.any(|key| slots.contains(keyspace.groups().slot(key)))
}

impl Handover<'_> {
    /// Pauses writes to the exported slots for `hold` as soon as no client is watching any of their keys.
    /// Idempotent.
    pub(super) fn pause_after_watchers(&mut self, hold: Duration) {
        let Some(export) = self.moves.exports.first().filter(|export| !export.is_ending()) else {
            return;
        };
        let clients = self.clients.keys_where(|client| watches(self.keyspace, client, export.slots()));
        let until = self.clock.instant + (hold / SHARE_OF_HOLD).min(LONGEST);
        if let Some(export) = self.moves.exports.first_mut() {
            export.watchers = Some(Watchers { clients, until, hold });
        }
        self.step_watchers();
    }

    /// Starts a pending write pause once the `WATCH` transactions have finished or timed out.
    pub(super) fn step_watchers(&mut self) {
        let Some(export) = self.moves.exports.first() else { return };
        let Some(watchers) = &export.watchers else { return };
        let watches = |key: &ClientKey| {
            self.clients.get(*key).is_some_and(|it| watches(self.keyspace, it, export.slots()))
        };
        if self.clock.instant < watchers.until && watchers.clients.iter().any(watches) {
            return;
        }
        let (name, hold) = (export.name().to_owned(), watchers.hold);
        self.pause_export(&name, hold);
    }
}
