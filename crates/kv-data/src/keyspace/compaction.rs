//! Defragmentation, called *compaction* in identifiers. An incremental pass over all data reclaims the space
//! of removed entries in pages and reallocates the blocks that the allocator selects. The data itself is
//! unchanged, so observers are not notified.
//!
//! A pass runs in time slices, and the data may change between them. The pass may then miss a block or visit
//! it twice, which is harmless.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use kv_core::slot::Slot;
use smallvec::{Array, SmallVec};

use super::Keyspace;
use super::deadlines::Position;
use super::value::stream::StreamId;

/// The progress of a defragmentation pass.
#[derive(Debug, Default)]
pub struct Compaction {
    db: usize,
    slot: Slot,
    at: Cursor,
    /// Position in the index of hashes with expiring fields.
    hashes: Position,
    moved: u64,
    gained: u64,
}

impl Compaction {
    /// How many blocks were moved.
    #[must_use]
    pub fn moved(&self) -> u64 {
        self.moved
    }

    /// The number of bytes moved or trimmed.
    #[must_use]
    pub fn gained(&self) -> u64 {
        self.gained
    }
}

/// A position in a table of pages.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    pub(super) page: usize,
    pub(super) object: usize,
    pub(super) within: Within,
}

/// A position within a value. Each value type uses only the fields that it needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Within {
    pub(super) part: usize,
    pub(super) index: usize,
    pub(super) id: StreamId,
    pub(super) deadline: Position,
}

/// `Break` when the budget of the current slice is exhausted.
pub(super) type Progress = ControlFlow<()>;

/// Reallocates the selected blocks and tracks the work budget of a slice. Lengths and capacities are
/// preserved.
pub(super) struct Mover<'a> {
    moves: &'a dyn Fn(usize) -> bool,
    /// Remaining budget, in bytes visited.
    left: usize,
    moved: u64,
    gained: u64,
}

impl Mover<'_> {
    /// Returns `Break` if the budget is exhausted.
    pub(super) fn go_on(&self) -> Progress {
        if self.left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Charges the budget for a visit that moved nothing.
    pub(super) fn pass(&mut self, bytes: usize) -> Progress {
        self.left = self.left.saturating_sub(bytes);
        self.go_on()
    }

    /// Visits the items starting at index `*at`, and advances `*at` to the first unvisited item.
    pub(super) fn each<T>(
        &mut self,
        at: &mut usize,
        items: impl IntoIterator<Item = T>,
        mut visit: impl FnMut(&mut Self, T),
    ) -> Progress {
        items.into_iter().skip(*at).try_for_each(|item| {
            visit(self, item);
            *at += 1;
            self.go_on()
        })
    }

    /// Visits the block of `bytes` bytes that `inside` points into. Returns whether the caller must copy it.
    pub(super) fn takes<T: ?Sized>(&mut self, inside: *const T, bytes: usize) -> bool {
        self.left = self.left.saturating_sub(bytes);
        let moves = bytes > 0 && (self.moves)(inside.addr());
        if moves {
            self.moved += 1;
            self.gained += bytes as u64;
        }
        moves
    }

    /// Records that the caller has shrunk a block.
    pub(super) fn shrank(&mut self, from: usize, to: usize) {
        self.left = self.left.saturating_sub(from);
        self.gained += from.saturating_sub(to) as u64;
    }

    #[expect(clippy::replace_box, reason = "reallocating is the intent")]
    pub(super) fn boxed<T: Default>(&mut self, block: &mut Box<T>) {
        if self.takes(&raw const **block, size_of::<T>()) {
            *block = Box::new(std::mem::take(&mut **block));
        }
    }

    /// Moves the block unless it is shared with a snapshot. Returns its contents, or `None` if it is shared.
    pub(super) fn shared<'b, T>(&mut self, block: &'b mut Arc<T>, unused: fn() -> T) -> Option<&'b mut T> {
        let content = Arc::get_mut(block)?;
        if self.takes(&raw const *content, size_of::<T>()) {
            *block = Arc::new(std::mem::replace(content, unused()));
        }
        Arc::get_mut(block)
    }

    pub(super) fn slice<T: Clone>(&mut self, block: &mut Box<[T]>) {
        if self.takes(block.as_ptr(), size_of_val(&**block)) {
            *block = block.clone();
        }
    }

    pub(super) fn vec<T>(&mut self, block: &mut Vec<T>) {
        if self.takes(block.as_ptr(), block.capacity() * size_of::<T>()) {
            let mut moved = Vec::with_capacity(block.capacity());
            moved.append(block);
            *block = moved;
        }
    }

    pub(super) fn deque<T>(&mut self, block: &mut VecDeque<T>) {
        if self.takes(block.as_slices().0.as_ptr(), block.capacity() * size_of::<T>()) {
            let mut moved = VecDeque::with_capacity(block.capacity());
            moved.append(block);
            *block = moved;
        }
    }

    pub(super) fn small<A: Array>(&mut self, block: &mut SmallVec<A>) {
        if block.spilled() && self.takes(block.as_ptr(), block.capacity() * size_of::<A::Item>()) {
            let mut moved = SmallVec::with_capacity(block.capacity());
            moved.append(block);
            *block = moved;
        }
    }

    /// Whether the caller must rebuild a standard library B-tree, whose nodes cannot be moved individually.
    /// `inside` yields an address in each of its `len` entries. Large trees are skipped, because they cannot
    /// be copied incrementally.
    pub(super) fn takes_tree(&mut self, len: usize, mut inside: impl Iterator<Item = usize>) -> bool {
        const LARGE: usize = 4096;
        const ENTRY: usize = 64;
        if len > LARGE {
            return false;
        }
        self.left = self.left.saturating_sub(len * ENTRY);
        inside.any(self.moves)
    }
}

/// The address of a value, for [`Mover::takes_tree`].
pub(super) fn address<T: ?Sized>(value: &T) -> usize {
    std::ptr::from_ref(value).addr()
}

impl Keyspace {
    /// Advances a defragmentation pass by about `bytes` bytes of data. `moves` decides whether the block
    /// containing a given address should be reallocated. Returns whether the pass is complete.
    pub fn compact(&mut self, pass: &mut Compaction, bytes: usize, moves: &dyn Fn(usize) -> bool) -> bool {
        let mut mover = Mover { moves, left: bytes, moved: 0, gained: 0 };
        let progress = self.dbs.iter_mut().skip(pass.db).try_for_each(|db| {
            while let Some(db) = db
                && let Some(slot) = db.next_occupied(pass.slot)
            {
                if slot != pass.slot {
                    (pass.slot, pass.at) = (slot, Cursor::default());
                }
                db.compact(slot, &mut pass.at, &mut mover)?;
                (pass.slot, pass.at) = (slot + 1, Cursor::default());
            }
            if let Some(db) = db {
                db.hashes.compact(&mut pass.hashes, &mut mover)?;
            }
            *pass = Compaction {
                db: pass.db + 1,
                moved: pass.moved,
                gained: pass.gained,
                ..Compaction::default()
            };
            ControlFlow::Continue(())
        });
        pass.moved += mover.moved;
        pass.gained += mover.gained;
        progress.is_continue()
    }
}
