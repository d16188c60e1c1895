//! The records of a slab: a megabyte of addresses that is cut into blocks of one size. They say which blocks are in use, and
//! which pages of the system are resident. The records lie outside of the slab, so any page without a block can be returned.

use std::ops::Range;

/// The bytes of a slab. Its address is a multiple of this.
pub(super) const SLAB: usize = 1 << 20;

/// The most blocks of a slab. Slabs of the smallest blocks leave the rest of their addresses untouched.
const BLOCKS: usize = 16 * 1024;
/// The most pages of a slab: no system has pages below 4 kB.
const PAGES: usize = SLAB / 4096;

/// A row of `64 * WORDS` bits.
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

    /// How many bits of a range are set.
    fn count(&self, bits: Range<usize>) -> usize {
        let below = |bit: usize, word: usize| match bit.saturating_sub(word * 64) {
            64.. => u64::MAX,
            bits => (1 << bits) - 1,
        };
        let within = |word| self.word(word) & below(bits.end, word) & !below(bits.start, word);
        (bits.start / 64..bits.end.div_ceil(64)).map(|word| within(word).count_ones() as usize).sum()
    }
}

/// The records of a slab. With all bytes zero they are those of an empty slab that was never touched.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Slab {
    /// The bytes of a block.
    size: u32,
    /// 2³² divided by `size` and rounded up, to divide by multiplying.
    inverse: u32,
    capacity: u16,
    live: u16,
    /// The bytes of a page of the system, as a power of two.
    page_bits: u32,
    /// The words of `used` that have no free block.
    full: Bits<{ BLOCKS / 64 / 64 }>,
    resident: Bits<{ PAGES / 64 }>,
    used: Bits<{ BLOCKS / 64 }>,
}

impl Slab {
    /// Cuts an empty slab into blocks of `size` bytes.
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

    /// How many blocks from this index on are in use.
    pub(super) fn live_from(&self, index: usize) -> usize {
        self.used.count(index..self.capacity())
    }

    /// The bytes that the slab has from the system.
    pub(super) fn resident(&self) -> usize {
        self.resident.count(0..PAGES) << self.page_bits
    }

    /// Takes the first free block, of which there must be one. Returns its offset, and the bytes that become resident by it.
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

    /// Counts the pages of these offsets as resident. Returns the bytes that were not.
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

    /// Counts up to `ahead` bytes behind the block at `offset` as resident. Returns the offsets of their pages and the block's, and the
    /// bytes that were not resident.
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

    /// Calls `release` for each run of resident pages that no block in use touches, with its offsets.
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
