//! The node's allocator. Unlike the system's, it says which blocks are worth moving, so that the data can be compacted.
//!
//! Blocks of up to 64 kB lie in slabs, each of one size class. A block has no header, and a hole fits any block of its class. So moving
//! a byte frees a byte. A new block always takes the first hole: in the first slab of its class, at the lowest address. To compact a
//! class, [`Heap::plan`] puts its fullest slabs first, and names the blocks that lie behind the last hole. Their owner copies them.
//!
//! Larger blocks come from the system's allocator. They are never moved, since a hole between them consists of whole pages.

#![expect(unsafe_code, reason = "an allocator")]

mod chunk;
mod class;
mod slab;
#[cfg(test)]
mod tests;

use std::alloc::{GlobalAlloc, Layout, System};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use chunk::{Fresh, Handle, List};
use class::{ALIGN, CLASSES, LARGEST};
use slab::SLAB;

/// How many empty slabs keep their pages for the next class that needs a slab.
const WARM: usize = 4;

/// A class maps this part of its size in advance, if that is within these bytes.
const AHEAD_PART: usize = 512;
const AHEAD: Range<usize> = 16 * 1024..128 * 1024;

/// The slabs of one size class.
struct Class {
    /// The slabs that have a free block, in the order in which they are filled.
    open: List<0>,
    /// The slabs that may have resident pages without a block.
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

/// The state of the allocator. Nothing allocates while it holds one of these locks, and the pool is locked last.
pub struct Heap {
    classes: [Mutex<Class>; CLASSES],
    pool: Mutex<Pool>,
    /// The bytes in use that come from the system's allocator.
    large: AtomicU64,
    grown: AtomicU64,
}

/// The heap of [`Allocator`].
pub static HEAP: Heap = Heap::new();

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The class of a block; `None` if it comes from the system's allocator.
#[inline(always)]
fn class_of(size: usize, align: usize) -> Option<usize> {
    (size <= LARGEST && align <= ALIGN).then(|| class::of(size))
}

/// The blocks that are worth moving.
#[derive(Debug, Default)]
pub struct Plan {
    /// By the number of a slab: the offset from which on its blocks should move.
    slabs: hashbrown::HashMap<usize, usize>,
}

impl Plan {
    /// Whether the block at this address should be copied into a new one.
    #[must_use]
    pub fn moves(&self, address: usize) -> bool {
        self.slabs.get(&(address / SLAB)).is_some_and(|from| address % SLAB >= *from)
    }
}

impl Class {
    /// Puts the fullest slabs first, as far as sixteenths tell them apart.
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

    /// Adds the slabs with blocks that should move, each with the offset of the first such block, as far as `found` has room.
    fn plan(&mut self, size: usize, found: &mut Vec<(usize, usize)>) {
        /// Less than this is not worth any move.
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
        // Holes of large blocks are mostly whole pages, which are returned without a move.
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

    /// The bytes of all blocks that are in use; 0 in a program that has another allocator.
    pub fn allocated(&self) -> u64 {
        let small =
            self.classes.iter().enumerate().map(|(class, slabs)| lock(slabs).live * class::size(class));
        small.sum::<usize>() as u64 + self.large.load(Relaxed)
    }

    /// A count that rises by at least each byte that the heap takes from the system, and never falls.
    #[inline(always)]
    pub fn grown(&self) -> u64 {
        self.grown.load(Relaxed)
    }

    /// Chooses the blocks to move, and the holes that new blocks fill first.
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

    /// Returns pages without blocks to the system. Each step of the iterator does so for one slab.
    pub fn purge(&self) -> impl Iterator<Item = ()> + Send {
        let of_classes = self.classes.iter().flat_map(|slabs| {
            // Counted beforehand, because blocks may be freed all the time.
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

    /// Counts the new pages of a block. A large class maps further ones with them, which takes half the time of a fault for each.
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

    /// Gives a class one more slab.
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
        // SAFETY: the block is one of a slab.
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

    /// Counts a block of the system's allocator that had `old` bytes and has `new` ones, unless the allocation has failed.
    fn count_large(&self, block: *mut u8, old: usize, new: usize) -> *mut u8 {
        if !block.is_null() {
            self.large.fetch_add((new as u64).wrapping_sub(old as u64), Relaxed);
            self.grown.fetch_add(new.saturating_sub(old) as u64, Relaxed);
        }
        block
    }
}

// SAFETY: a block is handed out once until it is freed, has at least the size of its class, and lies at a multiple of that size in its
// slab. The layout alone decides who serves a block, so it goes back to where it came from.
unsafe impl GlobalAlloc for Heap {
    #[inline(always)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match class_of(layout.size(), layout.align()) {
            Some(class) => self.take(class).unwrap_or(std::ptr::null_mut()),
            // SAFETY: here and below, the caller's promises are passed on.
            None => self.count_large(unsafe { System.alloc(layout) }, 0, layout.size()),
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match class_of(layout.size(), layout.align()) {
            Some(class) => {
                let block = self.take(class).inspect(|block| unsafe { block.write_bytes(0, layout.size()) });
                block.unwrap_or(std::ptr::null_mut())
            }
            None => self.count_large(unsafe { System.alloc_zeroed(layout) }, 0, layout.size()),
        }
    }

    #[inline(always)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match class_of(layout.size(), layout.align()) {
            Some(class) => unsafe { self.free(class, block) },
            None => unsafe { System.dealloc(self.count_large(block, layout.size(), 0), layout) },
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (class_of(layout.size(), layout.align()), class_of(size, layout.align())) {
            (None, None) => {
                self.count_large(unsafe { System.realloc(block, layout, size) }, layout.size(), size)
            }
            (old, new) if old == new => block,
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

/// The allocator with which a node can compact its data. A program installs it as its `#[global_allocator]`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocator;

// SAFETY: every call goes to the one heap.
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
