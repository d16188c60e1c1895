//! Periodic work.

use std::time::{Duration, Instant};

use super::{ClientKey, Ending, Kind, PauseReason, Server};

impl Server {
    /// Whether there is background work that should not wait for the next event.
    pub(super) fn has_background_work(&self) -> bool {
        self.sync_job_can_step()
            || self.storage.persistence().can_step()
            || self.log.file().can_step()
            || self.is_evicting()
            || self.has_tiering_work()
            || self.can_compact()
            || self.is_expiring()
            || self.is_moving()
            || self.has_group_work()
            || self.tracks_too_many()
            || self.connections.accepting()
            || self.clients.has_queued()
    }

    /// Whether background work may resume shortly without an event, because a pause expires or the file
    /// writer threads can accept more data.
    pub(super) fn has_work_soon(&self) -> bool {
        self.throttles_streams()
            || self.storage.persistence().walking()
            || self.log.file().is_walking()
            || self.is_compacting()
            || self.is_relocating()
    }

    /// Advances incremental background work.
    pub(super) fn background_work(&mut self) {
        if self.pauses.is_overdue(PauseReason::BackupMark, self.clock.instant) {
            self.resume(PauseReason::BackupMark);
        }
        if self.is_tiered() {
            self.step_tiering();
        }
        self.tend_sync();
        self.step_persistence();
        if self.is_evicting() {
            self.make_room();
        }
        self.step_compaction();
        self.expire_slice();
        self.step_moves();
        if self.has_group_work() {
            self.step_groups();
        }
        if self.connections.accepting() {
            self.accept();
        }
    }

    /// Runs `hz` times per second.
    pub(super) fn cron(&mut self) {
        self.next_cron = self.clock.instant + Duration::from_millis(1000 / self.tunables.hz.max(1));
        if self.is_cron_paused() {
            return;
        }
        let began = Instant::now();
        self.expire_pauses();
        self.begin_expiry();
        if self.may_originate() {
            self.beat();
        }
        self.keep_waiting_replicas();
        self.clients.peaks.turn(self.clock.unix_ms / 1000);
        self.trim_buffers();
        self.clients.trim_spares();
        self.accept(); // connections left pending when file descriptors ran out
        self.tend_tls();
        self.tend_oom_score();
        self.tend_fault();
        self.tend_link();
        self.tend_adoption();
        self.tend_site();
        self.tend_active_site();
        self.drop_silent_replicas();
        self.tend_clients();
        self.close_misdirected();
        self.answer_waits();
        self.tend_lease();
        self.tend_usage();
        self.tend_memory();
        self.tend_herald();
        self.tend_sentinel();
        self.tend_held();
        self.tend_failover();
        self.tend_moves();
        self.tend_migrations();
        self.tend_unmanaged();
        self.tend_tiering();
        self.tend_persistence();
        self.tend_users();
        self.routing.tend(self.clock.instant);
        match self.ending {
            Ending::Leaving { leave, save } => self.leave_if_done(leave, save),
            Ending::Draining(_) => self.end_if_drained(),
            Ending::No | Ending::Now { .. } => {}
        }
        self.publish();
        self.counters.turns_mut().cron += began.elapsed();
    }

    /// Checks the next batch of clients, since there may be too many for one tick. Each client is checked at
    /// least once per second.
    fn tend_clients(&mut self) {
        for key in self.clients.sweep(self.tunables.hz) {
            self.tend_client(key);
        }
    }

    /// Disconnects a client if it:
    /// - uses a reserved connection above `maxclients`, but did not authenticate as an operator or node in
    ///   time
    /// - has been idle for longer than `timeout`
    /// - has exceeded the soft output buffer limit for too long
    fn tend_client(&mut self, key: ClientKey) {
        let now = self.clock.instant;
        let Some(client) = self.clients.get_mut(key) else { return };
        let since = |past| now.saturating_duration_since(past);
        let is_normal = matches!(client.kind, Kind::Normal);
        let listens = client.is_subscriber() || client.monitors();
        let waits = client.blocked.is_some() || listens || client.user.is_peer();
        let is_idle = || self.tunables.timeout.is_some_and(|timeout| since(client.active) > timeout);
        let is_stranger = client.reserved && !client.user.is_peer() && since(client.since) > super::HANDSHAKE;
        if is_stranger || (is_normal && !waits && is_idle()) {
            self.clients.doom(key);
        } else if is_normal && client.slowness.is_slow() && client.exceeds_output(&self.tunables, now) {
            self.close_unread(key);
        }
    }
}
