//! Parses requests, which are arrays of bulk strings or inline commands. The arguments are ranges of the read buffer,
//! so nothing is copied.

use std::ops::Range;

use memchr::memchr;

use super::{Protocol, Reply};

/// Request size limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of arguments.
    pub args: usize,
    /// Maximum argument length in bytes (`proto-max-bulk-len`).
    pub bulk: usize,
    /// Maximum length of an inline request in bytes.
    pub inline: usize,
}

impl Limits {
    /// The limits for an authenticated client. As in Redis 7.0 and later, the argument count is effectively
    /// bounded only by the query buffer size.
    #[must_use]
    pub const fn trusted(bulk: usize) -> Self {
        Self { args: i32::MAX as usize, bulk, inline: 64 * 1024 }
    }

    /// The limits before a client has authenticated: 10 arguments of 16 kB, as in Redis.
    pub const UNAUTHENTICATED: Self = Self { args: 10, bulk: 16 * 1024, inline: 64 * 1024 };
}

/// A protocol violation. The connection is closed after the error is sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The number of arguments is not a number, or is too large.
    #[error("ERR Protocol error: invalid multibulk length")]
    ArrayLength,
    /// More than 10 arguments before AUTH.
    #[error("ERR Protocol error: unauthenticated multibulk length")]
    UnauthenticatedArrayLength,
    /// More than 16 kB in an argument before AUTH.
    #[error("ERR Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    /// The length of an argument is not a number, is negative, or is too large.
    #[error("ERR Protocol error: invalid bulk length")]
    BulkLength,
    /// An argument does not begin with `$`.
    #[error("ERR Protocol error: expected '$', got '{0}'")]
    ExpectedBulk(char),
    /// A length or an argument is followed by something other than a line break.
    #[error("ERR Protocol error: invalid CRLF in request")]
    LineBreak,
    /// An inline request is too long.
    #[error("ERR Protocol error: too big inline request")]
    InlineTooBig,
    /// The line with the number of arguments is too long.
    #[error("ERR Protocol error: too big mbulk count string")]
    CountTooBig,
    /// The line with the length of an argument is too long.
    #[error("ERR Protocol error: too big bulk count string")]
    BulkCountTooBig,
    /// An inline request has unbalanced quotes.
    #[error("ERR Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
}

/// A complete request in the read buffer.
#[derive(Debug, Default)]
pub struct Request {
    /// The arguments as ranges of the buffer, the command's name first.
    pub args: Vec<Range<usize>>,
    /// The arguments of an inline request, copied because they must be unquoted. Used if `args` is empty.
    pub inline: Vec<Vec<u8>>,
    /// The offset in the buffer at which the request ends.
    pub end: usize,
}

/// Maximum argument capacity retained between requests.
const KEPT_ARGS: usize = 256;

impl Request {
    /// Heap memory used by the request, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let inline = self.inline.iter().map(Vec::capacity).sum::<usize>();
        self.args.capacity() * size_of::<Range<usize>>() + inline
    }

    /// Frees the memory of a request with unusually many arguments.
    #[inline]
    pub fn trim(&mut self) {
        if self.args.capacity() > KEPT_ARGS {
            self.args = Vec::new();
        }
    }
}

/// The result of parsing.
#[derive(Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A complete request. It may be empty (a blank line or `*0`), in which case the caller skips it.
    Complete,
    /// More bytes are needed.
    Incomplete,
}

/// An incremental request parser. It remembers its progress, so a large request that arrives in pieces is not
/// parsed again from the start.
#[derive(Debug, Default)]
pub struct RequestParser {
    /// Number of arguments still expected in the current array, if any.
    pending: Option<usize>,
    /// The offset at which the next argument begins.
    at: usize,
}

/// Maximum size of a length line.
const COUNT_LINE: usize = 64 * 1024;

