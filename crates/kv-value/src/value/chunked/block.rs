//! The byte format of a chunk: entries sorted by key, identical in memory and on disk.
//!
//! An entry consists of its 8-byte sort key (`order`), then the name length, value length and mark (an expiry time or
//! score) as LEB128, then the name and the value.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

/// A sequence of encoded entries.
pub(super) type Block = Arc<Vec<u8>>;

/// The key by which entries are sorted: `order` first, then `name`.
pub(super) type Key<'a> = (u64, &'a [u8]);

/// An element of a collection. The meaning of the fields depends on the collection type.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::value) struct Entry<'a> {
    pub order: u64,
    pub name: &'a [u8],
    pub mark: u64,
    pub value: &'a [u8],
    /// Whether this entry only masks the entry with the same key in the disk record.
    pub is_tombstone: bool,
}

fn number_len(number: u64) -> usize {
    number.max(1).ilog2() as usize / 7 + 1
}

fn push_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline]
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f).checked_shl(shift)?;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

impl<'a> Entry<'a> {
    pub(super) fn key(&self) -> Key<'a> {
        (self.order, self.name)
    }

    fn numbers(&self) -> [u64; 3] {
        [self.name.len() as u64, (self.value.len() as u64) << 1 | u64::from(self.is_tombstone), self.mark]
    }

    /// The encoded size in bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<u64>()
            + self.numbers().map(number_len).iter().sum::<usize>()
            + self.name.len()
            + self.value.len()
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.order.to_le_bytes());
        self.numbers().into_iter().for_each(|number| push_number(out, number));
        out.extend_from_slice(self.name);
        out.extend_from_slice(self.value);
    }
}

/// An iterator over the entries of a block.
#[derive(Clone, Debug)]
pub(super) struct Entries<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    #[inline]
    fn next(&mut self) -> Option<Entry<'a>> {
        let (order, mut rest) = self.0.split_first_chunk()?;
        let (name, value, mark) = (take_number(&mut rest)?, take_number(&mut rest)?, take_number(&mut rest)?);
        let is_tombstone = value & 1 == 1;
        let (name, value) = (rest.split_off(..name as usize)?, rest.split_off(..(value >> 1) as usize)?);
        self.0 = rest;
        Some(Entry { order: u64::from_le_bytes(*order), name, mark, value, is_tombstone })
    }
}

/// Returns the entry with `key` and its byte range. If there is no such entry, returns the empty range at its
/// insertion point.
pub(super) fn find<'a>(block: &'a [u8], key: Key<'_>) -> (Option<Entry<'a>>, Range<usize>) {
    let mut entries = Entries(block);
    loop {
        let start = block.len() - entries.0.len();
        match entries.next().map(|entry| (entry.key().cmp(&key), entry)) {
            Some((Ordering::Less, _)) => {}
            Some((Ordering::Equal, entry)) => return (Some(entry), start..block.len() - entries.0.len()),
            _ => return (None, start..start),
        }
    }
}

/// Returns the byte range of the entries at `positions`.
pub(super) fn span(block: &[u8], positions: Range<usize>) -> Range<usize> {
    let mut entries = Entries(block);
    let mut skip = |count: usize| {
        entries.by_ref().take(count).for_each(drop);
        block.len() - entries.0.len()
    };
    skip(positions.start)..skip(positions.len())
}

/// Returns a copy of `block` in which the byte range `old` is replaced with `new`, or removed if `new` is
/// `None`.
pub(super) fn spliced(block: &[u8], old: Range<usize>, new: Option<Entry<'_>>) -> Vec<u8> {
    let mut out = Vec::with_capacity(block.len() - old.len() + new.map_or(0, |entry| entry.size()));
    out.extend_from_slice(block.get(..old.start).unwrap_or_default());
    new.into_iter().for_each(|entry| entry.write(&mut out));
    out.extend_from_slice(block.get(old.end..).unwrap_or_default());
    out
}

/// Encodes `entries` into a block.
pub(super) fn of<'a>(entries: impl Iterator<Item = Entry<'a>> + Clone) -> Vec<u8> {
    let mut out = Vec::with_capacity(entries.clone().map(|entry| entry.size()).sum());
    entries.for_each(|entry| entry.write(&mut out));
    out
}

/// The full contents of a chunk: the entries in its disk record, plus the changes made since the record was
/// written.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    pub(super) stored: Option<Block>,
    pub(super) changes: Option<Block>,
}

pub(super) fn bytes(block: &Option<Block>) -> &[u8] {
    block.as_deref().map_or(&[], Vec::as_slice)
}

impl Content {
    /// Iterates over the live entries, with the changes applied.
    pub(super) fn entries(&self) -> Merged<'_> {
        Merged {
            stored: Entries(bytes(&self.stored)).peekable(),
            changes: Entries(bytes(&self.changes)).peekable(),
        }
    }

    /// Returns the live entry with `key`.
    pub(super) fn find(&self, key: Key<'_>) -> Option<Entry<'_>> {
        let found = find(bytes(&self.changes), key).0.or_else(|| find(bytes(&self.stored), key).0);
        found.filter(|entry| !entry.is_tombstone)
    }
}

/// See [`Content::entries`].
#[derive(Clone, Debug)]
pub(super) struct Merged<'a> {
    stored: Peekable<Entries<'a>>,
    changes: Peekable<Entries<'a>>,
}

impl<'a> Iterator for Merged<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        loop {
            let Some(change) = self.changes.peek().copied() else { return self.stored.next() };
            match self.stored.peek().map(|stored| stored.key().cmp(&change.key())) {
                Some(Ordering::Less) => return self.stored.next(),
                Some(Ordering::Equal) => _ = self.stored.next(),
                _ => {}
            }
            self.changes.next();
            if !change.is_tombstone {
                return Some(change);
            }
        }
    }
}
