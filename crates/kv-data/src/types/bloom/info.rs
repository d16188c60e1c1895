//! Adapts the `BF.INFO` reply for client libraries that cannot parse the valkey-bloom format. This module is
//! shared by the node and the proxy, and is not a stable API.

use kv_wire::{Scanner, Token, Value};

use crate::command::Args;
use crate::resp::{Protocol, Reply};

/// The options that RedisBloom supports, with their field names.
const FIELDS: [(&str, &str); 5] = [
    ("CAPACITY", "Capacity"),
    ("SIZE", "Size"),
    ("FILTERS", "Number of filters"),
    ("ITEMS", "Number of items inserted"),
    ("EXPANSION", "Expansion rate"),
];

/// A reply format that differs from valkey-bloom's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Form {
    /// All fields, as a map in RESP3.
    Map,
    /// Only the fields of RedisBloom, as a map in RESP3.
    RedisBloom,
    /// A single field: a one-element array in RESP2, or a map from name to value in RESP3.
    Field(&'static str),
}

impl Form {
    /// Picks the format for a client with this `LIB-NAME`. Returns `None` if the reply needs no conversion.
    #[must_use]
    pub fn of(library: &str, args: Args<'_>) -> Option<Self> {
        // Libraries append details in parentheses: `go-redis(,go1.26)`.
        match (library.split('(').next()?, args.len()) {
            ("node-redis" | "redis-py", 2) => Some(Self::Map),
            ("go-redis", 2) => Some(Self::RedisBloom),
            ("go-redis", 3) => {
                FIELDS.iter().find(|(word, _)| args.is(2, word)).map(|(_, name)| Self::Field(name))
            }
            _ => None,
        }
    }

    /// Converts a reply to this format. Returns `None` for replies that pass through unchanged, such as
    /// errors.
    #[must_use]
    pub fn apply(self, mut reply: &[u8], protocol: Protocol) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut out = Reply::new(&mut bytes, protocol);
        if let Self::Field(name) = self {
            if reply.is_empty() || !matches!(Value::parse(reply), Value::Integer(_) | Value::Nil) {
                return None;
            }
            if protocol == Protocol::Resp3 {
                out.map(1);
                out.simple(name);
            } else {
                out.array(1);
            }
            out.raw(reply);
            return Some(bytes);
        }
        let Token::Array(count) = Token::take(&mut reply).ok()? else { return None };
        let mut next = || reply.split_off(..Scanner::default().scan(reply).ok()??);
        let mut fields: Vec<_> = (0..count / 2).map(|_| next().zip(next())).collect::<Option<_>>()?;
        let is_common = |name: &[u8]| FIELDS.iter().any(|(_, known)| Value::parse(name).text() == *known);
        fields.retain(|(name, _)| self == Self::Map || is_common(name));
        out.map(fields.len());
        for (name, value) in fields {
            out.raw(name);
            out.raw(value);
        }
        Some(bytes)
    }
}
