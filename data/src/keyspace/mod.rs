//! The data: databases of slots of keys.
//!
//! Keys are packed into pages ([`Page`]). Pages make up the hash table of a slot, and slots make up a database.
//! Commands reach strings by [`Keyspace::read_str`] and [`Keyspace::set_str`], and other values by typed closures
//! ([`Keyspace::read`], [`Keyspace::modify`], [`Keyspace::upsert`]). Only `value` knows how values are laid out. An
//! observer is told of every change to a page before it happens. So a snapshot can show the state of the moment at
//! which it began.

mod access;
mod active;
mod changes;
mod compaction;
mod db;
mod deadlines;
mod edit;
mod entry;
mod eviction;
mod expiry;
mod groups;
mod lapse;
mod lazy;
mod load;
mod lookup;
mod memo;
mod observe;
mod page;
mod pages;
mod prefetch;
mod sizes;
mod slots;
mod table;
pub mod tier;
mod tuning;
pub mod value;
mod warm;
mod watch;

#[cfg(test)]
mod tests;

use kv_core::key_groups::KeyGroups;
use kv_core::slot::{SLOT_COUNT, Slot, SlotSet};

pub use access::{Tracking, Usage};
pub(crate) use active::{Active, Layer, Position, StoredSlots};
pub use changes::Changes;
pub use compaction::Compaction;
use db::{Address, Db, Seen};
pub use entry::EntryRef;
use entry::Meta;
pub(crate) use entry::STRING_MAX;
pub use eviction::{Policy, Pool};
use expiry::ExpiryCursor;
pub use expiry::{ExpiryMode, ExpirySearch};
pub use lapse::{Lapse, Lapsed};
pub use lazy::LazyFree;
pub(crate) use load::Coming;
pub use lookup::Lookups;
use memo::Memo;
pub use observe::WriteObserver;
use page::NewValue;
pub use page::{Page, Showing};
pub use sizes::SlotSizes;
use table::Place;
pub(crate) use tier::{Stub, Unreadable};
pub use tuning::Tuning;
pub use value::{Collection, ValueRef};
use value::{Str, Value};
pub use warm::Member;
use watch::Watches;
pub use watch::{Change, Ticket};

use crate::rdb::Dialect;

/// The database and the time of a command.
#[derive(Clone, Copy, Debug)]
pub struct At {
    /// The database.
    pub db: usize,
    /// Unix time in milliseconds.
    pub now: u64,
}

/// What happens to a key's time to live when the key gets a new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expire {
    /// The key does not expire any more.
    Never,
    /// The time to live stays as it is.
    Keep,
    /// The key expires at this Unix time in milliseconds.
    At(u64),
}

impl Expire {
    /// Expiry at this Unix time in milliseconds; 0 means never.
    #[must_use]
    pub fn time(expire_at: u64) -> Self {
        if expire_at == 0 { Self::Never } else { Self::At(expire_at) }
    }
}

/// A key holds a value of another type than the command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the key holds a value of another type")]
pub struct WrongType;

/// All databases.
pub struct Keyspace {
    dbs: Vec<Option<Box<Db>>>,
    /// How many of them clients see. Only an active-active site has more.
    databases: usize,
    active: Option<Box<active::Active>>,
    expiry: ExpiryMode,
    expired: Vec<(usize, Box<[u8]>)>,
    expired_total: u64,
    /// The fields that were removed because they had expired.
    lapsed: Vec<Lapsed>,
    dialect: Dialect,
    tuning: Tuning,
    cursor: ExpiryCursor,
    observer: Option<Box<dyn WriteObserver>>,
    watches: Watches,
    tracking: Tracking,
    freer: lazy::Freer,
    memo: Memo,
    /// Reads do not change the record of use.
    untouched: bool,
    lookups: Lookups,
    /// All databases were emptied since [`Keyspace::take_flushed`] was last called.
    flushed: bool,
    random: fastrand::Rng,
    /// Slots that are being moved here from another shard. Their keys do not expire, are not evicted, and no client
    /// sees them.
    staged: Option<Box<SlotSet>>,
    /// Number of the current snapshot. The observer has not seen pages with an older number.
    version: u32,
    /// The key groups. Each database has them, too.
    groups: KeyGroups,
    is_regrouping: bool,
    /// Changes when keys begin to go to other slots; 0 if they never did.
    stamp: u8,
    tier: Option<tier::Tier>,
    /// Set during a command, if there is a disk.
    running: Option<tier::Running>,
    /// See [`Keyspace::take_wanted`].
    wanted: Vec<(usize, Box<[u8]>)>,
}

