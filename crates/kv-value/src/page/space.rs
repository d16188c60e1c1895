//! Manages a page's allocation: its free space, the space of removed entries, and its size.

use std::ops::Range;

use smallvec::SmallVec;

use super::entry::Head;
use super::{Full, GROUP, LANES, PAGE_MAX, Page};

impl Page {
    /// Makes room for one more entry of `len` bytes.
    /// Fails if the page would be too large.
    pub(crate) fn reserve(&mut self, len: usize) -> Result<(), Full> {
        let directory = (self.len() + 1).div_ceil(LANES) * GROUP;
        let fits_vacancy = self.vacant().len() >= len && self.used as usize + directory <= self.bytes.len();
        if fits_vacancy { Ok(()) } else { self.make_room(len, self.len() + 1) }
    }

    /// The space of the last removed entry, if it can be reused.
    #[inline]
    pub(super) fn vacant(&self) -> Range<usize> {
        let Some(start) = self.vacancy.map(|after| usize::from(after.get()) - 1) else { return 0..0 };
        start..start + self.bytes.get(start..).and_then(Head::read).map_or(0, |head| head.entry_len())
    }

    /// Ensures `len` bytes of free space in addition to a directory for `entries` entries.
    pub(super) fn make_room(&mut self, len: usize, entries: usize) -> Result<(), Full> {
        let directory = entries.div_ceil(LANES) * GROUP;
        if self.used as usize + len + directory <= self.bytes.len() {
            return Ok(());
        }
        let mut needed = self.live_bytes() + len + directory;
        if self.garbage as usize > self.vacant().len() {
            // Add 1/16 headroom. Otherwise, entries that keep changing length would trigger repeated
            // rebuilds.
            needed += needed / 16;
        }
        if needed > PAGE_MAX {
            return Err(Full);
        }
        self.rebuild(size_class(needed));
        Ok(())
    }

    /// Shrinks the allocation if much of it is unused.
    pub(super) fn trim(&mut self) {
        let needed = self.live_bytes() + self.len().div_ceil(LANES) * GROUP;
        if needed < self.bytes.len() * 5 / 8 {
            self.rebuild(size_class(needed + needed / 8));
        }
    }

    /// Whether removed entries still occupy space.
    #[doc(hidden)]
    pub fn has_garbage(&self) -> bool {
        self.garbage > 0
    }

    /// Frees the space of removed entries.
    #[doc(hidden)]
    pub fn shrink_to_fit(&mut self) {
        let capacity = size_class(self.live_bytes() + self.len().div_ceil(LANES) * GROUP);
        if self.garbage > 0 && capacity < self.bytes.len() {
            self.rebuild(capacity);
        }
    }

    /// Moves all entries into a new block of `capacity` bytes, dropping the space of removed entries.
    pub(super) fn rebuild(&mut self, capacity: usize) {
        if self.garbage == 0 && self.extend(capacity).is_some() {
            return;
        }
        // Adjacent entries are copied together, so they are visited in the order of their offsets.
        let extent =
            |index| Some((self.offset(index)? as u16, self.head(index)?.entry_len() as u16, index as u16));
        let mut entries: SmallVec<[_; 64]> = (0..self.len()).filter_map(extent).collect();
        entries.sort_unstable_by_key(|(offset, ..)| *offset);
        let (mut bytes, mut run) = (Vec::with_capacity(capacity), 0..0);
        for (offset, len, _) in &mut entries {
            if usize::from(*offset) != run.end {
                bytes.extend_from_slice(self.bytes.get(run).unwrap_or_default());
                run = usize::from(*offset)..usize::from(*offset);
            }
            *offset = (bytes.len() + run.len()) as u16;
            run.end += usize::from(*len);
        }
        bytes.extend_from_slice(self.bytes.get(run).unwrap_or_default());
        (self.used, self.garbage, self.vacancy) = (bytes.len() as u32, 0, None);
        let directory = self.directory();
        bytes.resize(capacity.saturating_sub(directory.len()), 0);
        bytes.extend_from_slice(directory);
        self.bytes = bytes.into_boxed_slice();
        for (offset, _, index) in entries {
            self.set_lane(index.into(), self.tag(index.into()), offset.into());
        }
    }

    /// The directory groups that are in use.
    #[inline]
    pub(super) fn directory(&self) -> &[u8] {
        let start = self.bytes.len().saturating_sub(self.len().div_ceil(LANES) * GROUP);
        self.bytes.get(start..).unwrap_or_default()
    }

    /// Copies entries and directory unchanged into a block of `capacity` bytes. Returns `None` if they do not fit.
    fn extend(&mut self, capacity: usize) -> Option<()> {
        let directory = self.bytes.get(self.group_at(self.len().div_ceil(LANES).checked_sub(1)?)..)?;
        let entries = self.bytes.get(..self.used as usize)?;
        let free = capacity.checked_sub(entries.len() + directory.len())?;
        let mut bytes = Vec::with_capacity(capacity);
        bytes.extend_from_slice(entries);
        bytes.resize(entries.len() + free, 0);
        bytes.extend_from_slice(directory);
        self.bytes = bytes.into_boxed_slice();
        Some(())
    }
}

/// Rounds `bytes` up to a size class of the node's allocator, wasting at most 1/16. With jemalloc's four size
/// classes per power of two, pages use a fifth more memory.
pub(super) fn size_class(bytes: usize) -> usize {
    let step = bytes.saturating_sub(1).max(1).ilog2().saturating_sub(4);
    bytes.next_multiple_of(1 << step.max(4)).min(PAGE_MAX)
}
