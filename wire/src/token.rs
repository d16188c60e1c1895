//! The parser of replies. Source: "RESP protocol spec" of the Redis documentation.
//!
//! The proxy and scripts read every reply with it. It is inlined so that each caller pays only for what it looks at.

use std::io;

use BadReply::{Incomplete, Malformed};

/// Why bytes are no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadReply {
    /// More bytes are needed.
    #[error("the reply is cut off")]
    Incomplete,
    /// The bytes are not RESP.
    #[error("the server does not answer in the Redis protocol")]
    Malformed,
    /// The reply is longer, or more deeply nested, than the reader accepts.
    #[error("the reply is too large")]
    TooLarge,
}

impl From<BadReply> for io::Error {
    fn from(error: BadReply) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// A simple value, or the header of an aggregate, whose items follow as further tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Token<'a> {
    /// A status, such as `OK`.
    Simple(&'a [u8]),
    /// An error: a code, and an explanation.
    Error(&'a [u8]),
    /// The digits of an integer.
    Integer(&'a [u8]),
    /// The text of a floating-point number.
    Double(&'a [u8]),
    /// The digits of an integer of any size.
    BigNumber(&'a [u8]),
    /// True or false.
    Boolean(bool),
    /// The missing string or array of RESP2.
    Nil,
    /// The missing value of RESP3.
    Null,
    /// A string of any bytes.
    Bulk(&'a [u8]),
    /// A text behind its format, as in `txt:hello`.
    Verbatim(&'a [u8]),
    /// So many items.
    Array(usize),
    /// So many members.
    Set(usize),
    /// So many items of a message that answers no request.
    Push(usize),
    /// So many pairs.
    Map(usize),
    /// So many pairs, and then the value that they describe.
    Attribute(usize),
}

impl<'a> Token<'a> {
    /// Takes the first token off `input`.
    ///
    /// # Errors
    /// If the token is incomplete or malformed. `input` then stays as it is.
    #[inline(always)]
    pub fn take(input: &mut &'a [u8]) -> Result<Self, BadReply> {
        let (token, rest) = match *input {
            [] => return Err(Incomplete),
            [b'$', rest @ ..] => match rest {
                [b'-', b'1', b'\r', b'\n', rest @ ..] => (Self::Nil, rest),
                _ => string(rest, Self::Bulk)?,
            },
            [b'+', b'O', b'K', b'\r', b'\n', rest @ ..] => (Self::Simple(b"OK"), rest),
            [b':', rest @ ..] => line(rest, Self::Integer)?,
            [b'*', b'-', b'1', b'\r', b'\n', rest @ ..] => (Self::Nil, rest),
            [b'*', rest @ ..] => aggregate(rest, Self::Array)?,
            [kind, rest @ ..] => Self::split_rare(*kind, rest)?,
        };
        *input = rest;
        Ok(token)
    }

    fn split_rare(kind: u8, rest: &'a [u8]) -> Split<'a, Self> {
        match kind {
            b'+' => line(rest, Self::Simple),
            b'-' => line(rest, Self::Error),
            b',' => line(rest, Self::Double),
            b'(' => line(rest, Self::BigNumber),
            b'#' => line(rest, |text| Self::Boolean(text == b"t")),
            b'_' => line(rest, |_| Self::Null),
            b'=' => string(rest, Self::Verbatim),
            b'!' => string(rest, Self::Error),
            b'~' => aggregate(rest, Self::Set),
            b'>' => aggregate(rest, Self::Push),
            b'%' => aggregate(rest, Self::Map),
            b'|' => aggregate(rest, Self::Attribute),
            _ => Err(Malformed),
        }
    }

    /// How many of the following values belong to this token.
    #[inline(always)]
    pub(crate) fn children(self) -> usize {
        match self {
            Self::Array(count) | Self::Set(count) | Self::Push(count) => count,
            Self::Map(pairs) => 2 * pairs,
            Self::Attribute(pairs) => 2 * pairs + 1,
            _ => 0,
        }
    }
}

/// Whether the token at the start of `bytes` announces no length, and so ends only with its line.
#[inline]
pub(crate) fn is_line(bytes: &[u8]) -> bool {
    matches!(bytes, [b'+' | b'-' | b':' | b',' | b'(' | b'#' | b'_', ..])
}

/// What was read, and the bytes behind it.
type Split<'a, T> = Result<(T, &'a [u8]), BadReply>;

#[inline(always)]
fn line<'a>(bytes: &'a [u8], token: fn(&'a [u8]) -> Token<'a>) -> Split<'a, Token<'a>> {
    let end = match bytes {
        [b'0'..=b'9', b'\r', b'\n', ..] => 2,
        _ => memchr::memchr(b'\n', bytes).ok_or(Incomplete)?,
    };
    match bytes.split_at(end + 1) {
        ([text @ .., b'\r', _], rest) => Ok((token(text), rest)),
        _ => Err(Malformed),
    }
}

#[inline(always)]
fn string<'a>(bytes: &'a [u8], token: fn(&'a [u8]) -> Token<'a>) -> Split<'a, Token<'a>> {
    let (length, rest) = count(bytes)?;
    match rest.split_at_checked(length) {
        Some((text, [b'\r', b'\n', rest @ ..])) => Ok((token(text), rest)),
        Some((_, [_, _, ..])) => Err(Malformed),
        _ => Err(Incomplete),
    }
}

#[inline(always)]
fn aggregate<'a>(bytes: &'a [u8], token: fn(usize) -> Token<'a>) -> Split<'a, Token<'a>> {
    count(bytes).map(|(count, rest)| (token(count), rest))
}

/// A count or a length, and the end of its line. It has at most 18 digits, so twice the number does not overflow.
#[inline(always)]
pub(crate) fn count(bytes: &[u8]) -> Split<'_, usize> {
    let add = |sum: usize, digit: &u8| sum * 10 + usize::from(digit - b'0');
    let (digits, rest) = match bytes {
        // Nearly all numbers have up to three digits.
        [a @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => return Ok((add(0, a), rest)),
        [a @ b'0'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => return Ok((add(add(0, a), b), rest)),
        [a @ b'0'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => {
            return Ok((add(add(add(0, a), b), c), rest));
        }
        _ => bytes.split_at(bytes.iter().take_while(|byte| byte.is_ascii_digit()).count()),
    };
    match (digits.len(), rest) {
        (1..=18, [b'\r', b'\n', rest @ ..]) => Ok((digits.iter().fold(0, add), rest)),
        (..=18, [] | [_]) | (0, b"-1" | b"-1\r") => Err(Incomplete),
        _ => Err(Malformed),
    }
}