impl RequestParser {
    /// Reads the request that begins at `start` of `buffer` into `request`. If it is incomplete, call again with the
    /// same arguments once the buffer holds more bytes.
    ///
    /// # Errors
    /// If the bytes are not a valid request.
    #[inline]
    pub fn parse(
        &mut self,
        buffer: &[u8],
        start: usize,
        limits: &Limits,
        request: &mut Request,
    ) -> Result<Parsed, ParseError> {
        let remaining = match self.pending {
            Some(remaining) => remaining,
            None => {
                request.args.clear();
                request.inline.clear();
                match buffer.get(start) {
                    None => return Ok(Parsed::Incomplete),
                    Some(b'*') => {}
                    Some(_) => return inline(buffer, start, limits, request),
                }
                let Some((count, next)) = length(buffer, start + 1, ParseError::CountTooBig)? else {
                    return Ok(Parsed::Incomplete);
                };
                let count = count.ok_or(ParseError::ArrayLength)?;
                if count > limits.args as i64 {
                    let unauthenticated = limits.args <= Limits::UNAUTHENTICATED.args;
                    let refused = unauthenticated && count <= i64::from(i32::MAX);
                    return Err(if refused {
                        ParseError::UnauthenticatedArrayLength
                    } else {
                        ParseError::ArrayLength
                    });
                }
                self.at = next;
                usize::try_from(count).unwrap_or(0)
            }
        };
        self.arguments(buffer, remaining, limits, request)
    }

    #[inline]
    fn arguments(
        &mut self,
        buffer: &[u8],
        mut remaining: usize,
        limits: &Limits,
        request: &mut Request,
    ) -> Result<Parsed, ParseError> {
        let mut at = self.at;
        let outcome = loop {
            if remaining == 0 {
                self.pending = None;
                request.end = at;
                return Ok(Parsed::Complete);
            }
            match argument(buffer, at, limits) {
                Ok(Some(range)) => {
                    at = range.end + 2;
                    request.args.push(range);
                    remaining -= 1;
                }
                Ok(None) => break Ok(Parsed::Incomplete),
                Err(error) => break Err(error),
            }
        };
        (self.pending, self.at) = (Some(remaining), at);
        outcome
    }

    /// Whether a request is partially parsed. If so, the next call must pass the same [`Request`].
    #[inline]
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.pending.is_some()
    }

    /// Discards the progress on an incomplete request, so that it is parsed again from the start.
    pub fn restart(&mut self) {
        self.pending = None;
    }

    /// Tells the parser that `count` bytes before the unfinished request were dropped from the buffer.
    #[inline]
    pub fn dropped(&mut self, count: usize, request: &mut Request) {
        if count > 0 && self.pending.is_some() {
            self.at -= count;
            for range in &mut request.args {
                *range = range.start - count..range.end - count;
            }
        }
    }

    /// The buffer length needed to complete the current argument, or 0 if unknown.
    #[must_use]
    pub fn wanted(&self, buffer: &[u8]) -> usize {
        let Some(_) = self.pending else { return 0 };
        match length(buffer, self.at + 1, ParseError::BulkCountTooBig) {
            Ok(Some((Some(len), next))) => next + usize::try_from(len).unwrap_or(0) + 2,
            _ => 0,
        }
    }
}

/// Encodes `args` as an array of bulk strings and appends it to `out`.
pub fn encode(out: &mut Vec<u8>, args: &[&[u8]]) {
    let mut reply = Reply::new(out, Protocol::Resp2);
    reply.array(args.len());
    for arg in args {
        reply.bulk(arg);
    }
}

/// Reads the argument at `at`. Returns the range of its bytes, or `None` if more bytes are needed.
#[inline]
fn argument(buffer: &[u8], at: usize, limits: &Limits) -> Result<Option<Range<usize>>, ParseError> {
    // Nearly all lengths have one or two digits.
    let (len, start) = match buffer.get(at..) {
        Some(&[b'$', one @ b'0'..=b'9', b'\r', b'\n', ..]) => (usize::from(one - b'0'), at + 4),
        Some(&[b'$', ten @ b'1'..=b'9', one @ b'0'..=b'9', b'\r', b'\n', ..]) => {
            (usize::from(ten - b'0') * 10 + usize::from(one - b'0'), at + 5)
        }
        _ => match bulk_length(buffer, at)? {
            Some(found) => found,
            None => return Ok(None),
        },
    };
    if len > limits.bulk {
        let unauthenticated = limits.args <= Limits::UNAUTHENTICATED.args;
        return Err(if unauthenticated {
            ParseError::UnauthenticatedBulkLength
        } else {
            ParseError::BulkLength
        });
    }
    let end = start + len;
    match buffer.get(end..end + 2) {
        Some(b"\r\n") => Ok(Some(start..end)),
        Some(_) => Err(ParseError::LineBreak),
        None => Ok(None),
    }
}

