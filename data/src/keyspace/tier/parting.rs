//! When a collection is put into parts, and what a command does if one of them cannot be read.
//!
//! Which parts a command needs is known only while it runs. So it reads them itself, and finds no elements in one that fails. From
//! then on it can change nothing, the change that it is in is taken back, and [`Keyspace::end_command`] replaces its reply.

use std::sync::Arc;

use kv_core::slot::Slot;
use kv_disk::Locator;

use super::spilling::LARGEST;
use super::{Fetch, Parts, Unreadable};
use crate::keyspace::db::Address;
use crate::keyspace::table::Place;
use crate::keyspace::value::Value;
use crate::keyspace::value::parted::Parted;
use crate::keyspace::{Keyspace, ValueRef, WrongType};

/// A collection goes into parts when it grows beyond this, or beyond this part of the memory. Later that would take too long.
const GROWN: usize = 8 << 20;
const GROWN_PART: usize = 16;
/// A collection with more bytes goes into parts when it has to leave memory.
pub(super) const IDLE: usize = 256 * 1024;

/// The command that runs.
#[derive(Debug)]
pub(in crate::keyspace) struct Running {
    /// [`Parts::failures`] at its beginning.
    failures: u64,
    error: Option<Box<Unreadable>>,
}

/// Runs `read`, which may read parts of the collection of a key.
pub(crate) fn checked<R>(
    key: &[u8],
    parted: Option<&Parted>,
    read: impl FnOnce() -> R,
) -> Result<R, Unreadable> {
    let before = parted.map(|parted| (parted.parts(), parted.parts().failures()));
    let result = read();
    match before.and_then(|(parts, before)| parts.failure_since(before)) {
        Some((cause, _)) => Err(Unreadable::new(key, cause)),
        None => Ok(result),
    }
}

impl Keyspace {
    pub(super) fn parts(&self) -> Option<&Arc<Parts>> {
        self.tier.as_ref().map(|tier| &tier.parts)
    }

    /// Whether a value should not stay whole.
    pub(crate) fn has_outgrown(&self, value: &Value) -> bool {
        let Some((tier, budget)) = self.tier.as_ref().and_then(|tier| Some((tier, tier.budget?))) else {
            return false;
        };
        let most = if tier.parts.is_all_cold() { 0 } else { GROWN.min(budget / GROWN_PART) };
        value.memory() > most && ValueRef::from(value).can_be_parted()
    }

    /// Puts a value that is not in the keyspace yet into parts, if it should be.
    pub(crate) fn part_if_outgrown(&mut self, value: &mut Value) {
        if let Some(parts) = self.parts().filter(|_| self.has_outgrown(value)) {
            let old = value.put_in_parts(parts);
            self.freer.value(old, true);
        }
    }

    /// The same for the value of a key.
    pub(crate) fn part_key_if_outgrown(&mut self, db: usize, key: &[u8]) {
        if let Some((address, place, _)) = self.tier.as_ref().and_then(|_| self.locate(db, key)) {
            self.part_changed(db, address, place, 0);
        }
    }

    /// The same for a value that has changed. It stays whole if it took very much memory `before`, when there was no tiering.
    #[inline(never)]
    pub(in crate::keyspace) fn part_changed(
        &mut self,
        db: usize,
        address: Address,
        place: Place,
        before: usize,
    ) {
        let value = self.db(db).and_then(|db| db.slot(address.slot)?.object(place));
        if before <= LARGEST && value.is_some_and(|value| self.has_outgrown(value)) {
            self.put_in_parts(db, address.slot, place);
        }
    }

    pub(super) fn put_in_parts(&mut self, db: usize, slot: Slot, place: Place) -> Option<()> {
        let (parts, db) = (&self.tier.as_ref()?.parts, self.dbs.get_mut(db)?.as_mut()?);
        // A snapshot that is reading the earlier form goes on with that.
        self.freer.value(Some(db.put_in_parts(parts, slot, place)?), true);
        Some(())
    }

    /// Called before a command that may read parts.
    pub fn begin_command(&mut self) {
        self.running = self.parts().map(|parts| {
            parts.forget_growth();
            Running { failures: parts.failures(), error: None }
        });
    }

    /// Called before a command stores what it has made of other keys. The error only ends the command.
    pub(crate) fn check_reads(&self) -> Result<(), WrongType> {
        let has_failed = |(running, parts): (&Running, &Arc<Parts>)| running.failures != parts.failures();
        if self.running.as_ref().zip(self.parts()).is_some_and(has_failed) { Err(WrongType) } else { Ok(()) }
    }

    /// Lets go of the elements that the running command has borrowed from the parts of a key.
    pub(crate) fn release_parts(&mut self, db: usize, key: &[u8]) {
        let Some(parted) = self.locate(db, key).and_then(|(.., entry)| entry.value.parted()) else { return };
        let failure =
            self.running.as_ref().and_then(|running| parted.parts().failure_since(running.failures));
        let (own, holds) = (failure.filter(|(_, id)| *id == parted.id()), parted.holds_parts());
        if let Some(((cause, _), running)) = own.zip(self.running.as_mut()) {
            running.error = Some(Box::new(Unreadable::new(key, cause)));
        }
        if holds {
            self.change_unseen(db, key, |value| value.parted_mut().map(Parted::release));
        }
    }

    /// Called after a command with these keys.
    ///
    /// # Errors
    /// If it has lacked a part. Its reply is wrong then, but its effects are what it has done.
    pub fn end_command<'k>(
        &mut self,
        db: usize,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Result<(), Unreadable> {
        let mut first = None;
        if self.parts().is_some_and(|parts| parts.memory() > 0) {
            for key in keys {
                first.get_or_insert(key);
                self.release_parts(db, key);
            }
        }
        let Some((Running { failures, error }, parts)) = self.running.take().zip(self.parts()) else {
            return Ok(());
        };
        match parts.failure_since(failures) {
            Some((cause, _)) => {
                Err(error.map_or_else(|| Unreadable::new(first.unwrap_or_default(), cause), |error| *error))
            }
            None => Ok(()),
        }
    }

    /// Runs `read` on the value of a key without the disk, and prepares the reads of the parts that it has lacked.
    pub(crate) fn missing_parts(&self, key: &[u8], value: ValueRef<'_>, read: impl FnOnce()) -> Vec<Fetch> {
        let missing = value.parted().map(|parted| parted.probe(read)).unwrap_or_default();
        self.fetch_parts(key, missing)
    }

    fn fetch_parts(&self, key: &[u8], missing: Vec<(u32, Locator)>) -> Vec<Fetch> {
        missing
            .into_iter()
            .filter_map(|(slot, record)| Some(Fetch::of_part(self.store()?.pin(), key, slot, record)))
            .collect()
    }

    /// Works towards parts without records: those in memory give theirs up. Prepares the reads of up to `most` others.
    #[must_use]
    pub fn bring_parts_back(&self, most: usize) -> Vec<Fetch> {
        self.fetch_parts(b"", self.parts().map(|parts| parts.leave_disk(most)).unwrap_or_default())
    }
}
