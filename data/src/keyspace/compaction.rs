//! Compaction: a pass over all data, in slices, that cuts removed entries out of pages, and copies the blocks that the allocator wants
//! elsewhere. The data stays the same, so no observer is told.
//!
//! The data may change between slices. A pass may then miss a block or visit it twice, which does no harm.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use kv_core::slot::Slot;
use smallvec::{Array, SmallVec};

use super::Keyspace;
use super::deadlines::Position;
use super::value::stream::StreamId;

/// The progress of a pass.
#[derive(Debug, Default)]
pub struct Compaction {
    db: usize,
    slot: Slot,
    at: Cursor,
    /// In the index of the hashes whose fields expire.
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

    /// The bytes that were moved or cut off.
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

/// A position in a value. Each type uses what it needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Within {
    pub(super) part: usize,
    pub(super) index: usize,
    pub(super) id: StreamId,
    pub(super) deadline: Position,
}

/// `Break` when the slice is used up.
pub(super) type Progress = ControlFlow<()>;

/// Moves the blocks that should move, and counts the work of a slice. Sizes and capacities stay as they are.
pub(super) struct Mover<'a> {
    moves: &'a dyn Fn(usize) -> bool,
    /// The bytes that may still be visited.
    left: usize,
    moved: u64,
    gained: u64,
}

impl Mover<'_> {
    /// Ends the slice if it is used up.
    pub(super) fn go_on(&self) -> Progress {
        if self.left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Counts a visit that has moved nothing.
    pub(super) fn pass(&mut self, bytes: usize) -> Progress {
        self.left = self.left.saturating_sub(bytes);
        self.go_on()
    }

    /// Visits the items from `*at` on, and leaves there the next one.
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

    /// Counts a block that the caller has made smaller.
    pub(super) fn shrank(&mut self, from: usize, to: usize) {
        self.left = self.left.saturating_sub(from);
        self.gained += from.saturating_sub(to) as u64;
    }

    #[expect(clippy::replace_box, reason = "a new block is the purpose")]
    pub(super) fn boxed<T: Default>(&mut self, block: &mut Box<T>) {
        if self.takes(&raw const **block, size_of::<T>()) {
            *block = Box::new(std::mem::take(&mut **block));
        }
    }

    /// A block that a snapshot shares stays where it is. Returns the content unless it is shared.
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

    /// Whether the caller must copy a B-tree of the standard library, whose blocks can only move together. `inside` has an address in
    /// each of its `len` entries. A large tree stays where it is, since it cannot be copied in slices.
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
    /// Continues a pass for about `bytes` bytes of data. `moves` says whether the block with an address in it should be copied.
    /// Returns whether the pass has ended.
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
