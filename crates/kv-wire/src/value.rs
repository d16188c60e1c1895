//! The parsed form of a complete reply.

use crate::token::{BadReply, Token};

/// Maximum nesting depth, well above that of any command's reply.
const MAX_DEPTH: usize = 16;

/// The raw bytes of one complete reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply(pub Vec<u8>);

impl Reply {
    /// Parses the reply. See [`Value::parse`].
    #[must_use]
    pub fn value(&self) -> Value<'_> {
        Value::parse(&self.0)
    }
}

/// A RESP2 or RESP3 reply. Maps are flattened to alternating keys and values, as in RESP2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// No value.
    Nil,
    /// An integer.
    Integer(i64),
    /// A string or a status. Also the text of a double, a big number or a boolean (`t`, `f`).
    Text(&'a [u8]),
    /// An error code and message.
    Error(&'a [u8]),
    /// An array, a set, a map or a push message.
    List(Vec<Self>),
}

impl<'a> Value<'a> {
    /// Parses the reply at the start of `bytes`. Invalid input yields nil; use [`Value::take`] to detect
    /// errors.
    #[must_use]
    pub fn parse(mut bytes: &'a [u8]) -> Self {
        Self::take(&mut bytes).unwrap_or(Self::Nil)
    }

    /// Consumes the first reply of `input`, skipping attributes.
    ///
    /// # Errors
    /// If the reply is incomplete, malformed, or nested more than 16 levels deep.
    pub fn take(input: &mut &'a [u8]) -> Result<Self, BadReply> {
        Self::nested(input, MAX_DEPTH)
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

    /// The bytes of a string, or empty for other types.
    pub fn bytes(&self) -> &'a [u8] {
        match self {
            Self::Text(text) => text,
            _ => &[],
        }
    }

    /// A string as UTF-8, or empty for other types.
    pub fn text(&self) -> &'a str {
        std::str::from_utf8(self.bytes()).unwrap_or_default()
    }

    /// The integer value, or `None` for other types.
    pub fn integer(&self) -> Option<i64> {
        match self {
            Self::Integer(number) => Some(*number),
            _ => None,
        }
    }

    /// The items of a list, or empty for other types.
    pub fn items(&self) -> &[Self] {
        match self {
            Self::List(items) => items,
            _ => &[],
        }
    }

    /// The list item at `index`, or nil.
    pub fn at(&self, index: usize) -> &Self {
        self.items().get(index).unwrap_or(&Self::Nil)
    }

    /// The map value for `name`, or nil.
    pub fn get(&self, name: &str) -> &Self {
        let pair = self.items().chunks(2).find(|pair| pair.first().is_some_and(|key| key.text() == name));
        pair.and_then(|pair| pair.get(1)).unwrap_or(&Self::Nil)
    }
}

/// Looks up a `name:value` field in `INFO` output.
#[must_use]
pub fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}
