//! The low-level snapshot input. It tracks the offset, computes the checksum, and decodes lengths and
//! strings.

use std::io::{BufRead, ErrorKind};

use super::{CRC, RdbError, RdbErrorKind, lzf};
use crate::value::LONG;

/// Maximum preallocation for a declared length before the data has arrived.
const CHUNK: usize = 64 * 1024;

/// A length, or the marker of a specially encoded string.
pub(super) enum Length {
    Plain(u64),
    Encoded(u8),
}

/// A reader that tracks its offset and a running checksum. It reads directly from the input's buffer, and
/// defers `consume` until [`Source::settle`] is called or the buffer is exhausted. It never consumes more
/// than was requested.
pub(crate) struct Source<R> {
    input: R,
    /// Number of bytes consumed and included in the checksum.
    consumed: u64,
    /// Number of bytes read from the input's buffer but not yet consumed.
    taken: usize,
    crc: crc_fast::Digest,
    packed: Vec<u8>,
    before_long_string: Option<Box<dyn Fn(usize) + Send>>,
}

impl<R: BufRead> Source<R> {
    pub fn new(input: R) -> Self {
        Self {
            input,
            consumed: 0,
            taken: 0,
            crc: crc_fast::Digest::new(CRC),
            packed: Vec::new(),
            before_long_string: None,
        }
    }

    /// Calls `prepare` with the length of each long string before that string is read into memory.
    pub fn before_long_strings(self, prepare: impl Fn(usize) + Send + 'static) -> Self {
        Self { before_long_string: Some(Box::new(prepare)), ..self }
    }

    fn announce_string(&self, len: u64) {
        if len >= LONG as u64
            && let Some(prepare) = &self.before_long_string
        {
            prepare(usize::try_from(len).unwrap_or(usize::MAX));
        }
    }

    pub fn error(&self, kind: RdbErrorKind) -> RdbError {
        RdbError { offset: self.offset(), kind }
    }

    /// The number of bytes read so far.
    #[inline]
    pub fn offset(&self) -> u64 {
        self.consumed + self.taken as u64
    }

    /// Returns the bytes that can be read without blocking.
    #[inline]
    pub fn peek(&mut self) -> &[u8] {
        let ready = if self.taken > 0 { self.input.fill_buf().unwrap_or_default() } else { &[] };
        ready.get(self.taken..).unwrap_or_default()
    }

    /// Advances past bytes returned by [`Source::peek`].
    #[inline]
    pub fn skip(&mut self, count: usize) {
        self.taken += count;
    }

    pub fn corrupt(&self, what: &'static str) -> RdbError {
        self.error(RdbErrorKind::Corrupt(what))
    }

    /// The checksum of all bytes read so far.
    pub fn checksum(&mut self) -> u64 {
        self.settle();
        self.crc.finalize()
    }

    /// Consumes the bytes read so far and adds them to the checksum.
    pub fn settle(&mut self) {
        if self.taken > 0 {
            let ready = self.input.fill_buf().unwrap_or_default();
            self.crc.update(ready.get(..self.taken).unwrap_or_default());
            self.input.consume(self.taken);
            self.consumed += self.taken as u64;
            self.taken = 0;
        }
    }

