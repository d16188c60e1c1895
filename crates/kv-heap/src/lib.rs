//! The node's allocator. Unlike the system allocator, it reports which blocks are worth moving, which enables
//! defragmentation.
//!
//! Blocks of up to 64 kB are served from slabs, each dedicated to one size class. Blocks have no header, and
//! any free block fits any allocation of its class, so every byte moved frees a byte. Allocation is
//! first-fit: it takes the lowest free address in the first slab of the class. To defragment a class,
//! [`Heap::plan`] orders its slabs fullest first, and selects the blocks that lie beyond the space needed for
//! all live blocks. Their owners then reallocate them.
//!
//! Larger blocks come from the system allocator, or directly from the kernel. They are never moved, because the
//! gaps between them consist of whole pages.

#![expect(unsafe_code, reason = "an allocator needs raw pointers")]

mod chunk;
mod class;
#[cfg(any(test, fuzzing))]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // a fuzzer reports by panicking
pub mod fuzz;
mod large;
mod slab;
#[cfg(test)]
mod tests;

use std::alloc::{GlobalAlloc, Layout};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use chunk::{Fresh, Handle, List};
use class::{ALIGN, CLASSES, LARGEST};
#[doc(hidden)]
pub use large::MAPPED_FROM;
use large::is_mapped;
use slab::SLAB;

/// Number of empty slabs kept resident for reuse by any class.
const WARM: usize = 4;

/// A growing class prefaults 1/`AHEAD_PART` of its size, capped at `AHEAD.end` bytes. Amounts below
/// `AHEAD.start` are skipped.
const AHEAD_PART: usize = 512;
const AHEAD: Range<usize> = 16 * 1024..128 * 1024;

/// The slabs of one size class.
struct Class {
    /// The slabs that have a free block, in the order in which they are filled.
    open: List<0>,
    /// The slabs that may have resident pages with no live blocks.
    unpurged: List<1>,
    /// The number of blocks that are in use.
    live: usize,
}

/// The slabs that belong to no class.
struct Pool {
    warm: List<0>,
    purged: List<0>,
    fresh: Fresh,
}

/// The allocator state. Code must not allocate while holding any of these locks. Lock order: a class first,
/// then the pool.
pub struct Heap {
    classes: [Mutex<Class>; CLASSES],
    pool: Mutex<Pool>,
    /// Bytes currently allocated from the system allocator.
    large: AtomicU64,
    grown: AtomicU64,
}

/// The heap behind [`Allocator`].
pub static HEAP: Heap = Heap::new();

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the size class for a layout, or `None` if the system allocator serves it.
#[inline(always)]
fn class_of(size: usize, align: usize) -> Option<usize> {
    (size <= LARGEST && align <= ALIGN).then(|| class::of(size))
}

/// The blocks that are worth moving.
#[derive(Debug, Default)]
pub struct Plan {
    /// Maps a slab number to the offset of the first block that should move.
    slabs: hashbrown::HashMap<usize, usize>,
}

impl Plan {
    /// Whether the block at `address` should be reallocated.
    #[must_use]
    pub fn moves(&self, address: usize) -> bool {
        self.slabs.get(&(address / SLAB)).is_some_and(|from| address % SLAB >= *from)
    }
}

impl Class {
    /// Orders the open slabs fullest first, using 16 occupancy buckets.
    fn sort(&mut self) {
        let mut by_share = [List::<0>::EMPTY; 16];
        while let Some(slab) = self.open.pop() {
            let share = slab.with(|slab| slab.live() * 16 / slab.capacity());
            by_share.get_mut(share).into_iter().for_each(|list| list.push(slab));
        }
        for list in &mut by_share {
            while let Some(slab) = list.pop() {
                self.open.push(slab);
            }
        }
    }

