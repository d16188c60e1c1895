//! Items of `rdb` that are kept for backward compatibility.

use std::io::BufRead;
use std::sync::Arc;

pub use kv_value::bloom::redis_format::bloom_header;
use kv_value::compat::value::{Bloom, Value, ValueRef, or_placeholder};

pub use super::aux_fields::{Aux, Loaded, load, load_after};
use super::keyspace::EntryRef;
use crate::keyspace::tier::Stub;
use crate::keyspace::{Keyspace, ResidentEntry, Usage};
pub use crate::rdb::chunked::ChunkedValue as PartedValue;
use crate::rdb::{
    AuxFields, ColdValues, Dialect, Layout, RdbError, RdbErrorKind, RdbWriter, SnapshotKey, SnapshotValue,
    load_matching, read_keys,
};
use crate::value::ModuleValue;

const MODULE_VALUE: &str = "a module value";

/// The value of a key.
#[derive(Debug)]
pub enum Content<'a> {
    /// A string.
    Text(&'a [u8]),
    /// Any other value. It may be an empty collection.
    Collection(Value),
}

/// A key with its value.
#[derive(Debug)]
pub struct Item<'a> {
    /// The database.
    pub db: u64,
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub content: Content<'a>,
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    /// Access metadata, if the snapshot contains any.
    pub usage: Option<Usage>,
    /// The auxiliary fields of the snapshot that were read so far.
    pub aux: &'a Aux,
}

impl Item<'_> {
    /// Returns the item as an entry for writing to another snapshot, without its access metadata.
    #[must_use]
    pub fn entry(&self) -> EntryRef<'_> {
        let value = match &self.content {
            Content::Text(bytes) => ValueRef::Str { bytes, edited: false },
            Content::Collection(value) => value.into(),
        };
        EntryRef::of_resident(&ResidentEntry::new(self.key, value.current(), self.expire_at, None))
    }
}

/// Adapts a callback that takes items.
fn with_items(
    mut visit: impl FnMut(Item<'_>) -> Result<(), RdbErrorKind>,
) -> impl FnMut(SnapshotKey<'_>) -> Result<(), RdbErrorKind> {
    let (mut seen, mut converted) = (AuxFields::default(), Aux::default());
    move |SnapshotKey { db, key, content, expire_at, usage, aux }| {
        let content = match content {
            SnapshotValue::Text(text) => Content::Text(text),
            SnapshotValue::Collection(mut value) => {
                Content::Collection(Value::take(&mut value).ok_or(RdbErrorKind::Unsupported(MODULE_VALUE))?)
            }
        };
        if seen != *aux {
            (seen, converted) = (aux.clone(), aux.into());
        }
        visit(Item { db, key, content, expire_at, usage, aux: &converted })
    }
}

/// Reads a whole snapshot, verifies its checksum and passes every item to `show`. Returns the auxiliary
/// fields. After an error, the caller must discard the items already received.
pub fn read(
    input: impl BufRead,
    show: impl FnMut(Item<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Aux, RdbError> {
    read_keys(input, with_items(show)).map(|aux| Aux::from(&aux))
}

/// Loads the keys of a snapshot that satisfy `is_wanted`, and hands the others to `pass`.
pub fn load_some(
    input: impl BufRead,
    keyspace: Keyspace,
    is_wanted: impl Fn(&[u8]) -> bool,
    pass: impl FnMut(Item<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Loaded, RdbError> {
    load_matching(input, keyspace, is_wanted, with_items(pass)).map(Loaded::from)
}

/// Serializes a filter, excluding the module type ID, as a list of blocks.
#[must_use]
pub fn bloom_blocks(bloom: &Bloom) -> Vec<Arc<Vec<u8>>> {
    bloom.rdb_blocks()
}

impl RdbWriter {
    /// Returns the layout in which a value's elements must be written.
    #[must_use]
    pub fn layout(&self, value: ValueRef<'_>) -> Layout {
        self.layout_for(value.current())
    }

    /// Writes one key, whose value must not be cold.
    pub fn entry(&mut self, db: usize, entry: &EntryRef<'_>) {
        debug_assert!(!entry.is_cold(), "a cold value must be loaded before it is written");
        self.write_entry(db, &entry.assume_resident());
    }

    /// Returns the header for a value whose contents are written incrementally.
    #[must_use]
    pub fn head_of(&self, db: usize, entry: &EntryRef<'_>) -> Self {
        self.header_for(db, &entry.assume_resident())
    }
}

impl Layout {
    /// Returns the layout for a value. The dialect only affects hashes with expiring fields.
    #[must_use]
    pub fn of(value: ValueRef<'_>, dialect: Dialect) -> Self {
        Self::for_value(value.current(), dialect)
    }
}

impl ColdValues {
    /// Handles an entry that has a disk record. Returns false if the caller should write the value instead.
    pub fn add(&mut self, writer: &mut RdbWriter, db: usize, entry: &EntryRef<'_>, stub: Stub) -> bool {
        self.add_entry(writer, db, &entry.current(), stub)
    }

    /// Returns an entry's value if it is chunked. The caller must write it before [`ColdValues::finish`].
    #[must_use]
    pub fn parted(&self, writer: &RdbWriter, db: usize, entry: &EntryRef<'_>) -> Option<PartedValue> {
        self.chunked(writer, db, &entry.current())
    }
}

impl PartedValue {
    /// Returns the copy of the collection. It may be the last reference, and therefore slow to free.
    #[must_use]
    pub fn into_value(self) -> Value {
        or_placeholder(self.into_copy())
    }
}

/// The payloads of `DUMP`, `RESTORE` and `FUNCTION DUMP`.
pub mod dump {
    use super::{MODULE_VALUE, Value, ValueRef};
    pub use crate::rdb::payload::{LONGEST_REPEATED_KEY, PayloadError, dump_libraries, restore_libraries};
    use crate::rdb::{Dialect, payload};

    /// A value that was read from a payload.
    #[derive(Debug)]
    pub struct Restored {
        /// The value.
        pub value: Value,
        /// Whether every server that reads our snapshots can read this payload, too.
        pub is_common: bool,
    }

    /// Serializes a value as a `DUMP` payload.
    #[must_use]
    pub fn dump(value: ValueRef<'_>) -> Vec<u8> {
        payload::dump(value.current())
    }

    /// Like [`dump`]. The dialect only affects streams and hashes with expiring fields.
    #[must_use]
    pub fn dump_in(dialect: Dialect, value: ValueRef<'_>) -> Vec<u8> {
        payload::dump_in(dialect, value.current())
    }

    /// Decodes a payload. Fails if it is corrupt or its value has an unsupported type.
    pub fn restore(payload: &[u8]) -> Result<Restored, PayloadError> {
        let payload::Restored { mut value, is_common } = payload::restore(payload)?;
        let value = Value::take(&mut value).ok_or(PayloadError::Unsupported(MODULE_VALUE))?;
        Ok(Restored { value, is_common })
    }
}
