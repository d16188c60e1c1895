//! A block of stream entries. The byte format is the same as in Redis, so snapshots need no conversion.
//!
//! A block is a listpack. It starts with a master entry that holds the live entry count, the deleted entry
//! count, and the first entry's field names. Each following entry holds its flags, its ID as a delta from the
//! block's ID, its field names (unless they match the master entry), its values, and its element count.
//!
//! Source: `streamAppendItem` in Redis.

use super::StreamId;
use crate::value::LONG;
use crate::value::compaction::Mover;
use crate::value::listpack::{self, Packed};
use crate::value::{Limits, Text};

/// Size of the listpack header, which holds the total length and the element count.
const HEAD: usize = 6;
/// The listpack terminator.
const END: u8 = 0xff;
/// Maximum block size in bytes.
const MAX: usize = 1 << 30;

/// Number of elements in the master entry, excluding the field names.
const FIXED: usize = 4;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// A block of consecutive entries.
#[derive(Clone, Debug)]
pub struct Node {
    /// The whole listpack.
    bytes: Vec<u8>,
}

/// The master entry at the start of a block.
#[derive(Clone, Copy, Debug)]
struct Master<'a> {
    live: i64,
    deleted: i64,
    fields: usize,
    /// The rest of the block, starting at the field names.
    names: &'a [u8],
    /// The offset of the first entry.
    entries: usize,
}

/// An entry within its block.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The ID of the entry.
    pub id: StreamId,
    /// The number of fields.
    pub len: usize,
    /// The master entry's field names, if this entry shares them.
    names: Option<&'a [u8]>,
    /// The values. If the entry has its own field names, each value follows its name.
    values: &'a [u8],
    is_deleted: bool,
    /// The offsets of this entry and the next.
    at: usize,
    end: usize,
}

/// Reads listpack elements sequentially.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    #[inline(always)]
    fn next(&mut self) -> Option<Packed<'a>> {
        let (element, len) = listpack::first(self.0)?;
        self.0 = self.0.get(len..)?;
        Some(element)
    }

    #[inline(always)]
    fn number(&mut self) -> Option<i64> {
        self.next()?.number()
    }

    #[inline(always)]
    fn count(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok()
    }

    #[inline(always)]
    fn skip(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.next().map(drop))
    }
}

impl<'a> Entry<'a> {
    /// The bytes that the entry occupies in its block.
    #[doc(hidden)]
    pub fn size(&self) -> usize {
        self.end - self.at
    }

    /// The number of listpack elements that the entry occupies.
    fn elements(&self) -> usize {
        if self.names.is_some() { self.len + 4 } else { 2 * self.len + 5 }
    }

    /// The fields and their values, in the order in which they were added.
    pub fn fields(&self) -> impl Iterator<Item = (Text<'a>, Text<'a>)> + use<'a> {
        let (mut names, mut values) = (self.names.map(Cursor), Cursor(self.values));
        (0..self.len).map_while(move |_| {
            let name = names.as_mut().unwrap_or(&mut values).next()?;
            Some((name.text(), values.next()?.text()))
        })
    }
}

impl Node {
    /// Creates an empty block whose master entry uses the names in `fields`. The entry itself must be pushed
    /// separately.
    pub(super) fn new(fields: &[&[u8]]) -> Self {
        let mut node = Self { bytes: vec![0; HEAD] };
        listpack::push_number(&mut node.bytes, 0);
        listpack::push_number(&mut node.bytes, 0);
        let names = fields.iter().step_by(2);
        listpack::push_number(&mut node.bytes, names.len() as i64);
        names.for_each(|name| listpack::push(&mut node.bytes, name));
        listpack::push_number(&mut node.bytes, 0);
        node.bytes.push(END);
        node.note_growth(fields.len() / 2 + FIXED);
        node
    }

    /// Validates and loads a block from a snapshot. `id` is the block's ID. Also returns the ID of the last
    /// live entry.
    pub(super) fn load(id: StreamId, bytes: Vec<u8>) -> Option<(Self, Option<StreamId>)> {
        let len = bytes.first_chunk().map(|len| u32::from_le_bytes(*len))?;
        if usize::try_from(len).ok()? != bytes.len() || bytes.last() != Some(&END) {
            return None;
        }
        let mut node = Self { bytes };
        let master = node.master()?;
        let (mut at, mut last, mut live, mut deleted) = (master.entries, None, 0, 0);
        let mut elements = master.fields + FIXED;
        while at + 1 < node.bytes.len() {
            let entry = node.entry_at(id, &master, at)?;
            // The entry must be readable backwards, too. Its flags must take one byte, because they are changed in
            // place.
            let is_whole =
                node.start_of(entry.end) == Some(at) && node.bytes.get(at).is_some_and(|flags| *flags < 4);
            if !is_whole || entry.len == 0 {
                return None;
            }
            at = entry.end;
            elements += entry.elements();
            if entry.is_deleted {
                deleted += 1; // later entries may have lower IDs than a deleted one
                continue;
            }
            if entry.id < id || last.is_some_and(|last| entry.id <= last) {
                return None;
            }
            last = Some(entry.id);
            live += 1;
        }
        let is_whole = at + 1 == node.bytes.len() && node.start_of(master.entries).is_none();
        let is_right = is_whole && (live, deleted) == (master.live, master.deleted);
        // The header's element count may be unset, so recompute it.
        if let Some([.., low, high]) = node.bytes.first_chunk_mut::<HEAD>() {
            [*low, *high] = [0, 0];
        }
        node.note_growth(elements);
        is_right.then_some((node, last))
    }

