//! Copies runs of small segments into packs, so that a restore needs few requests. The segments are read back from
//! the store, which also verifies them and covers those that an earlier process wrote.

use std::time::Duration;

use kv_archive::COMPACTION;
use tokio::time::sleep;

use super::Recording;
use crate::archive::Archive;
use crate::archive::log::{LogObject, LogReader, MAX_PACKED};
use crate::budget::Budget;
use crate::error::{Error, Result};

const PERIOD: Duration = Duration::from_secs(30);

/// Larger segments take longer to transfer and replay than to request.
const MAX_SEGMENT_BYTES: u64 = 64 * 1024;

/// Shorter runs are not worth a second copy.
const MIN_PACKED: usize = 16;

/// The number of segments that are listed at a time, which bounds the memory for a long backlog.
const MAX_LISTED: u64 = 5000;

/// Compacts the log as it grows. Never returns.
pub(super) async fn keep(recording: &Recording) {
    let mut packer = None;
    loop {
        recording.state.note(COMPACTION, compact(recording, &mut packer).await);
        sleep(PERIOD).await;
    }
}

async fn compact(recording: &Recording, packer: &mut Option<Packer>) -> Result<()> {
    let (first, latest) = {
        let catalog = &recording.shared().catalog;
        (catalog.backups.last().map(|backup| backup.first_segment), catalog.latest)
    };
    let Some((first, latest)) = first.zip(latest) else { return Ok(()) };
    let mut current = match packer.take() {
        Some(current) => current,
        None => Packer::resume(&recording.archive, first, recording.budget).await?,
    };
    let damaged = |segment: LogObject, error: Error| {
        recording.shared().damaged_segments.push((segment.listed, error.problem()));
        recording.verify_now.notify_one();
    };
    current.advance(&recording.archive, latest.segment, damaged).await?;
    *packer = Some(current);
    Ok(())
}

pub(crate) struct Packer {
    budget: Budget,
    /// The first segment that has not been read.
    next: u64,
    /// The consecutive segments before `next` that are not in a pack yet.
    run: Vec<Vec<u8>>,
    run_bytes: usize,
}

impl Packer {
    /// Continues after the last pack, but not before segment `first`.
    pub(crate) async fn resume(archive: &Archive, first: u64, budget: Budget) -> Result<Self> {
        let next = archive.last_packed(first).await?.map_or(first, |last| last.saturating_add(1));
        Ok(Self { budget, next, run: Vec::new(), run_bytes: 0 })
    }

    /// Reads the small segments up to `last` and stores the packs that they complete. Reports the unreadable ones.
    pub(crate) async fn advance(
        &mut self,
        archive: &Archive,
        last: u64,
        damaged: impl Fn(LogObject, Error),
    ) -> Result<()> {
        while self.next <= last && self.next < u64::MAX {
            self.read_until(archive, last.min(self.next.saturating_add(MAX_LISTED - 1)), &damaged).await?;
        }
        Ok(())
    }

    async fn read_until(
        &mut self,
        archive: &Archive,
        last: u64,
        damaged: impl Fn(LogObject, Error),
    ) -> Result<()> {
        let range = self.next..=last;
        let mut small = archive.with_segments(range.clone(), Vec::new()).await?;
        small.retain(|segment| segment.listed.bytes <= MAX_SEGMENT_BYTES);
        let mut reader = LogReader::new(archive, range, small.clone(), self.budget);
        while let Some((number, content)) = reader.next().await? {
            let fits = |content: &Vec<u8>| self.run_bytes + content.len() <= self.budget.pack();
            if !content.as_ref().is_ok_and(fits) {
                self.end_run(archive).await?;
            }
            self.next = number.saturating_add(1);
            match content {
                Ok(content) => {
                    self.run_bytes += content.len();
                    self.run.push(content);
                }
                Err(error) => {
                    let at = small.binary_search_by_key(&number, |segment| segment.first).ok();
                    if let Some(segment) = at.and_then(|at| small.get(at)) {
                        damaged(segment.clone(), error);
                    }
                }
            }
            if self.run.len() as u64 == MAX_PACKED {
                self.end_run(archive).await?;
            }
        }
        self.next = last.saturating_add(1);
        Ok(())
    }

    async fn end_run(&mut self, archive: &Archive) -> Result<()> {
        let run = std::mem::take(&mut self.run);
        self.run_bytes = 0;
        match run.len() >= MIN_PACKED {
            true => archive.put_pack(self.next - run.len() as u64, run).await,
            false => Ok(()),
        }
    }
}
