//! Keeps resident memory close to used memory by returning free pages to the OS (a purge) and by
//! defragmenting the heap (`compaction` in identifiers). Both run in time slices between commands. Near a
//! memory limit, they also keep up with what commands allocate, so that no workload can outpace them.

mod pace;

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kv_heap::{HEAP, Plan};
use kv_protocol::control::LinkState;
use pace::Pace;

use super::footprint::Footprint;
use super::replica_limit::ReplicaLimit;
use super::tiering::Tiering;
use crate::config::Tunables;
use crate::keyspace::{self, Keyspace};
use crate::memory::{self, Reading, SpareBuffers, Waste, budget};
use crate::server::counters::Counters;
use crate::server::write_log::Log;
use crate::server::{Clients, Clock, Routing, Server, Stats};

/// Bytes of data visited between clock checks.
const STEP: u64 = 16 * 1024;
/// Purging a slab counts as visiting this many bytes.
const PURGE_STEP: u64 = 128 * 1024;
/// The least heap growth between two memory checks, in bytes.
const CHECK_INTERVAL: u64 = 128 * 1024;
/// How long after the last write the node counts as idle for defragmentation.
const CALM: Duration = Duration::from_millis(200);
/// Maximum time that defragmentation may delay a command.
const LONGEST: Duration = Duration::from_millis(20);
/// Minimum idle time before a spare stream buffer is freed. It is long enough to cover an fsync and its
/// acknowledgement.
const SPARED: Duration = Duration::from_secs(2);

/// Divisor of `maxmemory` that gives the amount by which a standby may exceed that limit. A standby does not evict
/// keys, and its primary site may be full.
const PART_BEYOND: u64 = 8;

enum Job {
    /// `gained` is the result of the preceding defragmentation pass, if any.
    Purge {
        slabs: Box<dyn Iterator<Item = ()> + Send>,
        gained: Option<u64>,
    },
    /// The final phase of a long purge, which runs on a separate thread.
    Trim {
        thread: JoinHandle<()>,
        gained: Option<u64>,
    },
    Compact {
        plan: Plan,
        pass: keyspace::Compaction,
    },
}

impl Job {
    fn purge(gained: Option<u64>) -> Self {
        Self::Purge { slabs: Box::new(HEAP.purge()), gained }
    }
}

/// Defragmentation state, and the limits derived from the last memory check.
#[derive(Default)]
pub(crate) struct Compaction {
    job: Option<Job>,
    waste: Waste,
    container_free: Option<u64>,
    /// Cumulative heap growth at the last check, and the value that triggers the next check.
    grown: u64,
    due: u64,
    /// The change counter and the time it last changed.
    written: Option<(u64, Instant)>,
    pace: Pace,
    /// When unused spare buffers were last freed.
    trimmed: Option<Instant>,
    /// The container's free memory at the last check during which no snapshot was running.
    free_before_snapshot: Option<u64>,
    /// A limit below `maxmemory`; see [`Waste::ceiling`].
    pub(crate) ceiling: Option<u64>,
    replica_limit: Option<ReplicaLimit>,
    /// See [`Reading::is_tight`].
    is_tight: bool,
    /// See [`Reading::is_crowded`].
    pub(super) is_crowded: bool,
    /// See [`Reading::is_exhausted`].
    pub(crate) is_exhausted: bool,
    /// See [`Reading::room_for_clients`].
    pub(crate) room_for_clients: Option<u64>,
    /// See [`Reading::is_past_refusals`]. Cleared when memory is reclaimed.
    pub(crate) needs_reclaim: bool,
    /// See [`Reading::is_about_to_be_killed`]. Cleared when connections are closed.
    pub(crate) must_shed: bool,
    /// Total blocks moved and time spent.
    pub(crate) moved: u64,
    pub(crate) time: Duration,
}

