//! The error for a failed read of a cold value or a chunk.

use std::fmt::Display;

const REMEDY: &str = "Unless a replica takes over, snapshots fail until you delete";

/// A value on disk that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("The value of key \"{key}\" cannot be read from the disk: {cause}")]
pub struct Unreadable {
    key: String,
    cause: String,
}

impl Unreadable {
    /// Explains why a snapshot failed and how to recover. `damaged` has the database of each unreadable value.
    #[must_use]
    #[doc(hidden)]
    pub fn snapshot_error(damaged: &[(usize, Self)]) -> String {
        let first = damaged.first().map(|(_, first)| first.to_string()).unwrap_or_default();
        let keys: Vec<_> =
            damaged.iter().map(|(db, one)| format!("\"{}\" in database {db}", one.key)).collect();
        format!("{first}. {REMEDY} {}", keys.join(", "))
    }

    /// Whether a message includes a [`Unreadable::snapshot_error`]. The snapshot API reports disk errors only as text.
    #[must_use]
    #[doc(hidden)]
    pub fn is_snapshot_error(message: &str) -> bool {
        message.contains(REMEDY)
    }

    #[doc(hidden)]
    pub fn new(key: &[u8], cause: impl Display) -> Self {
        Self { key: key.get(..128).unwrap_or(key).escape_ascii().to_string(), cause: cause.to_string() }
    }
}
