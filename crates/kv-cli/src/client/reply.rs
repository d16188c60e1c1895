//! Parses replies and prints them in redis-cli's two output styles, raw and formatted.

use std::io::Write;

use kv_wire::{BadReply, Token};

/// Maximum nesting depth of a reply.
const MAX_DEPTH: usize = 256;

/// A RESP2 or RESP3 reply. Unlike [`kv_wire::Value`], it distinguishes all types that are displayed
/// differently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Status(Vec<u8>),
    /// An error code followed by a message.
    Error(String),
    Integer(i64),
    /// A double, big number or boolean, as a type label and the value's text.
    Typed(&'static str, Vec<u8>),
    Nil,
    Bulk(Vec<u8>),
    /// Text that is displayed unchanged.
    Verbatim(Vec<u8>),
    Array(Vec<Self>),
    Set(Vec<Self>),
    /// Alternating keys and values.
    Map(Vec<Self>),
}

impl Reply {
    /// Parses the reply at the start of `bytes`.
    pub fn parse(mut bytes: &[u8]) -> Result<Self, BadReply> {
        Self::take(&mut bytes, MAX_DEPTH)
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

    /// Returns the message if this is an error reply.
    pub fn error(&self) -> Option<&str> {
        if let Self::Error(text) = self { Some(text) } else { None }
    }

    /// Whether the reply is an error or contains one, as an `EXEC` reply can.
    pub fn has_error(&self) -> bool {
        self.error().is_some() || self.items().iter().any(Self::has_error)
    }

    /// Returns the value if this is an integer reply.
    pub fn integer(&self) -> Option<i64> {
        if let Self::Integer(number) = self { Some(*number) } else { None }
    }

    /// Returns the bytes of a string reply, or an empty slice for other types.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Status(bytes) | Self::Bulk(bytes) | Self::Verbatim(bytes) => bytes,
            _ => &[],
        }
    }

    /// Returns a string reply as text. Other reply types yield an empty string.
    pub fn text(&self) -> std::borrow::Cow<'_, str> {
        String::from_utf8_lossy(self.bytes())
    }

    /// Returns the items of an aggregate reply, or an empty slice for other types.
    pub fn items(&self) -> &[Self] {
        match self {
            Self::Array(items) | Self::Set(items) | Self::Map(items) => items,
            _ => &[],
        }
    }

    /// Returns the item at `index`, or nil if there is none.
    pub fn at(&self, index: usize) -> &Self {
        self.items().get(index).unwrap_or(&Self::Nil)
    }

    /// Formats the reply for scripts: one value per line, without types or quotes.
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

    /// Formats the reply for humans, with types, quotes and numbered items.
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

/// Parses a decimal number.
pub(super) fn number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Quotes and escapes a string so that it can be pasted back into the prompt and contains no terminal control
/// characters.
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
    use kv_types::directive::split_args;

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