impl Compaction {
    /// Whether a defragmentation pass is running.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.job, Some(Job::Compact { .. }))
    }

    /// The container's free memory at the last check, or `None` if it has no limit.
    pub(crate) fn container_free(&self) -> Option<u64> {
        self.container_free
    }

    /// Whether the node has neither a container limit nor `maxmemory`.
    pub(crate) fn is_unlimited(&self, tunables: &Tunables) -> bool {
        tunables.maxmemory == 0 && self.container_free.is_none()
    }

    /// For a node without a limit, how much data its host and those of its replicas can hold. Returns `None` while they
    /// have plenty of memory.
    pub(in crate::server) fn host_limit(&self, tunables: &Tunables) -> Option<u64> {
        let of_replica = self.replica_limit.map(|limit| limit.reported);
        self.ceiling.into_iter().chain(of_replica).min().filter(|_| self.is_unlimited(tunables))
    }

    /// The name of the replica whose report determines the memory limit, and that limit.
    pub(in crate::server) fn limiting_replica<'a>(&self, routing: &'a Routing) -> Option<(&'a str, u64)> {
        let limit = self.replica_limit.filter(|limit| self.ceiling == Some(limit.bytes()))?;
        Some((&routing.config()?.member(limit.replica)?.name, limit.bytes()))
    }

    fn log_replica_limit(&mut self, routing: &Routing) {
        if let Some((replica, bytes)) = self.limiting_replica(routing)
            && let Some(limit) = self.replica_limit.as_mut().filter(|limit| !limit.is_logged)
        {
            limit.is_logged = true;
            crate::warning!(
                "The host of {replica}, or of a node that replicates from it, limits the data to {bytes} bytes. Move that node \
                 to a larger host, or set a memory limit"
            );
        }
    }

    /// The size up to which a node with this memory limit accepts data from other sites.
    pub(in crate::server) fn limit_for_sites(&self, limit: u64) -> u64 {
        let of_replica = self.replica_limit.map_or(u64::MAX, ReplicaLimit::for_sites);
        limit.saturating_add(limit / PART_BEYOND).min(of_replica)
    }

    /// Checks memory usage, starts or accelerates any work that is due, and updates the limits.
    #[cold]
    fn check(&mut self, node: &mut Context<'_>) {
        let mut now = self.read_memory(node);
        self.limit_spares(node, &now);
        self.begin_job(node, &now);
        let growth = HEAP.grown() - self.grown;
        let bytes = if self.has_job() && now.is_tight() { self.pace.charge(growth, &now) } else { 0 };
        if bytes > 0 {
            self.compact(node, bytes, LONGEST);
            now = self.read_memory(node);
        }
        if !node.is_snapshotting {
            self.free_before_snapshot = now.free;
        } else if self.endangers_node(node, &now) {
            now = self.free_snapshot_memory(node);
        }
        let (counted, for_replicas) = (
            node.footprint().counted() + node.footprint().uncounted_clients(),
            node.footprint().for_replicas(),
        );
        self.ceiling = self.waste.ceiling(&now, counted, for_replicas);
        let cached = if node.tunables.eviction_policy.is_some() { counted } else { 0 };
        self.replica_limit = ReplicaLimit::current(node.clients, node.clock, self.replica_limit, cached)
            .filter(|_| self.is_unlimited(node.tunables));
        self.ceiling = self.replica_limit.map(ReplicaLimit::bytes).into_iter().chain(self.ceiling).min();
        self.grown = HEAP.grown();
        let interval = if self.job.is_some() { 0 } else { now.tolerance() / 8 };
        self.due =
            if now.can_fill_unseen() { 0 } else { self.grown + interval.clamp(CHECK_INTERVAL, 4 << 20) };
    }

    /// Whether the running snapshot could get the process OOM-killed. A replica cannot reject writes, and its master
    /// does not know how much memory the snapshot needs. A master rejects writes first, but deletions and expirations
    /// still make the snapshot copy pages.
    fn endangers_node(&self, node: &Context<'_>, now: &Reading) -> bool {
        now.is_too_full_for_snapshot(self.free_before_snapshot) && (node.is_replica || now.is_exhausted())
    }

    /// Aborts the running snapshot unless a purge frees enough memory.
    fn free_snapshot_memory(&mut self, node: &mut Context<'_>) -> Reading {
        memory::give_back();
        let now = self.read_memory(node);
        if !self.endangers_node(node, &now) {
            return now;
        }
        if node.log.file().is_walking() {
            node.log.file_mut().fail_rewrite(node.keyspace, node.clock.instant);
        } else if node.keyspace.observe(None).is_none() {
            return now;
        }
        crate::warning!(
            "Aborting the snapshot because the container is almost out of memory. Raise its memory limit"
        );
        memory::give_back();
        self.read_memory(node)
    }

    fn limit_spares(&mut self, node: &mut Context<'_>, now: &Reading) {
        let trimmed = self.trimmed.get_or_insert(node.clock.instant);
        if node.clock.instant >= *trimmed + SPARED {
            *trimmed = node.clock.instant;
            node.log.spares().for_each(SpareBuffers::trim);
        }
        node.log.spares().for_each(|spare| spare.limit(now.room_for_spares() as usize));
    }

    fn read_memory(&mut self, node: &mut Context<'_>) -> Reading {
        let resident = memory::resident().anonymous;
        let has_transients = node.is_snapshotting
            || node.is_migrating
            || node.has_unfinished_replies
            || node.keyspace.lazyfree_pending() > 0;
        let spare: u64 = node.log.spares().map(|spare| spare.bytes() as u64).sum();
        let (used, maxmemory) = (
            node.footprint().used()
                + node.tiering.map_or(0, |tiering| tiering.buffers(node.log.file()))
                + node.keyspace.observer_memory().retained as u64
                + spare,
            node.tunables.maxmemory,
        );
        let written = self.written.filter(|(changes, _)| *changes == node.stats.dirty);
        let (_, since) = *self.written.insert(written.unwrap_or((node.stats.dirty, node.clock.instant)));
        let is_calm = node.clock.instant > since + CALM;
        self.container_free = budget::container_free(resident);
        let now = Reading {
            resident,
            allocated: HEAP.allocated(),
            used,
            maxmemory,
            free: self.container_free,
            host_free: budget::host_free(resident),
            is_calm,
            has_transients,
        };
        // With a different allocator, the node is embedded in a process whose size says nothing about the node.
        if now.allocated > 0 {
            budget::configure(maxmemory, node.footprint().counted(), node.spills);
        }
        self.waste.note(&now);
        (self.is_crowded, self.is_exhausted) = (now.is_crowded(), now.is_exhausted());
        self.is_tight = now.is_tight();
        self.room_for_clients = now.room_for_clients();
        (self.needs_reclaim, self.must_shed) = (now.is_past_refusals(), now.is_about_to_be_killed());
        now
    }

    fn begin_job(&mut self, node: &Context<'_>, now: &Reading) {
        // Unless memory is tight, do not start a pass during a snapshot: a replica may be waiting for the
        // snapshot, and its buffers look like fragmentation.
        let gives_way = node.is_snapshotting && !now.is_tight();
        if self.job.is_some() {
            return;
        }
        if self.waste.needs_purge(now) {
            self.job = Some(Job::purge(None));
        } else if !node.is_syncing && !gives_way && self.waste.needs_compaction(now) {
            self.waste.begin_compaction(now);
            self.job = Some(Job::Compact { plan: HEAP.plan(), pass: keyspace::Compaction::default() });
        }
    }

    /// Whether a purge or defragmentation pass is in progress.
    fn has_job(&self) -> bool {
        self.job.is_some()
    }

    /// Advances the current job and any follow-up job by about `bytes`. Returns the bytes that were visited.
    fn compact(&mut self, node: &mut Context<'_>, bytes: u64, longest: Duration) -> u64 {
        let (began, mut visited) = (Instant::now(), 0);
        while visited < bytes {
            visited += if self.is_running() { STEP } else { PURGE_STEP };
            match &mut self.job {
                None => break,
                Some(Job::Compact { plan, pass }) => {
                    if node.keyspace.compact(pass, STEP as usize, &|address| plan.moves(address)) {
                        self.moved += pass.moved();
                        self.job = Some(Job::purge(Some(pass.gained())));
                    }
                }
                Some(Job::Purge { slabs, gained }) => {
                    if slabs.next().is_none() {
                        let gained = *gained;
                        self.trim(node, gained);
                    }
                }
                Some(Job::Trim { thread, .. }) if !thread.is_finished() => break,
                Some(Job::Trim { gained, .. }) => {
                    let gained = *gained;
                    self.end_purge(node, gained);
                }
            }
            if began.elapsed() > longest {
                break;
            }
        }
        self.time += began.elapsed();
        node.counters.note_delay(node.tunables, "active-defrag-cycle", began.elapsed(), node.clock);
        visited
    }

    /// Returns the free pages between the largest blocks to the OS, using a separate thread if there are
    /// many.
    fn trim(&mut self, node: &mut Context<'_>, gained: Option<u64>) {
        let now = self.read_memory(node);
        if self.waste.needs_long_purge(&now)
            && let Ok(thread) = std::thread::Builder::new().name("kv-give-back".into()).spawn(memory::trim)
        {
            self.job = Some(Job::Trim { thread, gained });
            return;
        }
        memory::trim();
        self.end_purge(node, gained);
    }

    fn end_purge(&mut self, node: &mut Context<'_>, gained: Option<u64>) {
        let now = self.read_memory(node);
        self.job = None;
        self.waste.purged(&now, gained);
        // Start immediately. Otherwise, continuous writes would trigger the next purge before defragmentation
        // could start.
        self.begin_job(node, &now);
        if !self.has_job() {
            self.pace = Pace::default();
        }
    }

    /// Runs one time slice of the current job.
    fn step(&mut self, node: &mut Context<'_>, slice: Duration) {
        let grown = HEAP.grown();
        let visited = self.compact(node, u64::MAX, slice);
        self.pace.repay(visited);
        // Allocations made by defragmentation itself must not make it speed up.
        self.grown += HEAP.grown() - grown;
        self.due = self.due.min(self.grown + CHECK_INTERVAL);
    }
}

