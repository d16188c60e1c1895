//! Keeps resident memory close to used memory by returning free pages to the OS (a purge) and by
//! defragmenting the heap (`compaction` in identifiers). Both run in time slices between commands. Near a
//! memory limit, they also run in proportion to what commands allocate, so that no workload can outpace them.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kv_core::control::LinkState;
use kv_heap::{HEAP, Plan};

use super::rest::Rest;
use crate::keyspace;
use crate::memory::{self, Reading, SpareBuffers, Waste};
use crate::server::Server;

/// Bytes of data visited between clock checks.
const STEP: usize = 128 * 1024;
/// Defragmentation time slice per tick.
const SLICE: Duration = Duration::from_micros(200);
/// Pause after each slice, if any clients are active.
const REST: Duration = Duration::from_micros(600);
/// The node counts as calm after this long without a write.
const CALM: Duration = Duration::from_millis(200);
/// Maximum time that defragmentation may delay a command.
const LONGEST: Duration = Duration::from_millis(20);
/// How long a reading of the container's free memory is cached. In between, the value is estimated from the
/// resident size.
const TRUSTED: Duration = Duration::from_secs(1);
/// Maximum heap growth before the reading is refreshed, because a limit can be set or lowered while the
/// process is running.
const TRUSTED_GROWTH: u64 = 8 << 20;
/// Minimum idle time before a spare stream buffer is freed. It is long enough to cover an fsync and its
/// acknowledgement.
const SPARED: Duration = Duration::from_secs(2);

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

/// A reading of the container's free memory.
#[derive(Clone, Copy)]
struct Container {
    at: Instant,
    free: Option<u64>,
    resident: u64,
    grown: u64,
}

/// Defragmentation state, and the limits derived from the last memory check.
#[derive(Default)]
pub(crate) struct Compaction {
    job: Option<Job>,
    waste: Waste,
    container: Option<Container>,
    /// Cumulative heap growth at the last check, and the value that triggers the next check.
    grown: u64,
    due: u64,
    /// The change counter and the time it last changed.
    written: Option<(u64, Instant)>,
    rest: Rest,
    /// When unused spare buffers were last freed.
    trimmed: Option<Instant>,
    /// A limit below `maxmemory`; see [`Waste::ceiling`].
    pub(crate) ceiling: Option<u64>,
    /// See [`Reading::is_crowded`].
    pub(super) is_crowded: bool,
    /// See [`Reading::is_exhausted`].
    pub(crate) is_exhausted: bool,
    /// See [`Reading::room_for_clients`].
    pub(crate) room_for_clients: Option<u64>,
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
        self.container?.free
    }

    fn free(&mut self, resident: u64) -> Option<u64> {
        let grown = HEAP.grown();
        let holds = |seen: &Container| {
            let growth = (seen.free.unwrap_or(u64::MAX) / 2).clamp(1 << 20, TRUSTED_GROWTH);
            seen.at.elapsed() < TRUSTED && grown - seen.grown < growth
        };
        let read = || Container { at: Instant::now(), free: memory::free_in_container(), resident, grown };
        let seen = *self.container.insert(self.container.filter(holds).unwrap_or_else(read));
        seen.free.map(|free| (free + seen.resident).saturating_sub(resident))
    }
}

impl Server {
    /// Runs a memory check if the heap has grown enough since the last one.
    #[inline(always)]
    pub(in crate::server) fn watch_memory(&mut self) {
        if HEAP.grown() >= self.storage.compaction.due {
            self.tend_memory();
        }
    }

    /// Checks memory usage, starts or accelerates any work that is due, and updates the limits.
    #[cold]
    pub(in crate::server) fn tend_memory(&mut self) {
        let mut now = self.read_memory();
        self.limit_spares(&now);
        self.begin_job(&now);
        let growth = HEAP.grown() - self.storage.compaction.grown;
        if self.is_compacting() && now.is_tight() {
            // This rate completes a full pass before the heap grows by the tolerance.
            let bytes = growth.saturating_mul(now.used / now.tolerance() + 1);
            self.compact(bytes.div_ceil(STEP as u64), LONGEST);
            now = self.read_memory();
        }
        let (counted, for_replicas) =
            (self.counted_memory() + self.uncounted_clients(), self.memory_for_replicas());
        let state = &mut self.storage.compaction;
        state.ceiling = state.waste.ceiling(&now, counted, for_replicas);
        state.grown = HEAP.grown();
        let interval = if state.job.is_some() { 0 } else { now.tolerance() / 8 };
        state.due =
            if now.can_fill_unseen() { 0 } else { state.grown + interval.clamp(STEP as u64, 4 << 20) };
    }

    fn limit_spares(&mut self, now: &Reading) {
        let trimmed = self.storage.compaction.trimmed.get_or_insert(self.clock.instant);
        if self.clock.instant >= *trimmed + SPARED {
            *trimmed = self.clock.instant;
            self.log.spares().for_each(SpareBuffers::trim);
        }
        self.log.spares().for_each(|spare| spare.limit(now.room_for_spares() as usize));
    }

