//! Decoders for the packed encodings of small collections: ziplist, listpack, intset and zipmap. Each is
//! stored as a string in the snapshot.
//!
//! The decoders accept untrusted input and pass each entry to `visit`. They return `None` for invalid input,
//! in which case the caller must discard the entries already received. Counts in the headers are not trusted.

use crate::value::listpack::{self, i24};

/// A slice that is consumed from its front.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn byte(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u32(&mut self) -> Option<usize> {
        self.array().map(u32::from_le_bytes).and_then(|number| usize::try_from(number).ok())
    }
}

enum Entry<'a> {
    Text(&'a [u8]),
    Number(i64),
}

impl Entry<'_> {
    /// Passes the entry to `visit` as text.
    fn visit(self, visit: &mut impl FnMut(&[u8])) {
        match self {
            Self::Text(text) => visit(text),
            Self::Number(number) => visit(itoa::Buffer::new().format(number).as_bytes()),
        }
    }
}

/// Decodes the entries of a ziplist.
pub(super) fn ziplist(data: &[u8], mut visit: impl FnMut(&[u8])) -> Option<()> {
    let mut cursor = Cursor(data);
    if cursor.u32()? != data.len() {
        return None;
    }
    cursor.take(6)?;
    loop {
        match cursor.byte()? {
            255 => return cursor.0.is_empty().then_some(()),
            254 => {
                cursor.take(4)?;
            }
            _ => {}
        }
        ziplist_entry(&mut cursor)?.visit(&mut visit);
    }
}

fn ziplist_entry<'a>(cursor: &mut Cursor<'a>) -> Option<Entry<'a>> {
    let first = cursor.byte()?;
    let low = usize::from(first & 0x3f);
    Some(Entry::Number(match first {
        0x00..=0x3f => return cursor.take(low).map(Entry::Text),
        0x40..=0x7f => {
            let len = low << 8 | usize::from(cursor.byte()?);
            return cursor.take(len).map(Entry::Text);
        }
        0x80..=0xbf => {
            let len = u32::from_be_bytes(cursor.array()?);
            return cursor.take(usize::try_from(len).ok()?).map(Entry::Text);
        }
        0xc0 => i16::from_le_bytes(cursor.array()?).into(),
        0xd0 => i32::from_le_bytes(cursor.array()?).into(),
        0xe0 => i64::from_le_bytes(cursor.array()?),
        0xf0 => i24(cursor.array()?),
        0xfe => i8::from_le_bytes(cursor.array()?).into(),
        0xf1..=0xfd => i64::from(first & 0x0f) - 1,
        _ => return None,
    }))
}

/// Decodes the entries of a listpack.
pub(super) fn listpack(data: &[u8], mut visit: impl FnMut(&[u8])) -> Option<()> {
    let mut cursor = Cursor(data);
    if cursor.u32()? != data.len() {
        return None;
    }
    cursor.take(2)?;
    while cursor.0 != [0xff] {
        let (entry, len) = listpack::first(cursor.0)?;
        cursor.take(len)?;
        visit(&entry.text());
    }
    Some(())
}

/// Decodes the integers of an intset.
pub(super) fn intset(data: &[u8], mut visit: impl FnMut(&[u8])) -> Option<()> {
    let mut cursor = Cursor(data);
    let width = cursor.u32()?;
    let count = cursor.u32()?;
    if !matches!(width, 2 | 4 | 8) || width.checked_mul(count)? != cursor.0.len() {
        return None;
    }
    let number = |bytes: &[u8]| match width {
        2 => bytes.try_into().ok().map(|bytes| i16::from_le_bytes(bytes).into()),
        4 => bytes.try_into().ok().map(|bytes| i32::from_le_bytes(bytes).into()),
        _ => bytes.try_into().ok().map(i64::from_le_bytes),
    };
    for bytes in cursor.0.chunks_exact(width) {
        Entry::Number(number(bytes)?).visit(&mut visit);
    }
    Some(())
}

/// Decodes a zipmap as alternating keys and values.
pub(super) fn zipmap(data: &[u8], mut visit: impl FnMut(&[u8])) -> Option<()> {
    let mut cursor = Cursor(data);
    cursor.byte()?;
    loop {
        let Some(len) = zipmap_length(&mut cursor)? else {
            return cursor.0.is_empty().then_some(());
        };
        visit(cursor.take(len)?);
        let len = zipmap_length(&mut cursor)??;
        let unused = usize::from(cursor.byte()?);
        visit(cursor.take(len)?);
        cursor.take(unused)?;
    }
}

/// Reads a length. Returns `Some(None)` at the end marker.
fn zipmap_length(cursor: &mut Cursor<'_>) -> Option<Option<usize>> {
    match cursor.byte()? {
        255 => Some(None),
        254 => cursor.u32().map(Some),
        len => Some(Some(usize::from(len))),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn all(read: impl Fn(&[u8], &mut dyn FnMut(&[u8])) -> Option<()>, data: &[u8]) -> Option<Vec<String>> {
        let mut entries = Vec::new();
        read(data, &mut |entry| entries.push(String::from_utf8_lossy(entry).into_owned()))?;
        Some(entries)
    }

    #[test]
    fn a_zipmap_with_free_bytes() {
        let data = b"\x02\x03foo\x03\x02bar..\x05hello\x05\x00world\xff";
        assert_eq!(all(|data, visit| zipmap(data, visit), data).unwrap(), ["foo", "bar", "hello", "world"]);
    }

    #[test]
    fn listpack_numbers_keep_their_sign() {
        // -1 in 13 bits, -2 in 16 bits, -3 in 24 bits, 100 in 7 bits, then the string "x".
        let body = b"\xdf\xff\x02\xf1\xfe\xff\x03\xf2\xfd\xff\xff\x04\x64\x01\x81x\x02\xff";
        let mut data = (body.len() as u32 + 6).to_le_bytes().to_vec();
        data.extend([5, 0]);
        data.extend(body);
        assert_eq!(all(|data, visit| listpack(data, visit), &data).unwrap(), ["-1", "-2", "-3", "100", "x"]);
    }

    proptest! {
        #[test]
        fn no_bytes_panic(body in prop::collection::vec(any::<u8>(), 0..300)) {
            let mut data = (body.len() as u32 + 4).to_le_bytes().to_vec();
            data.extend(&body);
            let _ = (ziplist(&data, |_| ()), listpack(&data, |_| ()), intset(&data, |_| ()));
            let _ = (zipmap(&data, |_| ()), zipmap(&body, |_| ()));
        }
    }
}
