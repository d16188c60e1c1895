//! Writes replies directly into the output buffer of a connection.

use super::number::with_float;

/// The version of the protocol that a connection uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, which every connection begins with.
    #[default]
    Resp2,
    /// RESP3, chosen by `HELLO 3`.
    Resp3,
}

/// The longest string that [`write_short`] takes.
const SHORT: usize = 32;

/// Writes a bulk string at the beginning of `room`, and returns how many bytes that took.
#[inline(always)]
fn write_short(room: &mut [u8], bytes: &[u8]) -> Option<usize> {
    /// Copies the first and the last `N` bytes. These are all of up to twice as many.
    fn copy_ends<const N: usize>(to: &mut [u8], from: &[u8]) -> Option<()> {
        *to.first_chunk_mut::<N>()? = *from.first_chunk()?;
        *to.last_chunk_mut::<N>()? = *from.last_chunk()?;
        Some(())
    }
    /// The two bytes behind the `$` for each length.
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

/// Writes replies to the end of a buffer.
#[derive(Debug)]
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    protocol: Protocol,
    limit: usize,
}

impl<'a> Reply<'a> {
    /// A writer to the end of `out`.
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { out, protocol, limit: usize::MAX }
    }

    /// Limits the buffer to `limit` bytes. The client is closed when the buffer holds more, so from then on nothing is
    /// added.
    #[inline]
    #[must_use]
    pub fn limited(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.out.len() > self.limit
    }

    /// The protocol of the replies.
    #[inline]
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Bytes in the buffer.
    #[must_use]
    pub fn position(&self) -> usize {
        self.out.len()
    }

    /// Writes the line that begins a reply. Most numbers have few digits; such a line is added in one step.
    #[inline]
    fn header(&mut self, kind: u8, number: i64) {
        if self.is_full() {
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
        self.out.push(b'+');
        self.out.extend_from_slice(text.as_ref());
        self.out.extend_from_slice(b"\r\n");
    }

    /// An error. The text begins with its code, such as `ERR`. Line breaks become spaces.
    pub fn error(&mut self, text: impl AsRef<[u8]>) {
        self.out.push(b'-');
        self.out.extend(text.as_ref().iter().map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b }));
        self.out.extend_from_slice(b"\r\n");
    }

    /// An integer.
    pub fn integer(&mut self, number: i64) {
        self.header(b':', number);
    }

    /// A count or length as an integer.
    pub fn count(&mut self, number: usize) {
        self.integer(i64::try_from(number).unwrap_or(i64::MAX));
    }

    /// An integer. A number above the highest one counts as that.
    pub fn unsigned(&mut self, number: u64) {
        self.integer(i64::try_from(number).unwrap_or(i64::MAX));
    }

    /// A truth value in the form that Redis' commands use in both protocols: `:1` or `:0`.
    pub fn one_or_zero(&mut self, truth: bool) {
        self.integer(i64::from(truth));
    }

    /// A bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        if bytes.len() <= SHORT && !self.is_full() { self.short_bulk(bytes) } else { self.long_bulk(bytes) }
    }

    /// Most elements of collections are short. They are written in pieces of a fixed size, which need no call of `memcpy`.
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
        if self.is_full() {
            return;
        }
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// A bulk string of an integer's digits.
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
    pub fn bulk_or_nil(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.nil(),
        }
    }

    /// A value in the form that `write` gives it, or nil.
    pub fn or_nil<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) {
        match value {
            Some(value) => write(self, value),
            None => self.nil(),
        }
    }

    /// A text for people: verbatim string in RESP3, bulk string in RESP2.
    pub fn verbatim(&mut self, text: impl AsRef<[u8]>) {
        let text = text.as_ref();
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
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

    /// A double of RESP3 with exactly these digits.
    pub fn digits(&mut self, text: &str) {
        if self.is_full() {
            return;
        }
        self.out.push(b',');
        self.out.extend_from_slice(text.as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }

    /// The head of an array of `len` replies that follow.
    pub fn array(&mut self, len: usize) {
        self.header(b'*', i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// The head of a set of `len` replies; an array in RESP2.
    pub fn set(&mut self, len: usize) {
        let kind = if self.protocol == Protocol::Resp3 { b'~' } else { b'*' };
        self.header(kind, i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// The head of a push message with `len` replies, which is not an answer to a request. An array in RESP2.
    pub fn push(&mut self, len: usize) {
        let kind = if self.protocol == Protocol::Resp3 { b'>' } else { b'*' };
        self.header(kind, i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// The head of a map of `len` pairs; an array of twice as many in RESP2.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp3 => self.header(b'%', i64::try_from(len).unwrap_or(i64::MAX)),
            Protocol::Resp2 => self.array(len * 2),
        }
    }

    /// Bytes that are already in the form of the protocol.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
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
