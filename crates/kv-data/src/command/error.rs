//! Error replies, worded exactly as in Redis.

use std::borrow::Cow;

use crate::value::Unreadable;

/// An error reply; its text is what the client sees after the `-`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The key holds a value of another type.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// An argument or value is not a 64-bit integer.
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// An argument or value is not a float.
    #[error("ERR value is not a valid float")]
    NotFloat,
    /// The arguments do not match the command's syntax.
    #[error("ERR syntax error")]
    Syntax,
    /// A required key does not exist.
    #[error("ERR no such key")]
    NoSuchKey,
    /// An index is out of range.
    #[error("ERR index out of range")]
    IndexOutOfRange,
    /// Wrong number of arguments.
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(String),
    /// Any other error, including its code.
    #[error("{0}")]
    Text(Cow<'static, str>),
}

impl CommandError {
    /// Creates an error from a message that starts with the error code.
    pub fn text(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Text(text.into())
    }
}

impl From<Unreadable> for CommandError {
    fn from(error: Unreadable) -> Self {
        Self::text(format!("ERR {error}"))
    }
}
