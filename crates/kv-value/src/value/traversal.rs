//! Incremental point-in-time traversal of a large collection while writes continue.
//!
//! A [`Tap`] is attached to the collection. From then on, any element that has not been emitted yet is
//! emitted before it changes. The owner of the [`ElementCursor`] pulls the remaining elements in batches
//! ([`Value::visit_more`]), so every element of the original state is emitted exactly once. If the collection
//! is removed in the meantime, it is handed to the [`ElementCursor`], and the traversal continues there.
//!
//! A collection can have one tap per [`Reader`], so a snapshot and a slot migration can read it concurrently.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_disk::ReadError;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::packed::Packed;
use super::ring::Ring;
use super::{ModuleValue, Stream, Unreadable, Value};
use crate::page::Page;

/// Collections larger than this many bytes are traversed incrementally.
const INCREMENTAL_BYTES: usize = 16 * 1024;

/// How an observer should read a value.
#[derive(Debug)]
#[doc(hidden)]
pub enum ReadMode {
    /// All at once.
    Whole,
    /// Incrementally, through a [`Tap`]. Used for large collections.
    Elements,
    /// Incrementally, from this immutable buffer. Used for long strings.
    Bytes(Arc<Vec<u8>>),
    /// Incrementally, from this copy. Used for large streams.
    Stream(Stream),
    /// Incrementally, from this copy. Used for large module values.
    Module(Box<dyn ModuleValue>),
}

/// One element of a collection.
#[derive(Clone, Copy, Debug)]
pub enum Element<'a> {
    /// An element of a list, or of a set.
    One(&'a [u8]),
    /// A field of a hash, with its value.
    Pair(&'a [u8], &'a [u8]),
    /// A field of a hash, with its value and the Unix time in milliseconds at which it expires.
    Expiring(&'a [u8], &'a [u8], u64),
    /// A member of a sorted set, with its score.
    Scored(&'a [u8], f64),
}

/// Receives the emitted elements. It must consume each iterator fully.
pub type Sink = Box<dyn FnMut(&mut dyn Iterator<Item = Element<'_>>) + Send>;

/// The consumer of an incremental traversal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// A snapshot. The traversal continues even if the collection is renamed or removed.
    Snapshot,
    /// A slot migration. The traversal stops once the key no longer holds the collection.
    Move,
}

impl Reader {
    /// Given one value for snapshots and one for slot migrations, returns the value for this reader.
    fn of<T>(self, [snapshot, moved]: [T; 2]) -> T {
        if self == Self::Snapshot { snapshot } else { moved }
    }
}

struct Traversal {
    sink: Sink,
    /// Number of elements still to be emitted.
    left: usize,
    /// Whether the receiver has stopped, so that nothing more is emitted.
    over: bool,
    db: usize,
    key: Box<[u8]>,
    /// The collection, if it was removed from the keyspace.
    removed: Option<Value>,
    /// Bytes that the collection keeps only for this traversal.
    saved: usize,
    failure: Option<Unreadable>,
}

/// The current location of a collection that is being traversed.
pub enum Location {
    /// In the keyspace, under this database and key.
    Key(usize, Box<[u8]>),
    /// Removed from the keyspace.
    Removed(Value),
}

/// A handle to an incremental traversal. Dropping it stops the traversal.
#[derive(Debug)]
pub struct ElementCursor(Tap);

impl ElementCursor {
    /// Creates a traversal of the collection at `key`, which has `elements` elements. Returns the receiver's
    /// handle and the tap to attach to the collection.
    #[must_use]
    pub fn new(db: usize, key: &[u8], elements: usize, sink: Sink) -> (Self, Tap) {
        Self::of(Reader::Snapshot, db, key, elements, sink)
    }

    #[doc(hidden)]
    pub fn of(reader: Reader, db: usize, key: &[u8], left: usize, sink: Sink) -> (Self, Tap) {
        let traversal = Traversal {
            sink,
            left,
            over: false,
            db,
            key: key.into(),
            removed: None,
            saved: 0,
            failure: None,
        };
        let tap = Tap(Arc::new(Mutex::new(traversal)), reader);
        (Self(tap.clone()), tap)
    }

    #[doc(hidden)]
    pub fn reader(&self) -> Reader {
        self.0.1
    }

    /// Number of elements still to be emitted.
    #[must_use]
    pub fn left(&self) -> usize {
        self.0.lock().left
    }

    /// The disk error that stopped the traversal, if any.
    #[must_use]
    pub fn failure(&self) -> Option<Unreadable> {
        self.0.lock().failure.clone()
    }

    /// Memory that would be freed if the traversal ended, in bytes.
    #[must_use]
    #[doc(hidden)]
    pub fn retained(&self) -> usize {
        let traversal = self.0.lock();
        traversal.saved + traversal.removed.as_ref().map_or(0, Value::memory)
    }

    /// Keeps track of the collection when two databases are swapped.
    #[doc(hidden)]
    pub fn follow_swap(&self, a: usize, b: usize) {
        let db = &mut self.0.lock().db;
        if [a, b].contains(db) {
            *db = a + b - *db;
        }
    }

    /// The collection's key, if the collection is in database `db` and is still needed.
    #[doc(hidden)]
    pub fn key_in(&self, db: usize) -> Option<Box<[u8]>> {
        let traversal = self.0.lock();
        (traversal.db == db && traversal.left > 0 && traversal.removed.is_none())
            .then(|| traversal.key.clone())
    }

    #[doc(hidden)]
    pub fn location(&self) -> Location {
        let mut traversal = self.0.lock();
        match traversal.removed.take() {
            Some(value) => Location::Removed(value),
            None => Location::Key(traversal.db, traversal.key.clone()),
        }
    }

    #[doc(hidden)]
    pub fn keep(&self, value: Value) {
        self.0.lock().removed = Some(value);
    }
}

impl Drop for ElementCursor {
    fn drop(&mut self) {
        let mut traversal = self.0.lock();
        traversal.over = true;
        let removed = traversal.removed.take();
        drop(traversal);
        drop(removed); // after unlocking, because it holds a clone of the tap
    }
}

/// The link from a collection to the receiver of its elements.
#[derive(Clone)]
pub struct Tap(Arc<Mutex<Traversal>>, Reader);

impl std::fmt::Debug for Tap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tap").finish_non_exhaustive()
    }
}