    fn read_memory(&mut self) -> Reading {
        let resident = memory::resident().anonymous;
        let has_transients = self.is_walking() || self.is_moving() || self.keyspace.lazyfree_pending() > 0;
        let spare: u64 = self.log.spares().map(|spare| spare.bytes() as u64).sum();
        let (used, maxmemory) =
            (self.used_memory() + self.tiering_buffers() + spare, self.tunables.maxmemory);
        let state = &mut self.storage.compaction;
        let written = state.written.filter(|(changes, _)| *changes == self.stats.dirty);
        let (_, since) = *state.written.insert(written.unwrap_or((self.stats.dirty, self.clock.instant)));
        let is_calm = self.clock.instant > since + CALM;
        let now = Reading {
            resident,
            allocated: HEAP.allocated(),
            used,
            maxmemory,
            free: state.free(resident),
            is_calm,
            has_transients,
        };
        state.waste.note(&now);
        (state.is_crowded, state.is_exhausted) = (now.is_crowded(), now.is_exhausted());
        state.room_for_clients = now.room_for_clients();
        now
    }

    fn begin_job(&mut self, now: &Reading) {
        // During a full resync, the incoming data looks like fragmentation, and the old data is about to be
        // freed.
        let is_syncing = self.replication.link().is_some_and(|link| link.state() == LinkState::Syncing);
        // Unless memory is tight, do not start a pass during a snapshot: a replica may be waiting for the
        // snapshot, and its buffers look like fragmentation.
        let gives_way = self.is_walking() && !now.is_tight();
        let state = &mut self.storage.compaction;
        if state.job.is_some() {
            return;
        }
        if state.waste.needs_purge(now) {
            state.job = Some(Job::purge(None));
        } else if !is_syncing && !gives_way && state.waste.needs_compaction(now) {
            state.job = Some(Job::Compact { plan: HEAP.plan(), pass: keyspace::Compaction::default() });
        }
    }

    /// Whether a purge or defragmentation pass is in progress.
    pub(in crate::server) fn is_compacting(&self) -> bool {
        self.storage.compaction.job.is_some()
    }

    /// Whether the current job's next time slice is due.
    pub(in crate::server) fn can_compact(&self) -> bool {
        self.is_compacting() && self.storage.compaction.rest.is_over(self.clock.instant)
    }

    /// Runs one tick's worth of purging or defragmentation.
    pub(in crate::server) fn step_compaction(&mut self) {
        self.watch_memory();
        if self.can_compact() {
            let grown = HEAP.grown();
            self.compact(u64::MAX, SLICE);
            // Allocations made by defragmentation itself must not make it speed up.
            let state = &mut self.storage.compaction;
            state.rest.begin(self.stats.commands, REST);
            state.grown += HEAP.grown() - grown;
            state.due = state.due.min(state.grown + STEP as u64);
        }
    }

    /// Runs up to `steps` steps of the current job and any follow-up job.
    fn compact(&mut self, steps: u64, longest: Duration) {
        let began = Instant::now();
        for _ in 0..steps {
            let state = &mut self.storage.compaction;
            match &mut state.job {
                None => break,
                Some(Job::Compact { plan, pass }) => {
                    if self.keyspace.compact(pass, STEP, &|address| plan.moves(address)) {
                        state.moved += pass.moved();
                        state.job = Some(Job::purge(Some(pass.gained())));
                    }
                }
                Some(Job::Purge { slabs, gained }) => {
                    if slabs.next().is_none() {
                        let gained = *gained;
                        self.trim(gained);
                    }
                }
                Some(Job::Trim { thread, .. }) if !thread.is_finished() => break,
                Some(Job::Trim { gained, .. }) => {
                    let gained = *gained;
                    self.end_purge(gained);
                }
            }
            if began.elapsed() > longest {
                break;
            }
        }
        self.storage.compaction.time += began.elapsed();
        self.note_delay("active-defrag-cycle", began.elapsed());
    }

    /// Returns the free pages between the largest blocks to the OS, using a separate thread if there are
    /// many.
    fn trim(&mut self, gained: Option<u64>) {
        let now = self.read_memory();
        if self.storage.compaction.waste.needs_long_purge(&now)
            && let Ok(thread) = std::thread::Builder::new().name("kv-give-back".into()).spawn(memory::trim)
        {
            self.storage.compaction.job = Some(Job::Trim { thread, gained });
            return;
        }
        memory::trim();
        self.end_purge(gained);
    }

    fn end_purge(&mut self, gained: Option<u64>) {
        let now = self.read_memory();
        let state = &mut self.storage.compaction;
        state.job = None;
        state.waste.purged(&now, gained);
        // Start immediately. Otherwise, continuous writes would trigger the next purge before defragmentation
        // could start.
        self.begin_job(&now);
    }
}
