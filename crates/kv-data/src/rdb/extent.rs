//! Measures the value in a `DUMP` payload without decoding it. Compression can make a payload almost a hundred times
//! smaller than its value.

use super::kind;
use super::source::{Source, split_string};

/// Upper bounds on the contents of a value.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// The uncompressed length of the string, or of all members.
    pub bytes: usize,
    /// The number of members, or 0 for a string.
    pub members: usize,
}

impl Extent {
    /// Measures a string, set or sorted set. Returns `None` for other types and for a truncated payload.
    #[must_use]
    pub fn of(payload: &[u8]) -> Option<Self> {
        let (&kind, mut rest) = payload.split_first()?;
        match kind {
            kind::STRING => Some(Self { bytes: skip_string(&mut rest)?, members: 0 }),
            kind::SET_INTSET | kind::SET_LISTPACK | kind::ZSET_ZIPLIST | kind::ZSET_LISTPACK => {
                skip_string(&mut rest).map(|bytes| Self { bytes, members: bytes / 2 })
            }
            kind::SET | kind::ZSET_2 => {
                let mut source = Source::new(&mut rest);
                let members = usize::try_from(source.length().ok()?).ok()?;
                source.settle();
                let (mut bytes, score) = (0, if kind == kind::SET { 0 } else { size_of::<f64>() });
                for _ in 0..members {
                    bytes += skip_string(&mut rest)?;
                    rest = rest.get(score..)?;
                }
                Some(Self { bytes, members })
            }
            _ => None,
        }
    }
}

/// Advances past one string, and returns its maximum decoded length.
fn skip_string(input: &mut &[u8]) -> Option<usize> {
    if let [integer_encoding @ 0xc0..=0xc2, rest @ ..] = *input {
        *input = rest.get(1 << (integer_encoding & 3)..)?;
        return Some("-2147483648".len());
    }
    let (stored, decompressed, rest) = split_string(input)?;
    *input = rest;
    Some(decompressed.unwrap_or(stored.len()))
}
