//! Tracks changes to watched keys (`WATCH`) and to keys that clients are blocked on (`BLPOP`). An *arrival*
//! is a key with blocked clients that has been written or removed.

use std::collections::HashMap;

use super::{At, Changes, Keyspace};

/// The kind of change made to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key is new.
    Created,
    /// The key was set or changed.
    Written,
    /// The key was removed.
    Removed,
}

impl Change {
    /// Returns the kind of change for a write. `was_there` is whether the key already existed.
    #[inline]
    pub(super) fn written(was_there: bool) -> Self {
        if was_there { Self::Written } else { Self::Created }
    }
}

/// A key's state at the time a client started watching it.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    serial: u64,
    /// Whether the key was missing or expired. If so, removing it or replacing it with an expired key does
    /// not count as a change.
    was_gone: bool,
}

/// A watched key.
#[derive(Clone, Copy, Debug, Default)]
struct Watched {
    watchers: usize,
    /// Number of watchers that are blocked on the key.
    waiting: usize,
    /// Whether the key was written or removed since the last call to [`Keyspace::take_arrivals`].
    arrived: bool,
    /// Serial numbers of the last write and the last removal, or 0 if there was none.
    written: u64,
    removed: u64,
}

/// All watched keys. Empty maps are removed, so that checking whether anything is watched is cheap.
#[derive(Debug, Default)]
pub(super) struct Watches {
    dbs: HashMap<usize, HashMap<Box<[u8]>, Watched>>,
    /// The serial number of the last change.
    serial: u64,
    /// The keys touched by the current command.
    touched: Vec<(usize, Box<[u8]>, Change)>,
    /// Whether to record all touched keys, not only watched ones.
    notes_all: bool,
    /// Keys with blocked clients that have been written or removed, in the order of those changes.
    arrivals: Vec<(usize, Box<[u8]>)>,
    /// All changed keys, if change tracking is enabled.
    pub(super) changes: Option<Changes>,
}

impl Watches {
    /// Records that the current command touches a key. This only counts as a change if the command ends up
    /// modifying data.
    #[inline]
    pub(super) fn touch(&mut self, db: usize, key: &[u8], change: Change) {
        if self.notes_all || !self.dbs.is_empty() || self.changes.is_some() {
            self.note(db, key, change);
        }
    }

    #[cold]
    fn note(&mut self, db: usize, key: &[u8], change: Change) {
        let all = self.notes_all || self.changes.is_some();
        if all || self.dbs.get(&db).is_some_and(|keys| keys.contains_key(key)) {
            self.touched.push((db, key.into(), change));
        }
    }

    /// Truncates the list of touched keys to `count`.
    pub(super) fn untouch(&mut self, count: usize) {
        self.touched.truncate(count);
    }

    /// Records a change to a key.
    pub(super) fn mark(&mut self, db: usize, key: &[u8], change: Change) {
        if let Some(changes) = &mut self.changes {
            changes.add(key);
        }
        let Some(watched) = self.dbs.get_mut(&db).and_then(|keys| keys.get_mut(key)) else { return };
        self.serial += 1;
        match change {
            Change::Created | Change::Written => watched.written = self.serial,
            Change::Removed => watched.removed = self.serial,
        }
        self.call(db, key);
    }

    /// Marks all keys as changed for change tracking.
    pub(super) fn mark_all(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes.add_all();
        }
    }

    /// Marks a key as ready if any client is blocked on it.
    fn call(&mut self, db: usize, key: &[u8]) {
        let Some(watched) = self.dbs.get_mut(&db).and_then(|keys| keys.get_mut(key)) else { return };
        if watched.waiting > 0 && !std::mem::replace(&mut watched.arrived, true) {
            self.arrivals.push((db, key.into()));
        }
    }

    /// The watched keys of a database.
    fn keys_of(&self, db: usize) -> Vec<Box<[u8]>> {
        self.dbs.get(&db).map(|keys| keys.keys().cloned().collect()).unwrap_or_default()
    }
}

