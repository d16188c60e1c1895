//! Reads and verifies records.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::locator::{CHECKSUM, Locator};
use crate::segment::Segment;
use crate::store::{Shared, Store};

/// Reads are coalesced if the gap between two records is at most this many bytes.
const GAP: u64 = 16 * 1024;
/// Maximum size of a coalesced read, unless a single record is larger.
const RUN: u64 = 1024 * 1024;

/// How long a read failure is remembered, since the record may no longer be referenced. If it is, the next
/// read detects the failure again.
const REMEMBERED: Duration = Duration::from_secs(60);

/// Why a record cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}, at byte {offset}: {what}", path.display())]
pub struct ReadError {
    path: PathBuf,
    offset: u32,
    what: String,
}

impl Shared {
    /// Returns a record's segment and the bytes from the record's start up to `end`. If the record is still
    /// buffered in memory, `end` must not lie past it.
    fn bytes(&self, first: Locator, end: u64) -> Result<(Arc<Segment>, Vec<u8>), ReadError> {
        let (offset, state) = (u64::from(first.offset), self.lock());
        let Some(segment) = state.segments.get(&first.segment).cloned() else {
            let what = format!("segment {} is missing", first.segment);
            return Err(ReadError { path: self.dir.clone(), offset: first.offset, what });
        };
        let len = (end - offset) as usize;
        let pending =
            state.chunks().filter(|chunk| chunk.segment.number == first.segment).find_map(|chunk| {
                chunk.bytes.get(offset.checked_sub(chunk.offset)? as usize..)?.get(..len).map(<[u8]>::to_vec)
            });
        drop(state);
        let bytes = pending.map_or_else(|| segment.read(offset, len), Ok);
        let bytes = bytes.map_err(|error| failure(&segment, first, error.to_string()))?;
        Ok((segment, bytes))
    }

    fn read(&self, locator: Locator) -> Result<Vec<u8>, ReadError> {
        let (segment, mut bytes) = self.bytes(locator, locator.end())?;
        checked(&segment, locator, &bytes)?;
        bytes.drain(..CHECKSUM);
        Ok(bytes)
    }

    /// Retries the record that failed to read, because disk errors can be transient.
    pub(crate) fn read_damaged(&self) {
        let damaged = self.lock().damage.as_ref().map(|(locator, _, since)| (*locator, since.elapsed()));
        if damaged.is_some_and(|(locator, age)| age > REMEMBERED || self.read(locator).is_ok()) {
            self.lock().forget_damage();
        }
    }
}

fn failure(segment: &Segment, locator: Locator, what: String) -> ReadError {
    ReadError { path: segment.path.clone(), offset: locator.offset, what }
}

/// Verifies and returns the record at the start of `bytes`.
fn checked<'a>(segment: &Segment, locator: Locator, bytes: &'a [u8]) -> Result<&'a [u8], ReadError> {
    let parts = bytes.split_first_chunk().and_then(|(sum, rest)| Some((sum, rest.get(..locator.size())?)));
    let record = parts.filter(|(sum, record)| **sum == segment.checksum(locator, record));
    record
        .map(|(_, record)| record)
        .ok_or_else(|| failure(segment, locator, "the checksum does not match".into()))
}

impl Store {
    /// Reads a record. The caller must hold a reference to it, or a pin.
    ///
    /// # Errors
    /// If an I/O error occurs or the record is corrupt.
    pub fn read(&self, locator: Locator) -> Result<Vec<u8>, ReadError> {
        self.0.read(locator).inspect_err(|error| {
            let mut state = self.0.lock();
            state.damage.get_or_insert_with(|| (locator, error.to_string(), Instant::now()));
            state.ledger.note_damage(locator.segment);
        })
    }

    /// Asks the kernel to start reading a record ahead of time.
    pub fn will_read(&self, locator: Locator) {
        let segment = self.0.lock().segments.get(&locator.segment).cloned();
        segment.into_iter().for_each(|segment| segment.will_read(locator));
    }

    /// Builds the error for a record that has a valid checksum but cannot be decoded.
    #[must_use]
    pub fn invalid(&self, locator: Locator) -> ReadError {
        let what = format!("a record in segment {} is not a valid value", locator.segment);
        ReadError { path: self.0.dir.clone(), offset: locator.offset, what }
    }

    /// Calls `show` with each item's record, coalescing reads of nearby records. The items must be sorted by
    /// locator.
    ///
    /// # Errors
    /// The first error that `show` returns.
    pub fn read_sorted<T, E>(
        &self,
        mut items: &[T],
        locator: impl Fn(&T) -> Locator,
        mut show: impl FnMut(&T, Result<&[u8], ReadError>) -> Result<(), E>,
    ) -> Result<(), E> {
        while let Some(first) = items.first().map(&locator) {
            let (start, mut end) = (u64::from(first.offset), first.end());
            let joins = |next: &Locator| {
                let is_near = u64::from(next.offset) <= end + GAP && next.end() <= start + RUN;
                let joins = next.segment == first.segment && is_near;
                end = if joins { end.max(next.end()) } else { end };
                joins
            };
            let count = 1 + items.iter().skip(1).map(&locator).take_while(joins).count();
            let (run, rest) = items.split_at(count);
            let together = self.0.bytes(first, end).ok();
            for item in run {
                let own = locator(item);
                let record = together.as_ref().and_then(|(segment, bytes)| {
                    checked(segment, own, bytes.get((own.offset - first.offset) as usize..)?).ok()
                });
                match record {
                    Some(record) => show(item, Ok(record))?,
                    // Retry this record alone. The range may be only partly flushed, or the error may belong
                    // to another record.
                    None => show(item, self.read(own).as_deref().map_err(Clone::clone))?,
                }
            }
            items = rest;
        }
        Ok(())
    }
}
