//! The invariants that the `allocator` fuzz target checks. After any sequence of operations, blocks are
//! aligned, do not overlap and keep their contents, and all memory is accounted for.

use std::alloc::{GlobalAlloc, Layout};

use crate::Heap;

/// Maximum operations per input, which bounds the memory that an input can allocate.
const MAX_STEPS: usize = 64;

/// A block filled with a repeated byte, which is verified when the block is freed.
pub(crate) struct Block<'a> {
    heap: &'a Heap,
    pub start: *mut u8,
    layout: Layout,
    byte: u8,
}

impl<'a> Block<'a> {
    pub(crate) fn new(heap: &'a Heap, size: usize, align: usize, byte: u8) -> Self {
        let layout = Layout::from_size_align(size, align).unwrap();
        let mut block = Self { heap, start: unsafe { heap.alloc_zeroed(layout) }, layout, byte: 0 };
        assert!(block.start.addr().is_multiple_of(align));
        block.check(size);
        block.byte = byte;
        block.fill();
        block
    }

    fn fill(&self) {
        unsafe { self.start.write_bytes(self.byte, self.layout.size()) };
    }

    fn check(&self, len: usize) {
        assert!(unsafe { std::slice::from_raw_parts(self.start, len) } == vec![self.byte; len]);
    }

    pub(crate) fn resize(&mut self, size: usize) {
        self.start = unsafe { self.heap.realloc(self.start, self.layout, size) };
        self.check(size.min(self.layout.size()));
        self.layout = Layout::from_size_align(size, self.layout.align()).unwrap();
        self.fill();
    }
}

impl Drop for Block<'_> {
    fn drop(&mut self) {
        self.check(self.layout.size());
        unsafe { self.heap.dealloc(self.start, self.layout) };
    }
}

/// Runs one operation for every four bytes of `data`, and panics on a violation.
pub fn check(data: &[u8]) {
    // All inputs share a heap, because its address space is never unmapped.
    static HEAP: Heap = Heap::new();
    let mut blocks: Vec<Block<'_>> = Vec::new();
    for (&[operation, number, size, scale], byte) in data.as_chunks().0.iter().take(MAX_STEPS).zip(1..) {
        let (size, align) = ((usize::from(size) + 1) << (scale % 10), 1 << (scale / 40));
        let (number, len) = (usize::from(number), blocks.len());
        match operation % 8 {
            0 => HEAP.purge().for_each(drop),
            1 => {
                let plan = HEAP.plan();
                for block in blocks.iter_mut().filter(|block| plan.moves(block.start.addr())) {
                    *block = Block::new(&HEAP, block.layout.size(), block.layout.align(), byte);
                }
            }
            2 if len > 0 => blocks[number % len].resize(size),
            3 => {
                let mut kept = (0..8).map(|bit| number >> bit & 1 == 1).cycle();
                blocks.retain(|_| kept.next() == Some(true));
            }
            _ => blocks.extend((0..=number % 80).map(|_| Block::new(&HEAP, size, align, byte))),
        }
    }
    blocks.sort_by_key(|block| block.start);
    assert!(blocks.is_sorted_by(|a, b| a.start.addr() + a.layout.size() <= b.start.addr()), "blocks overlap");
    assert!(HEAP.allocated() >= blocks.iter().map(|block| block.layout.size() as u64).sum());
    drop(blocks);
    assert_eq!(HEAP.allocated(), 0);
    HEAP.purge().for_each(drop);
}

/// For each order of magnitude: allocates, frees most blocks, purges, defragments, resizes and allocates again.
pub fn seeds() -> Vec<Vec<u8>> {
    let steps =
        |scale| [[4, 79, 200, scale], [3, 0x11, 0, 0], [0; 4], [1; 4], [2, 3, 255, 8], [4, 9, 7, scale]];
    (0..10).map(|scale| steps(scale).concat()).collect()
}
