//! Replies, and how they are shown: in the two forms that users know from redis-cli.

use std::io::Write;

use kv_wire::{BadReply, Token};

/// The deepest nesting that is read.
const MOST_DEPTH: usize = 256;

/// A reply of either protocol. Unlike [`kv_wire::Value`] it keeps the types that are shown differently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Reply {
    Status(Vec<u8>),
    /// A code, and an explanation.
    Error(String),
    Integer(i64),
    /// A double, a big number or a boolean: how its type is shown, and its text.
    Typed(&'static str, Vec<u8>),
    Nil,
    Bulk(Vec<u8>),
    /// A text that is shown as it is.
    Verbatim(Vec<u8>),
    Array(Vec<Self>),
    Set(Vec<Self>),
    /// Names and values in turn.
    Map(Vec<Self>),
}

impl Reply {
    /// The reply at the start of `bytes`.
    pub fn parse(mut bytes: &[u8]) -> Result<Self, BadReply> {
        Self::take(&mut bytes, MOST_DEPTH)
    }

    fn take(input: &mut &[u8], depth: usize) -> Result<Self, BadReply> {
        let token = Token::take(input)?;
        let mut items = |count: usize| -> Result<Vec<Self>, BadReply> {
            let depth = depth.checked_sub(1).ok_or(BadReply::TooLarge)?;
            (0..count).map(|_| Self::take(input, depth)).collect()
        };
        Ok(match token {
            Token::Simple(text) => Self::Status(text.to_vec()),
            Token::Error(text) => Self::Error(String::from_utf8_lossy(text).into_owned()),
            Token::Integer(digits) => Self::Integer(number(digits).ok_or(BadReply::Malformed)?),
            Token::Double(text) => Self::Typed("(double) ", text.to_vec()),
            Token::BigNumber(text) => Self::Typed("(big number) ", text.to_vec()),
            Token::Boolean(truth) => Self::Typed("", format!("({truth})").into_bytes()),
            Token::Nil | Token::Null => Self::Nil,
            Token::Bulk(bytes) => Self::Bulk(bytes.to_vec()),
            Token::Verbatim(text) => Self::Verbatim(text.get("txt:".len()..).unwrap_or_default().to_vec()),
            Token::Array(count) | Token::Push(count) => Self::Array(items(count)?),
            Token::Set(count) => Self::Set(items(count)?),
            Token::Map(pairs) => Self::Map(items(2 * pairs)?),
            Token::Attribute(pairs) => items(2 * pairs + 1)?.pop().unwrap_or(Self::Nil),
        })
    }

    /// A status such as `OK`.
    pub fn status(text: &str) -> Self {
        Self::Status(text.into())
    }

    /// An error with the code `ERR`.
    pub fn refusal(why: impl std::fmt::Display) -> Self {
        Self::Error(format!("ERR {why}"))
    }

    /// The text of an error.
    pub fn error(&self) -> Option<&str> {
        if let Self::Error(text) = self { Some(text) } else { None }
    }

    /// Whether the reply is an error or has one, as that of `EXEC` may.
    pub fn has_error(&self) -> bool {
        self.error().is_some() || self.items().iter().any(Self::has_error)
    }

    /// The number of an integer.
    pub fn integer(&self) -> Option<i64> {
        if let Self::Integer(number) = self { Some(*number) } else { None }
    }

