//! Sets keys as they come from a file or from a master. The clock is not checked.

use kv_core::slot::Slot;

use super::entry::{Head, KEY_MAX, Meta, STRING_MAX};
use super::page::{NewValue, Room};
use super::value::Value;
use super::{At, Keyspace, Usage, address_of};

/// A key that is about to be loaded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Coming<'a> {
    pub(crate) key: &'a [u8],
    /// The length of its string, or of its stub; `None` for any other value.
    pub(crate) len: Option<usize>,
    pub(crate) expire_at: u64,
    pub(crate) usage: Option<Usage>,
}

impl Coming<'_> {
    fn room(self, access: Option<u32>) -> Room {
        let (key, meta) =
            (Some(self.key).filter(|key| key.len() <= KEY_MAX), Meta { expire_at: self.expire_at, access });
        Room::of(&match key.zip(self.len.filter(|len| *len <= STRING_MAX)) {
            Some((key, len)) => Head::string(key, len, false, meta),
            None => Head::object(key, 0, meta),
        })
    }
}

impl Keyspace {
    /// Gives an empty slot the pages that these keys will fill, so that none has to grow or split. The keys must be loaded next.
    pub(crate) fn reserve<'a>(&mut self, at: At, slot: Slot, keys: impl Iterator<Item = Coming<'a>>) {
        let tracking = self.tracking;
        if self.slot_len(at.db, slot) == 0
            && let Some((db, seen)) = self.writable(at.db)
        {
            db.reserve(
                seen,
                slot,
                keys.map(|coming| (coming.key, coming.room(tracking.restored(coming.usage, at.now)))),
            );
        }
    }

    /// Sets the value of `key` as it comes from a file or from a master. The clock is not checked.
    pub fn insert_loaded(&mut self, db: usize, key: &[u8], value: Value, expire_at: u64) {
        let noted = self.memo.recall(db, key);
        let Some((found, _)) = self.writable(db) else { return };
        let address = address_of(noted, found, key);
        let place = found.find(address, key).map(|(place, _)| place);
        self.put(db, address, place, key, value, Meta::expiring(expire_at));
    }

    /// Like [`Keyspace::insert_loaded`], and sets how the key was used until now, if that is recorded.
    pub fn load(&mut self, at: At, key: &[u8], value: Value, expire_at: u64, usage: Option<Usage>) {
        let access = self.tracking.restored(usage, at.now);
        let noted = self.memo.recall(at.db, key);
        let Some((found, _)) = self.writable(at.db) else { return };
        let address = address_of(noted, found, key);
        let place = found.find(address, key).map(|(place, _)| place);
        self.put(at.db, address, place, key, value, Meta { expire_at, access });
    }

    /// Like [`Keyspace::load`], for a string.
    pub fn load_str(&mut self, at: At, key: &[u8], text: &[u8], expire_at: u64, usage: Option<Usage>) {
        let access = self.tracking.restored(usage, at.now);
        let noted = self.memo.recall(at.db, key);
        let Some((found, seen)) = self.writable(at.db) else { return };
        let address = address_of(noted, found, key);
        let place = found.find(address, key).map(|(place, _)| place);
        found.insert(seen, address, place, key, NewValue::string(text), Meta { expire_at, access });
    }
}
