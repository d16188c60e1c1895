//! Gives a collection read access to its chunks.
//!
//! Readers borrow elements from a collection, so borrowed data is pinned until the collection is
//! [released](Reads::release). An unreadable chunk appears empty to readers. The failure is counted in
//! [`ChunkTable::failures`], and the caller that started the read must discard its result.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kv_disk::Locator;

use super::block::{self, Content, Entries, Entry};
use super::leaf::Leaf;
use super::limit::ReadLimit;
use super::table::ChunkTable;

/// An append-only arena whose items have stable addresses.
#[derive(Debug)]
pub(super) struct Held<T> {
    len: AtomicUsize,
    first: OnceLock<Box<Chunk<T>>>,
}

/// An arena segment. Each has twice the capacity of the previous one.
#[derive(Debug)]
struct Chunk<T> {
    places: Box<[OnceLock<T>]>,
    next: OnceLock<Box<Self>>,
}

impl<T> Default for Held<T> {
    fn default() -> Self {
        Self { len: AtomicUsize::new(0), first: OnceLock::new() }
    }
}

impl<T> Held<T> {
    pub(super) fn add(&self, item: T) -> &T {
        let (mut index, mut link, mut len) = (self.len.fetch_add(1, Ordering::Relaxed), &self.first, 2);
        loop {
            let places = || std::iter::repeat_with(OnceLock::new).take(len).collect();
            let chunk = link.get_or_init(|| Box::new(Chunk { places: places(), next: OnceLock::new() }));
            match chunk.places.get(index) {
                Some(place) => return place.get_or_init(|| item),
                None => (index, link, len) = (index - len, &chunk.next, len * 2),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first.get().is_none()
    }
}

#[derive(Debug)]
pub(super) struct Reads {
    pub(super) chunks: Arc<ChunkTable>,
    held: Held<Vec<u8>>,
    /// Whether elements or stream blocks have been pinned since the last release.
    has_pinned: AtomicBool,
    is_probing: AtomicBool,
    missing: Mutex<Vec<(u32, Locator)>>,
}

impl Reads {
    pub(super) fn new(chunks: &Arc<ChunkTable>) -> Self {
        let (held, has_pinned, is_probing, missing) = Default::default();
        Self { chunks: Arc::clone(chunks), held, has_pinned, is_probing, missing }
    }

    /// The ID that identifies this collection in [`ChunkTable::failure_since`].
    pub(super) fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn missing(&self) -> MutexGuard<'_, Vec<(u32, Locator)>> {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_probing(&self) -> bool {
        self.is_probing.load(Ordering::Relaxed)
    }

    /// Returns a chunk's content, or `None` if it cannot be read. If `caches` is set, it stays cached in
    /// memory.
    pub(super) fn content(&self, leaf: &Leaf, caches: bool) -> Option<Content> {
        if self.is_probing() {
            let slot = self.chunks.get(leaf.slot, true);
            let Some(record) = slot.missing() else { return Some(slot.content) };
            self.missing().push((leaf.slot, record));
            return None;
        }
        if !self.allows(leaf.bytes) {
            return None;
        }
        self.chunks.read(leaf.slot, caches).map_err(|error| self.chunks.note_failure(error, self.id())).ok()
    }

    /// Whether the [`ReadLimit`] allows reading `bytes`. A refusal counts as a failed read.
    pub(super) fn allows(&self, bytes: usize) -> bool {
        ReadLimit::allows(&self.chunks, bytes, self.has_pinned.load(Ordering::Relaxed))
    }

    /// Copies `entries` into pinned storage, so that callers can borrow them.
    pub(super) fn hold<'a>(&self, entries: impl Iterator<Item = Entry<'a>> + Clone) -> Entries<'_> {
        let block = block::of(entries);
        self.note_pinned(block.len() + size_of::<Vec<u8>>());
        Entries(self.held.add(block))
    }

    pub(super) fn note_pinned(&self, bytes: usize) {
        self.has_pinned.store(true, Ordering::Relaxed);
        ReadLimit::pin(bytes);
    }

    pub(super) fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn release(&mut self) {
        (self.held, self.has_pinned) = Default::default();
    }

    /// Runs `read` without disk access, and returns the slots and records of the chunks that were not in
    /// memory.
    pub(super) fn probe(&self, read: impl FnOnce()) -> Vec<(u32, Locator)> {
        self.is_probing.store(true, Ordering::Relaxed);
        read();
        self.is_probing.store(false, Ordering::Relaxed);
        let mut missing = std::mem::take(&mut *self.missing());
        missing.sort_unstable();
        missing.dedup();
        missing
    }
}