/// What defragmentation needs from the rest of the node.
struct Context<'a> {
    keyspace: &'a mut Keyspace,
    log: &'a mut Log,
    counters: &'a mut Counters,
    clients: &'a Clients,
    tiering: Option<&'a Tiering>,
    tunables: &'a Tunables,
    stats: &'a Stats,
    clock: Clock,
    spills: bool,
    is_snapshotting: bool,
    is_migrating: bool,
    /// Such replies can retain deleted data.
    has_unfinished_replies: bool,
    is_replica: bool,
    /// During a full resync, the incoming data looks like fragmentation, and the old data is about to be
    /// freed.
    is_syncing: bool,
}

impl Context<'_> {
    fn footprint(&self) -> Footprint<'_> {
        Footprint { keyspace: self.keyspace, clients: self.clients, log: self.log, spills: self.spills }
    }
}

impl Server {
    /// Runs a memory check if the heap has grown enough since the last one.
    #[inline(always)]
    pub(in crate::server) fn watch_memory(&mut self) {
        if HEAP.grown() >= self.storage.compaction.due {
            self.tick_memory();
        }
    }

    /// See [`Compaction::check`].
    #[cold]
    pub(in crate::server) fn tick_memory(&mut self) {
        let urgency = keyspace::Urgency::Immediate;
        self.storage.limit_retained(&mut self.keyspace, (&self.clients, &self.log), &self.tunables, urgency);
        self.with_compaction(Compaction::check);
        self.storage.compaction.log_replica_limit(&self.routing);
    }