impl Tap {
    /// Only the data thread takes this lock. It exists so that a keyspace can be sent to another thread.
    fn lock(&self) -> MutexGuard<'_, Traversal> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the error that stopped the traversal.
    pub(super) fn fail(&self, cause: ReadError) {
        let traversal = &mut *self.lock();
        traversal.failure = Some(Unreadable::new(&traversal.key, cause));
    }

    pub(super) fn visit<'a>(&self, elements: impl Iterator<Item = Element<'a>>) {
        let traversal = &mut *self.lock();
        if !traversal.over {
            let mut count = 0;
            (traversal.sink)(&mut elements.inspect(|_| count += 1));
            traversal.left = traversal.left.saturating_sub(count);
        }
    }

    /// Whether all elements have been emitted or the receiver has stopped.
    fn is_done(&self) -> bool {
        let traversal = self.lock();
        traversal.over || traversal.left == 0
    }
}

/// The traversals in progress on a collection, at most one per reader. A clone starts with no traversals.
#[derive(Debug)]
pub(super) struct Tapped<T>(Option<Box<[Option<T>; 2]>>);

impl<T> Default for Tapped<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Clone for Tapped<T> {
    fn clone(&self) -> Self {
        Self(None)
    }
}

/// The state of a traversal, which tracks the elements already emitted.
pub(super) trait TapCursor {
    /// The handle through which elements are sent to the receiver.
    fn tap(&self) -> &Tap;
}

impl<T: TapCursor> Tapped<T> {
    pub(super) fn set(&mut self, cursor: T) {
        let place = cursor.tap().1.of(self.0.get_or_insert_default().each_mut());
        *place = Some(cursor);
    }

    /// Whether any traversal is attached.
    #[inline]
    pub(super) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Iterates over the unfinished traversals.
    #[inline]
    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut T> {
        if self.is_set() {
            self.drop_done();
        }
        self.0.as_deref_mut().map_or(&mut [][..], |cursors| cursors).iter_mut().flatten()
    }

