//! Point-in-time views of single values in memory, for replies that are streamed while writes continue.
//!
//! A snapshot reads from the live collection. Before a write changes an element that a snapshot has not read yet, the
//! collection saves the old version in that snapshot's cursor. If the memory budget refuses the copy, the snapshot
//! fails and the write proceeds. A collection that is dropped passes its contents to its snapshots.
//!
//! Unlike a [`Tap`](super::Tap), a snapshot keeps the order of the elements, covers any range, and has no limit on the
//! number of concurrent readers.

mod fields;
mod list;
mod scored;
mod string;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

pub(super) use fields::FieldCursor;
pub(super) use list::ItemCursor;
pub(super) use scored::MemberCursor;
pub use string::StringSnapshot;

use super::{Element, ValueRef};
use crate::resp::{Budget, Shortfall};

/// The memory budget is checked each time a cursor's saved elements have grown by this many bytes.
const CHECK_EVERY: usize = 64 << 10;

/// Receives an element, and returns whether it has consumed it. If not, the next read starts with the same element.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(Element<'_>) -> bool;

/// Returns the values of a key name in all databases.
pub(crate) type Find<'a, 'k> = &'a dyn Fn(&[u8]) -> Vec<ValueRef<'k>>;

/// The state of a streamed reply after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Step {
    /// More may follow.
    More,
    /// The value has left the keyspace and has not been dropped yet. Try again later.
    Pending,
    /// Everything has been read.
    Done,
}

/// A point-in-time view of the elements of a collection.
pub trait Snapshot: Debug + Send + Sync {
    /// Visits the next few elements. Fails if there was no memory to save an element that has changed.
    fn read(&mut self, find: Find<'_, '_>, visit: Visit<'_>) -> Result<Step, Shortfall>;

    /// The bytes of old data that are kept only for this snapshot.
    fn retained(&self) -> usize;
}

/// The position of a snapshot in one type of collection, with the elements saved for it.
pub(super) trait Cursor: Debug + Send + Sized + 'static {
    type Collection: Debug + Send;

    /// The collection of a value and its snapshots, if the value has this encoding.
    fn find(value: ValueRef<'_>) -> Option<(&Self::Collection, &Snapshots<Self>)>;

    /// Visits the next few elements. Returns whether more may follow.
    fn read(&mut self, live: &Self::Collection, saved: &mut Saved, visit: Visit<'_>) -> bool;
}

/// Accounts for the memory of the elements that a cursor has saved.
#[derive(Debug)]
pub(super) struct Saved {
    budget: Budget,
    bytes: usize,
    unchecked: usize,
}

impl Saved {
    /// The estimated bytes that a saved element takes in addition to its content.
    const OVERHEAD: usize = 96;

    fn add(&mut self, bytes: usize) -> Result<(), Shortfall> {
        self.unchecked += bytes + Self::OVERHEAD;
        if self.unchecked >= CHECK_EVERY {
            (self.budget)(std::mem::take(&mut self.unchecked), self.bytes)?;
        }
        self.bytes += bytes + Self::OVERHEAD;
        Ok(())
    }

    fn remove(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes + Self::OVERHEAD);
    }
}

#[derive(Debug)]
struct Shared<C: Cursor> {
    key: Box<[u8]>,
    /// The collection and its size in bytes, once its owner has dropped it.
    dropped: Option<(Box<C::Collection>, usize)>,
    cursors: BTreeMap<u64, Result<(C, Saved), Shortfall>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The open snapshots of a collection. A clone has none.
#[derive(Debug)]
pub(super) struct Snapshots<C: Cursor>(OnceLock<Arc<Mutex<Shared<C>>>>);

impl<C: Cursor> Default for Snapshots<C> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<C: Cursor> Clone for Snapshots<C> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<C: Cursor> Snapshots<C> {
    /// Whether a snapshot may be open.
    #[inline]
    pub(super) fn any(&mut self) -> bool {
        self.0.get_mut().is_some_and(|shared| Arc::strong_count(shared) > 1)
    }

    fn open(&self, key: &[u8], cursor: C, budget: Budget) -> Box<dyn Snapshot> {
        let new = || Shared { key: key.into(), dropped: None, cursors: BTreeMap::new() };
        let shared = self.0.get_or_init(|| Arc::new(Mutex::new(new())));
        let state = &mut *lock(shared);
        let id = state.cursors.last_key_value().map_or(0, |(id, _)| id + 1);
        state.key = key.into();
        state.cursors.insert(id, Ok((cursor, Saved { budget, bytes: 0, unchecked: 0 })));
        Box::new(Handle { shared: Arc::clone(shared), id })
    }

