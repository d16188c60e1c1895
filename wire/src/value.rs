//! The content of a complete reply.

use crate::token::{BadReply, Token};

/// The deepest nesting that is read. Replies of commands are far less nested.
const MOST_DEPTH: usize = 16;

/// The bytes of one whole reply, as a client has received them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply(pub Vec<u8>);

impl Reply {
    /// The content: see [`Value::parse`].
    #[must_use]
    pub fn value(&self) -> Value<'_> {
        Value::parse(&self.0)
    }
}

/// A reply of either protocol. A map is a list of names and values in turn, as in RESP2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// No value.
    Nil,
    /// An integer.
    Integer(i64),
    /// A string or a status. Also the text of a double, a big number or a boolean (`t`, `f`).
    Text(&'a [u8]),
    /// An error: a code, and an explanation.
    Error(&'a [u8]),
    /// An array, a set, a map or a push message.
    List(Vec<Self>),
}

impl<'a> Value<'a> {
    /// The reply at the start of `bytes`. A damaged reply is a nil; [`Value::take`] tells the two apart.
    #[must_use]
    pub fn parse(mut bytes: &'a [u8]) -> Self {
        Self::take(&mut bytes).unwrap_or(Self::Nil)
    }

    /// Takes the first reply off `input`. Attributes are left out.
    ///
    /// # Errors
    /// If the reply is incomplete, malformed, or more than 16 aggregates deep.
    pub fn take(input: &mut &'a [u8]) -> Result<Self, BadReply> {
        Self::nested(input, MOST_DEPTH)
    }

    fn nested(input: &mut &'a [u8], depth: usize) -> Result<Self, BadReply> {
        let token = Token::take(input)?;
        let item = |_| Self::nested(input, depth.checked_sub(1).ok_or(BadReply::TooLarge)?);
        let mut items = (0..token.children()).map(item);
        let value = match token {
            Token::Nil | Token::Null => Some(Self::Nil),
            Token::Integer(digits) => {
                str::from_utf8(digits).ok().and_then(|n| n.parse().ok()).map(Self::Integer)
            }
            Token::Simple(text) | Token::Bulk(text) | Token::Double(text) | Token::BigNumber(text) => {
                Some(Self::Text(text))
            }
            Token::Verbatim(text) => text.get("txt:".len()..).map(Self::Text),
            Token::Boolean(truth) => Some(Self::Text(if truth { b"t" } else { b"f" })),
            Token::Error(text) => Some(Self::Error(text)),
            Token::Array(_) | Token::Set(_) | Token::Push(_) | Token::Map(_) => {
                Some(Self::List(items.collect::<Result<_, _>>()?))
            }
            Token::Attribute(_) => items.try_fold(None, |_, item| item.map(Some))?,
        };
        value.ok_or(BadReply::Malformed)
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

    /// An integer; `None` for another value.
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

    /// The value of a name in a map, or a nil.
    pub fn get(&self, name: &str) -> &Self {
        let pair = self.items().chunks(2).find(|pair| pair.first().is_some_and(|key| key.text() == name));
        pair.and_then(|pair| pair.get(1)).unwrap_or(&Self::Nil)
    }
}

/// The value of a line `name:value` in the text of `INFO`.
#[must_use]
pub fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}
