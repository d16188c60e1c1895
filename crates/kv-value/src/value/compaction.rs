//! The cursors and the block mover with which values and pages defragment themselves.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use smallvec::{Array, SmallVec};

use super::deadlines::Position;
use super::stream::StreamId;

/// A position in a table of pages.
#[derive(Debug, Default)]
pub struct Cursor {
    pub(crate) page: usize,
    pub(crate) object: usize,
    pub(crate) within: Within,
}

/// A position within a value. Each value type uses only the fields that it needs.
#[derive(Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Within {
    pub(crate) stage: usize,
    pub index: usize,
    pub(crate) id: StreamId,
    pub(crate) deadline: Position,
}

/// `Break` when the current defragmentation step has exhausted its work budget.
pub type Progress = ControlFlow<()>;

/// Reallocates the selected blocks and tracks the work budget of a defragmentation step. Lengths and capacities are
/// preserved.
#[doc(hidden)]
pub struct Mover<'a> {
    moves: &'a dyn Fn(usize) -> bool,
    /// Remaining budget, in bytes visited.
    left: usize,
    pub moved: u64,
    pub gained: u64,
}

impl<'a> Mover<'a> {
    /// Creates a mover that visits about `bytes` bytes. `moves` selects blocks by their address.
    pub fn new(moves: &'a dyn Fn(usize) -> bool, bytes: usize) -> Self {
        Self { moves, left: bytes, moved: 0, gained: 0 }
    }

    /// Returns `Break` if the budget is exhausted.
    pub(crate) fn go_on(&self) -> Progress {
        if self.left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Charges `bytes` to the work budget for data that was visited but not reallocated.
    pub(crate) fn pass(&mut self, bytes: usize) -> Progress {
        self.left = self.left.saturating_sub(bytes);
        self.go_on()
    }

    /// Visits the items starting at index `*at`, and advances `*at` to the first unvisited item.
    pub fn each<T>(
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
    pub(crate) fn takes<T: ?Sized>(&mut self, inside: *const T, bytes: usize) -> bool {
        self.left = self.left.saturating_sub(bytes);
        let moves = bytes > 0 && (self.moves)(inside.addr());
        if moves {
            self.moved += 1;
            self.gained += bytes as u64;
        }
        moves
    }

    /// Records that the caller has shrunk a block.
    pub(crate) fn shrank(&mut self, from: usize, to: usize) {
        self.left = self.left.saturating_sub(from);
        self.gained += from.saturating_sub(to) as u64;
    }

    #[expect(clippy::replace_box, reason = "reallocating is the intent")]
    pub(crate) fn boxed<T: Default>(&mut self, block: &mut Box<T>) {
        if self.takes(&raw const **block, size_of::<T>()) {
            *block = Box::new(std::mem::take(&mut **block));
        }
    }

    /// Moves the block unless it is shared with a snapshot. Returns its contents, or `None` if it is shared.
    pub fn shared<'b, T>(&mut self, block: &'b mut Arc<T>, unused: fn() -> T) -> Option<&'b mut T> {
        let content = Arc::get_mut(block)?;
        if self.takes(&raw const *content, size_of::<T>()) {
            *block = Arc::new(std::mem::replace(content, unused()));
        }
        Arc::get_mut(block)
    }

    /// Moves a buffer and its header unless they are shared with a snapshot.
    pub fn shared_bytes(&mut self, block: &mut Arc<Vec<u8>>) {
        // Checking for other owners takes an atomic operation, and few blocks move.
        if (self.moves)(address(&**block)) || (self.moves)(block.as_ptr().addr()) {
            self.shared(block, Vec::new).into_iter().for_each(|bytes| self.vec(bytes));
        } else {
            self.left = self.left.saturating_sub(block.capacity());
        }
    }

    pub fn slice<T: Clone>(&mut self, block: &mut Box<[T]>) {
        if self.takes(block.as_ptr(), size_of_val(&**block)) {
            *block = block.clone();
        }
    }

    pub fn vec<T>(&mut self, block: &mut Vec<T>) {
        if self.takes(block.as_ptr(), block.capacity() * size_of::<T>()) {
            let mut moved = Vec::with_capacity(block.capacity());
            moved.append(block);
            *block = moved;
        }
    }

    pub(crate) fn deque<T>(&mut self, block: &mut VecDeque<T>) {
        if self.takes(block.as_slices().0.as_ptr(), block.capacity() * size_of::<T>()) {
            let mut moved = VecDeque::with_capacity(block.capacity());
            moved.append(block);
            *block = moved;
        }
    }

    pub(crate) fn small<A: Array>(&mut self, block: &mut SmallVec<A>) {
        if block.spilled() && self.takes(block.as_ptr(), block.capacity() * size_of::<A::Item>()) {
            let mut moved = SmallVec::with_capacity(block.capacity());
            moved.append(block);
            *block = moved;
        }
    }

    /// Whether the caller must rebuild a standard library B-tree, whose nodes cannot be moved individually.
    /// `inside` yields an address in each of its `len` entries. Large trees are skipped, because they cannot
    /// be copied incrementally.
    pub(crate) fn takes_tree(&mut self, len: usize, mut inside: impl Iterator<Item = usize>) -> bool {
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
pub(crate) fn address<T: ?Sized>(value: &T) -> usize {
    std::ptr::from_ref(value).addr()
}
