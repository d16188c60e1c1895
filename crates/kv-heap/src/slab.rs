//! Slab metadata. A slab is one megabyte of address space, divided into blocks of a single size. The metadata
//! tracks which blocks are in use and which pages are resident. It is stored outside the slab, so any page
//! without live blocks can be returned to the OS.

use std::ops::Range;

/// Size and alignment of a slab.
pub(super) const SLAB: usize = 1 << 20;

/// Maximum number of blocks per slab. Slabs of the smallest classes leave the rest of their address space
/// untouched.
const BLOCKS: usize = 16 * 1024;
/// Maximum number of pages per slab, given that no system has pages smaller than 4 kB.
const PAGES: usize = SLAB / 4096;

/// A bitmap of `64 * WORDS` bits.
#[derive(Debug)]
struct Bits<const WORDS: usize>([u64; WORDS]);

impl<const WORDS: usize> Bits<WORDS> {
    #[inline(always)]
    fn word(&self, word: usize) -> u64 {
        self.0.get(word).copied().unwrap_or(0)
    }

    #[inline(always)]
    fn has(&self, bit: usize) -> bool {
        self.word(bit / 64) >> (bit % 64) & 1 == 1
    }

    #[inline(always)]
    fn put(&mut self, bit: usize, is_set: bool) {
        if let Some(word) = self.0.get_mut(bit / 64) {
            *word = *word & !(1 << (bit % 64)) | u64::from(is_set) << (bit % 64);
        }
    }

    /// Counts the set bits in a range.
    fn count(&self, bits: Range<usize>) -> usize {
        let below = |bit: usize, word: usize| match bit.saturating_sub(word * 64) {
            64.. => u64::MAX,
            bits => (1 << bits) - 1,
        };
        let within = |word| self.word(word) & below(bits.end, word) & !below(bits.start, word);
        (bits.start / 64..bits.end.div_ceil(64)).map(|word| within(word).count_ones() as usize).sum()
    }
}

/// A slab's metadata. The all-zero value describes an empty, untouched slab.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Slab {
    /// Block size in bytes.
    size: u32,
    /// 2³² divided by `size`, rounded up. Used to replace division with multiplication.
    inverse: u32,
    capacity: u16,
    live: u16,
    /// Log2 of the OS page size.
    page_bits: u32,
    /// One bit per word of `used`, set if that word has no free block.
    full: Bits<{ BLOCKS / 64 / 64 }>,
    resident: Bits<{ PAGES / 64 }>,
    used: Bits<{ BLOCKS / 64 }>,
}

impl Slab {
    /// Divides an empty slab into blocks of `size` bytes.
    pub(super) fn cut(&mut self, size: usize, page: usize) {
        self.size = size as u32;
        self.inverse = (1_u64 << 32).div_ceil(size as u64) as u32;
        self.capacity = (SLAB / size).min(BLOCKS) as u16;
        self.page_bits = page.ilog2();
    }

    /// The number of blocks that are in use.
    #[inline(always)]
    pub(super) fn live(&self) -> usize {
        self.live.into()
    }

    #[inline(always)]
    pub(super) fn capacity(&self) -> usize {
        self.capacity.into()
    }

    /// Counts the live blocks at or after `index`.
    pub(super) fn live_from(&self, index: usize) -> usize {
        self.used.count(index..self.capacity())
    }

    /// The slab's resident memory in bytes.
    pub(super) fn resident(&self) -> usize {
        self.resident.count(0..PAGES) << self.page_bits
    }

    /// Allocates the first free block. The slab must not be full. Returns the block's offset and the number
    /// of newly resident bytes.
    #[inline(always)]
    pub(super) fn take(&mut self) -> (usize, usize) {
        let open = self.full.0.iter().position(|word| *word != u64::MAX).unwrap_or(0);
        let word = open * 64 + self.full.word(open).trailing_ones() as usize;
        let index = word * 64 + self.used.word(word).trailing_ones() as usize;
        self.used.put(index, true);
        if self.used.word(word) == u64::MAX {
            self.full.put(word, true);
        }
        self.live += 1;
        let offset = index * self.size as usize;
        (offset, self.touch(offset..offset + self.size as usize))
    }

    /// Marks the pages that cover `offsets` as resident. Returns the number of newly resident bytes.
    #[inline(always)]
    fn touch(&mut self, offsets: Range<usize>) -> usize {
        let mut grown = 0;
        for page in offsets.start >> self.page_bits..((offsets.end - 1) >> self.page_bits) + 1 {
            if !self.resident.has(page) {
                self.resident.put(page, true);
                grown += 1 << self.page_bits;
            }
        }
        grown
    }

    /// Marks up to `ahead` bytes after the block at `offset` as resident. Returns the affected range,
    /// including the block's own pages, and the number of newly resident bytes.
    pub(super) fn touch_ahead(&mut self, offset: usize, ahead: usize) -> (Range<usize>, usize) {
        let size = self.size as usize;
        let pages =
            offset >> self.page_bits << self.page_bits..(offset + size + ahead).min(self.capacity() * size);
        (pages.clone(), self.touch(pages))
    }

    /// Frees the block at an offset.
    #[inline(always)]
    pub(super) fn free(&mut self, offset: usize) {
        let index = ((offset as u64 * u64::from(self.inverse)) >> 32) as usize;
        self.used.put(index, false);
        self.full.put(index / 64, false);
        self.live -= 1;
    }

    /// Calls `release` with the offset range of each run of resident pages that overlaps no live block.
    pub(super) fn purge(&mut self, mut release: impl FnMut(Range<usize>)) {
        let (size, bits) = (self.size as usize, self.page_bits);
        let mut run = 0;
        for page in 0..=SLAB >> bits {
            let blocks = || (page << bits) / size..((page + 1) << bits).div_ceil(size);
            if self.resident.has(page) && self.used.count(blocks()) == 0 {
                self.resident.put(page, false);
                continue;
            }
            if run < page {
                release(run << bits..page << bits);
            }
            run = page + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn blocks_are_taken_lowest_first_and_only_pages_without_one_are_released() {
        let mut random = fastrand::Rng::with_seed(1);
        for (size, page) in [(16, 4096), (208, 4096), (4352, 4096), (63_488, 4096), (1008, 65_536)] {
            let (full, resident, used) = (Bits([0; _]), Bits([0; _]), Bits([0; _]));
            let mut slab =
                Slab { size: 0, inverse: 0, capacity: 0, live: 0, page_bits: 0, full, resident, used };
            slab.cut(size, page);
            let pages = |offset: usize| offset / page..(offset + size).div_ceil(page);
            let mut free: BTreeSet<usize> = (0..slab.capacity()).map(|index| index * size).collect();
            let (mut taken, mut resident) = (Vec::new(), BTreeSet::new());
            for kept in [2, 50, 1000] {
                while let Some(lowest) = free.pop_first() {
                    let grown = pages(lowest).filter(|page| resident.insert(*page)).count() * page;
                    assert_eq!(slab.take(), (lowest, grown));
                    taken.push(lowest);
                }
                random.shuffle(&mut taken);
                free.extend(taken.drain(taken.len() / kept..).inspect(|offset| slab.free(*offset)));
                slab.purge(|run| run.step_by(page).for_each(|at| assert!(resident.remove(&(at / page)))));
                assert_eq!(resident, taken.iter().copied().flat_map(pages).collect());
                assert_eq!((slab.live(), slab.resident()), (taken.len(), resident.len() * page));
                assert_eq!(slab.live_from(7), taken.iter().filter(|offset| **offset >= 7 * size).count());
            }
        }
    }
}
