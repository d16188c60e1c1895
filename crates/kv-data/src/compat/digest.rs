//! Items of `command::digest` that are kept for backward compatibility.

use super::keyspace::EntryRef;
use crate::command::digest::{Digest, of_entry};

/// The digest of a key's value, without the key's name.
#[must_use]
pub fn of_value(entry: &EntryRef<'_>) -> Digest {
    of_entry(&entry.assume_resident())
}
