//! Stream entry IDs, which consist of a timestamp and a sequence number.

use std::fmt;
use std::ops::Deref;

/// Maximum length of a formatted ID, in bytes.
const TEXT_MAX: usize = 41;

/// A stream entry ID. IDs are strictly increasing within a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// Usually the Unix time in milliseconds.
    pub ms: u64,
    /// Distinguishes entries within the same millisecond.
    pub seq: u64,
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// A formatted ID. Dereferences to a byte slice.
#[derive(Clone, Copy, Debug)]
pub struct IdText {
    bytes: [u8; TEXT_MAX],
    len: usize,
}

impl Deref for IdText {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }
}

impl StreamId {
    /// The lowest ID, which no entry has.
    pub const MIN: Self = Self { ms: 0, seq: 0 };
    /// The highest ID.
    pub const MAX: Self = Self { ms: u64::MAX, seq: u64::MAX };

    /// Formats the ID as clients see it: `<ms>-<seq>`.
    #[must_use]
    pub fn text(self) -> IdText {
        let mut text = IdText { bytes: [0; TEXT_MAX], len: 0 };
        for part in [
            itoa::Buffer::new().format(self.ms).as_bytes(),
            b"-",
            itoa::Buffer::new().format(self.seq).as_bytes(),
        ] {
            if let Some(place) = text.bytes.get_mut(text.len..text.len + part.len()) {
                place.copy_from_slice(part);
                text.len += part.len();
            }
        }
        text
    }

    /// The next higher ID.
    #[must_use]
    pub fn next(self) -> Option<Self> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_add(1)?, seq: 0 }),
        }
    }

    /// The next lower ID.
    #[must_use]
    pub fn previous(self) -> Option<Self> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_sub(1)?, seq: u64::MAX }),
        }
    }

    /// Encodes the ID as stored in snapshots. The encoding preserves the sort order.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.seq)).to_be_bytes()
    }

    /// Decodes an ID as stored in snapshots.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let whole = u128::from_be_bytes(bytes);
        Self { ms: (whole >> 64) as u64, seq: whole as u64 }
    }
}