impl Keyspace {
    /// Starts watching a key. Each call must be paired with a call to [`Keyspace::unwatch`].
    pub fn watch(&mut self, at: At, key: &[u8]) -> Ticket {
        let was_gone = !self.is_alive(at, key);
        let keys = self.watches.dbs.entry(at.db).or_default();
        keys.entry(key.into()).or_default().watchers += 1;
        Ticket { serial: self.watches.serial, was_gone }
    }

    /// Whether a key exists and has not expired, regardless of the expiry mode.
    pub(super) fn is_alive(&self, at: At, key: &[u8]) -> bool {
        self.locate(at.db, key).is_some_and(|(_, _, entry)| !entry.is_expired(at.now))
    }

    /// Stops watching a key.
    pub fn unwatch(&mut self, db: usize, key: &[u8]) {
        let Some(keys) = self.watches.dbs.get_mut(&db) else { return };
        if let Some(watched) = keys.get_mut(key) {
            watched.watchers -= 1;
            if watched.watchers == 0 {
                keys.remove(key);
            }
        }
        if keys.is_empty() {
            self.watches.dbs.remove(&db);
        }
    }

    /// Registers a blocked client on a key, so that [`Keyspace::take_arrivals`] reports when the key is
    /// written or removed. Each call must be paired with a call to [`Keyspace::end_wait`].
    pub fn wait_for(&mut self, db: usize, key: &[u8]) {
        let watched = self.watches.dbs.entry(db).or_default().entry(key.into()).or_default();
        watched.watchers += 1;
        watched.waiting += 1;
    }

    /// Unregisters a blocked client from a key.
    pub fn end_wait(&mut self, db: usize, key: &[u8]) {
        if let Some(watched) = self.watches.dbs.get_mut(&db).and_then(|keys| keys.get_mut(key)) {
            watched.waiting -= 1;
        }
        self.unwatch(db, key);
    }

    /// If any client is blocked on a key, marks the key as ready, as if it had been written.
    pub fn call_waiting(&mut self, db: usize, key: &[u8]) {
        self.watches.call(db, key);
    }

    /// Marks all keys with blocked clients as ready, so that those clients are checked again.
    pub fn recall_arrivals(&mut self) {
        let Watches { dbs, arrivals, .. } = &mut self.watches;
        for (db, keys) in dbs {
            for (key, watched) in keys.iter_mut().filter(|(_, watched)| watched.waiting > 0) {
                if !std::mem::replace(&mut watched.arrived, true) {
                    arrivals.push((*db, key.clone()));
                }
            }
        }
    }

    /// Whether any key with blocked clients has been written or removed.
    #[inline]
    #[must_use]
    pub fn has_arrivals(&self) -> bool {
        !self.watches.arrivals.is_empty()
    }

    /// Returns the database and name of each key with blocked clients that was written or removed since the
    /// last call, without duplicates.
    pub fn take_arrivals(&mut self) -> Vec<(usize, Box<[u8]>)> {
        let arrivals = std::mem::take(&mut self.watches.arrivals);
        for (db, key) in &arrivals {
            if let Some(watched) = self.watches.dbs.get_mut(db).and_then(|keys| keys.get_mut(key)) {
                watched.arrived = false;
            }
        }
        arrivals
    }

    /// Whether a key has changed or expired since the watch started.
    #[must_use]
    pub fn changed_since(&self, at: At, key: &[u8], ticket: Ticket) -> bool {
        let Some(watched) = self.watches.dbs.get(&at.db).and_then(|keys| keys.get(key)) else { return true };
        let gone = || {
            watched.removed > ticket.serial
                || self.locate(at.db, key).is_some_and(|(_, _, entry)| entry.is_expired(at.now))
        };
        watched.written > ticket.serial || (!ticket.was_gone && gone())
    }

