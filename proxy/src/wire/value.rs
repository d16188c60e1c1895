//! The content of a complete reply.

use super::frame::{header, line_end};

/// The deepest nesting that is read. The replies that the proxy looks into are far less nested.
const MOST_DEPTH: usize = 16;

/// A reply of either protocol. A map is a list of names and values in turn, as in RESP2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Nil,
    Integer(i64),
    Text(&'a [u8]),
    Error(&'a [u8]),
    List(Vec<Self>),
}

impl<'a> Value<'a> {
    /// The reply at the start of `bytes`. A damaged reply is a nil.
    pub fn parse(bytes: &'a [u8]) -> Self {
        Self::next(&mut { bytes }, MOST_DEPTH).unwrap_or(Self::Nil)
    }

    fn next(rest: &mut &'a [u8], depth: usize) -> Option<Self> {
        let kind = *rest.first()?;
        if !b"$=!*~>%".contains(&kind) {
            let line = rest.split_off(..line_end(rest)?)?;
            let text = line.get(1..)?.strip_suffix(b"\r\n")?;
            return Some(match kind {
                b'_' => Self::Nil,
                b':' => Self::Integer(kv_data::resp::parse_i64(text)?),
                b'-' => Self::Error(text),
                _ => Self::Text(text),
            });
        }
        let (count, end) = header(rest).ok()??;
        rest.split_off(..end)?;
        let Some(count) = count else { return Some(Self::Nil) };
        if b"$=!".contains(&kind) {
            let text = rest.split_off(..count.checked_add(2)?)?.get(..count)?;
            return Some(match kind {
                b'=' => Self::Text(text.get("txt:".len()..)?),
                b'!' => Self::Error(text),
                _ => Self::Text(text),
            });
        }
        let count = if kind == b'%' { count.checked_mul(2)? } else { count };
        (0..count).map(|_| Self::next(rest, depth.checked_sub(1)?)).collect::<Option<_>>().map(Self::List)
    }

    /// The bytes of a string; none of another value.
    pub fn bytes(&self) -> &'a [u8] {
        match self {
            Self::Text(text) => text,
            _ => &[],
        }
    }

    /// A string in UTF-8; empty for another value.
    pub fn text(&self) -> &'a str {
        std::str::from_utf8(self.bytes()).unwrap_or_default()
    }

    pub fn integer(&self) -> Option<i64> {
        match self {
            Self::Integer(number) => Some(*number),
            _ => None,
        }
    }

    /// The items of a list; none of another value.
    pub fn items(&self) -> &[Self] {
        match self {
            Self::List(items) => items,
            _ => &[],
        }
    }

    /// An item of a list, or a nil.
    pub fn at(&self, index: usize) -> &Self {
        self.items().get(index).unwrap_or(&Self::Nil)
    }

    /// Whether a read could have this reply because one of its keys does not exist.
    pub fn may_show_absence(&self) -> bool {
        match self {
            Self::Nil => true,
            Self::Integer(number) => *number <= 0,
            Self::Text(text) => matches!(*text, b"" | b"none"),
            Self::List(items) => items.contains(&Self::Nil) || items.iter().all(Self::may_show_absence),
            Self::Error(_) => false,
        }
    }

    /// The value of a name in a map, or a nil.
    pub fn get(&self, name: &str) -> &Self {
        let pair = self.items().chunks(2).find(|pair| pair.first().is_some_and(|key| key.text() == name));
        pair.and_then(|pair| pair.get(1)).unwrap_or(&Self::Nil)
    }
}
