//! Connects the server to [`Tiering`]. These hooks do nothing when tiering is not in use.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use kv_data::command::Interrupted;
use kv_disk::OpenError;
use kv_types::directive::Settings;
use smallvec::SmallVec;

use super::upkeep::Snapshots;
use super::{Loading, Node, Tiering, room};
use crate::command::{Args, CommandResult, CommandSpec};
use crate::config::{Config, Tunables};
use crate::health::Metric;
use crate::keyspace::tier::Tier;
use crate::keyspace::{Keyspace, Policy};
use crate::persist::aof::{ForeignValues, ValuesDir};
use crate::server::storage::{Storage, data_files};
use crate::server::write_log::Log;
use crate::server::{Blocked, ClientKey, Clients, Server};
use crate::warning;

/// How long a record must stay unreadable before a replica discards its data.
const LASTING: Duration = Duration::from_secs(3);

/// Replication buffers may use up to `1 / REPLICAS_PART` of the memory limit.
const REPLICAS_PART: u64 = 4;

/// Why `kv-tiering` cannot be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TieringError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Foreign(#[from] ForeignValues),
    #[error("the dataset needs {data} bytes and does not fit in maxmemory: raise maxmemory or delete keys")]
    TooLarge { data: u64 },
}

impl Clients {
    /// Lets the requests of a client that has stopped sending run without further waits. Returns whether the client was
    /// waiting for values.
    pub(in crate::server) fn end_fetch_wait(&mut self, key: ClientKey) -> bool {
        let Some(client) = self.get_mut(key) else { return false };
        client.hung_up = true;
        let waits = client.fetching.release() && client.blocked == Some(Blocked::Pause);
        if waits {
            self.unblock(key);
        }
        waits
    }
}

impl Log {
    fn values_dir(&self) -> ValuesDir {
        ValuesDir::of(self.file().location())
    }
}

impl Storage {
    #[inline(always)]
    fn tiering(&self) -> Option<&Tiering> {
        self.tiering.as_deref()
    }

    /// `kv-tiering-all-cold`: spills the values of a command that has run.
    #[inline(never)]
    pub(in crate::server) fn spill_if_all_cold(
        &self,
        keyspace: &mut Keyspace,
        db: usize,
        spec: &CommandSpec,
        args: Args<'_>,
    ) {
        if self.tiering().is_some_and(|tiering| tiering.is_all_cold) {
            spec.keys.indices(args).for_each(|at| _ = keyspace.spill_key(db, args.at(at), true));
        }
    }

    pub(in crate::server) fn evict_oversized(
        &mut self,
        keyspace: &mut Keyspace,
        policy: Policy,
    ) -> Option<(usize, Box<[u8]>)> {
        self.tiering.as_mut()?.evict_oversized(keyspace, policy)
    }

    /// Deletes the AOF and frees its cold values, to make space for the upstream's data.
    pub(in crate::server) fn discard_files(&self, keyspace: &mut Keyspace, log: &mut Log, config: &Config) {
        warning!(
            "The volume cannot hold both the upstream's data and the old data: deleting the old data first"
        );
        log.close_aof(keyspace);
        if self.detach_aof(config, log) {
            data_files::delete_discarded(config);
        }
    }

    /// Frees the cold values that only a deleted AOF references.
    pub(in crate::server) fn forget_aof_values(&self) {
        if let Some(tiering) = self.tiering() {
            tiering.store.keep_nothing();
        }
    }

    /// Whether the node has, or may have, values on disk.
    #[inline(always)]
    pub(in crate::server) fn is_tiered(&self) -> bool {
        self.tiering.is_some()
    }

    /// Whether `kv-tiering` is on.
    pub(in crate::server) fn spills(&self) -> bool {
        self.tiering().is_some_and(|tiering| tiering.is_on)
    }

    pub(in crate::server) fn tier(&self, tunables: &Tunables) -> Option<Tier> {
        Some(self.tiering()?.tier(self.memory_limit(tunables)))
    }

    #[cold]
    pub(in crate::server) fn can_spill(&self) -> bool {
        self.tiering().is_some_and(Tiering::can_spill)
    }

    pub(in crate::server) fn has_tiering_work(&self, now: Instant) -> bool {
        self.tiering().is_some_and(|tiering| tiering.has_work(now))
    }