    /// Sets whether to record all keys that a command touches, or only the watched ones.
    #[inline]
    pub fn note_touched(&mut self, all: bool) {
        self.watches.notes_all = all;
    }

    /// Whether all touched keys are recorded.
    #[inline]
    #[must_use]
    pub fn notes_touched(&self) -> bool {
        self.watches.notes_all
    }

    /// The keys touched by the current command, each with its database and kind of change.
    #[must_use]
    pub fn touched(&self) -> &[(usize, Box<[u8]>, Change)] {
        &self.watches.touched
    }

    /// Called after a command. If `changed` is set, marks the keys that it touched as changed.
    #[inline(always)]
    pub fn settle_touched(&mut self, changed: bool) {
        if !self.watches.touched.is_empty() {
            self.mark_touched(changed);
        }
    }

    fn mark_touched(&mut self, changed: bool) {
        for (db, key, change) in std::mem::take(&mut self.watches.touched) {
            if changed {
                self.watches.mark(db, &key, change);
            }
        }
    }

    /// Records the changes when a database is emptied or replaced. `comes` says whether a key exists in the new
    /// database.
    pub(super) fn touch_all(&mut self, db: usize, comes: impl Fn(&Self, &[u8]) -> bool) {
        self.watches.mark_all();
        for key in self.watches.keys_of(db) {
            if comes(self, &key) {
                self.watches.mark(db, &key, Change::Written);
            } else if self.locate(db, &key).is_some() {
                self.watches.mark(db, &key, Change::Removed);
            }
        }
    }

    /// The number of watched keys, excluding keys that only have blocked clients.
    #[must_use]
    pub fn watched_keys(&self) -> usize {
        let keys = self.watches.dbs.values().flat_map(HashMap::values);
        keys.filter(|watched| watched.watchers > watched.waiting).count()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Expire, ExpiryMode, Value};
    use super::*;

    const AT: At = At { db: 0, now: 1000 };

    fn keyspace() -> Keyspace {
        let mut keyspace = Keyspace::new(2);
        keyspace.set_str(AT, b"a", b"1", Expire::Never);
        keyspace.set_str(AT, b"old", b"1", Expire::At(500));
        keyspace
    }

    /// Whether the key with this name counts as changed after `change`.
    fn changed_by(key: &[u8], change: impl FnOnce(&mut Keyspace)) -> bool {
        let mut keyspace = keyspace();
        let ticket = keyspace.watch(AT, key);
        change(&mut keyspace);
        keyspace.settle_touched(true);
        keyspace.changed_since(AT, key, ticket)
    }

    #[test]
    fn a_change_of_any_kind_counts_and_only_of_the_watched_key() {
        let set = |key: &'static [u8]| move |k: &mut Keyspace| k.set_str(AT, key, b"2", Expire::Never);
        assert!(changed_by(b"a", set(b"a")));
        assert!(changed_by(b"new", set(b"new")));
        assert!(!changed_by(b"a", set(b"b")));
        assert!(!changed_by(b"a", |k| k.set_str(At { db: 1, ..AT }, b"a", b"2", Expire::Never)));
        assert!(changed_by(b"a", |k| assert!(k.remove(AT, b"a"))));
        assert!(changed_by(b"a", |k| assert!(k.take_value(AT, b"a").is_some())));
        assert!(changed_by(b"a", |k| assert!(k.set_expire(AT, b"a", 5000).is_some())));
        assert!(changed_by(b"a", |k| k.update_str(AT, b"a", |_| ()).unwrap()));
        assert!(changed_by(b"a", |k| k.flush(0, true)));
        assert!(changed_by(b"a", |k| k.flush_all(true)));
        assert!(!changed_by(b"a", |k| k.flush(1, true)));
        assert!(!changed_by(b"new", |k| k.flush_all(true)));
        assert!(changed_by(b"a", |k| assert!(k.swap_databases(0, 1))));
        assert!(!changed_by(b"new", |k| assert!(k.swap_databases(0, 1))));
        assert!(changed_by(b"a", |k| k.replace_all(keyspace())));
        assert!(changed_by(b"a", |k| k.replace_all(Keyspace::new(2))));
        assert!(!changed_by(b"new", |k| k.replace_all(keyspace())));
    }

