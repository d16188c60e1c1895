//! Records and reports how recently or how frequently keys are used. See [`crate::page::access`].

use super::db::Address;
use super::table::Place;
use super::{At, Keyspace, Tracking, Usage};
use crate::page::access;

impl Keyspace {
    /// Sets which access metadata is recorded from now on.
    pub fn track(&mut self, tracking: Tracking) {
        self.tracking = tracking;
        if !matches!(tracking, Tracking::Frequency { .. }) {
            self.history.forget();
        }
    }

    /// Like [`Keyspace::track`] for a keyspace that is in use. Idle times from before an interruption become unknown.
    #[doc(hidden)]
    pub fn change_tracking(&mut self, tracking: Tracking, now: u64) {
        match (self.tracking == Tracking::Recency, tracking == Tracking::Recency) {
            (true, false) => self.untracked_until = u64::MAX,
            (false, true) => self.untracked_until = self.untracked_until.min(now),
            _ => {}
        }
        self.track(tracking);
    }

    /// Sets whether subsequent reads leave access metadata unchanged (`CLIENT NO-TOUCH`).
    #[inline]
    pub fn set_untouched(&mut self, untouched: bool) {
        self.untouched = untouched;
    }

    /// Sets whether subsequent lookups are those of a read command, which count towards the hit rate.
    #[doc(hidden)]
    #[inline]
    pub fn set_reading(&mut self, is_reading: bool) {
        self.is_reading = is_reading;
    }

    /// Which access metadata is recorded.
    #[must_use]
    pub fn tracking(&self) -> Tracking {
        self.tracking
    }

    /// Returns a key's access frequency from 0 to 255 (`OBJECT FREQ`), or `None` if the key does not exist.
    #[must_use]
    pub fn frequency(&self, at: At, key: &[u8]) -> Option<u32> {
        self.peek_entry(at, key).map(|entry| self.tracking.frequency(entry.access, at.now))
    }

    /// Seconds since a key was last used, or 0 if that is not recorded. `None` if there is no such
    /// key.
    #[must_use]
    pub fn idle_seconds(&self, at: At, key: &[u8]) -> Option<u32> {
        let entry = self.peek_entry(at, key)?;
        Some(access::idle_seconds(entry.access, at.now).unwrap_or(0))
    }

    /// Seconds since a key was last used (`OBJECT IDLETIME`), unless a later access may have gone unrecorded.
    pub(crate) fn known_idle_seconds(&self, at: At, key: &[u8]) -> Option<u32> {
        let seconds = access::idle_seconds(self.peek_entry(at, key)?.access, at.now)?;
        let last_use = at.now.saturating_sub(u64::from(seconds) * 1000);
        (self.tracking == Tracking::Recency && last_use >= self.untracked_until).then_some(seconds)
    }

    /// Sets a key's access metadata, if that kind of metadata is tracked.
    pub fn set_usage(&mut self, at: At, key: &[u8], usage: Usage) {
        if let Some(account) = self.restored_access(Some(usage), at.now)
            && let Some((address, place, _)) = self.locate(at.db, key)
            && let Some(db) = self.db_mut(at.db)
        {
            db.set_access(address.slot, place, account);
        }
    }

    /// Converts access metadata from its snapshot form.
    pub(super) fn restored_access(&self, usage: Option<Usage>, now: u64) -> Option<u32> {
        self.tracking.restored(usage, now, self.history.generation())
    }

    /// A key's access metadata after an access. `before` is `None` for a new key.
    #[inline]
    pub(super) fn access_after(&mut self, address: Address, before: Option<u32>, now: u64) -> Option<u32> {
        let was_evicted = || self.history.was_evicted(address.hash());
        self.tracking.used(before, (now, self.history.generation()), &mut self.random, was_evicted)
    }

    /// Records an access to an existing key. Returns its new access metadata. Must only be called while accesses are
    /// tracked.
    #[inline(never)]
    pub(super) fn note_use(&mut self, at: At, address: Address, place: Place) -> Option<u32> {
        let table = self.dbs.get_mut(at.db)?.as_mut()?.slot_mut(address.slot)?;
        let clock = (at.now, self.history.generation());
        let used = |before| self.tracking.used(Some(before), clock, &mut self.random, || false);
        if let Some(access) = table.page_mut(place.page)?.touch(place.index, used) {
            return Some(access);
        }
        let access = self.access_after(address, None, at.now)?;
        self.db_mut(at.db)?.set_access(address.slot, place, access);
        Some(access)
    }
}