    /// Counts the read error, if any, that has ended a streamed reply.
    pub(in crate::server) fn note_interruption(&mut self, error: &Interrupted) {
        if let (Some(tiering), Interrupted::Unreadable(error)) = (&mut self.tiering, error) {
            tiering.counts.note_error(error);
        }
    }

    pub(in crate::server) fn is_relocating(&self) -> bool {
        self.tiering().is_some_and(Tiering::is_relocating)
    }

    /// See [`Tiering::withheld_memory`].
    #[inline]
    pub(in crate::server) fn withheld_memory(&self) -> u64 {
        self.tiering().map_or(0, Tiering::withheld_memory)
    }

    pub(in crate::server) fn has_disk_for(&self, log: &Log, bytes: u64) -> bool {
        self.tiering().is_none_or(|tiering| tiering.has_disk_for(log.file(), bytes))
    }

    pub(in crate::server) fn awaits_disk(&self, log: &Log, tunables: &Tunables) -> bool {
        let Some(tiering) = self.tiering() else { return false };
        tiering.awaits_disk(self.memory_limit(tunables), log.file(), &self.persistence)
    }

    /// Whether garbage collection needs all of the volume's free space.
    pub(in crate::server) fn is_volume_crowded(&self) -> bool {
        self.tiering().is_some_and(|tiering| tiering.room.is_crowded)
    }

    /// Whether reading from the replication and slot migration streams is paused. A role change still drains
    /// them.
    #[inline]
    pub(in crate::server) fn throttles_streams(&self) -> bool {
        self.tiering().is_some_and(|tiering| tiering.throttles_streams)
    }

    /// How many bytes a replica may lag, regardless of its output buffer limit. Writes are throttled before
    /// this is reached, so that a long resync can finish.
    pub(in crate::server) fn room_for_replicas(&self, tunables: &Tunables) -> u64 {
        if self.spills() {
            self.memory_limit(tunables).map_or(0, |limit| limit / (REPLICAS_PART - 1))
        } else {
            0
        }
    }

    /// The error that currently prevents spilling, if any.
    #[inline]
    pub(in crate::server) fn tiering_write_error(&self) -> Option<&str> {
        self.tiering()?.room.write_error.as_deref()
    }

    /// The damage that makes this node unfit to be a master, even though it still accepts writes.
    pub(in crate::server) fn tiering_damage(&self) -> Option<String> {
        self.tiering()?.damage(Duration::ZERO)
    }

    /// The node's data capacity in bytes, or 0 if unlimited.
    pub(in crate::server) fn capacity(&self, tunables: &Tunables) -> u64 {
        let tiering = self.tiering().filter(|tiering| tiering.is_on && tunables.maxmemory > 0);
        tunables.maxmemory + tiering.map_or(0, |tiering| tiering.room.disk_limit)
    }

    /// Size of the files with tiered values.
    pub(in crate::server) fn tiered_file_bytes(&self) -> u64 {
        self.tiering().map_or(0, |tiering| tiering.store.space().files)
    }

    /// Writes the lines of `INFO tiering`.
    pub(crate) fn describe_tiering(&self, clients: &Clients, keyspace: &Keyspace, text: &mut String) {
        let _ = write!(text, "tiering_enabled:{}\r\n", u8::from(self.spills()));
        self.tiering.iter().for_each(|tiering| tiering.describe(keyspace, clients, text));
    }

    pub(in crate::server) fn tiering_metrics(
        &self,
        clients: &Clients,
        keyspace: &Keyspace,
    ) -> impl Iterator<Item = Metric> {
        self.tiering.iter().flat_map(|tiering| tiering.metrics(keyspace, clients))
    }
}