    #[cold]
    fn drop_done(&mut self) {
        let cursors = self.0.iter_mut().flat_map(|cursors| cursors.iter_mut());
        cursors.for_each(|cursor| _ = cursor.take_if(|cursor| cursor.tap().is_done()));
        self.0.take_if(|cursors| cursors.iter().all(Option::is_none));
    }

    /// Returns a reader's traversal, unless it has finished.
    pub(super) fn get(&mut self, reader: Reader) -> Option<&mut T> {
        self.all().find(|cursor| cursor.tap().1 == reader)
    }

    /// Returns the handle of a reader's incremental traversal, if any.
    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        reader.of(self.0.as_ref()?.each_ref()).as_ref().map(T::tap)
    }
}

macro_rules! cursors {
    ($($type:ident)*) => {$(
        impl TapCursor for $type {
            fn tap(&self) -> &Tap {
                &self.tap
            }
        }
    )*};
}

cursors! { PageCursor ListCursor ScoreCursor }

/// The sequence number of each reader's latest traversal of a hash or set.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TapNumbers([u16; 2]);

impl TapNumbers {
    /// Returns a sequence number for a new traversal. No page is marked with this number yet.
    fn next(&mut self, reader: Reader) -> u16 {
        let number = reader.of(self.0.each_mut());
        *number = number.checked_add(1).unwrap_or(1);
        *number
    }

    /// The page version that marks a page as already emitted by all current traversals.
    pub(super) fn version(self) -> u32 {
        let [snapshot, moved] = self.0.map(u32::from);
        moved << u16::BITS | snapshot
    }
}

/// Traversal state for paged hashes and sets. Each reader uses half of a page's version to store the number of the last
/// traversal that emitted the page.
#[derive(Debug)]
pub(super) struct PageCursor {
    tap: Tap,
    number: u16,
    element: for<'a> fn(&'a [u8], &'a [u8], u64) -> Element<'a>,
    next: usize,
}

impl PageCursor {
    pub(super) fn new(
        tap: Tap,
        numbers: &mut TapNumbers,
        element: for<'a> fn(&'a [u8], &'a [u8], u64) -> Element<'a>,
    ) -> Self {
        Self { number: numbers.next(tap.1), tap, element, next: 0 }
    }

    /// Emits a page that is about to change, unless it has already been emitted.
    pub(super) fn before(&mut self, page: &mut Page) {
        let shift = self.tap.1.of([0, u16::BITS]);
        let version = page.version & !(u32::from(u16::MAX) << shift) | u32::from(self.number) << shift;
        if page.version != version {
            page.version = version;
            let element = self.element;
            self.tap.visit(
                page.entries()
                    .map(|it| element(it.key, it.value.resident_string().unwrap_or_default(), it.expire_at)),
            );
        }
    }

    /// Returns the index of the next page to emit. All earlier pages have been emitted. This holds during
    /// resizing, because a split appends the new page and a page is emitted before it is merged.
    pub(super) fn advance(&mut self) -> usize {
        self.next += 1;
        self.next - 1
    }
}

/// Traversal state for multi-chunk lists.
#[derive(Debug)]
pub(super) struct ListCursor {
    tap: Tap,
    /// One mark per chunk: its sequence number plus one if it is still to be emitted, otherwise 0. The
    /// numbers increase along the list.
    marks: Ring,
    /// Number of leading marks known to be 0.
    clear: usize,
    /// The chunks that were modified or removed before they were emitted, keyed by sequence number.
    saved: BTreeMap<u32, Arc<Packed>>,
    /// Sequence number of the next chunk to emit.
    next: u32,
}

impl ListCursor {
    pub(super) fn new(tap: Tap, chunks: usize) -> Self {
        let marks = (1..).take(chunks).collect();
        Self { tap, marks, clear: 0, saved: BTreeMap::new(), next: 0 }
    }

    /// Saves a chunk that is about to change, unless it has already been emitted.
    pub(super) fn before(&mut self, index: usize, chunk: &Packed) {
        self.save(index, || Arc::new(chunk.clone()));
    }

