//! Records and reports how recently or how frequently keys are used. See [`kv_value::page::access`].

use kv_value::page::access;

use super::db::Address;
use super::estimate::{Estimator, HitEstimates};
use super::history::History;
use super::table::Place;
use super::{At, Keyspace, Tracking, Usage};

/// How accesses are tracked, and what eviction has learned from them.
#[derive(Debug, Default)]
pub(super) struct Accesses {
    pub tracking: Tracking,
    /// The Unix time in milliseconds until which recency tracking was last interrupted, or 0.
    untracked_until: u64,
    /// See [`Keyspace::set_untouched`].
    pub untouched: bool,
    /// See [`Keyspace::set_reading`].
    pub is_reading: bool,
    /// The hashes of the last two keys whose access the running command has counted. See [`Keyspace::set_in_command`].
    counted: Option<[u64; 2]>,
    /// Whether new keys are likely to [replace a neighbor](Keyspace::evict_neighbor).
    pub is_evicting: bool,
    /// See [`Keyspace::set_has_eviction_policy`].
    pub has_eviction_policy: bool,
    pub history: History,
    pub estimator: Option<Box<Estimator>>,
    pub estimates: HitEstimates,
}

impl Accesses {
    /// Notes an access, and returns whether the running command has already counted one for this key.
    #[inline]
    fn is_repeated(&mut self, address: Address) -> bool {
        let Some(counted) = &mut self.counted else { return false };
        let is_repeated = counted.contains(&address.hash());
        if !is_repeated {
            *counted = [address.hash(), counted[0]];
        }
        is_repeated
    }
}

impl Keyspace {
    /// Sets which access metadata is recorded from `now` on. Idle times from before an interruption become unknown.
    #[doc(hidden)]
    pub fn change_tracking(&mut self, tracking: Tracking, now: u64) {
        match (self.accesses.tracking == Tracking::Recency, tracking == Tracking::Recency) {
            (true, false) => self.accesses.untracked_until = u64::MAX,
            (false, true) => self.accesses.untracked_until = self.accesses.untracked_until.min(now),
            _ => {}
        }
        (self.accesses.tracking, self.accesses.is_evicting) = (tracking, false);
        if !matches!(tracking, Tracking::Frequency { .. }) {
            self.accesses.history.forget();
        }
    }

    /// Sets whether subsequent commands leave access metadata unchanged (`CLIENT NO-TOUCH`).
    #[inline]
    pub fn set_untouched(&mut self, untouched: bool) {
        self.accesses.untouched = untouched;
    }

    /// Sets whether subsequent lookups are those of a read command, which count towards the hit rate.
    #[doc(hidden)]
    #[inline]
    pub fn set_reading(&mut self, is_reading: bool) {
        self.accesses.is_reading = is_reading;
    }

    /// Marks the start or the end of a command. In between, repeated lookups of a key count as one access.
    #[doc(hidden)]
    #[inline]
    pub fn set_in_command(&mut self, is_in_command: bool) {
        self.accesses.counted = is_in_command.then_some([0; 2]);
    }

    /// Which access metadata is recorded.
    #[must_use]
    pub fn tracking(&self) -> Tracking {
        self.accesses.tracking
    }

    /// Returns a key's access frequency from 0 to 255 (`OBJECT FREQ`), or `None` if the key does not exist.
    #[must_use]
    pub fn frequency(&self, at: At, key: &[u8]) -> Option<u32> {
        self.peek_entry(at, key).map(|entry| self.accesses.tracking.frequency(entry.access, at.now))
    }

    /// Seconds since a key was last used (`OBJECT IDLETIME`), unless a later access may have gone unrecorded.
    #[doc(hidden)]
    #[must_use]
    pub fn known_idle_seconds(&self, at: At, key: &[u8]) -> Option<u32> {
        let seconds = access::idle_seconds(self.peek_entry(at, key)?.access, at.now)?;
        let last_use = at.now.saturating_sub(u64::from(seconds) * 1000);
        (self.accesses.tracking == Tracking::Recency && last_use >= self.accesses.untracked_until)
            .then_some(seconds)
    }

    /// Sets a key's access metadata, if that kind of metadata is tracked.
    pub fn set_usage(&mut self, at: At, key: &[u8], usage: Usage) {
        self.set_access(at, key, self.restored_access(Some(usage), at.now));
    }

    /// Replaces a key's access metadata, unless `access` is `None` or accesses are not tracked.
    pub(crate) fn set_access(&mut self, at: At, key: &[u8], access: Option<u32>) {
        if let Some(access) = access.filter(|_| self.accesses.tracking != Tracking::Off)
            && let Some((address, place, _)) = self.locate(at.db, key)
            && let Some(db) = self.db_mut(at.db)
        {
            db.set_access(address.slot, place, access);
        }
    }

    /// Converts access metadata from its snapshot form.
    pub(super) fn restored_access(&self, usage: Option<Usage>, now: u64) -> Option<u32> {
        self.accesses.tracking.restored(usage, now, self.accesses.history.generation())
    }

    /// The access metadata for a value that is about to be written. `found` is the location and expiry of the old value.
    #[inline]
    pub(super) fn access_for_write(
        &mut self,
        at: At,
        address: Address,
        found: Option<(Place, u64)>,
    ) -> Option<u32> {
        if self.accesses.tracking == Tracking::Off {
            return None;
        }
        match found.filter(|(_, expire_at)| *expire_at == 0 || at.now <= *expire_at) {
            None => self.first_access(address, at.now),
            Some((place, _)) if self.accesses.untouched => {
                self.db(at.db)?.slot(address.slot)?.pages().get(place.page)?.meta(place.index)?.access
            }
            Some((place, _)) => self.note_use(at, address, place),
        }
    }

    #[inline]
    fn first_access(&mut self, address: Address, now: u64) -> Option<u32> {
        self.accesses.is_repeated(address);
        let was_evicted = || self.accesses.history.was_evicted(address.hash());
        let clock = (now, self.accesses.history.generation());
        self.accesses.tracking.used(None, clock, &mut self.random, was_evicted)
    }

    /// Records a command's access to an existing key, unless the client has turned that off.
    #[inline]
    pub(super) fn record_use(&mut self, at: At, (address, place): (Address, Place)) {
        if self.accesses.tracking != Tracking::Off && !self.accesses.untouched {
            self.note_use(at, address, place);
        }
    }

    /// Records an access to an existing key. Returns its new access metadata. Must only be called while accesses are
    /// tracked.
    #[inline(never)]
    pub(super) fn note_use(&mut self, at: At, address: Address, place: Place) -> Option<u32> {
        let table = self.dbs.get_mut(at.db)?.as_mut()?.slot_mut(address.slot)?;
        let clock = (at.now, self.accesses.history.generation());
        let is_repeated = self.accesses.is_repeated(address);
        let used = |before| match is_repeated {
            true => Some(before),
            false => self.accesses.tracking.used(Some(before), clock, &mut self.random, || false),
        };
        if let Some(access) = table.page_mut(place.page)?.touch(place.index, used) {
            return Some(access);
        }
        let access = self.first_access(address, at.now)?;
        self.db_mut(at.db)?.set_access(address.slot, place, access);
        Some(access)
    }
}
