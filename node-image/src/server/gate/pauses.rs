//! Pauses, during which requests are held. Held requests are retried whenever a pause ends.

use std::time::{Duration, Instant};

use crate::notice;
use crate::server::{Blocked, Ending, Server};

/// A write pause for a switchover.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// When writes resume if the switchover has not happened.
    pub until: Instant,
}

/// A pause requested with `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug)]
pub struct ClientPause {
    /// When the pause began.
    pub since: Instant,
    /// When the pause ends.
    pub until: Instant,
    /// Whether all commands are held, not only writes.
    pub all: bool,
}

impl Server {
    /// Pauses writes until the given time, or until the node's role changes.
    pub(crate) fn hold_writes(&mut self, until: Instant) {
        self.gate.pause = Some(Pause { until });
    }

    /// Ends the write pause. Held requests are retried, or redirected if there is a new master.
    pub(crate) fn release_writes(&mut self) {
        self.gate.pause = None;
        self.retry_held();
    }

    /// `CLIENT PAUSE`: pauses writes, or all client commands if `all` is set. As in Redis, an active pause is
    /// never shortened or made less restrictive.
    pub(crate) fn pause_clients(&mut self, until: Instant, all: bool) {
        let running = self.gate.client_pause;
        self.gate.client_pause = Some(ClientPause {
            since: running.map_or(self.clock.instant, |pause| pause.since),
            until: running.map_or(until, |pause| pause.until.max(until)),
            all: all || running.is_some_and(|pause| pause.all),
        });
    }

    /// Ends a pause started by `CLIENT PAUSE`.
    pub(crate) fn unpause_clients(&mut self) {
        self.gate.client_pause = None;
        self.retry_held();
    }

    /// The pause reported by `INFO`: its reason, whether it applies to all commands, and the remaining time.
    pub(crate) fn pause_in_effect(&self) -> Option<(&'static str, bool, Duration)> {
        let ends = if let Ending::Draining(until) = self.ending { Some(until) } else { None };
        let pauses = [
            self.gate.client_pause.map(|pause| (pause.all, pause.until, "client_pause")),
            self.gate.pause.map(|pause| (false, pause.until, "failover_in_progress")),
            self.replication.failover().map(|_| (false, self.clock.instant, "failover_in_progress")),
            self.slots_held_until().map(|until| (false, until, "slot_migration_in_progress")),
            ends.map(|until| (false, until, "shutdown_in_progress")),
        ];
        let (all, until, reason) = pauses.into_iter().flatten().max()?;
        Some((reason, all, until.saturating_duration_since(self.clock.instant)))
    }

    /// Retries held requests. Any that still cannot run are held again.
    pub(crate) fn retry_held(&mut self) {
        for key in self.clients.keys_where(|client| client.blocked == Some(Blocked::Pause)) {
            self.unblock(key);
        }
        self.review_waiting();
    }

    /// Sets whether writes are paused because replicas are lagging and memory is low.
    #[inline]
    pub(in crate::server) fn set_congested(&mut self, is_congested: bool) {
        if std::mem::replace(&mut self.gate.is_congested, is_congested) && !is_congested {
            self.retry_held();
        }
    }

    /// Pauses writes for a backup mark until the given time, or resumes them if it is `None`.
    pub(in crate::server) fn set_marking(&mut self, until: Option<Instant>) {
        if std::mem::replace(&mut self.gate.marking_until, until).is_some() && until.is_none() {
            self.retry_held();
        }
    }

    /// Ends any pauses that have expired.
    pub(in crate::server) fn tend_pauses(&mut self) {
        if self.gate.pause.is_some_and(|pause| self.clock.instant >= pause.until) {
            notice!("The switchover was not completed in time: resuming writes on this node.");
            self.release_writes();
        }
        if self.gate.client_pause.is_some_and(|pause| self.clock.instant >= pause.until) {
            self.unpause_clients();
        }
    }
}
