//! Inserts keys loaded from a file or received from a master, without checking for expiry.

use std::ops::RangeInclusive;

use foldhash::HashSet;
use kv_types::slot::Slot;
use kv_value::page::access::Generation;
use kv_value::page::entry::{Head, KEY_MAX, Meta, STRING_MAX};
use kv_value::page::{NewValue, Room};

use super::{At, Keyspace, Tracking, Usage, address_of};
use crate::value::Value;

/// The numbers of keys for which [`Keyspace::reserve_strings`] preallocates. The upper limit bounds its temporary
/// memory.
const RESERVED_STRINGS: RangeInclusive<usize> = 16..=1024;

/// A key that is about to be loaded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Coming<'a> {
    pub(crate) key: &'a [u8],
    /// The string value or disk reference (stub), at most [`STRING_MAX`](kv_value::page::entry::STRING_MAX) bytes long.
    /// `None` for any other value.
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) expire_at: u64,
    pub(crate) usage: Option<Usage>,
}

impl Coming<'_> {
    fn meta(self, (tracking, generation): (Tracking, Generation), now: u64) -> Meta {
        Meta { expire_at: self.expire_at, access: tracking.restored(self.usage, now, generation) }
    }

    fn room(self, meta: Meta) -> Room {
        let key = Some(self.key).filter(|key| key.len() <= KEY_MAX);
        Room::of(&match key.zip(self.value) {
            Some((key, value)) => Head::string(key, value.len(), false, meta),
            None => Head::object(key, 0, meta),
        })
    }
}

impl Keyspace {
    fn access_clock(&self) -> (Tracking, Generation) {
        (self.accesses.tracking, self.accesses.history.generation())
    }

    /// Preallocates a slot's pages for `keys`, so that no page has to grow or split. The keys must be loaded
    /// next. Returns false and does nothing if the slot is not empty.
    pub(crate) fn reserve<'a>(&mut self, at: At, slot: Slot, keys: impl Iterator<Item = Coming<'a>>) -> bool {
        let (clock, is_empty) = (self.access_clock(), self.slot_len(at.db, slot) == 0);
        if is_empty && let Some((db, seen)) = self.writable(at.db) {
            db.reserve(seen, slot, keys.map(|coming| (coming.key, coming.room(coming.meta(clock, at.now)))));
        }
        is_empty
    }

    /// Like [`Keyspace::reserve`] for keys and strings that are set next, if they are distinct and belong to one slot,
    /// as in a slot migration.
    pub(crate) fn reserve_strings(&mut self, at: At, pairs: &[(&[u8], &[u8])]) {
        let Some((first, _)) = pairs.first().filter(|_| RESERVED_STRINGS.contains(&pairs.len())) else {
            return;
        };
        let slot = self.groups.slot(first);
        if self.slot_len(at.db, slot) > 0 || pairs.iter().any(|(key, _)| self.groups.slot(key) != slot) {
            return;
        }
        if pairs.iter().map(|(key, _)| key).collect::<HashSet<_>>().len() == pairs.len() {
            let keys = pairs.iter().map(|&(key, value)| Coming {
                key,
                value: Some(value).filter(|value| value.len() <= STRING_MAX),
                expire_at: 0,
                usage: None,
            });
            self.reserve(at, slot, keys);
        }
    }

    /// Loads strings into the space reserved for them and returns the number loaded. Stops at the first key
    /// that already exists or does not fit.
    pub(crate) fn fill<'a>(
        &mut self,
        at: At,
        slot: Slot,
        strings: impl Iterator<Item = Coming<'a>>,
    ) -> usize {
        let clock = self.access_clock();
        let strings =
            strings.map_while(|coming| Some((coming.key, coming.value?, coming.meta(clock, at.now))));
        self.writable(at.db).map_or(0, |(db, seen)| db.fill(seen, slot, strings))
    }

    /// Sets `key` to a value loaded from a file or received from a master, without checking for expiry.
    #[doc(hidden)]
    pub fn import_value(&mut self, db: usize, key: &[u8], value: Value, expire_at: u64) {
        let noted = self.memo.recall(db, key);
        let Some((found, _)) = self.writable(db) else { return };
        let address = address_of(noted, found, key);
        let place = found.find(address, key).map(|(place, _)| place);
        self.put(db, address, place, key, value, Meta::expiring(expire_at));
    }

    /// Like [`Keyspace::import_value`], but also restores the key's access metadata if it is tracked.
    #[doc(hidden)]
    pub fn import_with_usage(
        &mut self,
        at: At,
        key: &[u8],
        value: Value,
        expire_at: u64,
        usage: Option<Usage>,
    ) {
        let access = self.restored_access(usage, at.now);
        let noted = self.memo.recall(at.db, key);
        let Some((found, _)) = self.writable(at.db) else { return };
        let address = address_of(noted, found, key);
        let place = found.find(address, key).map(|(place, _)| place);
        self.put(at.db, address, place, key, value, Meta { expire_at, access });
    }

    /// Like [`Keyspace::import_with_usage`], for a string.
    pub fn load_str(&mut self, at: At, key: &[u8], text: &[u8], expire_at: u64, usage: Option<Usage>) {
        let access = self.restored_access(usage, at.now);
        let noted = self.memo.recall(at.db, key);
        let Some((found, seen)) = self.writable(at.db) else { return };
        let address = address_of(noted, found, key);
        let place = found.find(address, key).map(|(place, _)| place);
        found.insert(seen, address, place, key, NewValue::string(text), Meta { expire_at, access });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::Expire;

    const AT: At = At { db: 0, now: 1 };

    /// Sets the keys, and returns the memory used after the reservation and at the end.
    fn set_all(keyspace: &mut Keyspace, keys: &[String]) -> (usize, usize) {
        let pairs: Vec<_> = keys.iter().map(|key| (key.as_bytes(), &[7; 500][..])).collect();
        let memory = |keyspace: &Keyspace| keyspace.slot_memory(0, keyspace.groups.slot(b"{a}"));
        keyspace.reserve_strings(AT, &pairs);
        let reserved = memory(keyspace);
        pairs.iter().for_each(|(key, value)| keyspace.set_str(AT, key, value, Expire::Never));
        for (key, value) in pairs {
            assert_eq!(keyspace.read_str(AT, key).unwrap(), Some(value));
        }
        (reserved, memory(keyspace))
    }

    #[test]
    fn the_pages_of_an_empty_slot_are_allocated_once() {
        let keys: Vec<_> = (0..90).map(|number| format!("{{a}}{number}")).collect();
        let (reserved, used) = set_all(&mut Keyspace::new(1), &keys);
        assert_eq!(reserved, used);
    }

    #[test]
    fn nothing_is_reserved_for_a_repeated_key_or_for_several_slots() {
        for last in ["{a}0", "b"] {
            let keys: Vec<_> = (0..90).map(|number| format!("{{a}}{number}")).chain([last.into()]).collect();
            assert_eq!(set_all(&mut Keyspace::new(1), &keys).0, 0, "{last}");
        }
    }
}
