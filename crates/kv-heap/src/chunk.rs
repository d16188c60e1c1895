//! Address space for slabs. It is mapped from the OS in aligned chunks, which are never unmapped. The first
//! megabyte of a chunk holds the metadata for its slabs, so a block's metadata can be found from its address.

use std::ops::Range;
use std::ptr::{self, NonNull};

use super::slab::{SLAB, Slab};

/// Size and alignment of a chunk.
const CHUNK: usize = 64 * SLAB;

/// Number of lists that a slab can be on at the same time.
pub(super) const LISTS: usize = 2;

/// A slab's list links and metadata. An all-zero record is not on any list.
#[repr(C, align(64))]
struct Record {
    links: [Links; LISTS],
    slab: Slab,
}

const _: () = assert!(CHUNK / SLAB * size_of::<Record>() <= SLAB);

#[derive(Clone, Copy)]
struct Links {
    previous: Option<Handle>,
    next: Option<Handle>,
}

/// A handle to a slab. The slab's metadata is owned by the thread that holds the lock of its class or of the
/// pool, or that has just removed the slab from either. Only the owner may use the handle, which is why
/// handles are private to this crate.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(super) struct Handle(NonNull<Record>);

// SAFETY: the metadata is plain data, and only one thread owns it at a time.
unsafe impl Send for Handle {}

impl Handle {
    /// The slab of a block, and the block's offset in it.
    ///
    /// # Safety
    /// `block` must point into a slab.
    #[inline(always)]
    pub(super) unsafe fn of(block: *mut u8) -> (Self, usize) {
        let within = block.addr() % CHUNK;
        // SAFETY: the chunk is one mapping, and begins with a record for each of its slabs.
        let record = unsafe { NonNull::new_unchecked(block.sub(within).cast::<Record>().add(within / SLAB)) };
        (Self(record), within % SLAB)
    }

    /// The address of the slab's first block.
    #[inline(always)]
    pub(super) fn start(self) -> *mut u8 {
        let within = self.0.addr().get() % CHUNK;
        self.0.as_ptr().cast::<u8>().wrapping_sub(within).wrapping_add(within / size_of::<Record>() * SLAB)
    }

    /// Gives access to the slab's metadata. `with` must not access the same metadata through another handle.
    #[inline(always)]
    pub(super) fn with<R>(self, with: impl FnOnce(&mut Slab) -> R) -> R {
        // SAFETY: the caller owns the metadata, and it is never unmapped.
        with(unsafe { &mut (*self.0.as_ptr()).slab })
    }

    #[inline(always)]
    fn link<const LIST: usize, R: Default>(self, with: impl FnOnce(&mut Links) -> R) -> R {
        // SAFETY: as in `with`.
        unsafe { &mut (*self.0.as_ptr()).links }.get_mut(LIST).map(with).unwrap_or_default()
    }

    /// Prefaults `pages`. Before Linux 5.14 the call fails, and each page is faulted in on first use. The
    /// caller need not own the slab.
    pub(super) fn populate(self, pages: Range<usize>) {
        // SAFETY: the pages belong to this slab, and their contents are preserved.
        unsafe {
            libc::madvise(self.start().add(pages.start).cast(), pages.len(), libc::MADV_POPULATE_WRITE)
        };
    }

    /// Returns pages that contain no live blocks to the OS.
    pub(super) fn purge(self) {
        let release = |pages: Range<usize>| {
            // SAFETY: these are whole pages of the slab, and no block in them is in use.
            unsafe { libc::madvise(self.start().add(pages.start).cast(), pages.len(), libc::MADV_DONTNEED) };
        };
        self.with(|slab| slab.purge(release));
    }
}

/// A supply of slabs that have never been used.
pub(super) struct Fresh(Option<Handle>);

impl Fresh {
    pub(super) const NONE: Self = Self(None);

    /// Returns the next slab, or `None` if the address space is exhausted.
    pub(super) fn take(&mut self) -> Option<Handle> {
        // SAFETY: the second megabyte of a chunk is its first slab.
        let slab = self.0.or_else(|| Some(unsafe { Handle::of(map()?.add(SLAB)) }.0))?;
        let next = slab.start().wrapping_add(SLAB);
        // SAFETY: `next` is in the same chunk unless it falls on a chunk boundary.
        self.0 = (!next.addr().is_multiple_of(CHUNK)).then(|| unsafe { Handle::of(next) }.0);
        Some(slab)
    }
}

/// The OS page size in bytes.
pub(super) fn page_size() -> usize {
    // SAFETY: `sysconf` only reads a system setting.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(SLAB)
}

/// Maps a chunk. It takes no memory until it is touched.
fn map() -> Option<*mut u8> {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: this creates a new mapping, and only unmaps its excess before and after the aligned chunk.
    unsafe {
        let mapped = libc::mmap(ptr::null_mut(), 2 * CHUNK, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0);
        if mapped == libc::MAP_FAILED {
            return None;
        }
        // Use the highest aligned chunk. It may be adjacent to the previous chunk, so that the kernel merges
        // the two mappings.
        let before = CHUNK - mapped.addr() % CHUNK;
        let chunk = mapped.add(before);
        libc::munmap(mapped, before);
        if before < CHUNK {
            libc::munmap(chunk.add(CHUNK), CHUNK - before);
        }
        // Disable huge pages, because a single live block would keep a whole huge page resident.
        libc::madvise(chunk, CHUNK, libc::MADV_NOHUGEPAGE);
        Some(chunk.cast())
    }
}

/// An intrusive list of slabs. A slab can be on at most one list for each value of `LIST`.
pub(super) struct List<const LIST: usize> {
    first: Option<Handle>,
    len: usize,
}

impl<const LIST: usize> List<LIST> {
    pub(super) const EMPTY: Self = Self { first: None, len: 0 };

    #[inline(always)]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline(always)]
    pub(super) fn first(&self) -> Option<Handle> {
        self.first
    }

    /// Whether a slab is on this list. The slab must not be on another list with the same `LIST`.
    #[inline(always)]
    pub(super) fn has(&self, slab: Handle) -> bool {
        self.first == Some(slab) || slab.link::<LIST, _>(|links| links.previous.is_some())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Handle> {
        std::iter::successors(self.first, |slab| slab.link::<LIST, _>(|links| links.next))
    }

    /// Pushes a slab onto the front of the list.
    pub(super) fn push(&mut self, slab: Handle) {
        let next = self.first.replace(slab);
        slab.link::<LIST, _>(|links| *links = Links { previous: None, next });
        if let Some(next) = next {
            next.link::<LIST, _>(|links| links.previous = Some(slab));
        }
        self.len += 1;
    }

    /// Removes a slab, which must be on this list.
    pub(super) fn remove(&mut self, slab: Handle) {
        let (previous, next) = slab.link::<LIST, _>(|links| (links.previous.take(), links.next.take()));
        match previous {
            Some(previous) => previous.link::<LIST, _>(|links| links.next = next),
            None => self.first = next,
        }
        if let Some(next) = next {
            next.link::<LIST, _>(|links| links.previous = previous);
        }
        self.len -= 1;
    }

    pub(super) fn pop(&mut self) -> Option<Handle> {
        self.first.inspect(|slab| self.remove(*slab))
    }
}
