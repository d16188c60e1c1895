//! The released views of a page's entries.

use std::sync::Arc;

use super::value::{Bloom, PLACEHOLDER, Stream, Tap, Value, ValueRef};
use crate::page::access::{Tracking, Usage};
use crate::page::entry::{Entry, ResidentEntry, Stored};
use crate::page::{Page, Stub};
use crate::value::{self as current, ReadMode};

/// A key with its value, borrowed from the keyspace.
#[derive(Clone, Copy, Debug)]
pub struct EntryRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value. Not meaningful if the entry [is cold](EntryRef::is_cold).
    pub value: ValueRef<'a>,
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    original: Entry<'a>,
}

impl EntryRef<'_> {
    /// Whether the value is only on disk.
    #[must_use]
    pub fn is_cold(&self) -> bool {
        self.original.is_cold()
    }

    /// The value's location on disk, if the entry is cold.
    #[must_use]
    pub fn stub(&self) -> Option<Stub> {
        self.original.stub()
    }

    /// The type name that `TYPE` returns. Works for cold values too.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        self.current().type_name()
    }

    /// The entry's access metadata as of `now` (Unix milliseconds), in snapshot form.
    #[must_use]
    pub fn usage(&self, tracking: Tracking, now: u64) -> Option<Usage> {
        self.original.usage(tracking, now)
    }

    /// Whether the entry has expired.
    #[must_use]
    pub fn is_expired(&self, now: u64) -> bool {
        self.current().is_expired(now)
    }
}

impl<'a> EntryRef<'a> {
    #[doc(hidden)]
    pub fn of(original: Entry<'a>) -> Self {
        let value = original.value.resident().and_then(ValueRef::of).unwrap_or(ValueRef::Bloom(&PLACEHOLDER));
        Self { key: original.key, value, expire_at: original.expire_at, original }
    }

    #[doc(hidden)]
    pub fn of_resident(entry: &ResidentEntry<'a>) -> Self {
        Self::of(entry.with_value(Stored::Resident(entry.value)))
    }

    /// Converts this entry to the current `Entry` type, including any changes to its public fields.
    #[doc(hidden)]
    pub fn current(&self) -> Entry<'a> {
        let value = match self.value {
            ValueRef::Bloom(bloom) if std::ptr::eq(bloom, &*PLACEHOLDER) => self.original.value,
            value => Stored::Resident(value.current()),
        };
        Entry { key: self.key, value, expire_at: self.expire_at, ..self.original }
    }

    #[doc(hidden)]
    pub fn assume_resident(&self) -> ResidentEntry<'a> {
        let entry = self.current();
        entry.resident().unwrap_or_else(|| entry.with_value(self.value.current()))
    }
}

/// How an observer should read a value.
#[derive(Debug)]
pub enum Showing {
    /// All at once.
    Whole,
    /// Incrementally, through a [`Tap`]. Used for large collections.
    Elements,
    /// Incrementally, from this immutable buffer. Used for long strings.
    Bytes(Arc<Vec<u8>>),
    /// Incrementally, from this copy. Used for large streams.
    Stream(Stream),
    /// Incrementally, from this copy. Used for large Bloom filters.
    Bloom(Bloom),
}

impl Showing {
    #[doc(hidden)]
    pub fn of(mode: ReadMode) -> Self {
        match mode {
            ReadMode::Whole => Self::Whole,
            ReadMode::Elements => Self::Elements,
            ReadMode::Bytes(bytes) => Self::Bytes(bytes),
            ReadMode::Stream(stream) => Self::Stream(stream),
            ReadMode::Module(value) => match Value::take(&mut current::Value::Module(value)) {
                Some(Value::Bloom(bloom)) => Self::Bloom(bloom),
                _ => Self::Whole,
            },
        }
    }
}

impl Page {
    /// The entries, including expired ones.
    pub fn iter(&self) -> impl Iterator<Item = EntryRef<'_>> {
        self.entries().map(EntryRef::of)
    }

    /// Calls `show` with each entry and its read mode. For a collection, `show` may return a `Tap` to receive the
    /// elements incrementally.
    pub fn show(&mut self, mut show: impl FnMut(&EntryRef<'_>, Showing) -> Option<Tap>) {
        self.show_with_stubs(|entry, _, showing| show(entry, showing));
    }

    /// Like [`Page::show`], but also passes the disk location of every value that has a disk record.
    pub fn show_with_stubs(
        &mut self,
        mut show: impl FnMut(&EntryRef<'_>, Option<Stub>, Showing) -> Option<Tap>,
    ) {
        self.visit(|entry, stub, mode| show(&EntryRef::of(*entry), stub, Showing::of(mode)));
    }
}

// These implementations let kv-data's adapters modify a value of any type.
impl Default for current::Value {
    fn default() -> Self {
        Self::string(b"")
    }
}

impl current::Kind for current::Value {
    fn of(value: &Self) -> Option<&Self> {
        Some(value)
    }

    fn of_mut(value: &mut Self) -> Option<&mut Self> {
        Some(value)
    }

    fn into_value(self) -> Self {
        self
    }
}

impl current::Collection for current::Value {
    fn of_ref(_: current::ValueRef<'_>) -> Option<&Self> {
        None
    }
}
