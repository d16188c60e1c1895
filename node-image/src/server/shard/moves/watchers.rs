//! Lets [`Watchers`] finish their transactions between `KV HOLD` and the write pause of a slot migration.

use std::time::Duration;

use kv_core::slot::SlotSet;

use super::Moves;
use super::export::{Export, Handover, LONGEST};
use crate::command::Args;
use crate::keyspace::Keyspace;
use crate::server::gate::watchers::{Watchers, is_watching};
use crate::server::{Client, Routing};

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