/// The address of a key: the remembered one if there is one.
#[inline]
fn address_of(noted: Option<Address>, db: &Db, key: &[u8]) -> Address {
    let address = || db.address(db.slot_of(key), key);
    debug_assert!(noted.is_none_or(|noted| noted == address()), "a key that was noted is where it was");
    noted.unwrap_or_else(address)
}

impl std::fmt::Debug for Keyspace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let lens: Vec<_> = (0..self.dbs.len()).map(|db| self.len(db)).collect();
        f.debug_struct("Keyspace").field("expiry", &self.expiry).field("keys", &lens).finish_non_exhaustive()
    }
}

impl Keyspace {
    /// Empty databases; each takes memory from its first key on.
    #[must_use]
    pub fn new(databases: usize) -> Self {
        Self {
            dbs: (0..databases).map(|_| None).collect(),
            databases,
            active: None,
            expiry: ExpiryMode::Delete,
            expired: Vec::new(),
            expired_total: 0,
            lapsed: Vec::new(),
            dialect: Dialect::default(),
            tuning: Tuning::default(),
            cursor: ExpiryCursor::default(),
            observer: None,
            watches: Watches::default(),
            tracking: Tracking::Off,
            freer: lazy::Freer::default(),
            memo: Memo::default(),
            untouched: false,
            lookups: Lookups::default(),
            flushed: false,
            random: fastrand::Rng::new(),
            staged: None,
            version: 0,
            groups: KeyGroups::default(),
            is_regrouping: false,
            stamp: 0,
            tier: None,
            running: None,
            wanted: Vec::new(),
        }
    }

    /// Sets what is recorded about the use of keys.
    #[must_use]
    pub fn tracking_as(mut self, tracking: Tracking) -> Self {
        self.track(tracking);
        self
    }

    /// The dialect in which snapshots and payloads have hashes whose fields expire.
    #[must_use]
    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Sets the dialect for snapshots that begin from now on, and for payloads.
    pub fn set_dialect(&mut self, dialect: Dialect) {
        self.dialect = dialect;
    }

    /// How many databases there are.
    #[inline]
    #[must_use]
    pub fn databases(&self) -> usize {
        self.databases
    }

    /// Number of keys in a database.
    #[must_use]
    pub fn len(&self, db: usize) -> usize {
        self.db(db).map_or(0, Db::len)
    }

    /// Number of keys in all databases.
    #[must_use]
    pub fn total(&self) -> usize {
        self.dbs.iter().take(self.databases).flatten().map(|db| db.len()).sum()
    }

