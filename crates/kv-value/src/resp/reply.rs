//! Writes replies directly into the output buffer of a connection.

use super::budget::{Budget, Meter, NEGLIGIBLE, Shortfall, THRESHOLD};
use super::number::with_float;

/// The version of the protocol that a connection uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, the default for new connections.
    #[default]
    Resp2,
    /// RESP3, chosen by `HELLO 3`.
    Resp3,
}

/// Maximum string length for [`write_short`].
const SHORT: usize = 32;

/// Writes a bulk string at the start of `room`. Returns the number of bytes written.
#[inline(always)]
fn write_short(room: &mut [u8], bytes: &[u8]) -> Option<usize> {
    /// Copies the first and last `N` bytes, which covers any slice of up to `2 * N` bytes.
    #[inline]
    fn copy_ends<const N: usize>(to: &mut [u8], from: &[u8]) -> Option<()> {
        *to.first_chunk_mut::<N>()? = *from.first_chunk()?;
        *to.last_chunk_mut::<N>()? = *from.last_chunk()?;
        Some(())
    }
    /// The two bytes that follow the `$`, indexed by length.
    const DIGITS: &[u8] = b"0\r1\r2\r3\r4\r5\r6\r7\r8\r9\r1011121314151617181920212223242526272829303132";
    let len = bytes.len();
    let start = if len < 10 { 4 } else { 5 };
    *room.first_chunk_mut()? = *b"$";
    *room.get_mut(1..)?.first_chunk_mut()? = *DIGITS.as_chunks::<2>().0.get(len)?;
    *room.get_mut(start - 2..)?.first_chunk_mut()? = *b"\r\n";
    let (text, behind) = room.get_mut(start..)?.split_at_mut_checked(bytes.len())?;
    match len {
        16.. => copy_ends::<16>(text, bytes)?,
        8.. => copy_ends::<8>(text, bytes)?,
        4.. => copy_ends::<4>(text, bytes)?,
        2.. => copy_ends::<2>(text, bytes)?,
        1 => copy_ends::<1>(text, bytes)?,
        0 => {}
    }
    *behind.first_chunk_mut()? = *b"\r\n";
    Some(start + bytes.len() + 2)
}

/// Appends replies to a buffer.
#[derive(Debug)]
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    protocol: Protocol,
    limit: usize,
    /// Up to this buffer length, neither the output limit nor the memory budget needs checking.
    checkpoint: usize,
    budget: Option<Budget>,
    growth: Growth,
}

/// Whether a reply may be truncated when it exceeds the memory budget.
#[derive(Clone, Copy, Debug)]
enum Growth {
    Unchecked,
    Checked,
    /// The reply was truncated. `length` is the approximate buffer length without the truncation.
    Refused {
        shortfall: Shortfall,
        length: usize,
    },
}

