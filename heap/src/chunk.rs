//! The addresses of slabs. They come from the system in chunks, which are never unmapped. The first megabyte of a chunk holds the
//! records of its other slabs, so that the address of a block leads to its records.

use std::ops::Range;
use std::ptr::{self, NonNull};

use super::slab::{SLAB, Slab};

/// The bytes of a chunk. Its address is a multiple of this.
const CHUNK: usize = 64 * SLAB;

/// The lists in which a slab can be at the same time.
pub(super) const LISTS: usize = 2;

/// The neighbours in each list, and the records. With all bytes zero it is in no list.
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

/// A slab. Its records belong to whoever holds the lock of its class or of the pool, or has just taken it from one of them. Handles
/// must be used by that owner only; this is why they stay within this crate.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(super) struct Handle(NonNull<Record>);

// SAFETY: the records are plain data, and only one thread owns them at a time.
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

    /// Reads or changes the records. `with` must not reach them by another handle.
    #[inline(always)]
    pub(super) fn with<R>(self, with: impl FnOnce(&mut Slab) -> R) -> R {
        // SAFETY: the caller owns the records, and they stay mapped.
        with(unsafe { &mut (*self.0.as_ptr()).slab })
    }

    #[inline(always)]
    fn link<const LIST: usize, R: Default>(self, with: impl FnOnce(&mut Links) -> R) -> R {
        // SAFETY: as in `with`.
        unsafe { &mut (*self.0.as_ptr()).links }.get_mut(LIST).map(with).unwrap_or_default()
    }

    /// Has the system map these pages now. Before Linux 5.14 it refuses, and maps each at its first use. Anybody may call this.
    pub(super) fn populate(self, pages: Range<usize>) {
        // SAFETY: the pages are the slab's, and keep their contents.
        unsafe {
            libc::madvise(self.start().add(pages.start).cast(), pages.len(), libc::MADV_POPULATE_WRITE)
        };
    }

    /// Returns the pages without blocks to the system.
    pub(super) fn purge(self) {
        let release = |pages: Range<usize>| {
            // SAFETY: these are whole pages of the slab, and no block in them is in use.
            unsafe { libc::madvise(self.start().add(pages.start).cast(), pages.len(), libc::MADV_DONTNEED) };
        };
        self.with(|slab| slab.purge(release));
    }
}

/// Slabs that were never used.
pub(super) struct Fresh(Option<Handle>);

impl Fresh {
    pub(super) const NONE: Self = Self(None);

    /// The next slab; `None` if the system has no more addresses.
    pub(super) fn take(&mut self) -> Option<Handle> {
        // SAFETY: the second megabyte of a chunk is its first slab.
        let slab = self.0.or_else(|| Some(unsafe { Handle::of(map()?.add(SLAB)) }.0))?;
        let next = slab.start().wrapping_add(SLAB);
        // SAFETY: `next` is in the same chunk, unless it is where a chunk begins.
        self.0 = (!next.addr().is_multiple_of(CHUNK)).then(|| unsafe { Handle::of(next) }.0);
        Some(slab)
    }
}

/// The bytes of a page of the system.
pub(super) fn page_size() -> usize {
    // SAFETY: it only reads a number.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(SLAB)
}

/// Maps a chunk. It takes no memory until it is touched.
fn map() -> Option<*mut u8> {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a new mapping, of which the parts before and after an aligned chunk are unmapped again.
    unsafe {
        let mapped = libc::mmap(ptr::null_mut(), 2 * CHUNK, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0);
        if mapped == libc::MAP_FAILED {
            return None;
        }
        // The highest chunk, which can adjoin the last one: the system then counts them as one mapping.
        let before = CHUNK - mapped.addr() % CHUNK;
        let chunk = mapped.add(before);
        libc::munmap(mapped, before);
        if before < CHUNK {
            libc::munmap(chunk.add(CHUNK), CHUNK - before);
        }
        // One block would keep a huge page resident.
        libc::madvise(chunk, CHUNK, libc::MADV_NOHUGEPAGE);
        Some(chunk.cast())
    }
}

/// A list of slabs that needs no memory. A slab is in at most one list with the number `LIST`.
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

    /// Whether a slab is in this list. It must not be in another one with the same number.
    #[inline(always)]
    pub(super) fn has(&self, slab: Handle) -> bool {
        self.first == Some(slab) || slab.link::<LIST, _>(|links| links.previous.is_some())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Handle> {
        std::iter::successors(self.first, |slab| slab.link::<LIST, _>(|links| links.next))
    }

    /// Makes a slab the first one.
    pub(super) fn push(&mut self, slab: Handle) {
        let next = self.first.replace(slab);
        slab.link::<LIST, _>(|links| *links = Links { previous: None, next });
        if let Some(next) = next {
            next.link::<LIST, _>(|links| links.previous = Some(slab));
        }
        self.len += 1;
    }

    /// Removes a slab that is in this list.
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