    /// Blocks until at least one byte is available.
    fn wait(&mut self) -> Result<(), RdbError> {
        loop {
            match self.input.fill_buf() {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.error(RdbErrorKind::Io(error))),
                Ok([]) => return Err(self.error(RdbErrorKind::Truncated)),
                Ok(_) => return Ok(()),
            }
        }
    }

    /// Returns the unread buffered bytes, blocking until there is at least one.
    #[inline]
    pub(super) fn ready(&mut self) -> Result<&[u8], RdbError> {
        if self.peek().is_empty() {
            self.settle();
            self.wait()?;
        }
        Ok(self.input.fill_buf().unwrap_or_default().get(self.taken..).unwrap_or_default())
    }

    #[inline]
    pub fn byte(&mut self) -> Result<u8, RdbError> {
        let byte = self.ready()?.first().copied().unwrap_or_default();
        self.taken += 1;
        Ok(byte)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        if let Some(&array) = self.ready()?.first_chunk() {
            self.taken += N;
            return Ok(array);
        }
        let mut array = [0; N];
        for byte in &mut array {
            *byte = self.byte()?;
        }
        Ok(array)
    }

    /// Appends exactly `len` bytes to `out`. The buffer grows only as data arrives, so a bogus length cannot
    /// exhaust memory.
    pub fn append(&mut self, len: u64, out: &mut Vec<u8>) -> Result<(), RdbError> {
        self.announce_string(len);
        out.reserve(usize::try_from(len).unwrap_or(CHUNK).min(CHUNK));
        self.bytes_in_parts(len, |part| {
            out.extend_from_slice(part);
            Ok(())
        })
    }

    fn bytes_in_parts(
        &mut self,
        mut missing: u64,
        mut visit: impl FnMut(&[u8]) -> Result<(), RdbErrorKind>,
    ) -> Result<(), RdbError> {
        while missing > 0 {
            let max = usize::try_from(missing).unwrap_or(usize::MAX);
            let ready = self.ready()?;
            let piece = ready.get(..max).unwrap_or(ready);
            let count = piece.len();
            visit(piece).map_err(|kind| self.error(kind))?;
            self.taken += count;
            missing -= count as u64;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn length_or_encoding(&mut self) -> Result<Length, RdbError> {
        let first = self.byte()?;
        Ok(match first >> 6 {
            0 => Length::Plain(u64::from(first & 0x3f)),
            1 => Length::Plain(u64::from(first & 0x3f) << 8 | u64::from(self.byte()?)),
            2 => match first {
                0x80 => Length::Plain(u64::from(u32::from_be_bytes(self.array()?))),
                0x81 => Length::Plain(u64::from_be_bytes(self.array()?)),
                _ => return Err(self.corrupt("unknown length encoding")),
            },
            _ => Length::Encoded(first & 0x3f),
        })
    }

    pub fn length(&mut self) -> Result<u64, RdbError> {
        match self.length_or_encoding()? {
            Length::Plain(length) => Ok(length),
            Length::Encoded(_) => Err(self.corrupt("expected a length, but found an encoded string")),
        }
    }

    /// Reads a string into `out`, which is cleared first.
    pub fn string(&mut self, out: &mut Vec<u8>) -> Result<(), RdbError> {
        out.clear();
        // Fast path: most strings are short and already fully buffered.
        let ready = self.ready()?;
        if let Some((text, rest)) = split_plain(ready) {
            out.extend_from_slice(text);
            self.taken += ready.len() - rest.len();
            return Ok(());
        }
        let length = self.length_or_encoding()?;
        self.string_after(length, out)
    }

    /// Appends the string that follows its length or encoding marker.
    #[inline]
    fn string_after(&mut self, length: Length, out: &mut Vec<u8>) -> Result<(), RdbError> {
        let number = match length {
            Length::Plain(length) => return self.append(length, out),
            Length::Encoded(0) => i8::from_le_bytes(self.array()?).into(),
            Length::Encoded(1) => i16::from_le_bytes(self.array()?).into(),
            Length::Encoded(2) => i32::from_le_bytes(self.array()?),
            Length::Encoded(3) => return self.compressed(out),
            Length::Encoded(_) => return Err(self.corrupt("unknown string encoding")),
        };
        // Redis stores small integers in binary. Convert them back to strings.
        out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        Ok(())
    }

    /// Reads a string in constant memory. `visit` receives the total length and each part, and is called at
    /// least once.
    pub fn string_in_parts(
        &mut self,
        mut visit: impl FnMut(usize, &[u8]) -> Result<(), RdbErrorKind>,
    ) -> Result<(), RdbError> {
        match self.length_or_encoding()? {
            Length::Plain(len @ 1..) => self.bytes_in_parts(len, |bytes| {
                bytes.chunks(CHUNK).try_for_each(|part| visit(len as usize, part))
            }),
            Length::Encoded(3) => {
                let (packed, len) = (self.length()?, self.length()? as usize);
                self.decompress_in_parts(packed, len, visit)
            }
            short => {
                let mut text = Vec::new();
                self.string_after(short, &mut text)?;
                visit(text.len(), &text).map_err(|kind| self.error(kind))
            }
        }
    }

    fn decompress_in_parts(
        &mut self,
        packed: u64,
        len: usize,
        mut visit: impl FnMut(usize, &[u8]) -> Result<(), RdbErrorKind>,
    ) -> Result<(), RdbError> {
        let mut decompressor = lzf::Decompressor::new(len);
        self.bytes_in_parts(packed, |bytes| {
            let mut parts = bytes.chunks(lzf::Decompressor::INPUT);
            parts.try_for_each(|part| visit(len, decompressor.feed(part).ok_or(NOT_LZF)?))
        })?;
        if packed > 0 && decompressor.is_complete() { Ok(()) } else { Err(self.error(NOT_LZF)) }
    }

    /// Skips a string without decompressing it. Returns its uncompressed length.
    pub fn skip_string(&mut self) -> Result<u64, RdbError> {
        let (stored, len) = match self.length_or_encoding()? {
            Length::Plain(len) => (len, len),
            Length::Encoded(width @ 0..3) => (1 << width, 1 << width),
            Length::Encoded(3) => (self.length()?, self.length()?),
            Length::Encoded(_) => return Err(self.corrupt("unknown string encoding")),
        };
        self.bytes_in_parts(stored, |_| Ok(())).map(|()| len)
    }

    /// Reads a string into a new buffer.
    pub fn short_string(&mut self) -> Result<Vec<u8>, RdbError> {
        let mut text = Vec::new();
        self.string(&mut text)?;
        Ok(text)
    }

    fn compressed(&mut self, out: &mut Vec<u8>) -> Result<(), RdbError> {
        let len = self.length()?;
        let claimed = self.length()?;
        if !lzf::is_possible(len, claimed) {
            return Err(self.corrupt("a compressed string claims an impossible length"));
        }
        self.announce_string(claimed);
        if len >= LONG as u64 {
            return self.decompress_in_parts(len, claimed as usize, |_, part| {
                out.extend_from_slice(part);
                Ok(())
            });
        }
        let mut packed = std::mem::take(&mut self.packed);
        packed.clear();
        self.append(len, &mut packed)?;
        let unpacked = lzf::decompress(&packed, usize::try_from(claimed).unwrap_or(0), out);
        self.packed = packed;
        unpacked.ok_or_else(|| self.error(NOT_LZF))
    }
}

/// The error for a compressed string that is not valid.
pub(super) const NOT_LZF: RdbErrorKind = RdbErrorKind::Corrupt("a compressed string cannot be decompressed");

/// The first byte of a compressed string.
pub(super) const COMPRESSED: u8 = 0xc3;

/// Decodes a length below 4 GB from the start of `bytes`, and returns it with the remaining bytes.
#[inline]
fn split_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    match bytes {
        [first @ ..0x40, rest @ ..] => Some((usize::from(*first), rest)),
        [first @ 0x40..0x80, low, rest @ ..] => {
            Some((usize::from(first & 0x3f) << 8 | usize::from(*low), rest))
        }
        [0x80, rest @ ..] => {
            rest.split_first_chunk().map(|(len, rest)| (u32::from_be_bytes(*len) as usize, rest))
        }
        _ => None,
    }
}

/// Returns the string at the start of `bytes` and the remaining bytes, or `None` if the string is incomplete,
/// compressed or integer-encoded.
#[inline]
pub(super) fn split_plain(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    split_length(bytes).and_then(|(len, rest)| rest.split_at_checked(len))
}

/// Like [`split_plain`], but also accepts a compressed string, which is returned still compressed along with
/// its decompressed length.
#[inline]
pub(super) fn split_string(bytes: &[u8]) -> Option<(&[u8], Option<usize>, &[u8])> {
    let [COMPRESSED, rest @ ..] = bytes else {
        return split_plain(bytes).map(|(text, rest)| (text, None, rest));
    };
    let (packed, rest) = split_length(rest)?;
    let (len, rest) = split_length(rest).filter(|(len, _)| lzf::is_possible(packed as u64, *len as u64))?;
    rest.split_at_checked(packed).map(|(packed, rest)| (packed, Some(len), rest))
}
