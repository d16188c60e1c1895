//! A diskless snapshot that a stream reader fetches piece by piece. It is aborted rather than allowed to
//! delay a replica or to pause writes for long.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use kv_protocol::backup::stream::SnapshotStart;
use kv_types::slot::SlotSet;

use super::reader::Purpose;
use crate::command::CommandError;
use crate::keyspace::Keyspace;
use crate::memory::budget;
use crate::persist::rdb::AuxFields;
use crate::replication::{Progress, SyncJob, random_hex};
use crate::server::Server;
use crate::{notice, warning};

/// The snapshot waits while this many bytes are ready for the reader, or fewer in a small container.
const AHEAD: usize = 2 * 1024 * 1024;

/// Maximum number of bytes per reply. Clients are blocked while the bytes are copied.
const PIECE: usize = 256 * 1024;

/// How long writes may wait for the snapshot because the volume is full, and how long the reader may be idle meanwhile.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const IDLE_IN_PAUSE: Duration = Duration::from_secs(10);

/// The snapshot is aborted if the reader is idle for this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot and the bytes that the reader has not fetched yet.
#[derive(Debug)]
struct ReaderSnapshot {
    id: String,
    purpose: Purpose,
    /// `Ok(None)` once the snapshot has been fully generated, or an error if it was aborted.
    job: Result<Option<SyncJob>, String>,
    bytes: VecDeque<u8>,
    /// See [`AHEAD`].
    ahead: usize,
    requested_at: Instant,
    /// When the volume became too full for further writes.
    crowded_since: Option<Instant>,
}

impl ReaderSnapshot {
    fn is_walking(&self) -> bool {
        matches!(self.job, Ok(Some(_)))
    }

    fn can_step(&self) -> bool {
        matches!(&self.job, Ok(Some(job)) if job.can_step()) && self.bytes.len() < self.ahead
    }

    /// Returns whether this is the last piece, and the piece itself, which may be empty.
    fn next_piece(&mut self, now: Instant) -> Result<(bool, Vec<u8>), CommandError> {
        if let Err(why) = &self.job {
            return Err(CommandError::text(format!("ERR the snapshot was aborted: {why}")));
        }
        self.requested_at = now;
        let first = self.bytes.as_slices().0;
        let bytes = first.get(..PIECE.min(self.ahead / 4)).unwrap_or(first).to_vec();
        self.bytes.drain(..bytes.len());
        Ok((!self.is_walking() && self.bytes.is_empty(), bytes))
    }

    fn step(&mut self, keyspace: &mut Keyspace) {
        let Ok(Some(job)) = &mut self.job else { return };
        match job.step(keyspace, self.bytes.len() < self.ahead) {
            Ok(Progress::Bytes(bytes)) => self.push(&bytes),
            Ok(Progress::End(bytes)) => {
                self.push(&bytes);
                self.job = Ok(None);
            }
            Ok(Progress::File(..)) => {}
            Err(why) => self.give_up(keyspace, &why),
        }
    }

    /// Grows the ring buffer only as far as necessary, because all of its capacity becomes resident.
    fn push(&mut self, bytes: &[u8]) {
        self.bytes.reserve_exact(bytes.len());
        self.bytes.extend(bytes);
    }

    fn give_up(&mut self, keyspace: &mut Keyspace, why: &str) {
        warning!("The snapshot for {} was aborted: {why}", self.purpose);
        self.bytes = VecDeque::new();
        if let Ok(Some(job)) = std::mem::replace(&mut self.job, Err(why.to_owned())) {
            job.abort(keyspace);
        }
    }
}

/// Serves snapshots to stream readers, one at a time.
#[derive(Debug, Default)]
pub(crate) struct ReaderSnapshots {
    current: Option<Box<ReaderSnapshot>>,
}

impl ReaderSnapshots {
    #[inline]
    pub(super) fn is_walking(&self) -> bool {
        self.current.as_deref().is_some_and(ReaderSnapshot::is_walking)
    }

    #[inline]
    pub(super) fn can_step(&self) -> bool {
        self.current.as_deref().is_some_and(ReaderSnapshot::can_step)
    }

    /// Aborts the current snapshot in favour of a new one. A standby site must wait for a running backup, or
    /// the two would keep aborting each other's snapshots.
    fn preempt(&mut self, keyspace: &mut Keyspace, purpose: Purpose) -> Result<(), CommandError> {
        let running = self.current.as_ref().filter(|snapshot| snapshot.job.is_ok());
        if purpose == Purpose::Site && running.is_some_and(|snapshot| snapshot.purpose == Purpose::Backup) {
            return Err(CommandError::text("TRYAGAIN this node is taking a snapshot for a backup"));
        }
        self.abort(keyspace, "another snapshot was requested");
        Ok(())
    }