/// Startup and configuration.
impl Server {
    #[inline(always)]
    pub(in crate::server) fn with_tiering<R>(
        &mut self,
        work: impl FnOnce(&mut Tiering, &mut Node<'_>) -> R,
    ) -> Option<R> {
        let node = &mut Node {
            limit: self.storage.memory_limit(&self.tunables),
            is_heap_crowded: self.storage.compaction.is_crowded,
            may_refuse: self.replication.link().is_none() && self.storage.loading().is_none(),
            keyspace: &mut self.keyspace,
            clients: &mut self.clients,
            log: &self.log,
            clock: &self.clock,
        };
        Some(work(self.storage.tiering.as_deref_mut()?, node))
    }

    /// Opens the values directory at startup. The data files may reference values in it even if tiering is
    /// off.
    pub(in crate::server) fn start_tiering(&mut self) -> Result<(), OpenError> {
        let is_on = self.config.settings.bool("kv-tiering");
        if is_on || self.log.values_dir().segments().next().is_some() {
            match self.open_tiering() {
                Err(OpenError::Taken(_)) if !is_on => {}
                other => self.storage.tiering = Some(other?),
            }
        }
        self.retune_tiering();
        Ok(())
    }

    fn open_tiering(&self) -> Result<Box<Tiering>, OpenError> {
        Tiering::open(&self.log.values_dir().path(), self.mailbox()).map(Box::new)
    }

    /// Performs the fallible steps of changing `kv-tiering`.
    pub(crate) fn prepare_tiering(&mut self, wanted: &Settings) -> Result<(), TieringError> {
        let (data, max) =
            (self.footprint().counted() + self.keyspace.cold().bytes as u64, wanted.number("maxmemory"));
        match (wanted.bool("kv-tiering"), self.storage.tiering.is_some()) {
            (true, false) => {
                let mut tiering = self.open_tiering()?;
                tiering.ownership.acquire(self.log.file().location(), false)?;
                self.storage.tiering = Some(tiering);
                Ok(())
            }
            (false, true) if max > 0 && data > room::target(max) && self.keyspace.uses_disk() => {
                Err(TieringError::TooLarge { data })
            }
            _ => Ok(()),
        }
    }

    /// Applies changed directives.
    pub(in crate::server) fn retune_tiering(&mut self) {
        let Some(tiering) = &mut self.storage.tiering else { return };
        tiering.retune(&self.config.settings);
        // A snapshot that started before the disk tier was attached cannot read cold values.
        if let Some(tier) =
            self.storage.tier(&self.tunables).filter(|_| self.keyspace.tier().is_some() || !self.is_walking())
        {
            self.keyspace.set_tier(tier);
        }
        let is_saving = self.storage.persistence.is_saving() || self.is_walking();
        self.with_tiering(|tiering, node| tiering.measure_disk(node, is_saving));
    }
}

/// Requests.
impl Server {
    /// See [`Tiering::fetch_values`].
    pub(in crate::server) fn fetch_values<'a>(
        &mut self,
        key: ClientKey,
        requests: impl ExactSizeIterator<Item = (Option<&'static CommandSpec>, SmallVec<[&'a [u8]; 8]>)>,
    ) -> usize {
        let count = requests.len();
        if self.storage.loading().is_some() || self.execution.interlude.is_busy() {
            return count;
        }
        self.with_tiering(|tiering, node| tiering.fetch_values(node, key, requests)).unwrap_or(count)
    }

    /// See [`Tiering::load_values`].
    #[inline(never)]
    pub(in crate::server) fn load_values(
        &mut self,
        db: usize,
        spec: &'static CommandSpec,
        args: Args<'_>,
        loading: Loading,
    ) -> CommandResult {
        self.with_tiering(|tiering, node| tiering.load_values(node, db, spec, args, loading))
            .unwrap_or(Ok(()))
    }

    /// See [`Tiering::end_reads`].
    #[inline(never)]
    pub(in crate::server) fn end_reads(
        &mut self,
        db: usize,
        spec: &CommandSpec,
        args: Args<'_>,
    ) -> CommandResult {
        self.with_tiering(|tiering, node| tiering.end_reads(node, db, spec, args)).unwrap_or(Ok(()))
    }

    #[inline(never)]
    pub(in crate::server) fn spill_if_behind(&mut self) {
        self.with_tiering(Tiering::spill_if_behind);
    }

    pub(in crate::server) fn warm_keys(&mut self, args: Args<'_>) {
        self.with_tiering(|tiering, node| tiering.warm_keys(node, args));
    }
}

/// Per-tick work, in execution order.
impl Server {
    pub(in crate::server) fn accept_fetched(&mut self) {
        self.with_tiering(Tiering::accept_fetched);
    }