    /// Tells each cursor about a write. A cursor that runs out of memory is freed, and its snapshot fails.
    #[cold]
    pub(super) fn update(&self, mut update: impl FnMut(&mut C, &mut Saved) -> Result<(), Shortfall>) {
        let Some(shared) = self.0.get() else { return };
        for state in lock(shared).cursors.values_mut() {
            if let Ok((cursor, saved)) = state
                && let Err(shortfall) = update(cursor, saved)
            {
                *state = Err(shortfall);
            }
        }
    }

    /// Keeps a dropped collection of `bytes` until its last snapshot is closed.
    #[cold]
    pub(super) fn keep(self, bytes: usize, collection: C::Collection) {
        if let Some(shared) = self.0.get() {
            lock(shared).dropped = Some((Box::new(collection), bytes));
        }
    }

    fn rename(value: ValueRef<'_>, key: &[u8]) {
        if let Some(shared) = C::find(value).and_then(|(_, snapshots)| snapshots.0.get()) {
            lock(shared).key = key.into();
        }
    }
}

#[derive(Debug)]
struct Handle<C: Cursor> {
    shared: Arc<Mutex<Shared<C>>>,
    id: u64,
}

impl<C: Cursor> Snapshot for Handle<C> {
    fn read(&mut self, find: Find<'_, '_>, visit: Visit<'_>) -> Result<Step, Shortfall> {
        let Shared { key, dropped, cursors } = &mut *lock(&self.shared);
        let Some(state) = cursors.get_mut(&self.id) else { return Ok(Step::Done) };
        let (cursor, saved) = state.as_mut().map_err(|shortfall| *shortfall)?;
        let is_own = |all: &Snapshots<C>| all.0.get().is_some_and(|shared| Arc::ptr_eq(shared, &self.shared));
        let live = match dropped {
            Some((collection, _)) => Some(&**collection),
            None => {
                find(key).into_iter().filter_map(C::find).find(|(_, all)| is_own(all)).map(|(live, _)| live)
            }
        };
        Ok(match live.map(|live| cursor.read(live, saved, visit)) {
            Some(true) => Step::More,
            Some(false) => Step::Done,
            None => Step::Pending,
        })
    }

    fn retained(&self) -> usize {
        let shared = lock(&self.shared);
        let saved = shared.cursors.get(&self.id).into_iter().flatten().map(|(_, saved)| saved.bytes);
        saved.sum::<usize>()
            + shared.dropped.as_ref().map_or(0, |(_, bytes)| bytes / shared.cursors.len().max(1))
    }
}

impl<C: Cursor> Drop for Handle<C> {
    fn drop(&mut self) {
        let Shared { dropped, cursors, .. } = &mut *lock(&self.shared);
        let budget = cursors.remove(&self.id).and_then(Result::ok).map(|(_, saved)| saved.budget);
        let Some((collection, bytes)) = dropped.take_if(|_| cursors.is_empty()) else { return };
        // If memory is short, the collection is freed here, because the next write needs its space. The same happens if
        // the thread cannot be spawned.
        if budget.is_some_and(|budget| budget(CHECK_EVERY, bytes).is_ok()) {
            let _ = std::thread::Builder::new().name("kv-lazy-free".into()).spawn(move || drop(collection));
        }
    }
}

impl ValueRef<'_> {
    /// Opens a snapshot of a whole hash or set, or of `range` in a list or sorted set. Only a sorted set can be read in
    /// reverse. Returns `None` for other types, small encodings and chunked collections.
    pub fn snapshot(
        self,
        key: &[u8],
        range: Range<usize>,
        reverse: bool,
        budget: Budget,
    ) -> Option<Box<dyn Snapshot>> {
        Some(match self {
            Self::List(_) => {
                let (chunks, snapshots) = ItemCursor::find(self)?;
                snapshots.open(key, ItemCursor::new(chunks, range)?, budget)
            }
            Self::ZSet(_) => MemberCursor::find(self)?.1.open(key, MemberCursor::new(range, reverse), budget),
            _ => FieldCursor::find(self)?.1.open(key, FieldCursor::new(matches!(self, Self::Set(_))), budget),
        })
    }

    /// Lets the value's snapshots find it under a new key.
    pub(super) fn rename_snapshots(self, key: &[u8]) {
        Snapshots::<FieldCursor>::rename(self, key);
        Snapshots::<ItemCursor>::rename(self, key);
        Snapshots::<MemberCursor>::rename(self, key);
    }
}
