//! Size classes. They are spaced 16 bytes apart up to 1 kB. Above that, there are 32 per power of two, so
//! rounding wastes at most 3 %.

/// The largest block size served from slabs.
pub(super) const LARGEST: usize = 64 * 1024;
/// Block alignment in bytes. Every block's address and size are multiples of this value.
pub(super) const ALIGN: usize = 16;
/// The number of classes.
pub(super) const CLASSES: usize = of(LARGEST) + 1;

/// Log2 of the number of classes per power of two.
const STEPS: u32 = 5;

/// The class of a block of 1 to [`LARGEST`] bytes.
#[inline(always)]
pub(super) const fn of(bytes: usize) -> usize {
    let units = bytes.saturating_sub(1) / ALIGN;
    let shift = (units | 1 << STEPS).ilog2() - STEPS;
    ((shift as usize) << STEPS) + (units >> shift)
}

/// The block size of a class, in bytes.
pub(super) const fn size(class: usize) -> usize {
    let shift = (class >> STEPS).saturating_sub(1);
    ((class - (shift << STEPS) + 1) << shift) * ALIGN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_size_has_the_smallest_class_that_holds_it() {
        for bytes in 1..=LARGEST {
            let class = of(bytes);
            assert!(size(class) >= bytes && (class == 0 || size(class - 1) < bytes), "{bytes}");
            assert!(size(class) - bytes < ALIGN.max(bytes / 31), "{bytes}");
        }
        assert_eq!(size(CLASSES - 1), LARGEST);
    }
}