    pub(in crate::server) fn step_tiering(&mut self) {
        let is_check_due = self.with_tiering(|tiering, node| {
            if tiering.room.awaits_disk {
                tiering.spill(node, false);
            }
            tiering.is_check_due(node)
        });
        if is_check_due == Some(true) {
            self.tick_volume();
        }
        self.with_tiering(|tiering, node| tiering.slowdown.note(node.log.offset(), node.clock.instant));
        let (awaits_disk, is_full) =
            (self.storage.awaits_disk(&self.log, &self.tunables), self.is_over_maxmemory());
        self.with_tiering(|tiering, node| {
            tiering.throttle_streams(node, awaits_disk, is_full);
            tiering.fetch_in_background(node);
        });
    }

    /// Periodic work.
    pub(in crate::server) fn tick_tiering(&mut self) {
        let Some(tiering) = &mut self.storage.tiering else { return };
        if let Some(is_calm) = tiering.begin_period(self.clock.instant, self.stats.dirty) {
            let has_aof = self.log.file().is_in_use();
            tiering.ownership.track(has_aof.then(|| self.log.file().location()));
            self.retune_tiering();
            if has_aof
                && self.with_tiering(|tiering, node| tiering.wants_rewrite(node, is_calm)) == Some(true)
            {
                self.log.file_mut().schedule_rewrite();
            }
            self.replace_damaged_data();
        }
        self.tick_volume();
        self.with_tiering(|tiering, node| tiering.spill(node, true));
    }

    pub(in crate::server) fn send_warm_keys(&mut self) {
        if !self.execution.interlude.is_busy() {
            self.with_tiering(Tiering::send_warm_keys);
        }
    }

    pub(in crate::server) fn end_tiered_tick(&mut self) {
        let commands = self.stats.commands;
        self.with_tiering(|tiering, node| tiering.end_tick(node, commands));
    }
}

/// Interaction with persistence and replication.
impl Server {
    /// Starts reclaiming disk space.
    fn tick_volume(&mut self) {
        let Some(check) = self.with_tiering(|tiering, node| tiering.check_volume(node)) else { return };
        if check.is_crowded {
            self.give_up_snapshots();
        } else {
            self.replication.reader_snapshots.end_pause();
        }
        let is_away = self.replication.is_away();
        if check.needs_rewrite && !is_away {
            self.log.file_mut().schedule_rewrite();
            self.time_rewrite();
        }
        let can_give_way = self.storage.persistence.walking();
        let snapshots = Snapshots { is_walking: self.is_walking(), can_give_way, is_away };
        self.with_tiering(|tiering, node| tiering.free_space(node, &check, snapshots));
    }

    fn give_up_snapshots(&mut self) {
        const WHY: &str = "writes have filled the volume, and space cannot be reclaimed during a snapshot: expand the \
             volume";
        // A replica must keep reading its stream, because the master's writes may be waiting for its acknowledgements.
        let is_replica = self.replication.link().is_some();
        if is_replica || self.replication.reader_snapshots.is_overdue(self.clock.instant) {
            self.replication.reader_snapshots.abort(&mut self.keyspace, WHY);
        }
        if self.storage.persistence.walking() {
            warning!("The snapshot will be retried later: {WHY}");
            self.storage.persistence.postpone_bgsave(&mut self.keyspace, self.clock.instant);
        }
    }

    /// Triggers a full resync if this replica has an unreadable value.
    fn replace_damaged_data(&mut self) {
        if let Some(why) = self.storage.tiering().and_then(|tiering| tiering.damage(LASTING))
            && let Some(parent) = self.replication.link().and_then(|link| link.client())
        {
            self.replication.reject_upstream(&mut self.stats, why, true, self.clock.instant);
            self.log.disown();
            self.clients.doom(parent);
        }
    }
}

/// Queries for the rest of the server.
impl Server {
    /// Whether replication buffers have displaced enough values to count as memory pressure.
    pub(in crate::server) fn do_replicas_displace_values(&self) -> bool {
        self.storage.spills()
            && self
                .storage
                .memory_limit(&self.tunables)
                .is_some_and(|limit| self.footprint().for_replicas() > limit / REPLICAS_PART)
    }
}
