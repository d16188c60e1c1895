//! The reply tokenizer. Source: "RESP protocol spec" in the Redis documentation.
//!
//! The proxy and scripts parse every reply with it. It is inlined so that each caller pays only for what it
//! uses.

use std::io;

use BadReply::{Incomplete, Malformed};

/// Why the input is not a valid reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadReply {
    /// More bytes are needed.
    #[error("the reply is truncated")]
    Incomplete,
    /// The bytes are not RESP.
    #[error("the server's reply is not valid Redis protocol (RESP)")]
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
    /// An error code and message.
    Error(&'a [u8]),
    /// The digits of an integer.
    Integer(&'a [u8]),
    /// The text of a floating-point number.
    Double(&'a [u8]),
    /// The digits of an integer of any size.
    BigNumber(&'a [u8]),
    /// True or false.
    Boolean(bool),
    /// A RESP2 null bulk string or null array.
    Nil,
    /// The RESP3 null.
    Null,
    /// A binary-safe string.
    Bulk(&'a [u8]),
    /// A string with a format prefix, as in `txt:hello`.
    Verbatim(&'a [u8]),
    /// An array header with its length.
    Array(usize),
    /// A set header with its length.
    Set(usize),
    /// The header of an out-of-band push message, with its length.
    Push(usize),
    /// A map header with its number of pairs.
    Map(usize),
    /// An attribute header with its number of pairs. The annotated value follows the pairs.
    Attribute(usize),
}

impl<'a> Token<'a> {
    /// Consumes the first token of `input`.
    ///
    /// # Errors
    /// If the token is incomplete or malformed, in which case `input` is unchanged.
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

/// Whether the token at the start of `bytes` is newline-terminated rather than length-prefixed.
#[inline]
pub(crate) fn is_line(bytes: &[u8]) -> bool {
    matches!(bytes, [b'+' | b'-' | b':' | b',' | b'(' | b'#' | b'_', ..])
}

/// A parsed item and the remaining input.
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

/// Parses a count or length and its line ending. Accepts at most 18 digits, so that doubling the number
/// cannot overflow.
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
