//! Maps keys to slots according to the key groups, including while the groups are changing.
//!
//! After a change, keys move to their new slots incrementally. In the meantime, lookups check both the old
//! and the new slot.

use kv_types::key_groups::KeyGroups;
use kv_types::slot::{Slot, key_slot};
use kv_value::page::NewValue;
use kv_value::page::entry::Meta;

use super::db::{Db, Seen};
use super::{At, Entry, Keyspace};
use crate::value::Str;

/// Position of the two bits in a `SCAN` cursor that identify the key groups in effect when the scan started.
const STAMP_SHIFT: u32 = 39;

/// The key group state of a database that has key groups, or is still regrouping after their removal.
#[derive(Debug)]
pub(super) struct Placement {
    groups: KeyGroups,
    /// Previous key groups, under which some keys may still be stored.
    former: Vec<KeyGroups>,
    /// The slot and scan cursor at which regrouping resumes.
    next: (Slot, u64),
}

impl Placement {
    /// Returns `None` if there are no groups, so that lookups need only a single check.
    pub(super) fn of(groups: &KeyGroups) -> Option<Box<Self>> {
        (!groups.is_empty())
            .then(|| Box::new(Self { groups: groups.clone(), former: Vec::new(), next: (0, 0) }))
    }
}

impl Db {
    /// Returns the slot that holds a key, or the slot into which it would be inserted.
    #[inline]
    pub(super) fn slot_of(&self, key: &[u8]) -> Slot {
        match &self.placement {
            None => key_slot(key),
            Some(placement) => self.placed_slot(placement, key),
        }
    }

    #[inline(never)]
    fn placed_slot(&self, placement: &Placement, key: &[u8]) -> Slot {
        let slot = placement.groups.slot(key);
        let mut former = placement.former.iter().map(|groups| groups.slot(key));
        former.find(|old| *old != slot && self.find(self.address(*old, key), key).is_some()).unwrap_or(slot)
    }

    #[inline]
    pub(super) fn is_regrouping(&self) -> bool {
        self.placement.as_ref().is_some_and(|placement| !placement.former.is_empty())
    }

    /// Sets the key groups. Returns whether keys may need to move to other slots.
    fn set_groups(&mut self, groups: &KeyGroups) -> bool {
        let present = self.placement.as_ref().map(|placement| placement.groups.clone()).unwrap_or_default();
        if self.len() == 0 {
            self.placement = Placement::of(groups);
        }
        if self.len() == 0 || present == *groups {
            return false;
        }
        let mut former = self.placement.take().map(|placement| placement.former).unwrap_or_default();
        former.retain(|old| old != groups);
        former.push(present);
        self.placement = Some(Box::new(Placement { groups: groups.clone(), former, next: (0, 0) }));
        true
    }

    /// Moves the keys in the next page or two to their correct slots. Returns the number of keys checked.
    fn regroup(&mut self, mut seen: Seen<'_>) -> usize {
        let Some(placement) = &self.placement else { return 0 };
        let (groups, (from, within)) = (placement.groups.clone(), placement.next);
        let Some((slot, table)) = self.next_occupied(from).and_then(|slot| Some((slot, self.slot(slot)?)))
        else {
            self.placement = Placement::of(&groups);
            return 0;
        };
        let (mut checked, mut leaving) = (0, Vec::<(Box<[u8]>, Slot)>::new());
        let within = table.scan(if slot == from { within } else { 0 }, |page| {
            checked += page.len();
            let slots = page.entries().map(|entry| (entry.key, groups.slot(entry.key)));
            leaving.extend(slots.filter(|(_, to)| *to != slot).map(|(key, to)| (key.into(), to)));
        });
        for (key, to) in leaving {
            self.relocate(seen.again(), &key, slot, to);
        }
        if let Some(placement) = &mut self.placement {
            placement.next = (slot + Slot::from(within == 0), within);
        }
        checked
    }

    /// Moves a key to another slot. This is invisible to readers, so only a running snapshot is notified.
    fn relocate(&mut self, mut seen: Seen<'_>, key: &[u8], from: Slot, to: Slot) -> Option<()> {
        let address = self.address(from, key);
        let (place, entry) = self.find(address, key)?;
        let Some(entry) = entry.resident() else {
            return self.relocate_cold(seen, key, (address, self.address(to, key)));
        };
        let (meta, dot) = (Meta { expire_at: entry.expire_at, access: entry.access }, entry.dot());
        let in_page = self.slot(from)?.object(place).is_none().then(|| entry.value.to_value());
        let value = self.remove(seen.again(), address, place)?.object.or(in_page)?;
        let mut scratch = Str::default();
        let address = self.address(to, key);
        self.insert(seen.again(), address, None, key, NewValue::of(value, &mut scratch), meta);
        if dot.is_some() {
            self.set_dot(seen, address, self.place(address, key)?.0, key, dot);
        }
        Some(())
    }
}

impl Keyspace {
    /// The key groups.
    #[inline]
    #[must_use]
    pub fn groups(&self) -> &KeyGroups {
        &self.groups
    }

    /// Sets the key groups of a keyspace that is about to be loaded.
    #[must_use]
    pub fn grouped_by(mut self, groups: &KeyGroups) -> Self {
        self.set_groups(groups.clone());
        self
    }

