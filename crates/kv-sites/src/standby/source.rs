//! The stream of a primary shard. During a copy, the stream is spooled to the scratch directory, so that the
//! copy does not depend on the size of the primary's backlog. It is then read from there until the standby has
//! caught up.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use kv_protocol::sites::{PIECE, Status};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::sleep;

use crate::error::{Error, Result};
use crate::peer::{IN_FLIGHT, PAUSES, PeerMaster};
use crate::{Link, lock};

/// Limits the number of reads in memory, for all shards together. A permit covers the first piece of a read.
static READS: Semaphore = Semaphore::const_new(32);

/// Limits the additional pieces of all reads. No read waits for these permits, since stalled shards may hold them.
static READ_AHEAD: Semaphore = Semaphore::const_new(4 * (IN_FLIGHT - 1));

/// Size of a spool file. Files are deleted once they have been applied.
const SEGMENT: u64 = 16 << 20;

/// Spooling stops at this size, or at twice the size of the shard's data if that is larger.
const MIN_SPOOL_LIMIT: u64 = 1 << 30;

/// Number of spooled bytes that the primary still retains, so that a restart after a short copy can resume.
const OVERLAP: u64 = 4 << 20;

/// Consecutive pieces of the stream, each with the master's state. Hold the permits until they are applied.
type Pieces = (Vec<(Status, Vec<u8>)>, [Option<SemaphorePermit<'static>>; 2]);

pub(super) struct Source {
    link: Arc<Link>,
    pub master: PeerMaster,
    spooler: Option<Spooler>,
}

struct Spooler {
    spool: Arc<Mutex<Spool>>,
    task: JoinHandle<()>,
}

impl Drop for Spooler {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Spool {
    /// Each file, with the stream offset at which it begins.
    segments: VecDeque<(u64, File)>,
    end: u64,
    /// The master's state as of the last read.
    status: Status,
}

impl Spool {
    fn start(&self) -> u64 {
        self.segments.front().map_or(self.end, |(start, _)| *start)
    }

    /// The master's state, as if its backlog included the spool.
    fn status(&self) -> Status {
        let mut status = self.status.clone();
        status.head.start = status.head.start.min(self.start());
        status
    }

    fn append(&mut self, bytes: &[u8], scratch: &Path) -> io::Result<()> {
        if self.segments.back().is_none_or(|(start, _)| self.end - start >= SEGMENT) {
            self.segments.push_back((self.end, tempfile::tempfile_in(scratch)?));
        }
        self.segments.back_mut().map_or(Ok(()), |(_, file)| file.write_all(bytes))?;
        self.end += bytes.len() as u64;
        Ok(())
    }

    /// Reads a piece at an offset within the spool, and deletes the files that end before `kept`.
    fn read(&mut self, offset: u64, kept: u64) -> io::Result<Vec<u8>> {
        while self.segments.get(1).is_some_and(|(start, _)| *start <= kept) {
            self.segments.pop_front();
        }
        let mut bytes = vec![0; PIECE.min((self.end - offset) as usize)];
        let mut missing = bytes.as_mut_slice();
        for (start, file) in self.segments.iter().rev() {
            if let Some(part) = missing.split_off_mut(start.saturating_sub(offset) as usize..) {
                file.read_exact_at(part, offset.saturating_sub(*start))?;
            }
        }
        Ok(bytes)
    }
}

/// Reads as many pieces from the master as the limit for all shards allows.
async fn fetch(master: &mut PeerMaster, at: (&str, u64), kept: u64, confirmed: u64) -> Result<Pieces> {
    if !master.is_connected() {
        // An unreachable master must not hold permits during each retry.
        master.status::<Status>().await?;
    }
    let first = READS.acquire().await.ok();
    let wanted = (confirmed.saturating_sub(at.1) / PIECE as u64).min(IN_FLIGHT as u64 - 1) as u32;
    let ahead = (1..=wanted).rev().find_map(|count| READ_AHEAD.try_acquire_many(count).ok());
    let last = at.1 + (ahead.as_ref().map_or(0, SemaphorePermit::num_permits) * PIECE) as u64;
    Ok((master.read(None, at, kept, last).await?, [first, ahead]))
}

/// Appends the stream to the spool until the master cannot continue it or the spool is full.
async fn fill(link: Arc<Link>, spool: Arc<Mutex<Spool>>, limit: u64) -> io::Result<()> {
    let (mut status, first) = {
        let spool = lock(&spool);
        (spool.status.clone(), spool.end)
    };
    let (mut master, mut end) = (PeerMaster::new(Arc::clone(&link), status.shard), first);
    while end - lock(&spool).start() < limit {
        let (at, kept) = ((status.head.replid.as_str(), end), first.max(end.saturating_sub(OVERLAP)));
        let Ok((pieces, permit)) = fetch(&mut master, at, kept, status.head.confirmed).await else {
            sleep(PAUSES.1).await;
            continue;
        };
        for (now, bytes) in pieces {
            if !now.continues(&status.position(end, 0)) {
                return Err(io::Error::other("the primary no longer has the next writes"));
            }
            let mut spool = lock(&spool);
            block_in_place(|| spool.append(&bytes, &link.scratch))?;
            spool.status.clone_from(&now);
            (status, end) = (now, spool.end);
        }
        drop(permit);
        if end >= status.head.confirmed {
            sleep(PAUSES.0).await;
        }
    }
    Err(io::Error::other(format!("the spool has reached its limit of {limit} bytes")))
}

impl Source {
    pub(super) fn new(link: Arc<Link>, shard: u16) -> Self {
        Self { master: PeerMaster::new(Arc::clone(&link), shard), link, spooler: None }
    }

    /// Starts spooling at `offset`, unless the stream is already being spooled. `data_bytes` is the size of the
    /// shard's data.
    pub(super) fn start_spooling(&mut self, status: Status, offset: u64, data_bytes: u64) {
        self.spooler.get_or_insert_with(|| {
            let (shard, limit) = (status.shard, MIN_SPOOL_LIMIT.max(data_bytes.saturating_mul(2)));
            let spool = Arc::new(Mutex::new(Spool { segments: VecDeque::new(), end: offset, status }));
            let filling = fill(Arc::clone(&self.link), Arc::clone(&spool), limit);
            let task = tokio::spawn(async move {
                if let Err(why) = filling.await {
                    tracing::warn!("sites: stopped spooling the writes of shard {shard}: {why}");
                }
            });
            Spooler { spool, task }
        });
    }

    pub(super) fn discard_spool(&mut self) {
        self.spooler = None;
    }

    /// Whether there is a spool that no longer grows.
    pub(super) fn is_interrupted(&self) -> bool {
        self.spooler.as_ref().is_some_and(|spooler| spooler.task.is_finished())
    }

    pub(super) async fn status(&mut self) -> Result<Status> {
        match &self.spooler {
            Some(spooler) => Ok(lock(&spooler.spool).status()),
            None => self.master.status().await,
        }
    }

    /// Like [`PeerMaster::read`].
    pub(super) async fn read(&mut self, at: (&str, u64), kept: u64, confirmed: u64) -> Result<Pieces> {
        self.spooler.take_if(|spooler| {
            let spool = lock(&spooler.spool);
            // The status of an interrupted spool is outdated, and may promise earlier bytes that the master has dropped.
            at.1 >= spool.end || (at.1 < spool.start() && spooler.task.is_finished())
        });
        let Some(spooler) = self.spooler.as_ref().filter(|spooler| at.1 >= lock(&spooler.spool).start())
        else {
            return fetch(&mut self.master, at, kept, confirmed).await;
        };
        let permit = READS.acquire().await.ok();
        let mut spool = lock(&spooler.spool);
        let bytes = block_in_place(|| spool.read(at.1, kept)).map_err(Error::file(&self.link.scratch))?;
        Ok((vec![(spool.status(), bytes)], [permit, None]))
    }
}
