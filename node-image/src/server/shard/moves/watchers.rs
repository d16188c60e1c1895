//! Lets [`Watchers`] finish their transactions between `KV HOLD` and the write pause of a slot migration.

use std::time::{Duration, Instant};

use kv_types::slot::SlotSet;

use super::Moves;
use super::export::{Export, Handover, LONGEST};
use crate::command::Args;
use crate::keyspace::Keyspace;
use crate::server::{Client, ClientKey, Clients, Routing};

/// Divisor of the write pause duration that gives the timeout for `WATCH` transactions. Without a timeout, a client
/// could delay the migration forever.
const SHARE_OF_HOLD: u32 = 4;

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
                && !is_watching(keyspace, client, slots)
        })
    }
}

impl Handover<'_> {
    /// Pauses writes to the exported slots for `hold` as soon as no client is watching any of their keys.
    /// Idempotent.
    pub(super) fn pause_after_watchers(&mut self, hold: Duration) {
        let Some(export) = self.moves.exports.first_mut().filter(|export| !export.is_ending()) else {
            return;
        };
        let (slots, deadline) =
            (export.slots().clone(), self.clock.instant + (hold / SHARE_OF_HOLD).min(LONGEST));
        export.watchers = Some(Watchers::new(self.clients, self.keyspace, slots, deadline, hold));
        self.step_watchers();
    }

    /// Starts a pending write pause once the `WATCH` transactions have finished or timed out.
    pub(super) fn step_watchers(&mut self) {
        let Some(export) = self.moves.exports.first() else { return };
        let Some(watchers) = &export.watchers else { return };
        if watchers.are_done(self.clients, self.keyspace, self.clock.instant) {
            let name = export.name().to_owned();
            self.pause_export(&name, watchers.pause);
        }
    }
}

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
