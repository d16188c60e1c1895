//! Encodes and decodes the elements of a listpack, a packed sequence of strings and integers. Redis stores
//! streams as listpacks, both in memory and in snapshots.
//!
//! Source: `listpack.c` in Redis.

use super::Text;
use crate::resp::parse_i64;

/// An element of a listpack.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Packed<'a> {
    /// A string that is not a number.
    Text(&'a [u8]),
    /// An integer, which may represent a decimal string.
    Number(i64),
}

impl<'a> Packed<'a> {
    /// The element as text.
    #[must_use]
    pub fn text(self) -> Text<'a> {
        match self {
            Self::Text(text) => Text::Bytes(text),
            Self::Number(number) => Text::from(number),
        }
    }

    /// The integer value, or `None` for a string.
    #[must_use]
    pub fn number(self) -> Option<i64> {
        if let Self::Number(number) = self { Some(number) } else { None }
    }
}

/// Decodes a signed 24-bit integer.
pub fn i24([a, b, c]: [u8; 3]) -> i64 {
    i64::from(i32::from_le_bytes([0, a, b, c]) >> 8)
}

/// Decodes the first element of `bytes` and returns it with its encoded size. Returns `None` at the
/// terminator or if the bytes are invalid.
#[inline(always)]
#[must_use]
pub fn first(bytes: &[u8]) -> Option<(Packed<'_>, usize)> {
    // Fast path: most elements are small integers or short strings, followed by a one-byte length.
    match *bytes {
        [number @ ..0x80, _, ..] => Some((Packed::Number(number.into()), 2)),
        [head @ ..0xc0, ref rest @ ..] if rest.len() > usize::from(head & 0x3f) => {
            let text = rest.get(..usize::from(head & 0x3f))?;
            Some((Packed::Text(text), text.len() + 2))
        }
        [high @ 0xc0..=0xdf, low, _, ..] => {
            let bits = i16::from(high & 0x1f) << 8 | i16::from(low);
            Some((Packed::Number(i64::from((bits << 3) >> 3)), 3))
        }
        _ => first_of_longer(bytes),
    }
}

/// The slow path of [`first`], for the remaining encodings.
fn first_of_longer(bytes: &[u8]) -> Option<(Packed<'_>, usize)> {
    let (&first, rest) = bytes.split_first()?;
    let text = |from: usize, len: usize| Some((Packed::Text(rest.get(from..)?.get(..len)?), from + len));
    let number = |number: i64, len: usize| Some((Packed::Number(number), len));
    let (element, more) = match first {
        0xe0..=0xef => text(1, usize::from(first & 0x0f) << 8 | usize::from(*rest.first()?)),
        0xf0 => text(4, usize::try_from(u32::from_le_bytes(*rest.first_chunk()?)).ok()?),
        0xf1 => number(i16::from_le_bytes(*rest.first_chunk()?).into(), 2),
        0xf2 => number(i24(*rest.first_chunk()?), 3),
        0xf3 => number(i32::from_le_bytes(*rest.first_chunk()?).into(), 4),
        0xf4 => number(i64::from_le_bytes(*rest.first_chunk()?), 8),
        _ => None,
    }?;
    let len = 1 + more;
    let whole = len + back_length_size(len);
    (bytes.len() >= whole).then_some((element, whole))
}

/// Returns the offset of the last element in `bytes`, or `None` if there is no element.
#[must_use]
pub fn before_last(bytes: &[u8]) -> Option<usize> {
    let mut len = 0;
    for (at, byte) in bytes.iter().rev().take(5).enumerate() {
        len |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return bytes.len().checked_sub(at + 1 + len);
        }
    }
    None
}

/// The size of an element's trailing length field, which allows a listpack to be read backwards.
fn back_length_size(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..=16382 => 2,
        16383..=2_097_150 => 3,
        2_097_151..=268_435_454 => 4,
        _ => 5,
    }
}

fn end(out: &mut Vec<u8>, start: usize) {
    let len = out.len() - start;
    let size = back_length_size(len);
    for at in (0..size).rev() {
        let more = if at + 1 == size { 0 } else { 0x80 };
        out.push((len >> (7 * at)) as u8 & 0x7f | more);
    }
}

/// Appends a string. Decimal strings are encoded as integers.
pub fn push(out: &mut Vec<u8>, text: &[u8]) {
    if let Some(number) = parse_i64(text) {
        return push_number(out, number);
    }
    let start = out.len();
    match text.len() {
        len @ 0..=63 => out.push(0x80 | len as u8),
        len @ 64..=4095 => out.extend_from_slice(&[0xe0 | (len >> 8) as u8, len as u8]),
        len => {
            out.push(0xf0);
            out.extend_from_slice(&(len as u32).to_le_bytes());
        }
    }
    out.extend_from_slice(text);
    end(out, start);
}

/// Appends a number.
pub fn push_number(out: &mut Vec<u8>, number: i64) {
    let start = out.len();
    let bytes = number.to_le_bytes();
    let (mark, width) = match number {
        0..=127 => {
            out.extend_from_slice(&[number as u8, 1]);
            return;
        }
        -4096..=4095 => {
            out.extend_from_slice(&[0xc0 | (number >> 8) as u8 & 0x1f, number as u8]);
            return end(out, start);
        }
        -32_768..=32_767 => (0xf1, 2),
        -8_388_608..=8_388_607 => (0xf2, 3),
        -2_147_483_648..=2_147_483_647 => (0xf3, 4),
        _ => (0xf4, 8),
    };
    out.push(mark);
    out.extend_from_slice(bytes.get(..width).unwrap_or_default());
    end(out, start);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_are_packed_as_redis_does() {
        let packed = |number| {
            let mut out = Vec::new();
            push_number(&mut out, number);
            out
        };
        assert_eq!(packed(100), b"\x64\x01");
        assert_eq!(packed(-1), b"\xdf\xff\x02");
        assert_eq!(packed(-5000), b"\xf1\x78\xec\x03");
        assert_eq!(packed(-40_000), b"\xf2\xc0\x63\xff\x04");
        assert_eq!(packed(1 << 30), b"\xf3\0\0\0\x40\x05");
        assert_eq!(packed(i64::MAX), b"\xf4\xff\xff\xff\xff\xff\xff\xff\x7f\x09");
    }

    proptest! {
        #[test]
        fn what_is_packed_reads_the_same_from_both_ends(
            texts in prop::collection::vec(
                prop_oneof![
                    any::<i64>().prop_map(|n| n.to_string().into_bytes()),
                    (-9000_i64..9000).prop_map(|n| n.to_string().into_bytes()),
                    prop::collection::vec(any::<u8>(), 0..300),
                    (0_usize..40_000).prop_map(|len| vec![b'x'; len]),
                ],
                0..12,
            ),
        ) {
            let mut bytes = Vec::new();
            texts.iter().for_each(|text| push(&mut bytes, text));
            let mut rest = bytes.as_slice();
            for text in &texts {
                let (element, len) = first(rest).unwrap();
                prop_assert_eq!(&*element.text(), &**text);
                rest = &rest[len..];
            }
            prop_assert!(rest.is_empty());
            let mut rest = bytes.as_slice();
            for text in texts.iter().rev() {
                let at = before_last(rest).unwrap();
                let (element, _) = first(&rest[at..]).unwrap();
                prop_assert_eq!(&*element.text(), &**text);
                rest = &rest[..at];
            }
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            let _ = (first(&bytes), before_last(&bytes));
        }
    }
}