    fn save(&mut self, index: usize, chunk: impl FnOnce() -> Arc<Packed>) {
        if let Some(mark) = self.marks.get_mut(index).filter(|mark| **mark > 0) {
            let chunk = chunk();
            self.tap.lock().saved += chunk.size();
            self.saved.insert(*mark - 1, chunk);
            *mark = 0;
        }
    }

    /// Records that a new chunk was inserted at `index`.
    pub(super) fn added(&mut self, index: usize) {
        self.marks.insert(index, 0);
        self.clear += usize::from(index <= self.clear);
    }

    /// Records that the chunk at `index` was removed, and keeps the chunk unless it has already been emitted.
    pub(super) fn removed(&mut self, index: usize, chunk: &Arc<Packed>) {
        self.save(index, || Arc::clone(chunk));
        self.clear -= usize::from(index < self.clear);
        self.marks.remove(index);
    }

    /// Emits the next chunk. Returns false if none remains.
    pub(super) fn visit_next(&mut self, chunks: &VecDeque<Packed>) -> bool {
        let visit = |chunk: &Packed| {
            let texts: Vec<_> = chunk.items().map(|item| item.text()).collect();
            self.tap.visit(texts.iter().map(|text| Element::One(text)));
        };
        if let Some(chunk) = self.saved.remove(&self.next) {
            visit(&chunk);
            let saved = &mut self.tap.lock().saved;
            *saved = saved.saturating_sub(chunk.size());
        } else {
            self.clear +=
                (self.clear..).take_while(|index| self.marks.get_mut(*index) == Some(&mut 0)).count();
            let Some((chunk, mark)) = chunks.get(self.clear).zip(self.marks.get_mut(self.clear)) else {
                return false;
            };
            visit(chunk);
            *mark = 0;
        }
        self.next += 1;
        true
    }
}

/// A set of member names. Long names are stored as randomly seeded 128-bit hashes, so that they are not copied.
#[derive(Debug)]
struct NameSet {
    short: HashSet<Box<[u8]>>,
    long: HashSet<u128>,
    seed: u64,
}

impl NameSet {
    fn new() -> Self {
        Self { short: HashSet::new(), long: HashSet::new(), seed: fastrand::u64(..) }
    }

    fn hash_if_long(&self, name: &[u8]) -> Option<u128> {
        (name.len() >= super::LONG).then(|| xxh3_128_with_seed(name, self.seed))
    }

    fn contains(&self, name: &[u8]) -> bool {
        self.hash_if_long(name).map_or_else(|| self.short.contains(name), |hash| self.long.contains(&hash))
    }

    /// Returns the memory that the name takes.
    fn insert(&mut self, name: &[u8]) -> usize {
        const ENTRY: usize = 2 * size_of::<Box<[u8]>>();
        if let Some(hash) = self.hash_if_long(name) {
            self.long.insert(hash);
            return ENTRY;
        }
        self.short.insert(name.into());
        ENTRY + name.len()
    }
}

/// Traversal state for sorted sets, which are traversed in score order.
#[derive(Debug)]
pub(super) struct ScoreCursor {
    tap: Tap,
    /// The last member that the in-order traversal has reached.
    pub(super) last: Option<(f64, Box<[u8]>)>,
    /// Members added, changed or removed since the traversal started. Any that belonged to the original state
    /// were emitted before the change.
    changed: NameSet,
}

impl ScoreCursor {
    pub(super) fn new(tap: Tap) -> Self {
        Self { tap, last: None, changed: NameSet::new() }
    }

    /// Called before a member is added, changed or removed. `score` is its current score, if it exists.
    pub(super) fn before(&mut self, member: &[u8], score: Option<f64>) {
        if self.changed.contains(member) {
            return;
        }
        self.tap.lock().saved += self.changed.insert(member);
        let is_ahead = |score: f64| {
            let last = self.last.as_ref().map(|(score, member)| (*score, &**member));
            last.is_none_or(|last| super::ZSet::order((score, member), last).is_gt())
        };
        self.tap
            .visit(score.filter(|score| is_ahead(*score)).map(|s| Element::Scored(member, s)).into_iter());
    }