    /// Rebuilds a block from the output of [`Node::bytes`].
    pub(in crate::value) fn stored(bytes: &[u8]) -> Self {
        Self { bytes: bytes.to_vec() }
    }

    /// The bytes that a snapshot stores.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn master(&self) -> Option<Master<'_>> {
        let mut cursor = Cursor(self.bytes.get(HEAD..)?);
        let (live, deleted, fields) = (cursor.number()?, cursor.number()?, cursor.count()?);
        let names = cursor.0;
        cursor.skip(fields)?;
        (cursor.number()? == 0).then_some(())?;
        Some(Master { live, deleted, fields, names, entries: self.bytes.len() - cursor.0.len() })
    }

    /// Number of entries that were not deleted.
    pub(super) fn live(&self) -> usize {
        self.master().and_then(|master| usize::try_from(master.live).ok()).unwrap_or(0)
    }

    /// Whether an entry with this many bytes of fields and values needs a new block.
    pub(super) fn is_full_for(&self, bytes: usize, limits: Limits) -> bool {
        let max = if limits.stream_bytes == 0 { MAX } else { limits.stream_bytes.min(MAX) };
        let count = || {
            let mut cursor = Cursor(self.bytes.get(HEAD..).unwrap_or_default());
            cursor.number().unwrap_or(0) + cursor.number().unwrap_or(0)
        };
        self.bytes.len() + bytes >= max
            || limits.stream_entries > 0
                && count() >= i64::try_from(limits.stream_entries).unwrap_or(i64::MAX)
    }

    /// Appends an entry. `id` is the block's ID, and `fields` holds alternating names and values.
    pub(super) fn push(&mut self, id: StreamId, entry: StreamId, fields: &[&[u8]]) {
        let Some(master) = self.master() else { return };
        let count = fields.len() / 2;
        let mut names = Cursor(master.names);
        let same = count == master.fields
            && fields.iter().step_by(2).all(|name| names.next().is_some_and(|own| *own.text() == **name));
        let live = master.live;
        self.set_count(0, live + 1);
        let out = &mut self.bytes;
        out.pop();
        listpack::push_number(out, if same { SAME_FIELDS } else { 0 });
        // As in Redis, a delta outside the signed range wraps around, both here and when it is decoded.
        listpack::push_number(out, entry.ms.wrapping_sub(id.ms) as i64);
        listpack::push_number(out, entry.seq.wrapping_sub(id.seq) as i64);
        let elements = if same {
            fields.iter().skip(1).step_by(2).for_each(|value| listpack::push(out, value));
            count + 3
        } else {
            listpack::push_number(out, count as i64);
            fields.iter().for_each(|text| listpack::push(out, text));
            2 * count + 4
        };
        listpack::push_number(out, elements as i64);
        out.push(END);
        self.note_growth(elements + 1);
    }

    /// Frees the memory that was reserved for more entries.
    pub(super) fn finish(&mut self) {
        self.bytes.shrink_to_fit();
    }

    /// Marks entries as deleted.
    pub(super) fn delete(&mut self, gone: &[Gone]) {
        let Some(Master { live, deleted, .. }) = self.master() else { return };
        for Gone(at) in gone {
            // Flags are small numbers, so they take one byte.
            if let Some(flags) = self.bytes.get_mut(*at) {
                *flags |= DELETED as u8;
            }
        }
        // Update the counts last, because their encoded size may change and shift all entries.
        self.set_count(1, deleted + gone.len() as i64);
        self.set_count(0, live - gone.len() as i64);
        self.note_growth(0);
    }

    /// Sets the live count (`index` 0) or the deleted count (1).
    fn set_count(&mut self, index: usize, count: i64) {
        let mut at = HEAD;
        for _ in 0..index {
            at += self.bytes.get(at..).and_then(listpack::first).map_or(0, |(_, len)| len);
        }
        // Usually the count takes one byte, before and after the change.
        if let (0..=127, Some(place @ 0..=127)) = (count, self.bytes.get_mut(at)) {
            *place = count as u8;
            return;
        }
        let Some((_, len)) = self.bytes.get(at..).and_then(listpack::first) else { return };
        let mut packed = Vec::with_capacity(8);
        listpack::push_number(&mut packed, count);
        drop(self.bytes.splice(at..at + len, packed));
    }

    /// Updates the length in the header and adds `more` to the element count. The count saturates at 65535,
    /// which means unknown.
    fn note_growth(&mut self, more: usize) {
        let len = (self.bytes.len() as u32).to_le_bytes();
        if let Some([a, b, c, d, low, high]) = self.bytes.first_chunk_mut::<HEAD>() {
            let elements = u16::from_le_bytes([*low, *high]);
            let elements = elements.saturating_add(u16::try_from(more).unwrap_or(u16::MAX));
            [*low, *high] = elements.to_le_bytes();
            [*a, *b, *c, *d] = len;
        }
    }

    #[inline(always)]
    fn entry_at<'a>(&'a self, id: StreamId, master: &Master<'a>, at: usize) -> Option<Entry<'a>> {
        let mut cursor = Cursor(self.bytes.get(at..)?);
        let flags = cursor.number().filter(|flags| flags & !(DELETED | SAME_FIELDS) == 0)?;
        let id = StreamId {
            ms: id.ms.wrapping_add(cursor.number()? as u64),
            seq: id.seq.wrapping_add(cursor.number()? as u64),
        };
        let same = flags & SAME_FIELDS != 0;
        let len = if same { master.fields } else { cursor.count()? };
        let elements = if same { len } else { len.checked_mul(2)? };
        let (values, fixed) = (cursor.0, if same { 3 } else { 4 });
        cursor.skip(elements)?;
        if cursor.count()? != elements + fixed {
            return None;
        }
        let (names, end) = (same.then_some(master.names), self.bytes.len() - cursor.0.len());
        Some(Entry { id, len, names, values, is_deleted: flags & DELETED != 0, at, end })
    }

    /// The entries that were not deleted, in order. `id` is the ID of the block.
    pub(super) fn entries(&self, id: StreamId) -> impl Iterator<Item = Entry<'_>> + Clone {
        self.entries_from(id, StreamId::MIN)
    }

    /// Like [`Node::entries`], but skips the entries before `from`.
    pub(super) fn entries_from(
        &self,
        id: StreamId,
        from: StreamId,
    ) -> impl Iterator<Item = Entry<'_>> + Clone {
        let master = self.master();
        let mut at = master.map_or(usize::MAX, |master| self.seek(id, &master, from));
        let all = std::iter::from_fn(move || {
            let entry = self.entry_at(id, &master?, at)?;
            at = entry.end;
            Some(entry)
        });
        all.filter(|entry| !entry.is_deleted)
    }

    /// Returns an offset that separates the entries before `from` from the rest. Deleted entries may fall on
    /// either side. Searches from the end whose ID is nearer, since most readers want the newest entries.
    fn seek(&self, id: StreamId, master: &Master<'_>, from: StreamId) -> usize {
        if from <= id {
            return master.entries;
        }
        let number = |id: StreamId| u128::from(id.ms) << u64::BITS | u128::from(id.seq);
        if self.last(id).is_some_and(|last| number(from) > number(id).midpoint(number(last))) {
            let mut end = self.bytes.len() - 1;
            while let Some(entry) = self.start_of(end).and_then(|at| self.entry_at(id, master, at))
                && (entry.is_deleted || entry.id >= from)
            {
                end = entry.at;
            }
            return end;
        }
        let mut at = master.entries;
        while let Some(entry) = self.entry_at(id, master, at)
            && (entry.is_deleted || entry.id < from)
        {
            at = entry.end;
        }
        at
    }

    /// Like [`Node::entries`], in reverse order.
    pub(super) fn entries_back(&self, id: StreamId) -> impl Iterator<Item = Entry<'_>> + Clone {
        let master = self.master();
        let mut end = self.bytes.len() - 1;
        let all = std::iter::from_fn(move || {
            let at = self.start_of(end)?;
            end = at;
            self.entry_at(id, &master?, at)
        });
        all.filter(|entry| !entry.is_deleted)
    }

    /// The ID of the last entry added to the block, even if it was deleted.
    pub(super) fn last(&self, id: StreamId) -> Option<StreamId> {
        let at = self.start_of(self.bytes.len() - 1)?;
        self.entry_at(id, &self.master()?, at).map(|entry| entry.id)
    }

    /// Returns the offset of the entry that ends at `end`, or `None` if no entry precedes `end`.
    fn start_of(&self, end: usize) -> Option<usize> {
        let mut at = listpack::before_last(self.bytes.get(HEAD..end)?)? + HEAD;
        let (count, _) = listpack::first(self.bytes.get(at..)?)?;
        let count = usize::try_from(count.number()?).ok().filter(|count| *count > 0)?;
        for _ in 0..count {
            at = listpack::before_last(self.bytes.get(HEAD..at)?)? + HEAD;
        }
        Some(at)
    }

    pub(super) fn compact(&mut self, mover: &mut Mover<'_>) {
        let (size, needed) = (self.bytes.capacity(), self.bytes.len());
        if needed >= LONG {
            // There may be no memory for a copy, and the unused pages of such a large buffer are not resident.
            return;
        }
        if size > needed + needed / 8 {
            self.bytes = self.bytes.clone();
            mover.shrank(size, needed);
        } else {
            mover.vec(&mut self.bytes);
        }
    }

    /// An empty placeholder, left behind when a block is moved.
    pub(super) fn unused() -> Self {
        Self { bytes: Vec::new() }
    }
}

/// The offset of an entry that is to be deleted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gone(usize);

impl From<Entry<'_>> for Gone {
    fn from(entry: Entry<'_>) -> Self {
        Self(entry.at)
    }
}
