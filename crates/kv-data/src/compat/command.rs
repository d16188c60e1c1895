//! Items of `command` that are kept for backward compatibility.

#[doc(hidden)]
pub use crate::types::bloom::info as bloom_info;

/// Predicts which chunks of a collection a request will read.
pub mod parts {
    pub use crate::command::chunks::Missing;
    use crate::command::{Args, chunks};
    use crate::keyspace::{EntryRef, Keyspace};

    /// The chunks that the command `name` needs for its argument `at` and that are not in memory.
    #[must_use]
    pub fn missing(
        keyspace: &Keyspace,
        name: &str,
        args: Args<'_>,
        at: usize,
        entry: &EntryRef<'_>,
    ) -> Missing {
        chunks::missing(keyspace, name, args, at, &entry.assume_resident())
    }
}