    /// Whether no database holds a key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.dbs.iter().flatten().all(|db| db.len() == 0)
    }

    /// Number of keys of a database that have a time to live.
    #[must_use]
    pub fn expiring_len(&self, db: usize) -> usize {
        self.db(db).map_or(0, Db::expiring_len)
    }

    /// Bytes that keys and values take. What the allocator adds is not counted.
    #[must_use]
    pub fn used_memory(&self) -> usize {
        let parts = self.tier.as_ref().map_or(0, |tier| tier.parts.memory());
        self.dbs.iter().flatten().map(|db| db.memory()).sum::<usize>()
            + parts
            + self.active.as_ref().map_or(0, |active| active.memory())
    }

    /// Sets what happens to expired keys.
    #[inline]
    pub fn set_expiry_mode(&mut self, mode: ExpiryMode) {
        self.expiry = mode;
    }

    /// What happens to expired keys.
    #[must_use]
    pub fn expiry_mode(&self) -> ExpiryMode {
        self.expiry
    }

    fn db(&self, db: usize) -> Option<&Db> {
        self.dbs.get(db)?.as_deref()
    }

    fn db_mut(&mut self, db: usize) -> Option<&mut Db> {
        self.dbs.get_mut(db)?.as_deref_mut()
    }

    /// A database that is about to be changed, and the observer that must see the change.
    fn writable(&mut self, db: usize) -> Option<(&mut Db, Seen<'_>)> {
        let found = self.dbs.get_mut(db)?.get_or_insert_with(|| Db::new(&self.groups));
        Some((found, Seen { db, version: self.version, observer: self.observer.as_mut() }))
    }

    fn is_gone(&self, entry: &EntryRef<'_>, now: u64) -> bool {
        self.expiry != ExpiryMode::Ignore && entry.is_expired(now)
    }

    fn locate(&self, db: usize, key: &[u8]) -> Option<(Address, Place, EntryRef<'_>)> {
        let noted = self.memo.recall(db, key);
        let db = self.db(db)?;
        let address = address_of(noted, db, key);
        let (place, entry) = db.find(address, key)?;
        Some((address, place, entry))
    }

    /// The entry of `key`, or `None` if the key has expired.
    #[must_use]
    pub fn peek(&self, at: At, key: &[u8]) -> Option<EntryRef<'_>> {
        let (_, _, entry) = self.locate(at.db, key)?;
        (!self.is_gone(&entry, at.now)).then_some(entry)
    }

    /// The value of `key`, as a type of collection.
    ///
    /// # Errors
    /// If the key holds a value of another type.
    pub fn peek_as<T: Collection>(&self, at: At, key: &[u8]) -> Result<Option<&T>, WrongType> {
        self.peek(at, key).map(|entry| T::of_ref(entry.value).ok_or(WrongType)).transpose()
    }

    /// Removes `key` if it has expired and the mode is [`ExpiryMode::Delete`].
    pub fn expire_if_due(&mut self, at: At, key: &[u8]) {
        if self.expiry != ExpiryMode::Delete {
            return;
        }
        if let Some((address, place, entry)) = self.locate(at.db, key)
            && entry.is_expired(at.now)
        {
            self.remove_expired(at.db, address, place, key);
        }
    }

    /// Removes `key` as expired, because it was given a time in the past.
    pub fn expire_now(&mut self, at: At, key: &[u8]) {
        if let Some((address, place)) = self.place(at, key) {
            // For watchers this is a write: the key had not expired by itself.
            self.watches.mark(at.db, key, Change::Written);
            self.remove_expired(at.db, address, place, key);
        }
    }

    fn remove_expired(&mut self, db: usize, address: Address, place: Place, key: &[u8]) {
        let removed = self.writable(db).and_then(|(db, seen)| db.remove(seen, address, place));
        if let Some(gone) = removed {
            self.freer.value(gone.object, self.freer.lazily.expire);
            self.watches.mark(db, key, Change::Removed);
            self.expired.push((db, key.into()));
            self.expired_total += 1;
        }
    }

    /// The place of `key`. An expired key is removed first. `None` also if the key is hidden.
    #[inline]
    fn place(&mut self, at: At, key: &[u8]) -> Option<(Address, Place)> {
        let noted = self.memo.recall(at.db, key);
        let db = self.db(at.db)?;
        let address = address_of(noted, db, key);
        let (place, expire_at) = db.place(address, key)?;
        if expire_at == 0 || at.now <= expire_at || self.expiry == ExpiryMode::Ignore {
            return Some((address, place));
        }
        if self.expiry == ExpiryMode::Delete {
            self.remove_expired(at.db, address, place, key);
        }
        None
    }

    /// Sets the value of `key`. An old value is replaced, whatever its type.
    pub fn insert(&mut self, at: At, key: &[u8], value: Value, expire: Expire) {
        let expire_at = self.expiry_after(at, key, expire);
        self.insert_loaded(at.db, key, value, expire_at);
        if self.tracking != Tracking::Off
            && let Some((address, place, _)) = self.locate(at.db, key)
        {
            self.note_use(at, address, place);
        }
    }

    /// Sets `key` to a string. An old value is replaced, whatever its type.
    pub fn set_str(&mut self, at: At, key: &[u8], bytes: &[u8], expire: Expire) {
        let expire_at = self.expiry_after(at, key, expire);
        let noted = self.memo.recall(at.db, key);
        let (tracking, random) = (self.tracking, &mut self.random);
        let Some(db) = self.dbs.get_mut(at.db) else { return };
        let db = db.get_or_insert_with(|| Db::new(&self.groups));
        let mut seen = Seen { db: at.db, version: self.version, observer: self.observer.as_mut() };
        let address = address_of(noted, db, key);
        let place = db.place(address, key).map(|(place, _)| place);
        self.watches.touch(at.db, key, Change::written(place.is_some()));
        let access = match tracking {
            Tracking::Off => None,
            _ => {
                let before = place.and_then(|place| db.slot(address.slot)?.entry(place)?.access);
                tracking.written(before, at.now, random)
            }
        };
        let meta = Meta { expire_at, access };
        let is_done = place.is_some_and(|place| match bytes.len() > STRING_MAX {
            true => db.refill(seen.again(), address.slot, place, bytes, meta),
            false => db.refill_page(seen.again(), address.slot, place, (key, bytes), meta),
        });
        if is_done {
            return;
        }
        if let Some(gone) = db.insert(seen, address, place, key, NewValue::string(bytes), meta) {
            self.freer.value(gone.object, self.freer.lazily.server_del);
        }
    }

    #[inline]
    fn expiry_after(&mut self, at: At, key: &[u8], expire: Expire) -> u64 {
        if self.notes_touched() {
            // Watchers are told both: that the old key expired, and that there is a new one.
            self.expire_if_due(at, key);
        }
        match expire {
            Expire::Never => 0,
            Expire::Keep => self.find(at, key).map_or(0, |entry| entry.expire_at),
            Expire::At(time) => time,
        }
    }

    fn put(
        &mut self,
        db: usize,
        address: Address,
        found: Option<Place>,
        key: &[u8],
        value: Value,
        meta: Meta,
    ) {
        let mut scratch = Str::default();
        value.moved(db, key);
        let value = NewValue::of(value, &mut scratch);
        self.watches.touch(db, key, Change::written(found.is_some()));
        let Some((db, seen)) = self.writable(db) else { return };
        if let Some(gone) = db.insert(seen, address, found, key, value, meta) {
            self.freer.value(gone.object, self.freer.lazily.server_del);
        }
    }

    /// Removes `key` because another value replaces it. Returns whether the key existed; an expired key counts as
    /// missing.
    pub fn remove(&mut self, at: At, key: &[u8]) -> bool {
        self.delete(at, key, self.freer.lazily.server_del)
    }

    /// Removes `key`. With `lazily` a large value is freed on a separate thread. Returns whether the key existed; an
    /// expired key counts as missing.
    pub fn delete(&mut self, at: At, key: &[u8], lazily: bool) -> bool {
        let Some((address, place)) = self.place(at, key) else { return self.remove_hidden(at, key) };
        self.watches.touch(at.db, key, Change::Removed);
        let gone = self.writable(at.db).and_then(|(db, seen)| db.remove(seen, address, place));
        gone.map(|gone| self.freer.value(gone.object, lazily)).is_some()
    }

    /// Removes a key that is hidden because it has expired. Always returns `false`, as the key counts as missing.
    fn remove_hidden(&mut self, at: At, key: &[u8]) -> bool {
        if let Some((address, place, _)) = self.locate(at.db, key)
            && let Some((db, seen)) = self.writable(at.db)
            && let Some(gone) = db.remove(seen, address, place)
        {
            self.freer.value(gone.object, self.freer.lazily.expire);
            // A client that began to watch the key while it was visible must hear of its removal.
            self.watches.mark(at.db, key, Change::Removed);
        }
        false
    }

    /// Removes `key`, and returns its value and when it would have expired (0: never). `None` if the key has expired.
    pub fn take(&mut self, at: At, key: &[u8]) -> Option<(Value, u64)> {
        let (address, place) = self.place(at, key)?;
        let entry = self.db(at.db)?.slot(address.slot)?.entry(place)?;
        let text = match entry.value {
            ValueRef::Str { .. } => Some(entry.value.to_value()),
            _ => None,
        };
        self.watches.touch(at.db, key, Change::Removed);
        let (db, seen) = self.writable(at.db)?;
        let gone = db.remove(seen, address, place)?;
        Some((gone.object.or(text)?, gone.expire_at))
    }

    /// Sets when `key` expires (0: never). Returns when it expired before, or `None` if there is no such key.
    pub fn set_expire(&mut self, at: At, key: &[u8], expire_at: u64) -> Option<u64> {
        let (address, place) = self.place(at, key)?;
        self.watches.touch(at.db, key, Change::Written);
        let (db, seen) = self.writable(at.db)?;
        db.set_expire(seen, address, place, key, expire_at)
    }

    /// Empties a database. With `lazily` it is freed on a separate thread.
    pub fn flush(&mut self, db: usize, lazily: bool) {
        /// While a snapshot runs, a database up to this size is emptied key by key. Otherwise the snapshot would have
        /// to begin anew. Pages that the snapshot has not seen yet are copied for it.
        const FEW: usize = 10_000;
        const LITTLE: usize = 4 * 1024 * 1024;
        let is_small = self.len(db) <= FEW && self.db(db).map_or(0, Db::memory) <= LITTLE;
        if self.observer.is_some() && is_small {
            self.watches.mark_all();
            let slots: Vec<Slot> = self.db(db).into_iter().flat_map(Db::occupied).collect();
            let entries = slots.iter().flat_map(|slot| self.slot_entries(db, *slot));
            let keys: Vec<Box<[u8]>> = entries.map(|entry| entry.key.into()).collect();
            keys.iter().for_each(|key| _ = self.delete(At { db, now: 0 }, key, lazily));
            return;
        }
        self.memo.forget();
        self.touch_all(db, |_, _| false);
        if let Some(observer) = &mut self.observer {
            observer.before_flush(&[db]);
        }
        if let Some(flushed) = self.dbs.get_mut(db).and_then(Option::take) {
            self.freer.db(flushed, lazily);
        }
    }

    /// Whether all databases were emptied since the last call.
    pub fn take_flushed(&mut self) -> bool {
        std::mem::take(&mut self.flushed)
    }

    /// Empties every database. With `lazily` they are freed on a separate thread.
    pub fn flush_all(&mut self, lazily: bool) {
        self.flushed = true;
        self.take_all().dbs.into_iter().flatten().for_each(|db| self.freer.db(db, lazily));
    }

    /// Takes the data out of every database, so that another thread can free it.
    pub fn take_all(&mut self) -> Self {
        self.memo.forget();
        let all: Vec<_> = (0..self.dbs.len()).collect();
        all.iter().for_each(|db| self.touch_all(*db, |_, _| false));
        if let Some(observer) = &mut self.observer {
            observer.before_flush(&all);
        }
        if let Some(active) = &mut self.active {
            **active = active::Active::default();
        }
        let mut taken = Self::new(0);
        taken.dbs = self.dbs.iter_mut().map(Option::take).collect();
        taken
    }

    /// Swaps two databases. Returns whether both exist.
    pub fn swap_databases(&mut self, a: usize, b: usize) -> bool {
        self.swap_databases_at(a, b, 0)
    }

    /// Like [`Keyspace::swap_databases`]. For `WATCH`, keys that have expired by `now` count as missing.
    pub fn swap_databases_at(&mut self, a: usize, b: usize, now: u64) -> bool {
        if a.max(b) >= self.databases {
            return false;
        }
        if a == b {
            return true;
        }
        if let Some(observer) = &mut self.observer {
            observer.before_flush(&[a, b]);
        }
        self.touch_all(a, |all, key| all.is_alive(At { db: b, now }, key));
        self.touch_all(b, |all, key| all.is_alive(At { db: a, now }, key));
        self.dbs.swap(a, b);
        self.memo.forget();
        true
    }

    /// Replaces the data by the data of `loaded`. The observer, the expiry mode and the counters stay.
    pub fn replace_all(&mut self, loaded: Self) {
        let databases =
            if loaded.is_active() { loaded.databases } else { self.databases.max(loaded.databases) };
        (0..databases).for_each(|db| self.touch_all(db, |_, key| loaded.locate(db, key).is_some()));
        self.flush_all(self.freer.lazily.replica_flush); // which forgets all addresses
        (self.dbs, self.databases, self.active) = (loaded.dbs, databases, loaded.active);
        self.dbs.resize_with(databases.max(self.dbs.len()), || None);
        self.set_groups(self.groups.clone());
        self.expired.clear();
        self.lapsed.clear();
        self.cursor = ExpiryCursor::default();
    }

    /// Sets the slots whose keys are still arriving from another shard. Until all have arrived, these keys neither
    /// expire nor are evicted, because later parts of the transfer rely on them.
    pub fn stage(&mut self, slots: Option<SlotSet>) {
        self.staged = slots.map(Box::new);
    }

    fn is_staged(&self, slot: Slot) -> bool {
        self.staged.as_ref().is_some_and(|staged| staged.contains(slot))
    }

    /// Number of keys in a database, without those of staged slots.
    #[must_use]
    pub fn shown_len(&self, db: usize) -> usize {
        let staged = self.staged.iter().flat_map(|staged| staged.iter());
        self.len(db) - staged.map(|slot| self.slot_len(db, slot)).sum::<usize>()
    }

    /// Number of keys in a slot.
    #[must_use]
    pub fn slot_len(&self, db: usize, slot: Slot) -> usize {
        self.db(db).and_then(|db| db.slot(slot)).map_or(0, |table| table.len())
    }

    /// Bytes that the keys and values of a slot take.
    #[must_use]
    pub fn slot_memory(&self, db: usize, slot: Slot) -> usize {
        self.db(db).and_then(|db| db.slot(slot)).map_or(0, |table| table.memory())
    }

    /// Bytes of the values of a slot that are only on disk, or in parts.
    #[must_use]
    pub fn slot_cold_bytes(&self, db: usize, slot: Slot) -> usize {
        self.db(db).map_or(0, |db| db.cold_bytes(slot))
    }

    /// The entries of a slot, including expired ones.
    pub fn slot_entries(&self, db: usize, slot: Slot) -> impl Iterator<Item = EntryRef<'_>> {
        self.db(db).and_then(|db| db.slot(slot)).into_iter().flat_map(|table| table.iter())
    }

    /// The lowest slot from `from` on that holds a key.
    #[must_use]
    pub fn next_occupied_slot(&self, db: usize, from: Slot) -> Option<Slot> {
        self.db(db)?.next_occupied(from)
    }

    /// The visible entries of a database, in the order of their slots.
    pub fn entries(&self, at: At) -> impl Iterator<Item = EntryRef<'_>> {
        let db = self.db(at.db);
        let shown = |slot: &Slot| !self.is_staged(*slot);
        let slots =
            db.into_iter().flat_map(move |db| db.occupied().filter(shown).filter_map(|slot| db.slot(slot)));
        slots.flat_map(|table| table.iter()).filter(move |entry| !self.is_gone(entry, at.now))
    }

    /// Shows some entries of a slot from `cursor` on, including expired ones. Returns the next cursor, or 0 at the end.
    /// A key that exists during the whole scan is shown at least once.
    pub fn scan_slot(&self, db: usize, slot: Slot, cursor: u64, mut show: impl FnMut(EntryRef<'_>)) -> u64 {
        let table = self.db(db).and_then(|db| db.slot(slot));
        table.map_or(0, |table| table.scan(cursor, |page| page.iter().for_each(&mut show)))
    }

    /// Shows entries from `cursor` on until at least `count` were checked. Returns the next cursor, or 0 at the end. A
    /// key that exists during the whole scan is shown, whatever else changes. The low 14 bits of a cursor are its slot.
    pub fn scan(&self, at: At, cursor: u64, count: usize, mut show: impl FnMut(EntryRef<'_>)) -> u64 {
        let mut seen = 0;
        let mut from = (cursor % u64::from(SLOT_COUNT)) as Slot;
        let mut within = cursor / u64::from(SLOT_COUNT);
        while seen < count {
            let Some(slot) = self.next_occupied_slot(at.db, from) else { return 0 };
            let Some(table) = self.db(at.db).and_then(|db| db.slot(slot)) else { return 0 };
            if slot != from {
                (from, within) = (slot, 0);
            }
            if self.is_staged(slot) {
                seen += 1;
                (from, within) = (slot + 1, 0);
                continue;
            }
            within = table.scan(within, |page| {
                page.iter().filter(|entry| !self.is_gone(entry, at.now)).for_each(&mut show);
                seen += page.len().max(1);
            });
            if within == 0 {
                from += 1;
            }
        }
        match within {
            0 => self.next_occupied_slot(at.db, from).map_or(0, u64::from),
            _ => within * u64::from(SLOT_COUNT) + u64::from(from),
        }
    }

    /// A random visible key. Gives up after some attempts if most keys are hidden.
    pub fn random_key(&self, at: At, random: &mut fastrand::Rng) -> Option<&[u8]> {
        const ATTEMPTS: usize = 100;
        let db = self.db(at.db).filter(|db| db.len() > 0)?;
        let mut picks = (0..ATTEMPTS).filter_map(|_| db.nth(random.usize(..db.len())));
        let shown = |key: &[u8]| self.staged.is_none() || !self.is_staged(self.groups.slot(key));
        let found = picks.find(|entry| !self.is_gone(entry, at.now) && shown(entry.key));
        // Staged keys may outnumber the others by far.
        let among_first = || {
            let count = self.staged.as_ref().map(|_| self.shown_len(at.db)).filter(|count| *count > 0)?;
            self.entries(at).take(random.usize(1..=count.min(ATTEMPTS))).last()
        };
        found.or_else(among_first).map(|entry| entry.key)
    }
}
