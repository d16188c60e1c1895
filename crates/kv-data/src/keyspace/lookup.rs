//! Key lookups for commands. A lookup removes the key first if it has expired, and records the access.

use super::{Address, At, Entry, Keyspace, Place, WrongType};
use crate::value::{Collection, Kind, Str};

/// Lookup hit and miss counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    /// Keys that existed.
    pub hits: u64,
    /// Keys that did not exist.
    pub misses: u64,
}

impl Lookups {
    /// Adds the difference between two counter readings.
    pub fn add(&mut self, before: Self, after: Self) {
        self.hits += after.hits - before.hits;
        self.misses += after.misses - before.misses;
    }
}

impl Keyspace {
    /// Cumulative lookup counters for all commands, including write-only commands.
    #[must_use]
    #[inline]
    pub fn lookups(&self) -> Lookups {
        self.lookups
    }

    #[inline]
    fn look_up(&mut self, at: At, key: &[u8]) -> Option<(Address, Place)> {
        let found = self.place(at, key);
        if found.is_some() {
            self.lookups.hits += 1;
        } else {
            self.lookups.misses += 1;
        }
        if self.accesses.estimator.is_some() && self.accesses.is_reading {
            self.estimate_lookup(at, key, found);
        }
        found
    }

    /// Like [`Keyspace::peek_entry`], but removes the key first if it has expired.
    #[inline]
    #[doc(hidden)]
    pub fn find_entry(&mut self, at: At, key: &[u8]) -> Option<Entry<'_>> {
        let (address, place) = self.look_up(at, key)?;
        self.db(at.db)?.slot(address.slot)?.entry(place)
    }

    /// Like [`Keyspace::find_entry`], but also records the access.
    #[inline]
    #[doc(hidden)]
    pub fn use_entry(&mut self, at: At, key: &[u8]) -> Option<Entry<'_>> {
        let (address, place) = self.use_place(at, key)?;
        self.db(at.db)?.slot(address.slot)?.entry(place)
    }

    /// Like [`Keyspace::use_entry`], but returns the key's location.
    #[inline]
    pub(super) fn use_place(&mut self, at: At, key: &[u8]) -> Option<(Address, Place)> {
        self.look_up(at, key).inspect(|found| self.record_use(at, *found))
    }

    /// Like [`Keyspace::peek_value`], but removes the key first if it has expired.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[doc(hidden)]
    pub fn read_value<T: Collection>(&mut self, at: At, key: &[u8]) -> Result<Option<&T>, WrongType> {
        self.use_entry(at, key)
            .map(|entry| entry.value.resident().and_then(T::of_ref).ok_or(WrongType))
            .transpose()
    }

    /// The string that `key` holds. The key is removed first if it has expired.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[inline]
    pub fn read_str(&mut self, at: At, key: &[u8]) -> Result<Option<&[u8]>, WrongType> {
        let Some((address, place)) = self.use_place(at, key) else { return Ok(None) };
        let page = self.db(at.db).and_then(|db| db.page(address.slot, place));
        page.and_then(|page| page.string(place.index)).map(Some).ok_or(WrongType)
    }

    /// Returns the result of `count` for the HyperLogLog at `key`. For a long string, the result is cached
    /// until the string changes.
    pub(crate) fn count_sketch<E: From<WrongType>>(
        &mut self,
        at: At,
        key: &[u8],
        count: impl FnOnce(&[u8]) -> Result<u64, E>,
    ) -> Result<Option<u64>, E> {
        let Some((address, place)) = self.use_place(at, key) else { return Ok(None) };
        let table = self.db(at.db).and_then(|db| db.slot(address.slot)).ok_or(WrongType)?;
        match table.object(place).and_then(Str::of) {
            Some(long) => long.count(count),
            None => {
                count(table.entry(place).and_then(|entry| entry.value.resident_string()).ok_or(WrongType)?)
            }
        }
        .map(Some)
    }
}