    /// Emits the next members in order, skipping members that have changed.
    pub(super) fn visit<'a>(&mut self, members: impl Iterator<Item = (f64, &'a [u8])>) {
        let mut last = None;
        let all = members.inspect(|member| last = Some(*member));
        let fresh = all.filter(|(_, member)| !self.changed.contains(member));
        self.tap.visit(fresh.map(|(score, member)| Element::Scored(member, score)));
        let last = last.filter(|_| !self.tap.is_done());
        self.last = last.map(|(score, member)| (score, member.into())).or(self.last.take());
    }
}

impl Value {
    /// How an observer should read this value.
    pub fn read_mode(&self) -> ReadMode {
        let is_large = match self {
            Self::Str(value) => return value.share().map_or(ReadMode::Whole, ReadMode::Bytes),
            Self::List(value) => value.can_tap(),
            Self::Hash(value) => value.can_tap(),
            Self::Set(value) => value.can_tap(),
            Self::ZSet(value) => value.is_large(),
            // Cloning a stream is cheap, because the clone shares its blocks.
            Self::Stream(value) if value.memory() > INCREMENTAL_BYTES || value.chunked().is_some() => {
                return ReadMode::Stream(value.clone());
            }
            Self::Module(value) if value.memory() > INCREMENTAL_BYTES => {
                return ReadMode::Module(value.clone());
            }
            Self::Stream(_) | Self::Module(_) => false,
        };
        if is_large && (self.memory() > INCREMENTAL_BYTES || self.chunked().is_some()) {
            ReadMode::Elements
        } else {
            ReadMode::Whole
        }
    }

    /// Starts an incremental traversal of the collection, replacing any previous traversal by the same reader.
    pub fn set_tap(&mut self, tap: Tap) {
        match self {
            Self::Str(_) | Self::Stream(_) | Self::Module(_) => {}
            Self::List(value) => value.set_tap(tap),
            Self::Hash(value) => value.set_tap(tap),
            Self::Set(value) => value.set_tap(tap),
            Self::ZSet(value) => value.set_tap(tap),
        }
    }

    /// Returns the handle of a reader's incremental traversal, if any.
    fn tap(&self, reader: Reader) -> Option<&Tap> {
        match self {
            Self::Str(_) | Self::Stream(_) | Self::Module(_) => None,
            Self::List(value) => value.tap(reader),
            Self::Hash(value) => value.tap(reader),
            Self::Set(value) => value.tap(reader),
            Self::ZSet(value) => value.tap(reader),
        }
    }

    /// Whether a snapshot or slot migration is traversing the value.
    pub fn is_traversed(&self) -> bool {
        [Reader::Snapshot, Reader::Move]
            .into_iter()
            .filter_map(|reader| self.tap(reader))
            .any(|tap| !tap.is_done())
    }

    /// Emits a few more kilobytes of elements to a reader. Returns whether any remained.
    pub fn visit_more(&mut self, reader: Reader) -> bool {
        match self {
            Self::Str(_) | Self::Stream(_) | Self::Module(_) => false,
            Self::List(value) => value.visit_more(reader),
            Self::Hash(value) => value.visit_more(reader),
            Self::Set(value) => value.visit_more(reader),
            Self::ZSet(value) => value.visit_more(reader),
        }
    }

    /// Records that the collection has moved to another database or key.
    pub fn moved(&self, db: usize, key: &[u8]) {
        super::ValueRef::from(self).rename_snapshots(key);
        if let Some(tap) = self.tap(Reader::Snapshot) {
            let mut traversal = tap.lock();
            (traversal.db, traversal.key) = (db, key.into());
        }
    }

    /// Called when the value is removed from the keyspace. Hands the value to the owner of the [`ElementCursor`] if a
    /// snapshot is still traversing it, and returns it otherwise.
    pub fn removed(self) -> Option<Self> {
        let Some(tap) = self.tap(Reader::Snapshot).filter(|tap| !tap.is_done()).cloned() else {
            return Some(self);
        };
        tap.lock().removed = Some(self);
        None
    }
}
