//! Items of `keyspace` that are kept for backward compatibility.

use kv_types::slot::Slot;
pub use kv_value::compat::entry::{EntryRef, Showing};
pub use kv_value::compat::value::{self, Collection, ValueRef};
use kv_value::compat::value::{Part, Sink, Value};

use crate::keyspace::{At, Entry, Expire, Keyspace, Policy, Pool, Tracking, Usage, WrongType};
use crate::value as current;

impl Keyspace {
    /// Sets which access metadata is recorded from now on.
    pub fn track(&mut self, tracking: Tracking) {
        self.change_tracking(tracking, 0);
    }

    /// Seconds since a key was last used, or 0 if that is not recorded. `None` if there is no such key.
    #[must_use]
    pub fn idle_seconds(&self, at: At, key: &[u8]) -> Option<u32> {
        self.peek_entry(at, key).map(|_| self.known_idle_seconds(at, key).unwrap_or(0))
    }

    /// Evicts one of the worst keys under the policy. Returns its database and name, or `None` if no key is evictable.
    pub fn evict(
        &mut self,
        policy: Policy,
        samples: usize,
        now: u64,
        pool: &mut Pool,
    ) -> Option<(usize, Box<[u8]>)> {
        self.evict_next(policy, samples, now, pool).map(|victim| (victim.db, victim.key.into_boxed_slice()))
    }

    /// Returns the entry for `key`, or `None` if the key is missing or has expired.
    #[must_use]
    pub fn peek(&self, at: At, key: &[u8]) -> Option<EntryRef<'_>> {
        self.peek_entry(at, key).map(EntryRef::of)
    }

    /// Like [`Keyspace::peek`], but removes the key first if it has expired.
    pub fn find(&mut self, at: At, key: &[u8]) -> Option<EntryRef<'_>> {
        self.find_entry(at, key).map(EntryRef::of)
    }

    /// Like [`Keyspace::find`], but also records the access.
    pub fn use_key(&mut self, at: At, key: &[u8]) -> Option<EntryRef<'_>> {
        self.use_entry(at, key).map(EntryRef::of)
    }

    /// Returns the value of `key`. Fails if it is not of type `T`.
    pub fn peek_as<T: Collection>(&self, at: At, key: &[u8]) -> Result<Option<&T>, WrongType> {
        self.peek_entry(at, key).map(typed).transpose()
    }

    /// Like [`Keyspace::peek_as`], but removes the key first if it has expired.
    pub fn read<T: Collection>(&mut self, at: At, key: &[u8]) -> Result<Option<&T>, WrongType> {
        self.use_entry(at, key).map(typed).transpose()
    }

    /// Changes the value of an existing key, and removes the key if the value becomes empty. Fails if the value is not
    /// of type `T`.
    pub fn modify<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<Option<R>, WrongType> {
        self.peek_as::<T>(at, key)?;
        self.modify_value(at, key, |value| change_as(value, change))?.transpose()
    }

    /// Like [`Keyspace::modify`], but does not notify clients that watch the key or are blocked on it.
    pub fn tend<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<Option<R>, WrongType> {
        self.peek_as::<T>(at, key)?;
        self.modify_silently(at, key, |value| change_as(value, change))?.transpose()
    }

    /// Like [`Keyspace::modify`], but starts from an empty value if the key does not exist.
    pub fn upsert<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<R, WrongType> {
        let is_new = self.peek_as::<T>(at, key)?.is_none();
        self.upsert_value(at, key, |value| {
            if is_new {
                *value = T::default().into_value().into_current();
            }
            change_as(value, change)
        })?
    }

    /// Sets the value of `key`, replacing any existing value regardless of its type.
    pub fn insert(&mut self, at: At, key: &[u8], value: Value, expire: Expire) {
        self.set_value(at, key, value.into_current(), expire);
    }

    /// Sets `key` to a value loaded from a file or received from a master, without checking for expiry.
    pub fn insert_loaded(&mut self, db: usize, key: &[u8], value: Value, expire_at: u64) {
        self.import_value(db, key, value.into_current(), expire_at);
    }

    /// Like [`Keyspace::insert_loaded`], but also restores the key's access metadata if it is tracked.
    pub fn load(&mut self, at: At, key: &[u8], value: Value, expire_at: u64, usage: Option<Usage>) {
        self.import_with_usage(at, key, value.into_current(), expire_at, usage);
    }

    /// Removes `key` and returns its value and expiry time (0 if it has no TTL).
    pub fn take(&mut self, at: At, key: &[u8]) -> Option<(Value, u64)> {
        if let Some(entry) = self.peek_entry(at, key) {
            ValueRef::of(entry.value.resident()?)?;
        }
        let (mut value, expire_at) = self.take_value(at, key)?;
        Some((Value::take(&mut value)?, expire_at))
    }

    /// Frees a value. Large values are freed in the background.
    pub fn release(&mut self, value: Value) {
        self.free_lazily(value.into_current());
    }

    /// Returns how to read a point-in-time view of a key's value while writes continue.
    #[must_use]
    pub fn showing(&self, db: usize, key: &[u8]) -> Showing {
        Showing::of(self.read_mode(db, key))
    }

    /// Starts an incremental traversal of a [`Showing::Elements`] collection for a slot migration.
    pub fn show_to_move(&mut self, db: usize, key: &[u8], sink: Sink) -> Option<Part> {
        self.migration_cursor(db, key, sink)
    }

    /// Advances an incremental traversal by a few elements. Returns whether any elements remained.
    pub fn show_more(&mut self, part: &Part) -> bool {
        self.advance_cursor(part)
    }

    /// The entries of a slot, including expired ones.
    pub fn slot_entries(&self, db: usize, slot: Slot) -> impl Iterator<Item = EntryRef<'_>> {
        self.iter_slot(db, slot).map(EntryRef::of)
    }

    /// Iterates over the visible entries of a database in slot order.
    pub fn entries(&self, at: At) -> impl Iterator<Item = EntryRef<'_>> {
        self.iter(at).map(EntryRef::of)
    }

    /// Calls `show` for a batch of a slot's entries. Returns the next cursor, or 0 at the end.
    pub fn scan_slot(&self, db: usize, slot: Slot, cursor: u64, mut show: impl FnMut(EntryRef<'_>)) -> u64 {
        self.scan_slot_entries(db, slot, cursor, |entry| show(EntryRef::of(entry)))
    }

    /// Calls `show` for about `count` entries. Returns the next cursor, or 0 at the end.
    pub fn scan(&self, at: At, cursor: u64, count: usize, mut show: impl FnMut(EntryRef<'_>)) -> u64 {
        self.scan_entries(at, cursor, count, |entry| show(EntryRef::of(entry)))
    }
}

fn typed<T: Collection>(entry: Entry<'_>) -> Result<&T, WrongType> {
    entry.value.resident().and_then(ValueRef::of).and_then(T::of_ref).ok_or(WrongType)
}

fn change_as<T: Collection, R>(
    value: &mut current::Value,
    change: impl FnOnce(&mut T) -> R,
) -> Result<R, WrongType> {
    let mut released = Value::take(value).ok_or(WrongType)?;
    let result = T::of_mut(&mut released).map(change);
    *value = released.into_current();
    result.ok_or(WrongType)
}