/// Reads the length of an argument, and the offset of its first byte. `None` if more bytes are needed.
fn bulk_length(buffer: &[u8], at: usize) -> Result<Option<(usize, usize)>, ParseError> {
    match buffer.get(at) {
        None => return Ok(None),
        Some(b'$') => {}
        Some(&other) => return Err(ParseError::ExpectedBulk(char::from(other))),
    }
    let Some((len, next)) = any_length(buffer, at + 1, ParseError::BulkCountTooBig)? else { return Ok(None) };
    let len = len.and_then(|len| usize::try_from(len).ok()).ok_or(ParseError::BulkLength)?;
    Ok(Some((len, next)))
}

/// A parsed length and the offset after it, or `None` if more bytes are needed. The inner `None` means that
/// the length is not a number.
type Length = Option<(Option<i64>, usize)>;

/// Reads a length and its line break at `at`.
#[inline]
fn length(buffer: &[u8], at: usize, too_big: ParseError) -> Result<Length, ParseError> {
    // Nearly all lengths have one or two digits.
    match buffer.get(at..) {
        Some(&[one @ b'0'..=b'9', b'\r', b'\n', ..]) => Ok(Some((Some(i64::from(one - b'0')), at + 3))),
        Some(&[ten @ b'1'..=b'9', one @ b'0'..=b'9', b'\r', b'\n', ..]) => {
            Ok(Some((Some(i64::from((ten - b'0') * 10 + (one - b'0'))), at + 4)))
        }
        _ => any_length(buffer, at, too_big),
    }
}

fn any_length(buffer: &[u8], at: usize, too_big: ParseError) -> Result<Length, ParseError> {
    let rest = buffer.get(at..).unwrap_or_default();
    let Some(cr) = find_within(COUNT_LINE, b'\r', rest) else {
        return if rest.len() > COUNT_LINE { Err(too_big) } else { Ok(None) };
    };
    match rest.get(cr + 1) {
        None => return Ok(None),
        Some(b'\n') => {}
        Some(_) => return Err(ParseError::LineBreak),
    }
    let digits = rest.get(..cr).unwrap_or_default();
    Ok(Some((super::parse_i64(digits), at + cr + 2)))
}

/// Finds the terminator `end` of a line of at most `max` bytes. The result does not depend on how much more
/// data is buffered.
fn find_within(max: usize, end: u8, rest: &[u8]) -> Option<usize> {
    memchr(end, rest.get(..=max).unwrap_or(rest))
}

fn inline(buffer: &[u8], start: usize, limits: &Limits, request: &mut Request) -> Result<Parsed, ParseError> {
    let rest = buffer.get(start..).unwrap_or_default();
    let Some(newline) = find_within(limits.inline, b'\n', rest) else {
        return if rest.len() > limits.inline {
            Err(ParseError::InlineTooBig)
        } else {
            Ok(Parsed::Incomplete)
        };
    };
    let line = rest.get(..newline).unwrap_or_default();
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    request.inline = split_inline(line).ok_or(ParseError::UnbalancedQuotes)?;
    request.end = start + newline + 1;
    Ok(Parsed::Complete)
}

