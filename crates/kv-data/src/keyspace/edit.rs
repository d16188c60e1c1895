//! In-place modification of values.

use kv_value::page::entry::{self, Meta};

use super::watch::Change;
use super::{Address, At, Expire, Keyspace, Place, Tracking, WrongType};
use crate::value::{Collection, Kind, Str, ValueRef};

impl Keyspace {
    /// Changes the value of `key` and records the access, if the key exists. A collection that is empty afterwards is
    /// removed.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[doc(hidden)]
    pub fn modify_value<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<Option<R>, WrongType> {
        let Some(found) = self.place(at, key) else { return Ok(None) };
        self.record_use(at, found);
        self.change(at, key, found, true, change).map(Some)
    }

    /// Like [`Keyspace::modify_value`], for changes that are invisible to readers. Clients that watch the key or
    /// are blocked on it are not notified, and no access is recorded.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[doc(hidden)]
    pub fn modify_silently<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<Option<R>, WrongType> {
        self.place(at, key).map(|found| self.change(at, key, found, false, change)).transpose()
    }

    fn change<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        (address, place): (Address, Place),
        notifies: bool,
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<R, WrongType> {
        self.db(at.db)
            .and_then(|db| db.slot(address.slot)?.object(place))
            .and_then(T::of)
            .ok_or(WrongType)?;
        let is_tiered = self.tier.is_some();
        if is_tiered {
            self.check_reads()?;
        }
        if notifies {
            self.watches.touch(at.db, key, Change::Written);
        }
        let (db, seen) = self.writable(at.db).ok_or(WrongType)?;
        let changed = db.change_object(seen, address, place, |value| {
            let begun = is_tiered.then(|| (value.memory(), value.begin_change()));
            let mut result = T::of_mut(value).map(change);
            let before = begun.map(|(memory, newest)| {
                if !value.end_change(newest) {
                    result = None;
                }
                memory
            });
            (result, value.is_empty_collection(), before)
        });
        let (result, empty, before) = changed.ok_or(WrongType)?;
        if let Some(before) = before.filter(|_| !empty) {
            self.chunk_after_change(at.db, address, place, before);
        }
        if empty && let Some((db, seen)) = self.writable(at.db) {
            let gone = db.remove(seen, address, place);
            if notifies {
                self.watches.touch(at.db, key, Change::Removed);
            }
            self.freer.value(gone.and_then(|gone| gone.object), false);
        }
        result.ok_or(WrongType)
    }

    /// Modifies the value of `key`, starting from an empty value if the key does not exist. Removes the key
    /// if the collection ends up empty.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    #[doc(hidden)]
    pub fn upsert_value<T: Collection, R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut T) -> R,
    ) -> Result<R, WrongType> {
        let Some(found) = self.use_place(at, key) else {
            self.check_reads()?;
            let mut value = T::default();
            let result = change(&mut value);
            let mut value = value.into_value();
            if !value.is_empty_collection() {
                self.chunk_if_outgrown(&mut value);
                self.set_value(at, key, value, Expire::Never);
            }
            return Ok(result);
        };
        self.change(at, key, found, true, change)
    }

    /// Overwrites the string at `key`, starting at `offset`. Equivalent to calling [`Str::overwrite`] in
    /// [`Keyspace::update_str`], but avoids copying short strings.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn patch_str(&mut self, at: At, key: &[u8], offset: usize, bytes: &[u8]) -> Result<(), WrongType> {
        if offset + bytes.len() <= entry::STRING_MAX
            && let Some((address, place)) = self.place(at, key)
            && let Some((db, seen)) = self.writable(at.db)
            && db.patch(seen, address.slot, place, offset, bytes)
        {
            self.watches.touch(at.db, key, Change::Written);
            return Ok(());
        }
        self.update_str(at, key, |text| text.overwrite(offset, bytes))
    }

    /// Whether editing the long string at `key` copies it, because a reader still needs the current version.
    /// A running snapshot is asked to release the string first.
    #[cold]
    pub(crate) fn is_string_shared(&mut self, db: usize, key: &[u8]) -> bool {
        if let Some((address, place, _)) = self.locate(db, key)
            && let Some((db, seen)) = self.writable(db)
        {
            db.announce_edit(seen, address.slot, place);
        }
        let crate::value::ReadMode::Bytes(bytes) = self.read_mode(db, key) else { return false };
        let value = self
            .locate(db, key)
            .and_then(|(address, place, _)| self.db(db)?.slot(address.slot)?.object(place));
        // One reference belongs to the key, and one is `bytes`. Streamed replies give up theirs if a copy does not fit.
        std::sync::Arc::strong_count(&bytes)
            > 2 + usize::from(value.and_then(Str::of).is_some_and(Str::is_streamed))
    }

    /// Modifies the string at `key`, starting from an empty string if the key does not exist. Preserves the
    /// TTL. The access is not recorded, because commands read the string first.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn update_str<R>(
        &mut self,
        at: At,
        key: &[u8],
        change: impl FnOnce(&mut Str) -> R,
    ) -> Result<R, WrongType> {
        let Some((address, place)) = self.place(at, key) else {
            let mut text = Str::default();
            let result = change(&mut text);
            self.set_value(at, key, text.into_value(), Expire::Never);
            return Ok(result);
        };
        let entry = self.db(at.db).and_then(|db| db.slot(address.slot)?.entry(place)).ok_or(WrongType)?;
        let (expire_at, access) =
            (entry.expire_at, entry.access.filter(|_| self.accesses.tracking != Tracking::Off));
        let Some(ValueRef::Str { bytes, edited }) = entry.value.resident() else { return Err(WrongType) };
        // A long string is stored out of line and modified in place. It stays out of line even if it becomes
        // short.
        let mut text =
            if bytes.len() > entry::STRING_MAX { Str::default() } else { Str::with_history(bytes, edited) };
        self.watches.touch(at.db, key, Change::Written);
        let (db, seen) = self.writable(at.db).ok_or(WrongType)?;
        let mut change = Some(change);
        let changed =
            db.change_object(seen, address, place, |value| Some((change.take()?)(Str::of_mut(value)?)));
        if let Some(result) = changed {
            return result.ok_or(WrongType);
        }
        let result = (change.take().ok_or(WrongType)?)(&mut text);
        self.put(at.db, address, Some(place), key, text.into_value(), Meta { expire_at, access });
        Ok(result)
    }
}