    /// Sets the key groups. Lookups find all keys immediately, but keys are listed under their old slots
    /// until [`Keyspace::regroup`] finishes.
    pub fn set_groups(&mut self, groups: KeyGroups) {
        self.memo.forget();
        let changed = self.dbs.iter_mut().flatten().map(|db| db.set_groups(&groups)).filter(|is| *is).count();
        if changed > 0 {
            self.stamp = self.stamp % 3 + 1;
            self.is_regrouping = true;
        }
        self.groups = groups;
    }

    /// Whether some keys may still be in the slots that previous key groups assigned.
    #[inline]
    #[must_use]
    pub fn is_regrouping(&self) -> bool {
        self.is_regrouping
    }

    /// Checks about `count` keys and moves them to the slots that the current key groups assign.
    pub fn regroup(&mut self, count: usize) {
        let mut checked = 0;
        while self.is_regrouping && checked < count {
            let next = self.dbs.iter().position(|db| db.as_ref().is_some_and(|db| db.is_regrouping()));
            match next.and_then(|db| self.writable(db)) {
                Some((db, seen)) => checked += db.regroup(seen).max(1),
                None => self.is_regrouping = false,
            }
        }
    }

    /// Like [`Keyspace::scan_entries`], but tolerates key group changes. After a change, the scan restarts once all
    /// keys are in their new slots. Until then, each call returns no keys and advances the regrouping
    /// instead, so that a scan inside a script still terminates.
    pub(crate) fn scan_across_changes(
        &mut self,
        at: At,
        cursor: u64,
        count: usize,
        visit: impl FnMut(Entry<'_>),
    ) -> u64 {
        /// Minimum number of keys checked per call, to limit client round trips.
        const LEAST: usize = 1000;
        let stamp = u64::from(self.stamp) << STAMP_SHIFT;
        if stamp == 0 {
            return self.scan_entries(at, cursor, count, visit);
        }
        self.regroup(count.max(LEAST));
        if self.is_regrouping {
            return stamp;
        }
        let from = cursor.checked_sub(stamp).filter(|from| from >> STAMP_SHIFT == 0).unwrap_or(0);
        match self.scan_entries(at, from, count, visit) {
            0 => 0,
            next => stamp | next,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use kv_types::key_groups::KeyGroup;
    use kv_types::slot::SLOT_COUNT;

    use super::super::Expire;
    use super::*;

    const AT: At = At { db: 0, now: 1000 };

    fn groups(prefixes: &[&str]) -> KeyGroups {
        prefixes.iter().map(|prefix| KeyGroup::new(prefix, None)).collect::<Vec<_>>().try_into().unwrap()
    }

    #[test]
    fn keys_are_found_once_while_the_groups_change_under_writes() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut keyspace, mut model) = (Keyspace::new(2), BTreeMap::new());
        let choices = [groups(&["a"]), groups(&["a", "a1", "b"]), groups(&[]), groups(&["b"])];
        for round in 0..30_000_u64 {
            let at = At { db: random.usize(..2), ..AT };
            let key = format!("{}{}", random.char('a'..='c'), random.u16(..1000)).into_bytes();
            let found = keyspace.peek_entry(at, &key).map(|entry| entry.expire_at);
            assert_eq!(found.as_ref(), model.get(&(at.db, key.clone())));
            match random.u16(..1000) {
                0 => keyspace.set_groups(random.choice(&choices).unwrap().clone()),
                1..200 => keyspace.regroup(20),
                200..400 => assert_eq!(keyspace.remove(at, &key), model.remove(&(at.db, key)).is_some()),
                _ => {
                    keyspace.set_str(at, &key, &vec![b'v'; random.usize(..2000)], Expire::At(5000 + round));
                    model.insert((at.db, key), 5000 + round);
                }
            }
        }
        keyspace.regroup(usize::MAX);
        assert_eq!(
            (keyspace.total(), keyspace.expiring_len(0) + keyspace.expiring_len(1)),
            (model.len(), model.len())
        );
        for (db, slot) in (0..2).flat_map(|db| (0..SLOT_COUNT).map(move |slot| (db, slot))) {
            assert!(keyspace.iter_slot(db, slot).all(|entry| keyspace.groups().slot(entry.key) == slot));
        }
    }

    #[test]
    fn a_scan_misses_no_key_when_the_groups_change() {
        let mut keyspace = Keyspace::new(1);
        (0..5000).for_each(|n| keyspace.set_str(AT, format!("b{n}").as_bytes(), b"v", Expire::Never));
        let (mut cursor, mut seen) = (0, BTreeSet::new());
        for call in 0.. {
            if call == 30 {
                keyspace.set_groups(groups(&["b"])); // the scan is already past this group's slot
            }
            cursor =
                keyspace.scan_across_changes(AT, cursor, 100, |entry| _ = seen.insert(entry.key.to_vec()));
            if cursor == 0 {
                break;
            }
        }
        assert_eq!((seen.len(), keyspace.slot_len(0, key_slot(b"b"))), (5000, 5000));
    }

    #[test]
    fn data_that_was_loaded_under_other_groups_is_regrouped() {
        let mut loaded = Keyspace::new(1);
        loaded.set_str(AT, b"b1", b"v", Expire::Never);
        let mut keyspace = Keyspace::new(1).grouped_by(&groups(&["b"]));
        keyspace.replace_all(loaded);
        assert!(keyspace.is_regrouping() && keyspace.peek_entry(AT, b"b1").is_some());
        keyspace.regroup(usize::MAX);
        assert_eq!(keyspace.slot_len(0, key_slot(b"b")), 1);
    }
}
