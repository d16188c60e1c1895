//! The address of a record.

const OFFSET_BITS: u32 = 28;
const LEN_BITS: u32 = 27;
const TAG_BITS: u32 = 4;

/// Exclusive upper bound on segment numbers.
pub(crate) const SEGMENTS: u32 = 1 << 21;
/// Exclusive upper bound on a record's start offset within its segment.
pub(crate) const SEGMENT_MAX: u64 = 1 << OFFSET_BITS;
/// Maximum record size in bytes.
pub const LONGEST: usize = (1 << LEN_BITS) - 1;
/// Size of the checksum that precedes each record.
pub(crate) const CHECKSUM: usize = 4;

/// The location of a record. Locators sort in on-disk order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Locator {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    /// The length in the high bits and the tag in the low bits.
    rest: u32,
}

impl Locator {
    /// The length of [`Locator::to_bytes`].
    pub const BYTES: usize = 10;

    pub(crate) fn new(segment: u32, offset: u32, len: usize, tag: u8) -> Self {
        Self { segment, offset, rest: (len as u32) << TAG_BITS | u32::from(tag) & ((1 << TAG_BITS) - 1) }
    }

    /// The number of the record's segment.
    #[inline]
    #[must_use]
    pub fn segment(self) -> u32 {
        self.segment
    }

    /// The record's size in bytes.
    #[inline]
    #[must_use]
    pub fn size(self) -> usize {
        (self.rest >> TAG_BITS) as usize
    }

    /// The four-bit tag supplied when the record was appended.
    #[must_use]
    pub fn tag(self) -> u8 {
        (self.rest & ((1 << TAG_BITS) - 1)) as u8
    }

    /// The record's size on disk, including its checksum.
    pub(crate) fn extent(self) -> u64 {
        (CHECKSUM + self.size()) as u64
    }

    /// The offset just past the end of the record.
    pub(crate) fn end(self) -> u64 {
        u64::from(self.offset) + self.extent()
    }

    /// Serializes the locator.
    #[inline]
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let place = u128::from(self.segment) << OFFSET_BITS | u128::from(self.offset);
        let bits = place << (LEN_BITS + TAG_BITS) | u128::from(self.rest);
        bits.to_le_bytes().first_chunk().copied().unwrap_or_default()
    }

    /// The inverse of [`Locator::to_bytes`].
    #[inline]
    #[must_use]
    pub fn from_bytes([a, b, c, d, e, f, g, h, i, j]: [u8; Self::BYTES]) -> Self {
        let bits = u128::from_le_bytes([a, b, c, d, e, f, g, h, i, j, 0, 0, 0, 0, 0, 0]);
        let place = bits >> (LEN_BITS + TAG_BITS);
        Self {
            segment: (place >> OFFSET_BITS) as u32,
            offset: (place % u128::from(SEGMENT_MAX)) as u32,
            rest: (bits % (1 << (LEN_BITS + TAG_BITS))) as u32,
        }
    }
}
