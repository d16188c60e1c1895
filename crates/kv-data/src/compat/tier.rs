//! Items of `keyspace::tier` that are kept for backward compatibility.

use kv_value::compat::value::Value;

use super::keyspace::EntryRef;
use crate::keyspace::Keyspace;
use crate::keyspace::tier::{ReadAhead, Unreadable};
pub use crate::value::chunked::ChunkTable as Parts;

impl Keyspace {
    /// Reads a cold entry's value without changing the entry. Returns `None` if the entry is not cold.
    pub fn read_cold(&self, entry: &EntryRef<'_>) -> Result<Option<Value>, Unreadable> {
        let Some((stub, _)) = entry.stub().zip(self.store()) else { return Ok(None) };
        let value = Value::take(&mut self.read_from_disk(entry.key, stub)?);
        value.map(Some).ok_or_else(|| Unreadable::new(entry.key, "its type is not supported"))
    }

    /// Calls `show` with the entry and its value. A cold value is read temporarily, and the entry stays cold.
    pub fn with_value<R>(
        &self,
        entry: &EntryRef<'_>,
        show: impl FnOnce(&EntryRef<'_>) -> R,
    ) -> Result<R, Unreadable> {
        self.with_resident(&entry.current(), |entry| show(&EntryRef::of_resident(entry)))
    }
}

impl ReadAhead {
    /// Like [`Keyspace::with_value`], but does not block if the value has been read ahead.
    pub fn with_value<R>(
        &self,
        keyspace: &Keyspace,
        entry: &EntryRef<'_>,
        show: impl FnOnce(&EntryRef<'_>) -> R,
    ) -> Result<R, Unreadable> {
        self.with_resident(keyspace, &entry.current(), |entry| show(&EntryRef::of_resident(entry)))
    }
}