    /// Whether free pages are being returned, or the heap is being defragmented. Unless memory is tight, both wait for
    /// slot migration, which would undo their work.
    pub(in crate::server) fn is_compacting(&self) -> bool {
        let compaction = &self.storage.compaction;
        compaction.has_job() && (compaction.is_tight || self.shard.moves.is_idle())
    }

    /// Whether that work is waiting for idle time.
    pub(in crate::server) fn can_compact(&self) -> bool {
        self.can_advance_compaction() && !self.storage.compaction.pace.is_resting(self.clock.instant)
    }

    fn can_advance_compaction(&self) -> bool {
        self.is_compacting()
            && !matches!(&self.storage.compaction.job, Some(Job::Trim { thread, .. }) if !thread.is_finished())
    }

    /// Runs one tick's worth of purging or defragmentation.
    pub(in crate::server) fn step_compaction(&mut self) {
        self.watch_memory();
        if self.can_advance_compaction()
            && let Some(slice) = self.storage.compaction.pace.slice(self.stats.commands, Instant::now())
        {
            self.with_compaction(|compaction, node| compaction.step(node, slice));
        }
    }

    fn with_compaction(&mut self, work: impl FnOnce(&mut Compaction, &mut Context<'_>)) {
        let node = &mut Context {
            spills: self.storage.spills(),
            is_snapshotting: self.is_walking(),
            is_migrating: self.is_moving(),
            has_unfinished_replies: self.connections.streaming.is_active(),
            is_replica: self.replication.link().is_some(),
            is_syncing: self.replication.link().is_some_and(|link| link.state() == LinkState::Syncing),
            keyspace: &mut self.keyspace,
            log: &mut self.log,
            counters: &mut self.counters,
            clients: &self.clients,
            tiering: self.storage.tiering.as_deref(),
            tunables: &self.tunables,
            stats: &self.stats,
            clock: self.clock,
        };
        work(&mut self.storage.compaction, node);
    }
}