/// Splits a line as `sdssplitargs` does: by spaces, with "..." (escapes \n \r \t \b \a \xHH) and '...' quotes.
fn split_inline(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    kv_types::directive::split_args(line).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_all(input: &[u8], limits: &Limits) -> Result<Vec<Vec<Vec<u8>>>, ParseError> {
        let (mut parser, mut request, mut start, mut all) =
            (RequestParser::default(), Request::default(), 0, vec![]);
        while parser.parse(input, start, limits, &mut request)? == Parsed::Complete {
            let mut args: Vec<_> = request.args.iter().map(|range| input[range.clone()].to_vec()).collect();
            args.append(&mut request.inline);
            all.push(args);
            start = request.end;
        }
        Ok(all)
    }

    const TRUSTED: Limits = Limits::trusted(512 * 1024 * 1024);

    #[test]
    fn pipelined_requests() {
        let input = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n*0\r\nPING \"a b\"\r\n*1\r\n$4\r\nPI";
        let all = parse_all(input, &TRUSTED).unwrap();
        assert_eq!(
            all,
            vec![vec![b"GET".to_vec(), b"a".to_vec()], vec![], vec![b"PING".to_vec(), b"a b".to_vec()]]
        );
    }

    #[test]
    fn violations_have_the_texts_of_redis() {
        for (input, text) in [
            ("*x\r\n", "ERR Protocol error: invalid multibulk length"),
            ("*2147483648\r\n", "ERR Protocol error: invalid multibulk length"),
            ("*1\r\n:1\r\n", "ERR Protocol error: expected '$', got ':'"),
            ("*1\r\n$-2\r\n", "ERR Protocol error: invalid bulk length"),
            ("*1\r\n$9223372036854775807\r\n", "ERR Protocol error: invalid bulk length"),
            ("*1\r\n$4\r\nPINGxx", "ERR Protocol error: invalid CRLF in request"),
            ("*1\r\n$3\r\nPING\r\n", "ERR Protocol error: invalid CRLF in request"),
            ("*1\r\n$4\rxPING\r\n", "ERR Protocol error: invalid CRLF in request"),
            ("*1\rx$4\r\nPING\r\n", "ERR Protocol error: invalid CRLF in request"),
            ("SET \"a\r\n", "ERR Protocol error: unbalanced quotes in request"),
        ] {
            assert_eq!(parse_all(input.as_bytes(), &TRUSTED).unwrap_err().to_string(), text, "{input:?}");
        }
        assert_eq!(
            parse_all(b"*11\r\n", &Limits::UNAUTHENTICATED),
            Err(ParseError::UnauthenticatedArrayLength)
        );
        assert_eq!(
            parse_all(b"*1\r\n$16385\r\n", &Limits::UNAUTHENTICATED),
            Err(ParseError::UnauthenticatedBulkLength)
        );
    }

    #[test]
    fn many_arguments_are_taken_as_in_redis() {
        let mut input = format!("*{}\r\n", 1_048_600).into_bytes();
        (0..1_048_600).for_each(|_| input.extend(b"$1\r\na\r\n"));
        assert_eq!(parse_all(&input, &TRUSTED).unwrap()[0].len(), 1_048_600);
        assert_eq!(
            parse_all(b"*1048600\r\n", &Limits::UNAUTHENTICATED),
            Err(ParseError::UnauthenticatedArrayLength)
        );
    }

    #[test]
    fn a_line_that_is_too_long_is_refused_however_it_arrives() {
        let count = format!("*{}1\r\n", "0".repeat(COUNT_LINE + 9));
        let bulk = format!("*1\r\n${}1\r\nx\r\n", "0".repeat(COUNT_LINE + 9));
        let inline = format!("PING {}\r\n", "x".repeat(TRUSTED.inline));
        for (input, error) in [
            (count, ParseError::CountTooBig),
            (bulk, ParseError::BulkCountTooBig),
            (inline, ParseError::InlineTooBig),
        ] {
            assert_eq!(parse_all(input.as_bytes(), &TRUSTED), Err(error.clone()), "at once");
            let cut = input.len() - 3;
            assert_eq!(parse_all(&input.as_bytes()[..cut], &TRUSTED), Err(error), "but for its end");
        }
    }

    proptest! {
        #[test]
        fn arrival_in_pieces_changes_nothing(
            requests in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6), 1..8),
            cuts in prop::collection::vec(1usize..30, 1..60),
        ) {
            let mut input = Vec::new();
            for request in &requests {
                input.extend(format!("*{}\r\n", request.len()).bytes());
                for arg in request {
                    input.extend(format!("${}\r\n", arg.len()).bytes());
                    input.extend(arg);
                    input.extend(b"\r\n");
                }
            }
            let (mut parser, mut request, mut buffer, mut start) = (RequestParser::default(), Request::default(), vec![], 0);
            let mut found = vec![];
            let mut rest = input.as_slice();
            for cut in cuts.iter().cycle() {
                if rest.is_empty() { break; }
                let (piece, later) = rest.split_at((*cut).min(rest.len()));
                buffer.extend(piece);
                rest = later;
                while parser.parse(&buffer, start, &TRUSTED, &mut request).unwrap() == Parsed::Complete {
                    found.push(request.args.iter().map(|range| buffer[range.clone()].to_vec()).collect::<Vec<_>>());
                    start = request.end;
                }
                buffer.drain(..start);
                parser.dropped(start, &mut request);
                start = 0;
            }
            prop_assert_eq!(found, requests);
        }

        #[test]
        fn no_bytes_panic(input in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_all(&input, &TRUSTED);
            let mut array = b"*3\r\n".to_vec();
            array.extend(&input);
            let _ = parse_all(&array, &Limits::UNAUTHENTICATED);
        }
    }
}
