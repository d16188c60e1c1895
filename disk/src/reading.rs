//! Reads records, and checks them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::locator::{CHECKSUM, Locator};
use crate::segment::Segment;
use crate::store::{Shared, Store};

/// Records are read together if no more bytes lie between them.
const GAP: u64 = 16 * 1024;
/// The most bytes that are read together, unless one record has more.
const RUN: u64 = 1024 * 1024;

/// After this time damage is forgotten, because nobody may refer to its record any more. Otherwise the next read finds it again.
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
    /// The segment of a record, and its bytes up to `end`, which must not lie beyond the record if that is still in memory.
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

    /// Reads the damaged record again, since a disk may fail only for a while.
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

/// The record that `bytes` begin with.
fn checked<'a>(segment: &Segment, locator: Locator, bytes: &'a [u8]) -> Result<&'a [u8], ReadError> {
    let parts = bytes.split_first_chunk().and_then(|(sum, rest)| Some((sum, rest.get(..locator.size())?)));
    let record = parts.filter(|(sum, record)| **sum == segment.checksum(locator, record));
    record
        .map(|(_, record)| record)
        .ok_or_else(|| failure(segment, locator, "the checksum does not match".into()))
}

impl Store {
    /// The bytes of a record. The caller must have a reference to it, or a pin.
    ///
    /// # Errors
    /// If the disk refuses, or the bytes are damaged.
    pub fn read(&self, locator: Locator) -> Result<Vec<u8>, ReadError> {
        self.0.read(locator).inspect_err(|error| {
            let mut state = self.0.lock();
            state.damage.get_or_insert_with(|| (locator, error.to_string(), Instant::now()));
            state.ledger.note_damage(locator.segment);
        })
    }

    /// Tells the system that a record will be read soon, so that it can begin with that.
    pub fn will_read(&self, locator: Locator) {
        let segment = self.0.lock().segments.get(&locator.segment).cloned();
        segment.into_iter().for_each(|segment| segment.will_read(locator));
    }

    /// The error for a record whose checksum is right, but whose bytes the caller cannot use.
    #[must_use]
    pub fn invalid(&self, locator: Locator) -> ReadError {
        let what = format!("a record of segment {} is no value", locator.segment);
        ReadError { path: self.0.dir.clone(), offset: locator.offset, what }
    }

    /// Shows the record of each item, and reads neighbours together. The items must be sorted by their locators.
    ///
    /// # Errors
    /// The first error of `show`.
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
                    // The run may be only partly written, or the fault may lie in another record.
                    None => show(item, self.read(own).as_deref().map_err(Clone::clone))?,
                }
            }
            items = rest;
        }
        Ok(())
    }
}
