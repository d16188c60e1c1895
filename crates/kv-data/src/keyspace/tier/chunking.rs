//! Decides when a collection is split into chunks, and handles chunk read failures during commands.
//!
//! The chunks that a command needs are only known while it runs, so it reads them on demand, and an
//! unreadable chunk appears empty. After such a failure, the change in progress is rolled back, further
//! changes are rejected, and [`Keyspace::end_command`] replaces the reply with an error.

use std::sync::Arc;

use kv_disk::Locator;
use kv_types::slot::Slot;

use super::Fetch;
use super::spilling::LARGEST;
use crate::keyspace::db::Address;
use crate::keyspace::table::Place;
use crate::keyspace::{Keyspace, WrongType};
use crate::value::chunked::{ChunkTable, Chunked};
use crate::value::{Unreadable, Value, ValueRef};

/// A collection is split into chunks when it exceeds `GROWN` bytes or 1/`GROWN_DIVISOR` of the memory budget.
/// Converting a larger collection would take too long.
const GROWN: usize = 8 << 20;
const GROWN_DIVISOR: usize = 16;
/// A collection larger than this is split into chunks when it is spilled.
pub(super) const IDLE: usize = 256 * 1024;

/// State of the running command.
#[derive(Debug)]
pub(in crate::keyspace) struct Running {
    /// The value of [`ChunkTable::failures`] when the command started.
    failures: u64,
    error: Option<Box<Unreadable>>,
}

impl Keyspace {
    pub(super) fn chunks(&self) -> Option<&Arc<ChunkTable>> {
        self.tier.as_ref().map(|tier| &tier.parts)
    }

    /// Whether a value is large enough to be split into chunks.
    pub(crate) fn has_outgrown(&self, value: &Value) -> bool {
        let Some((tier, budget)) = self.tier.as_ref().and_then(|tier| Some((tier, tier.budget?))) else {
            return false;
        };
        let max = if tier.parts.is_all_cold() { 0 } else { GROWN.min(budget / GROWN_DIVISOR) };
        value.memory() > max && ValueRef::from(value).can_be_chunked()
    }

    /// Splits a value into chunks if it is large enough. The value must not be in the keyspace yet.
    pub(crate) fn chunk_if_outgrown(&mut self, value: &mut Value) {
        if let Some(chunks) = self.chunks().filter(|_| self.has_outgrown(value)) {
            let old = value.split_into_chunks(chunks);
            self.freer.value(old, true);
        }
    }

    /// Splits the value of a key into chunks if it is large enough.
    pub(crate) fn chunk_key_if_outgrown(&mut self, db: usize, key: &[u8]) {
        if let Some((address, place, _)) = self.tier.as_ref().and_then(|_| self.locate(db, key)) {
            self.chunk_after_change(db, address, place, 0);
        }
    }

    /// Splits a modified value into chunks if it is large enough. Skips a value whose size `before` the
    /// change was already too large to convert, because it grew while tiering was disabled.
    #[inline(never)]
    pub(in crate::keyspace) fn chunk_after_change(
        &mut self,
        db: usize,
        address: Address,
        place: Place,
        before: usize,
    ) {
        let value = self.db(db).and_then(|db| db.slot(address.slot)?.object(place));
        if before <= LARGEST && value.is_some_and(|value| self.has_outgrown(value)) {
            self.split_into_chunks(db, address.slot, place);
        }
    }

    pub(super) fn split_into_chunks(&mut self, db: usize, slot: Slot, place: Place) -> Option<()> {
        let (chunks, db) = (&self.tier.as_ref()?.parts, self.dbs.get_mut(db)?.as_mut()?);
        // A snapshot that is reading the previous representation continues to use it.
        self.freer.value(Some(db.split_into_chunks(chunks, slot, place)?), true);
        Some(())
    }

    /// Called before a command that may read chunks.
    pub fn begin_command(&mut self) {
        self.running = self.chunks().map(|chunks| {
            chunks.forget_growth();
            Running { failures: chunks.failures(), error: None }
        });
    }

    /// Fails if a chunk read has failed. Called before a command stores a result derived from other keys. The
    /// error only serves to abort the command.
    pub(crate) fn check_reads(&self) -> Result<(), WrongType> {
        let has_failed =
            |(running, chunks): (&Running, &Arc<ChunkTable>)| running.failures != chunks.failures();
        if self.running.as_ref().zip(self.chunks()).is_some_and(has_failed) { Err(WrongType) } else { Ok(()) }
    }

    /// Releases the elements that the running command has borrowed from a key's chunks.
    pub(crate) fn release_chunks(&mut self, db: usize, key: &[u8]) {
        let Some(chunked) = self.locate(db, key).and_then(|(.., entry)| entry.value.resident()?.chunked())
        else {
            return;
        };
        let failure =
            self.running.as_ref().and_then(|running| chunked.chunks().failure_since(running.failures));
        let (own, holds) = (failure.filter(|(_, id)| *id == chunked.id()), chunked.holds_chunks());
        if let Some(((cause, _), running)) = own.zip(self.running.as_mut()) {
            running.error = Some(Box::new(Unreadable::new(key, cause)));
        }
        if holds {
            self.change_unseen(db, key, |value| value.chunked_mut().map(Chunked::release));
        }
    }

    /// Called after a command that accessed `keys`.
    ///
    /// # Errors
    /// If a chunk could not be read. The command's reply is then invalid, but its recorded effects are
    /// accurate.
    pub fn end_command<'k>(
        &mut self,
        db: usize,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Result<(), Unreadable> {
        let mut first = None;
        if self.chunks().is_some_and(|chunks| chunks.memory() > 0) {
            for key in keys {
                first.get_or_insert(key);
                self.release_chunks(db, key);
            }
        }
        let Some((Running { failures, error }, chunks)) = self.running.take().zip(self.chunks()) else {
            return Ok(());
        };
        match chunks.failure_since(failures) {
            Some((cause, _)) => {
                Err(error.map_or_else(|| Unreadable::new(first.unwrap_or_default(), cause), |error| *error))
            }
            None => Ok(()),
        }
    }

    /// Runs `read` on a key's value without disk access, and prepares reads for the chunks that were not in
    /// memory.
    pub(crate) fn missing_chunks(&self, key: &[u8], value: ValueRef<'_>, read: impl FnOnce()) -> Vec<Fetch> {
        let missing = value.chunked().map(|chunked| chunked.probe(read)).unwrap_or_default();
        self.fetch_chunks(key, missing)
    }

    fn fetch_chunks(&self, key: &[u8], missing: Vec<(u32, Locator)>) -> Vec<Fetch> {
        missing
            .into_iter()
            .filter_map(|(slot, record)| Some(Fetch::of_chunk(self.store()?.pin(), key, slot, record)))
            .collect()
    }

    /// Performs one step of moving chunks off the disk. Releases the records of resident chunks and prepares reads for
    /// up to `max` chunks that are only on disk.
    #[must_use]
    pub fn bring_parts_back(&self, max: usize) -> Vec<Fetch> {
        self.fetch_chunks(b"", self.chunks().map(|chunks| chunks.leave_disk(max)).unwrap_or_default())
    }
}
