//! Blocks that are too large for a slab. The largest have their own mapping, so that they grow without being copied
//! and stop being resident as soon as they are freed. The system allocator guarantees neither.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr;

use crate::class::ALIGN;

/// A block of at least this many bytes is never copied when it grows.
pub const MAPPED_FROM: usize = 4 << 20;

/// Whether a block has its own mapping.
pub(crate) fn is_mapped(size: usize, align: usize) -> bool {
    size >= MAPPED_FROM && align <= ALIGN
}

fn or_null(mapping: *mut libc::c_void) -> *mut u8 {
    if mapping == libc::MAP_FAILED { ptr::null_mut() } else { mapping.cast() }
}

/// # Safety
/// See [`GlobalAlloc::alloc`].
#[inline(never)]
pub(crate) unsafe fn alloc(layout: Layout, is_zeroed: bool) -> *mut u8 {
    let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new mapping is zeroed and page-aligned, and overlaps nothing.
    unsafe {
        if is_mapped(layout.size(), layout.align()) {
            or_null(libc::mmap(ptr::null_mut(), layout.size(), access, flags, -1, 0))
        } else if is_zeroed {
            System.alloc_zeroed(layout)
        } else {
            System.alloc(layout)
        }
    }
}

/// # Safety
/// See [`GlobalAlloc::dealloc`].
#[inline(never)]
pub(crate) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    // SAFETY: the layout determines where the block came from.
    unsafe {
        if is_mapped(layout.size(), layout.align()) {
            libc::munmap(block.cast(), layout.size());
        } else {
            System.dealloc(block, layout);
        }
    }
}

/// # Safety
/// See [`GlobalAlloc::realloc`]. In addition, [`is_mapped`] must be the same for the old and the new size.
pub(crate) unsafe fn realloc(block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
    // SAFETY: the layout determines where the block came from.
    unsafe {
        if is_mapped(size, layout.align()) {
            or_null(libc::mremap(block.cast(), layout.size(), size, libc::MREMAP_MAYMOVE))
        } else {
            System.realloc(block, layout, size)
        }
    }
}
