//! Applies the memory budget to chunk reads. A refused read is handled like a failed read: the chunk appears empty, the
//! change in progress is rolled back, and no result is stored.

use std::cell::Cell;

use super::ChunkTable;
use crate::resp::{Budget, Shortfall};

/// The budget is checked each time the reads have pinned this many more bytes, and for each larger chunk.
const CHECK_EVERY: usize = 256 << 10;

/// Limits the memory that chunk reads on this thread may use.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct ReadLimit {
    budget: Budget,
    is_write: bool,
    pinned: usize,
    checked: usize,
    status: Result<(), Shortfall>,
}

thread_local! {
    static LIMIT: Cell<Option<ReadLimit>> = const { Cell::new(None) };
}

impl ReadLimit {
    /// Applies `budget` until [`ReadLimit::end`]. A write is only refused while it accumulates elements or reads a huge
    /// element, and only before its first lasting change.
    pub fn begin(budget: Budget, is_write: bool) {
        LIMIT.set(Some(Self { budget, is_write, pinned: 0, checked: 0, status: Ok(()) }));
    }

    /// Removes the limit.
    ///
    /// # Errors
    /// If a read was refused. The results of all reads since [`ReadLimit::begin`] must then be discarded.
    pub fn end() -> Result<(), Shortfall> {
        LIMIT.take().map_or(Ok(()), |limit| limit.status)
    }

    /// Stops refusing the reads of a write that has made a change that cannot be rolled back.
    pub(in crate::value) fn commit() {
        LIMIT.set(LIMIT.get().filter(|limit| !limit.is_write || limit.status.is_err()));
    }

    /// Counts bytes that stay in memory until the command ends.
    pub(super) fn pin(bytes: usize) {
        LIMIT.set(LIMIT.get().map(|limit| Self { pinned: limit.pinned + bytes, ..limit }));
    }

    /// Whether a chunk of `bytes` may be read and copied. `has_pinned` is whether its collection has pinned elements.
    pub(super) fn allows(chunks: &ChunkTable, bytes: usize, has_pinned: bool) -> bool {
        let Some(mut limit) = LIMIT.get() else { return true };
        let is_due = limit.pinned + bytes > limit.checked + CHECK_EVERY;
        if limit.status.is_ok() && is_due && (has_pinned || !limit.is_write || bytes > 4 * CHECK_EVERY) {
            // A write also keeps the old version for a rollback, and encodes the new one.
            let copies = if limit.is_write { 4 } else { 2 };
            (limit.checked, limit.status) =
                (limit.pinned, (limit.budget)(copies * bytes + CHECK_EVERY, limit.pinned));
            LIMIT.set(Some(limit));
        }
        limit.status.inspect_err(|_| chunks.note_refusal()).is_ok()
    }
}
