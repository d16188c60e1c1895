//! The error for a failed read of a cold value or a chunk.

use std::fmt::Display;

/// A value on disk that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The value of key \"{key}\" cannot be read from the disk: {cause}")]
pub struct Unreadable {
    key: String,
    cause: String,
}

impl Unreadable {
    pub(crate) fn new(key: &[u8], cause: impl Display) -> Self {
        Self { key: key.get(..128).unwrap_or(key).escape_ascii().to_string(), cause: cause.to_string() }
    }
}