    #[test]
    fn what_a_command_touched_counts_only_if_it_changed_something() {
        let mut keyspace = keyspace();
        let ticket = keyspace.watch(AT, b"a");
        keyspace.update_str(AT, b"a", |_| ()).unwrap();
        keyspace.settle_touched(false);
        keyspace.settle_touched(true);
        assert!(!keyspace.changed_since(AT, b"a", ticket));
    }

    #[test]
    fn expiry_is_a_change_but_not_of_a_key_that_was_expired_when_watched() {
        assert!(!changed_by(b"old", |_| ()));
        assert!(!changed_by(b"old", |k| k.expire_if_due(AT, b"old")));
        assert!(!changed_by(b"old", |k| _ = k.remove(AT, b"old")));
        assert!(!changed_by(b"old", |k| k.flush_all(true)));
        assert!(changed_by(b"old", |k| k.set_str(AT, b"old", b"2", Expire::Never)));
        let expired_key_comes = |key: &'static [u8]| {
            move |k: &mut Keyspace| {
                k.import_value(1, key, Value::string(b"1"), 500);
                assert!(k.swap_databases_at(0, 1, AT.now));
            }
        };
        assert!(!changed_by(b"old", expired_key_comes(b"old")));
        assert!(!changed_by(b"new", expired_key_comes(b"new")));
        assert!(changed_by(b"a", expired_key_comes(b"a")));
        // Remove the key as a replicated deletion would.
        assert!(!changed_by(b"old", |k| {
            k.set_expiry_mode(ExpiryMode::Ignore);
            assert!(k.remove(AT, b"old"));
        }));

        let mut keyspace = keyspace();
        let before = At { now: 400, ..AT };
        let ticket = keyspace.watch(before, b"old");
        assert!(!keyspace.changed_since(before, b"old", ticket));
        assert!(keyspace.changed_since(AT, b"old", ticket));
        keyspace.expire_if_due(AT, b"old");
        assert!(keyspace.changed_since(AT, b"old", ticket));
    }

    #[test]
    fn what_is_written_is_told_once_to_who_waits_for_it() {
        let mut keyspace = keyspace();
        let set = |keyspace: &mut Keyspace, key: &[u8]| {
            keyspace.set_str(AT, key, b"2", Expire::Never);
            keyspace.settle_touched(true);
        };
        keyspace.watch(AT, b"a");
        keyspace.wait_for(0, b"b");
        set(&mut keyspace, b"a");
        assert!(!keyspace.has_arrivals(), "it is watched, and nobody waits for it");
        set(&mut keyspace, b"b");
        set(&mut keyspace, b"b");
        assert_eq!(keyspace.take_arrivals(), [(0, b"b"[..].into())]);
        set(&mut keyspace, b"b");
        assert!(keyspace.has_arrivals());
        keyspace.take_arrivals();
        keyspace.end_wait(0, b"b");
        set(&mut keyspace, b"b");
        assert!(!keyspace.has_arrivals());
        keyspace.unwatch(0, b"a");
        assert!(keyspace.watches.dbs.is_empty());
    }

    #[test]
    fn nothing_is_kept_of_a_watch_that_ended() {
        let mut keyspace = keyspace();
        keyspace.watch(AT, b"a");
        keyspace.watch(AT, b"a");
        keyspace.unwatch(0, b"a");
        assert_eq!(keyspace.watched_keys(), 1);
        keyspace.unwatch(0, b"a");
        keyspace.unwatch(0, b"a");
        assert_eq!(keyspace.watched_keys(), 0);
        assert!(keyspace.watches.dbs.is_empty());
    }
}
