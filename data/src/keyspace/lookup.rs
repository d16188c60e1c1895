//! Look-ups for commands. They remove an expired key first, and record the use of the key.

use kv_core::slot::key_slot;

use super::value::{Kind, Str, ZSet};
use super::{Address, At, Collection, EntryRef, Keyspace, MOST_WARMED, Place, Tracking, WrongType};

/// How many look-ups found a key, and how many did not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    /// Keys that existed.
    pub hits: u64,
    /// Keys that did not exist.
    pub misses: u64,
}

impl Lookups {
    /// Adds the look-ups between two readings of the counters.
    pub fn add(&mut self, before: Self, after: Self) {
        self.hits += after.hits - before.hits;
        self.misses += after.misses - before.misses;
    }
}

impl Keyspace {
    /// All look-ups of commands until now, including commands that only change data.
    #[must_use]
    #[inline]
    pub fn lookups(&self) -> Lookups {
        self.lookups
    }

    #[inline]
    fn look_up(&mut self, at: At, key: &[u8]) -> Option<(Address, Place)> {
        let found = self.place(at, key);
        match found {
            Some(_) => self.lookups.hits += 1,
            None => self.lookups.misses += 1,
        }
        found
    }

    /// Like [`Keyspace::peek`], but removes the key first if it has expired.
    #[inline]
    pub fn find(&mut self, at: At, key: &[u8]) -> Option<EntryRef<'_>> {
        let (address, place) = self.look_up(at, key)?;
        self.db(at.db)?.slot(address.slot)?.entry(place)
    }

    /// Like [`Keyspace::find`], and records the use of the key.
    #[inline]
    pub fn use_key(&mut self, at: At, key: &[u8]) -> Option<EntryRef<'_>> {
        let (address, place) = self.use_place(at, key)?;
        self.db(at.db)?.slot(address.slot)?.entry(place)
    }

    /// Like [`Keyspace::use_key`], and returns the place of the key.
    #[inline]
    pub(super) fn use_place(&mut self, at: At, key: &[u8]) -> Option<(Address, Place)> {
        let (address, place) = self.look_up(at, key)?;
        if self.tracking != Tracking::Off && !self.untouched {
            self.note_use(at, address, place);
        }
        Some((address, place))
    }

    /// Loads members of sorted sets into the processor's caches, all at the same time. Each is given by its key and its
    /// name. `in_order` is for commands that also need the place of a member in the order.
    pub fn warm_members(&self, db: usize, members: &[(&[u8], &[u8])], in_order: bool) {
        let Some(db) = self.db(db) else { return };
        let mut last: Option<(&[u8], Option<&ZSet>)> = None;
        let members = members.iter().filter_map(|(key, name)| {
            let find = || ZSet::of_ref(db.find(db.address(key_slot(key), key), key)?.1.value);
            let (_, set) =
                *last.insert(last.filter(|(other, _)| other == key).unwrap_or_else(|| (*key, find())));
            Some((set?, *name))
        });
        // Small sorted sets gain nothing, and to find each of them twice would cost time.
        let mut members = members.peekable();
        if members.peek().is_some_and(|(set, _)| set.is_large()) {
            ZSet::warm(members, in_order);
        }
    }

    /// Calls `visit` with each item in order. The memory of their keys is loaded into the caches for many at a time.
    pub fn for_each_key<'k, T>(
        &mut self,
        db: usize,
        items: &[T],
        key: impl Fn(&T) -> &'k [u8],
        mut visit: impl FnMut(&mut Self, &T),
    ) {
        for some in items.chunks(MOST_WARMED) {
            self.warm(db, some.iter().map(&key));
            some.iter().for_each(|item| visit(self, item));
        }
        self.forget();
    }

    /// Like [`Keyspace::peek_as`], but removes the key first if it has expired.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn read<T: Collection>(&mut self, at: At, key: &[u8]) -> Result<Option<&T>, WrongType> {
        self.use_key(at, key).map(|entry| T::of_ref(entry.value).ok_or(WrongType)).transpose()
    }

    /// The string that `key` holds. The key is removed first if it has expired.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[inline]
    pub fn read_str(&mut self, at: At, key: &[u8]) -> Result<Option<&[u8]>, WrongType> {
        self.use_key(at, key).map(|entry| entry.value.string().ok_or(WrongType)).transpose()
    }

    /// What `count` returns for the HyperLogLog that `key` holds. A long one remembers that until it changes.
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
            None => count(table.entry(place).and_then(|entry| entry.value.string()).ok_or(WrongType)?),
        }
        .map(Some)
    }
}
