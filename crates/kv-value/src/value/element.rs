//! The encoding of an element in a packed block: a four-bit type code, which is stored separately, and the
//! payload bytes.
//!
//! The encoding is canonical, so equal strings have identical bytes.

use super::Text;
use crate::resp::parse_i64;

/// Codes up to this value are the length of a short string.
const SHORT_MAX: u8 = 8;
/// Code for a string with a one-byte length prefix.
const TEXT_8: u8 = 9;
/// Code for a string with a five-byte length prefix. Four bytes are not enough if `proto-max-bulk-len`
/// exceeds 4 GB.
const TEXT_40: u8 = 10;
/// Codes for one-, two-, four- and eight-byte integers.
const INT_8: u8 = 11;
const INT_16: u8 = 12;
const INT_32: u8 = 13;
const INT_64: u8 = 14;
/// Code for an absent element.
pub(super) const ABSENT: u8 = 15;

/// An element as it is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item<'a> {
    pub(super) code: u8,
    pub(super) bytes: &'a [u8],
}

/// Element size in bytes, indexed by code. 0 for length-prefixed strings.
const SIZES: [u8; 16] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0, 1, 2, 4, 8, 0];

/// Returns the size in bytes of the element with `code` at offset `at`.
pub(super) fn size_at(block: &[u8], at: usize, code: u8) -> usize {
    let word = || block.get(at..).and_then(|rest| rest.first_chunk());
    match code {
        TEXT_8 => 1 + block.get(at).map_or(0, |len| usize::from(*len)),
        TEXT_40 => {
            5 + word().map_or(0, |&[a, b, c, d, e]| u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]) as usize)
        }
        _ => SIZES.get(usize::from(code)).map_or(0, |size| usize::from(*size)),
    }
}

fn little_endian(bytes: &[u8]) -> i64 {
    match *bytes {
        [a] => i8::from_le_bytes([a]).into(),
        [a, b] => i16::from_le_bytes([a, b]).into(),
        [a, b, c, d] => i32::from_le_bytes([a, b, c, d]).into(),
        [a, b, c, d, e, f, g, h] => i64::from_le_bytes([a, b, c, d, e, f, g, h]),
        _ => 0,
    }
}

impl<'a> Item<'a> {
    /// Consumes an element with `code` from the front of `rest`.
    pub(super) fn take(code: u8, rest: &mut &'a [u8]) -> Option<Self> {
        let size = size_at(rest, 0, code);
        let (bytes, after) = rest.split_at_checked(size)?;
        *rest = after;
        Some(Self { code, bytes })
    }

    pub(super) fn is_present(self) -> bool {
        self.code != ABSENT
    }

    /// The element as text.
    pub(super) fn text(self) -> Text<'a> {
        match self.code {
            INT_8..=INT_64 => Text::from(little_endian(self.bytes)),
            _ => Text::Bytes(self.string()),
        }
    }

    /// The bytes of an element that is not encoded as an integer.
    #[inline(always)]
    pub(super) fn string(self) -> &'a [u8] {
        match self.code {
            TEXT_8 => self.bytes.get(1..).unwrap_or_default(),
            TEXT_40 => self.bytes.get(5..).unwrap_or_default(),
            _ => self.bytes,
        }
    }

    /// The element as a score.
    pub(super) fn score(self) -> f64 {
        match self.code {
            SHORT_MAX => f64::from_bits(little_endian(self.bytes).cast_unsigned()),
            _ => little_endian(self.bytes) as f64,
        }
    }
}

/// An element in its stored form.
#[derive(Clone, Copy, Debug)]
pub(super) struct Encoded<'a> {
    pub(super) code: u8,
    head_len: u8,
    head: [u8; 8],
    pub(super) body: &'a [u8],
}

impl<'a> Encoded<'a> {
    /// Encodes a string, as an integer if possible.
    pub(super) fn text(text: &'a [u8]) -> Self {
        match parse_i64(text) {
            Some(number) => Self::integer(number),
            None => Self::string(text),
        }
    }

    /// Encodes a string as its bytes, even if it is a number.
    #[inline(always)]
    pub(super) fn string(text: &'a [u8]) -> Self {
        let len = text.len();
        if len <= usize::from(SHORT_MAX) {
            Self { code: len as u8, head_len: 0, head: [0; 8], body: text }
        } else if let Ok(len) = u8::try_from(len) {
            Self::with_head(TEXT_8, &[len], text)
        } else {
            let [len @ .., _, _, _] = (len as u64).to_le_bytes();
            Self::with_head(TEXT_40, &len, text)
        }
    }

    /// Encodes a score as an integer if it is a small whole number, and as raw float bytes otherwise.
    pub(super) fn score(score: f64) -> Self {
        let number = score as i32;
        if f64::from(number) == score {
            Self::integer(number.into())
        } else {
            Self::with_head(SHORT_MAX, &score.to_bits().to_le_bytes(), &[])
        }
    }

    fn integer(number: i64) -> Self {
        if let Ok(number) = i8::try_from(number) {
            Self::with_head(INT_8, &number.to_le_bytes(), &[])
        } else if let Ok(number) = i16::try_from(number) {
            Self::with_head(INT_16, &number.to_le_bytes(), &[])
        } else if let Ok(number) = i32::try_from(number) {
            Self::with_head(INT_32, &number.to_le_bytes(), &[])
        } else {
            Self::with_head(INT_64, &number.to_le_bytes(), &[])
        }
    }

    fn with_head(code: u8, bytes: &[u8], body: &'a [u8]) -> Self {
        let mut head = [0; 8];
        head.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
        Self { code, head_len: bytes.len() as u8, head, body }
    }

    pub(super) fn head(&self) -> &[u8] {
        self.head.get(..usize::from(self.head_len)).unwrap_or_default()
    }

    /// The element's size in the block, in bytes, excluding its code.
    pub(super) fn size(&self) -> usize {
        usize::from(self.head_len) + self.body.len()
    }

    /// Returns a mask and a word for comparing an element of up to eight bytes as a single integer, or `None`
    /// if the element is longer.
    pub(super) fn word(&self) -> Option<(u64, u64)> {
        let size = self.size();
        if size > 8 {
            return None;
        }
        let mut word = self.head;
        let rest = word.iter_mut().skip(self.head_len.into());
        rest.zip(self.body).for_each(|(to, from)| *to = *from);
        let mask = u64::MAX.checked_shr(64 - 8 * size as u32).unwrap_or(0);
        Some((mask, u64::from_le_bytes(word)))
    }

    pub(super) fn is(&self, item: Item<'_>) -> bool {
        self.code == item.code
            && self.size() == item.bytes.len()
            && item.bytes.ends_with(self.body)
            && item.bytes.starts_with(self.head())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_element_of_over_four_gigabytes_keeps_its_length() {
        // Zero pages use no memory until they are written.
        let text = vec![0; (1 << 32) + 300];
        let element = Encoded::text(&text);
        assert_eq!(size_at(element.head(), 0, element.code), element.size());
    }
}