    /// The [next piece](ReaderSnapshot::next_piece) of the snapshot with this id.
    pub(crate) fn next_piece(&mut self, id: &str, now: Instant) -> Result<(bool, Vec<u8>), CommandError> {
        let snapshot = self.current.as_mut().filter(|snapshot| snapshot.id == id);
        let snapshot =
            snapshot.ok_or(CommandError::text("ERR the snapshot is no longer available on this node"))?;
        let (is_last, bytes) = snapshot.next_piece(now)?;
        if is_last {
            self.current = None;
        }
        Ok((is_last, bytes))
    }

    /// Cancels the snapshot with this ID, if it exists.
    pub(crate) fn cancel(&mut self, keyspace: &mut Keyspace, id: &str) {
        let snapshot = self.current.take_if(|snapshot| snapshot.id == id);
        if let Some(Ok(Some(job))) = snapshot.map(|snapshot| snapshot.job) {
            job.abort(keyspace);
        }
    }

    /// Advances the snapshot. Returns whether its buffer is too large to keep when memory is low.
    pub(super) fn step(&mut self, keyspace: &mut Keyspace, now: Instant) -> bool {
        let Some(snapshot) = &mut self.current else { return false };
        if now.saturating_duration_since(snapshot.requested_at) > TIMEOUT {
            self.abort(keyspace, "the reader stopped fetching it");
            self.current = None;
            return false;
        }
        if !snapshot.is_walking() {
            return false;
        }
        snapshot.step(keyspace);
        keyspace.observer_memory().excess > 0
    }

    /// Called while writes are waiting for disk space that cannot be reclaimed during a snapshot. Returns whether they
    /// have waited too long for this one.
    pub(in crate::server) fn is_overdue(&mut self, now: Instant) -> bool {
        self.current.as_mut().is_some_and(|snapshot| {
            now > *snapshot.crowded_since.get_or_insert(now) + LONGEST_PAUSE
                || now > snapshot.requested_at + IDLE_IN_PAUSE
        })
    }

    /// Called while the volume has space for writes, so that each pause is timed separately.
    pub(in crate::server) fn end_pause(&mut self) {
        if let Some(snapshot) = &mut self.current {
            snapshot.crowded_since = None;
        }
    }

    /// Aborts the snapshot unless it is complete. The reader receives the reason on its next request.
    pub(in crate::server) fn abort(&mut self, keyspace: &mut Keyspace, why: &str) {
        if let Some(snapshot) = self.current.as_mut().filter(|one| one.is_walking()) {
            snapshot.give_up(keyspace, why);
        }
    }
}

impl Server {
    /// Starts a snapshot for a reader, optionally restricted to `slots`. Fails if this node does not have the
    /// shard's data or is taking another snapshot.
    pub(crate) fn begin_snapshot_for(
        &mut self,
        purpose: Purpose,
        slots: Option<SlotSet>,
    ) -> Result<SnapshotStart, CommandError> {
        self.replication.reader_snapshots.preempt(&mut self.keyspace, purpose)?;
        if !self.routing.may_feed() || self.log.history().replid.is_empty() {
            return Err(CommandError::text("TRYAGAIN this node does not have its shard's data"));
        }
        if self.is_walking() {
            return Err(CommandError::text("TRYAGAIN this node is taking another snapshot"));
        }
        self.log.record();
        // Omit the site record, which is of no use to the other clusters that load this data.
        let (id, aux) =
            (random_hex(&mut self.random), AuxFields { site_record: None, ..self.snapshot_aux() });
        let job = SyncJob::diskless(&mut self.keyspace, &aux, Vec::new(), String::new())
            .overflowing_to(&self.config.dir(), &self.keyspace);
        slots.into_iter().for_each(|slots| job.restrict(slots));
        let (ahead, requested_at) = (budget::buffer_size(AHEAD), self.clock.instant);
        self.replication.reader_snapshots.current = Some(Box::new(ReaderSnapshot {
            id: id.clone(),
            purpose,
            job: Ok(Some(job)),
            bytes: VecDeque::with_capacity(ahead),
            ahead,
            requested_at,
            crowded_since: None,
        }));
        notice!("Starting a snapshot for {purpose} at offset {}", self.log.offset());
        Ok(SnapshotStart {
            id,
            replid: self.log.history().replid.clone(),
            offset: self.log.offset(),
            db: aux.repl_stream_db.map_or(0, |db| db as usize),
            databases: self.keyspace.databases(),
            memory: self.keyspace.data_bytes() as u64,
        })
    }
}