impl<'a> Reply<'a> {
    /// Creates a writer that appends to `out`.
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self {
            out,
            protocol,
            limit: usize::MAX,
            checkpoint: usize::MAX,
            budget: None,
            growth: Growth::Unchecked,
        }
    }

    /// Limits the buffer to `limit` bytes. Output beyond the limit is dropped, because the client will be
    /// disconnected anyway.
    #[inline]
    #[must_use]
    pub fn limited(self, limit: usize) -> Self {
        Self { limit, checkpoint: limit, ..self }
    }

    /// Applies a memory budget. Call this after [`Self::limited`]. A read command's reply is truncated when it exceeds
    /// the budget, which [`Self::status`] reports. A write command's reply is never truncated, because the data may
    /// already have changed. Write commands call [`Self::ensure`] first instead.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn budgeted(self, budget: Budget, is_read: bool) -> Self {
        let checkpoint = self.limit.min(THRESHOLD.max(self.out.len() + NEGLIGIBLE));
        let growth = if is_read { Growth::Checked } else { Growth::Unchecked };
        Self { checkpoint, budget: Some(budget), growth, ..self }
    }

    /// Allows the reply to be truncated if it exceeds the memory budget. Used by write commands that changed nothing.
    #[doc(hidden)]
    pub fn allow_refusal(&mut self) {
        self.growth = Growth::Checked;
    }

    /// Removes the output after `position` from a reply that the memory budget has refused, and withdraws the refusal.
    #[doc(hidden)]
    pub fn rewind(&mut self, position: usize) {
        self.out.truncate(position);
        self.out.shrink_to(position + THRESHOLD);
        self.growth = Growth::Checked;
    }

    #[inline]
    #[doc(hidden)]
    pub fn budget(&self) -> Option<Budget> {
        self.budget
    }

    /// Fails if the reply was truncated because it exceeded the memory budget. The caller must then remove the reply
    /// from the buffer.
    #[doc(hidden)]
    #[inline]
    pub fn status(&self) -> Result<(), Shortfall> {
        match self.growth {
            Growth::Refused { shortfall, length } => {
                Err(Shortfall { needed: shortfall.needed.max(length), ..shortfall })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the command may allocate `bytes`, for its reply or otherwise.
    #[doc(hidden)]
    #[inline]
    pub fn ensure(&self, bytes: usize) -> Result<(), Shortfall> {
        if bytes <= NEGLIGIBLE || self.out.len().saturating_add(bytes) <= THRESHOLD {
            Ok(())
        } else {
            self.consult(bytes)
        }
    }

    /// Returns a memory tracker for an intermediate result whose size is not known in advance.
    #[inline]
    #[doc(hidden)]
    pub fn meter(&self) -> Meter {
        Meter::new(self.budget, self.out.len())
    }

    #[cold]
    fn consult(&self, bytes: usize) -> Result<(), Shortfall> {
        self.budget.map_or(Ok(()), |budget| budget(bytes, self.out.len()))
    }

    /// Whether another `bytes` bytes fit in the memory budget.
    #[inline]
    fn fits(&mut self, bytes: usize) -> bool {
        self.out.len() + bytes <= self.checkpoint || self.grow(bytes)
    }

    /// Whether another `bytes` bytes fit in both the output limit and the memory budget.
    #[inline(always)]
    fn accepts(&mut self, bytes: usize) -> bool {
        self.out.len() + bytes <= self.checkpoint || (self.out.len() <= self.limit && self.grow(bytes))
    }

    /// Enlarges the buffer for `bytes` and the next few elements, unless that would exceed the memory budget.
    #[cold]
    fn grow(&mut self, bytes: usize) -> bool {
        const AHEAD: usize = 16 << 10;
        // Add slack, because headers and short strings may be written past `checkpoint` before the next check.
        let wanted = bytes + AHEAD + NEGLIGIBLE;
        if let Growth::Checked = self.growth
            && let Err(shortfall) = self.consult(wanted)
        {
            (self.growth, self.checkpoint) = (Growth::Refused { shortfall, length: self.out.len() }, 0);
        }
        if let Growth::Refused { length, .. } = &mut self.growth {
            *length = length.saturating_add(bytes);
            return false;
        }
        if self.out.len() > self.limit || (bytes > THRESHOLD && self.out.len() + bytes > self.limit) {
            // Output that exceeds the limit is never used, so only its length matters.
            self.out.resize(self.out.len().max(self.limit + 1), 0);
            return false;
        }
        self.out.reserve(wanted);
        self.checkpoint = self.limit.min(self.out.len() + bytes + AHEAD);
        true
    }

    /// Whether further output is dropped, because of the output limit or the memory budget.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.out.len() > self.limit || self.status().is_err()
    }

    /// The protocol of the replies.
    #[inline]
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Bytes in the buffer.
    #[must_use]
    #[inline]
    pub fn position(&self) -> usize {
        self.out.len()
    }

    /// Writes a type byte and a number, with a fast path for one or two digits.
    #[inline]
    fn header(&mut self, kind: u8, number: i64) {
        if !self.accepts(0) {
            return;
        }
        match u8::try_from(number) {
            Ok(one @ ..10) => self.out.extend_from_slice(&[kind, b'0' + one, b'\r', b'\n']),
            Ok(two @ ..100) => {
                self.out.extend_from_slice(&[kind, b'0' + two / 10, b'0' + two % 10, b'\r', b'\n']);
            }
            _ => self.long_header(kind, number),
        }
    }

    fn long_header(&mut self, kind: u8, number: i64) {
        self.out.push(kind);
        self.out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }

    /// `+OK`
    #[inline]
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// A simple string. It must not contain a line break.
    #[inline]
    pub fn simple(&mut self, text: impl AsRef<[u8]>) {
        if !self.fits(text.as_ref().len()) {
            return;
        }
        self.out.push(b'+');
        self.out.extend_from_slice(text.as_ref());
        self.out.extend_from_slice(b"\r\n");
    }

    /// An error. The text begins with its code, such as `ERR`. Line breaks become spaces.
    pub fn error(&mut self, text: impl AsRef<[u8]>) {
        if !self.fits(text.as_ref().len()) {
            return;
        }
        self.out.push(b'-');
        self.out.extend(text.as_ref().iter().map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b }));
        self.out.extend_from_slice(b"\r\n");
    }

    /// An integer.
    #[inline]
    pub fn integer(&mut self, number: i64) {
        self.header(b':', number);
    }

    /// A count or length as an integer.
    #[inline]
    pub fn count(&mut self, number: usize) {
        self.integer(i64::try_from(number).unwrap_or(i64::MAX));
    }

    /// An unsigned integer, saturating at `i64::MAX`.
    pub fn unsigned(&mut self, number: u64) {
        self.integer(i64::try_from(number).unwrap_or(i64::MAX));
    }

    /// A boolean as `:1` or `:0`, which Redis commands use in both protocol versions.
    pub fn one_or_zero(&mut self, truth: bool) {
        self.integer(i64::from(truth));
    }

    /// A bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        if bytes.len() <= SHORT && self.out.len() <= self.checkpoint {
            self.short_bulk(bytes)
        } else {
            self.long_bulk(bytes)
        }
    }

    /// Fast path for short strings, which most collection elements are. Fixed-size copies avoid a call to
    /// `memcpy`.
    #[inline(always)]
    fn short_bulk(&mut self, bytes: &[u8]) {
        const ROOM: usize = SHORT + "$32\r\n\r\n".len();
        let start = self.out.len();
        self.out.extend_from_slice(&[0; ROOM]);
        let used = self.out.last_chunk_mut::<ROOM>().and_then(|room| write_short(room, bytes));
        self.out.truncate(start + used.unwrap_or(0));
    }

    #[inline]
    fn long_bulk(&mut self, bytes: &[u8]) {
        self.header(b'$', i64::try_from(bytes.len()).unwrap_or(i64::MAX));
        if !self.accepts(bytes.len()) {
            return;
        }
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// An integer formatted as a bulk string.
    pub fn bulk_integer(&mut self, number: i64) {
        self.bulk(itoa::Buffer::new().format(number).as_bytes());
    }

    /// The name of a field. Its value is written next.
    pub fn field(&mut self, name: &str) -> &mut Self {
        self.bulk(name.as_bytes());
        self
    }

    /// An array of bulk strings.
    pub fn strings(&mut self, all: &[impl AsRef<[u8]>]) {
        self.array(all.len());
        all.iter().for_each(|text| self.bulk(text.as_ref()));
    }

    /// A set of bulk strings.
    pub fn string_set(&mut self, all: &[impl AsRef<[u8]>]) {
        self.set(all.len());
        all.iter().for_each(|text| self.bulk(text.as_ref()));
    }

    /// A bulk string, or nil.
    #[inline]
    pub fn bulk_or_nil(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.nil(),
        }
    }

    /// Writes `value` using `write`, or nil if it is `None`.
    pub fn or_nil<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match value {
            Some(value) => write(self, value),
            None => self.nil(),
        }
    }

    /// Human-readable text: a verbatim string in RESP3, a bulk string in RESP2.
    pub fn verbatim(&mut self, text: impl AsRef<[u8]>) {
        let text = text.as_ref();
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                if !self.fits(text.len()) {
                    return;
                }
                self.header(b'=', i64::try_from(text.len() + 4).unwrap_or(i64::MAX));
                self.out.extend_from_slice(b"txt:");
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// A missing value: `$-1` or `_`.
    #[inline]
    pub fn nil(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// A missing array: `*-1` or `_`.
    pub fn nil_array(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// A double: `,1.5`, or a bulk string in RESP2.
    pub fn double(&mut self, number: f64) {
        with_float(number, |text| match self.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => self.digits(text),
        });
    }

    /// A preformatted RESP3 double.
    pub fn digits(&mut self, text: &str) {
        if !self.accepts(0) {
            return;
        }
        self.out.push(b',');
        self.out.extend_from_slice(text.as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }

    /// The header of an array of `len` elements.
    #[inline]
    pub fn array(&mut self, len: usize) {
        self.header(b'*', i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// The header of a set of `len` elements; an array in RESP2.
    pub fn set(&mut self, len: usize) {
        let kind = if self.protocol == Protocol::Resp3 { b'~' } else { b'*' };
        self.header(kind, i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// The header of an out-of-band push message of `len` elements; an array in RESP2.
    pub fn push(&mut self, len: usize) {
        let kind = if self.protocol == Protocol::Resp3 { b'>' } else { b'*' };
        self.header(kind, i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// The header of a map of `len` pairs; a flat array in RESP2.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp3 => self.header(b'%', i64::try_from(len).unwrap_or(i64::MAX)),
            Protocol::Resp2 => self.array(len * 2),
        }
    }

    /// Bytes that are already RESP-encoded.
    pub fn raw(&mut self, bytes: &[u8]) {
        if self.fits(bytes.len()) {
            self.out.extend_from_slice(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> String {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, protocol));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn the_protocols_differ_where_they_should() {
        for (two, three, write) in [
            ("$-1\r\n", "_\r\n", (|r| r.nil()) as fn(&mut Reply<'_>)),
            ("*-1\r\n", "_\r\n", |r| r.nil_array()),
            ("*4\r\n", "%2\r\n", |r| r.map(2)),
            ("*2\r\n", "~2\r\n", |r| r.set(2)),
            ("$3\r\n1.5\r\n", ",1.5\r\n", |r| r.double(1.5)),
            ("$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n", |r| r.verbatim("hi")),
            (":1\r\n", ":1\r\n", |r| r.one_or_zero(true)),
        ] {
            assert_eq!(written(Protocol::Resp2, write), two);
            assert_eq!(written(Protocol::Resp3, write), three);
        }
    }

    #[test]
    fn a_reply_ends_soon_after_its_limit() {
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, Protocol::Resp2).limited(1000);
        reply.array(1_000_000);
        (0..1_000_000).for_each(|_| reply.bulk(&[b'x'; 100]));
        (0..1_000_000).for_each(|_| reply.bulk(b"short"));
        (0..1_000_000).for_each(|number| reply.integer(number));
        assert!((1001..1200).contains(&out.len()), "{}", out.len());
    }

    #[test]
    fn numbers_of_any_length_have_all_their_digits() {
        for number in (-300..300).chain([i64::MIN, i64::MAX]) {
            assert_eq!(written(Protocol::Resp2, |r| r.integer(number)), format!(":{number}\r\n"));
        }
    }

    #[test]
    fn strings_of_any_length_have_all_their_bytes() {
        for len in 0..120 {
            let text: String = (b'!'..=b'~').cycle().take(len).map(char::from).collect();
            let twice = written(Protocol::Resp2, |r| (0..2).for_each(|_| r.bulk(text.as_bytes())));
            assert_eq!(twice, format!("${len}\r\n{text}\r\n").repeat(2));
        }
    }

    #[test]
    fn an_error_is_one_line() {
        assert_eq!(written(Protocol::Resp2, |r| r.error("ERR a\r\nb")), "-ERR a  b\r\n");
    }
}