    /// Adds each slab that has blocks to move, with the offset of the first such block, to `found`. Never
    /// grows `found` beyond its capacity.
    fn plan(&mut self, size: usize, found: &mut Vec<(usize, usize)>) {
        /// Reclaiming less than this is not worth moving any blocks.
        const LITTLE: usize = 16 * 1024;
        self.sort();
        let sum =
            |of: fn(&mut slab::Slab) -> usize| self.open.iter().map(|slab| slab.with(of)).sum::<usize>();
        let mut unplaced = sum(|slab| slab.live());
        let holes = sum(|slab| slab.resident()).saturating_sub(unplaced * size);
        let mut moved = 0;
        for slab in self.open.iter() {
            let kept = unplaced.min(slab.with(|slab| slab.capacity()));
            unplaced -= kept;
            let behind = slab.with(|slab| slab.live_from(kept));
            if behind > 0 && found.len() < found.capacity() {
                found.push((slab.start().addr() / SLAB, kept * size));
                moved += behind * size;
            }
        }
        // In large size classes, most free space is whole pages, which can be released without moving
        // anything.
        if holes < LITTLE.max(self.live * size / 200).max(moved / 4) {
            found.clear();
        }
    }
}

impl Heap {
    const fn new() -> Self {
        Self {
            classes: [const { Mutex::new(Class { open: List::EMPTY, unpurged: List::EMPTY, live: 0 }) }; _],
            pool: Mutex::new(Pool { warm: List::EMPTY, purged: List::EMPTY, fresh: Fresh::NONE }),
            large: AtomicU64::new(0),
            grown: AtomicU64::new(0),
        }
    }

    /// Total size of all live blocks in bytes, or 0 if the binary uses a different allocator.
    pub fn allocated(&self) -> u64 {
        let small =
            self.classes.iter().enumerate().map(|(class, slabs)| lock(slabs).live * class::size(class));
        small.sum::<usize>() as u64 + self.large.load(Relaxed)
    }

    /// A monotonic counter that increases by at least the number of bytes that the heap obtains from the OS.
    #[inline(always)]
    pub fn grown(&self) -> u64 {
        self.grown.load(Relaxed)
    }

    /// Selects the blocks to move, and reorders the slabs so that new blocks fill the right gaps first.
    pub fn plan(&self) -> Plan {
        let (mut plan, mut found) = (Plan::default(), Vec::new());
        for (class, slabs) in self.classes.iter().enumerate() {
            let open = lock(slabs).open.len();
            found.reserve(open);
            lock(slabs).plan(class::size(class), &mut found);
            plan.slabs.extend(found.drain(..));
        }
        plan
    }

    /// Returns unused pages to the OS. Each step of the iterator purges one slab.
    pub fn purge(&self) -> impl Iterator<Item = ()> + Send {
        let of_classes = self.classes.iter().flat_map(|slabs| {
            // Fix the count up front, because concurrent frees can keep adding slabs.
            let count = lock(slabs).unpurged.len();
            (0..count).map_while(|_| {
                let mut slabs = lock(slabs);
                slabs.unpurged.pop().map(Handle::purge)
            })
        });
        of_classes.chain((0..WARM).map_while(|_| {
            let slab = lock(&self.pool).warm.pop()?;
            slab.purge();
            lock(&self.pool).purged.push(slab);
            Some(())
        }))
    }

    #[inline(always)]
    fn take(&self, class: usize) -> Option<*mut u8> {
        let mut slabs = lock(self.classes.get(class)?);
        let slab = match slabs.open.first() {
            Some(slab) => slab,
            None => self.enlarge(&mut slabs, class)?,
        };
        let ((offset, grown), is_full) = slab.with(|slab| (slab.take(), slab.live() == slab.capacity()));
        slabs.live += 1;
        if is_full {
            slabs.open.remove(slab);
        }
        if grown > 0 {
            self.grow(slabs, class, (slab, offset), grown);
        }
        Some(slab.start().wrapping_add(offset))
    }

    /// Accounts for a block's newly resident pages. A class with many live bytes also prefaults the following
    /// pages, which takes half as long as faulting each one.
    #[inline(never)]
    fn grow(
        &self,
        mut slabs: MutexGuard<'_, Class>,
        class: usize,
        (slab, offset): (Handle, usize),
        mut grown: usize,
    ) {
        let ahead = slabs.live * class::size(class) / AHEAD_PART;
        if ahead >= AHEAD.start {
            let (pages, more) = slab.with(|slab| slab.touch_ahead(offset, ahead.min(AHEAD.end)));
            if !slabs.unpurged.has(slab) {
                slabs.unpurged.push(slab);
            }
            drop(slabs);
            slab.populate(pages);
            grown += more;
        }
        self.grown.fetch_add(grown as u64, Relaxed);
    }