    /// The bytes of a string; none of another reply.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Status(bytes) | Self::Bulk(bytes) | Self::Verbatim(bytes) => bytes,
            _ => &[],
        }
    }

    /// A string as a text; empty for another reply.
    pub fn text(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(self.bytes())
    }

    /// The items of an aggregate; none of another reply.
    pub fn items(&self) -> &[Self] {
        match self {
            Self::Array(items) | Self::Set(items) | Self::Map(items) => items,
            _ => &[],
        }
    }

    /// An item of an aggregate, or a nil.
    pub fn at(&self, index: usize) -> &Self {
        self.items().get(index).unwrap_or(&Self::Nil)
    }

    /// For programs: each value on a line of its own, without types and quotes.
    pub fn raw(&self) -> Vec<u8> {
        match self {
            Self::Status(bytes) | Self::Bulk(bytes) | Self::Verbatim(bytes) | Self::Typed(_, bytes) => {
                bytes.clone()
            }
            Self::Error(text) => text.clone().into_bytes(),
            Self::Integer(number) => number.to_string().into_bytes(),
            Self::Nil => Vec::new(),
            Self::Array(items) | Self::Set(items) => {
                items.iter().map(Self::raw).collect::<Vec<_>>().join(&b'\n')
            }
            Self::Map(items) => {
                let pair = |pair: &[Self]| pair.iter().map(Self::raw).collect::<Vec<_>>().join(&b' ');
                items.chunks(2).map(pair).collect::<Vec<_>>().join(&b'\n')
            }
        }
    }

    /// For people: with types, quotes and numbered items.
    pub fn formatted(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.format(&mut out, 0);
        out
    }

    fn format(&self, out: &mut Vec<u8>, indent: usize) {
        let (items, mark, empty, step) = match self {
            Self::Status(bytes) | Self::Verbatim(bytes) => return out.extend(bytes),
            Self::Error(text) => return out.extend(format!("(error) {text}").bytes()),
            Self::Integer(number) => return out.extend(format!("(integer) {number}").bytes()),
            Self::Typed(kind, text) => return out.extend(kind.as_bytes().iter().chain(text)),
            Self::Nil => return out.extend(b"(nil)"),
            Self::Bulk(bytes) => return quote(out, bytes),
            Self::Array(items) => (items, ')', "(empty array)", 1),
            Self::Set(items) => (items, '~', "(empty set)", 1),
            Self::Map(items) => (items, '#', "(empty hash)", 2),
        };
        if items.is_empty() {
            out.extend(empty.bytes());
        }
        let width = (items.len() / step).to_string().len();
        for (number, entry) in (1_usize..).zip(items.chunks(step)) {
            if number > 1 {
                out.extend(format!("\n{:indent$}", "").bytes());
            }
            out.extend(format!("{number:width$}{mark} ").bytes());
            let indent = indent + width + 2;
            for (place, item) in entry.iter().enumerate() {
                match (place, item.items().len()) {
                    (0, _) => {}
                    (_, 0 | 1) => out.extend(b" => "),
                    _ => out.extend(format!(" =>\n{:indent$}", "").bytes()),
                }
                item.format(out, indent);
            }
        }
    }
}

/// A decimal number.
pub(super) fn number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Writes a string so that the prompt reads it back as the same bytes, and no byte of it controls the terminal.
fn quote(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    for &byte in bytes {
        match byte {
            b'"' | b'\\' => out.extend([b'\\', byte]),
            b'\n' => out.extend(b"\\n"),
            b'\r' => out.extend(b"\\r"),
            b'\t' => out.extend(b"\\t"),
            7 => out.extend(b"\\a"),
            8 => out.extend(b"\\b"),
            b' '..=b'~' => out.push(byte),
            _ => _ = write!(out, "\\x{byte:02x}"),
        }
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use kv_core::directive::split_args;

    use super::*;

    #[test]
    fn replies_are_shown_as_by_redis_cli() {
        let cases = [
            ("+OK\r\n", "OK", "OK"),
            ("-ERR no\r\n", "(error) ERR no", "ERR no"),
            (":-7\r\n", "(integer) -7", "-7"),
            ("$-1\r\n", "(nil)", ""),
            ("$4\r\na\"\n\x1b\r\n", "\"a\\\"\\n\\x1b\"", "a\"\n\x1b"),
            ("*0\r\n", "(empty array)", ""),
            ("*2\r\n$1\r\n0\r\n*2\r\n$1\r\na\r\n$-1\r\n", "1) \"0\"\n2) 1) \"a\"\n   2) (nil)", "0\na\n"),
            ("%2\r\n+a\r\n,1.5\r\n+b\r\n#t\r\n", "1# a => (double) 1.5\n2# b => (true)", "a 1.5\nb (true)"),
            ("=7\r\ntxt:a\nb\r\n", "a\nb", "a\nb"),
        ];
        for (wire, formatted, raw) in cases {
            let reply = Reply::parse(wire.as_bytes()).unwrap();
            assert_eq!(String::from_utf8(reply.formatted()).unwrap(), formatted);
            assert_eq!(String::from_utf8(reply.raw()).unwrap(), raw);
        }
        let ten = String::from_utf8(Reply::Array(vec![Reply::Nil; 10]).formatted()).unwrap();
        assert!(ten.starts_with(" 1) (nil)\n 2) ") && ten.ends_with("\n10) (nil)"), "{ten}");
        assert_eq!(Reply::parse("*1\r\n".repeat(9999).as_bytes()), Err(BadReply::TooLarge));
    }

    #[test]
    fn a_shown_string_can_be_typed_again() {
        let bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(split_args(&Reply::Bulk(bytes.clone()).formatted()).unwrap(), [bytes]);
    }
}