    /// Adds a slab to a class.
    #[cold]
    fn enlarge(&self, slabs: &mut Class, class: usize) -> Option<Handle> {
        let mut pool = lock(&self.pool);
        let slab = pool.warm.pop().or_else(|| pool.purged.pop()).or_else(|| pool.fresh.take())?;
        slab.with(|slab| slab.cut(class::size(class), chunk::page_size()));
        slabs.open.push(slab);
        slabs.unpurged.push(slab);
        Some(slab)
    }

    /// # Safety
    /// `block` must come from [`Heap::take`] with this class, and must not be used afterwards.
    #[inline(always)]
    unsafe fn free(&self, class: usize, block: *mut u8) {
        let Some(mut slabs) = self.classes.get(class).map(lock) else { return };
        // SAFETY: the block belongs to a slab.
        let (slab, offset) = unsafe { Handle::of(block) };
        let (was_full, left) = slab.with(|slab| {
            slab.free(offset);
            (slab.live() + 1 == slab.capacity(), slab.live())
        });
        slabs.live -= 1;
        if was_full {
            slabs.open.push(slab);
        }
        if !slabs.unpurged.has(slab) {
            slabs.unpurged.push(slab);
        }
        if left == 0 && slabs.open.len() > 1 {
            self.retire(slabs, slab);
        }
    }

    /// Moves an empty slab from its class to the pool.
    #[cold]
    fn retire(&self, mut slabs: MutexGuard<'_, Class>, slab: Handle) {
        slabs.open.remove(slab);
        slabs.unpurged.remove(slab);
        drop(slabs);
        let mut pool = lock(&self.pool);
        if pool.warm.len() < WARM {
            return pool.warm.push(slab);
        }
        drop(pool);
        slab.purge();
        lock(&self.pool).purged.push(slab);
    }

    /// Accounts for a system allocation that changed from `old` to `new` bytes, unless the allocation failed.
    fn count_large(&self, block: *mut u8, old: usize, new: usize) -> *mut u8 {
        if !block.is_null() {
            self.large.fetch_add((new as u64).wrapping_sub(old as u64), Relaxed);
            self.grown.fetch_add(new.saturating_sub(old) as u64, Relaxed);
        }
        block
    }
}

// SAFETY: a block is never handed out again before it is freed. It is at least as large as its class size,
// and starts at a multiple of that size within its slab. The layout alone selects the allocator, so a block
// always returns to the allocator that it came from.
unsafe impl GlobalAlloc for Heap {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match class_of(layout.size(), layout.align()) {
            Some(class) => self.take(class).unwrap_or(std::ptr::null_mut()),
            // SAFETY: here and below, the caller upholds the `GlobalAlloc` contract.
            None => self.count_large(unsafe { large::alloc(layout, false) }, 0, layout.size()),
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match class_of(layout.size(), layout.align()) {
            Some(class) => {
                let block = self.take(class).inspect(|block| unsafe { block.write_bytes(0, layout.size()) });
                block.unwrap_or(std::ptr::null_mut())
            }
            None => self.count_large(unsafe { large::alloc(layout, true) }, 0, layout.size()),
        }
    }

    #[inline(always)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match class_of(layout.size(), layout.align()) {
            Some(class) => unsafe { self.free(class, block) },
            None => unsafe { large::dealloc(self.count_large(block, layout.size(), 0), layout) },
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (class_of(layout.size(), layout.align()), class_of(size, layout.align())) {
            (None, None) if is_mapped(layout.size(), layout.align()) == is_mapped(size, layout.align()) => {
                self.count_large(unsafe { large::realloc(block, layout, size) }, layout.size(), size)
            }
            (Some(old), Some(new)) if old == new => block,
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

/// The allocator that lets a node defragment its data. Install it as the binary's `#[global_allocator]`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocator;

// SAFETY: every call is forwarded to the same global heap.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { HEAP.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { HEAP.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { HEAP.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe { HEAP.realloc(block, layout, size) }
    }
}
