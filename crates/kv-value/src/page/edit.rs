//! In-place changes to entries. When an entry grows, the following entries are shifted. When it shrinks, its
//! tail becomes garbage. Entry indices are preserved.

use kv_crdt::Dot;

use super::entry::{Head, Meta, STRING_MAX};
use super::{Full, GROUP, LANES, NewValue, Page};

/// The entry fields that the write fast path reads.
#[derive(Clone, Copy, Debug)]
pub struct StringEntry<'a> {
    pub key: &'a [u8],
    pub bytes: &'a [u8],
    pub expire_at: u64,
    pub dot: Option<Dot>,
}

impl Page {
    /// Replaces a string in place. Returns false and changes nothing if the old or the new value is stored
    /// out of line. Fails if the page would become too large.
    #[inline]
    pub(crate) fn overwrite(
        &mut self,
        index: usize,
        key: &[u8],
        value: &NewValue<'_>,
        meta: Meta,
    ) -> Result<bool, Full> {
        let old = self.head(index).filter(|head| head.object_index().is_none());
        let (Some(old), NewValue::Inline { bytes, edited }) = (old, value) else { return Ok(false) };
        let new = Head::string(key, bytes.len(), *edited, meta).dotted(old.is_dotted());
        self.reshape(index, (&old, &new), |entry| {
            let (key_place, rest) = new.write(entry)?.split_at_mut_checked(key.len())?;
            if new.len() != old.len() {
                key_place.copy_from_slice(key);
            }
            rest.get_mut(..bytes.len())?.copy_from_slice(bytes);
            Some(())
        })?;
        Ok(true)
    }

    /// Fast path of [`Page::overwrite`] for a new entry that has the same size as the old one and does not
    /// expire sooner. Otherwise returns false and changes nothing.
    #[inline]
    #[doc(hidden)]
    pub fn refill(&mut self, index: usize, key: &[u8], bytes: &[u8], meta: Meta) -> bool {
        let mut fill = || {
            let offset = self.offset(index)?;
            let entry = self.bytes.get_mut(offset..)?;
            let old = Head::read(entry)?;
            let start = old.len() + old.key_len();
            let new = (old.is_edited() || old.meta != meta)
                .then(|| Head::string(key, bytes.len(), false, meta).dotted(old.is_dotted()));
            let lasts =
                old.meta.expire_at == meta.expire_at || (1..meta.expire_at).contains(&old.meta.expire_at);
            let is_same = old.is_string()
                && old.entry_len() == start + bytes.len()
                && new.is_none_or(|new| lasts && new.len() == old.len());
            entry.get_mut(start..old.entry_len()).filter(|_| is_same)?.copy_from_slice(bytes);
            if let Some(new) = new {
                new.write(entry);
            }
            Some(())
        };
        fill().is_some()
    }

    /// Overwrites a string starting at `offset`, like `SETRANGE`. Returns false and changes nothing if the
    /// value is stored out of line or would no longer fit inline.
    pub(crate) fn patch(&mut self, index: usize, offset: usize, bytes: &[u8]) -> bool {
        let Some(old) = self.head(index).filter(Head::is_string) else { return false };
        let (before, end) = (old.entry_len() - old.len() - old.key_len(), offset + bytes.len());
        if end > STRING_MAX {
            return false;
        }
        let new = old.edited(before.max(end));
        let fill = |entry: &mut [u8]| {
            if new.len() != old.len() {
                entry.copy_within(old.len()..old.entry_len(), new.len());
            }
            let value = new.write(entry)?.get_mut(new.key_len()..)?;
            value.get_mut(before..offset).into_iter().for_each(|gap| gap.fill(0));
            value.get_mut(offset..end)?.copy_from_slice(bytes);
            Some(())
        };
        self.reshape(index, (&old, &new), fill).is_ok()
    }

    /// Sets an entry's expiry time, where 0 removes the TTL. Fails if the page would become too large.
    pub(crate) fn set_expire(&mut self, index: usize, expire_at: u64) -> Result<(), Full> {
        self.change_head(index, |head| head.expiring(expire_at))
    }

    /// Sets an entry's access metadata. Returns `None` if the entry has none yet and there is no space to add
    /// it.
    #[inline]
    pub(crate) fn set_access(&mut self, index: usize, access: u32) -> Option<()> {
        self.change_head(index, |head| head.accessed(access)).ok()
    }

    /// Fast path of [`Page::set_access`] for an entry that already has access metadata. Passes that metadata to `change`,
    /// and stores and returns the result.
    #[inline]
    #[doc(hidden)]
    pub fn touch(&mut self, index: usize, change: impl FnOnce(u32) -> Option<u32>) -> Option<u32> {
        let offset = self.offset(index)?;
        let entry = self.bytes.get_mut(offset..)?;
        let head = Head::read(entry)?;
        let access = change(head.meta.access?)?;
        *entry.get_mut(..head.len())?.last_chunk_mut()? = access.to_le_bytes();
        Some(access)
    }

    /// Sets or clears an entry's active-active write ID (dot). An inline string keeps its dot when overwritten in
    /// place; other new values start without one. Fails if the page would become too large.
    pub(crate) fn set_dot(&mut self, index: usize, dot: Option<Dot>) -> Result<(), Full> {
        self.change_head(index, |head| head.dotted(dot.is_some()))?;
        if let Some((dot, offset)) = dot.zip(self.offset(index)) {
            self.write_dot(offset, &dot.to_bytes());
        }
        Ok(())
    }

    /// Returns the entry at `index` if it exists and is a string. For inline strings, this is faster than
    /// [`Page::entry`].
    #[inline(always)]
    #[doc(hidden)]
    pub fn string_entry(&self, index: usize) -> Option<StringEntry<'_>> {
        let tail = self.tail(index).filter(|_| index < self.len())?;
        let head = Head::read(tail)?;
        let (key, bytes) = match head.is_string() {
            true => tail.get(head.len()..head.entry_len())?.split_at_checked(head.key_len())?,
            false => self.entry(index).and_then(|entry| Some((entry.key, entry.value.resident_string()?)))?,
        };
        let dot = head.dot(tail).map(|bytes| Dot::from_bytes(*bytes));
        Some(StringEntry { key, bytes, expire_at: head.meta.expire_at, dot })
    }

    /// Fast path of [`Page::set_dot`] for an entry that already has a dot. Otherwise returns false and
    /// changes nothing.
    #[inline]
    #[doc(hidden)]
    pub fn replace_dot(&mut self, index: usize, dot: Dot) -> bool {
        let is_dotted =
            |at: &usize| self.bytes.get(*at..).and_then(Head::read).is_some_and(|it| it.is_dotted());
        let Some(offset) = self.offset(index).filter(is_dotted) else { return false };
        self.write_dot(offset, &dot.to_bytes());
        true
    }

    /// Replaces an entry's header, keeping its key and value.
    pub(super) fn change_head(
        &mut self,
        index: usize,
        change: impl FnOnce(Head) -> Head,
    ) -> Result<(), Full> {
        let Some(old) = self.head(index) else { return Ok(()) };
        let new = change(old);
        self.reshape(index, (&old, &new), |entry| {
            if new.len() != old.len() {
                entry.copy_within(old.len()..old.entry_len(), new.len());
            }
            new.write(entry).map(drop)
        })
    }

    /// Resizes an entry for a new header. `fill` receives the entry's bytes, sized to the longer of the old
    /// and new layouts.
    #[inline]
    pub(super) fn reshape(
        &mut self,
        index: usize,
        (old, new): (&Head, &Head),
        fill: impl FnOnce(&mut [u8]) -> Option<()>,
    ) -> Result<(), Full> {
        let (before, after) = (old.entry_len(), new.entry_len());
        if after > before {
            self.lengthen(index, before, after - before)?;
        }
        let entry = self.offset(index).and_then(|at| self.bytes.get_mut(at..at + before.max(after)));
        entry.and_then(fill);
        if after < before {
            self.garbage += (before - after) as u32;
            self.trim();
        }
        Ok(())
    }

    /// The size of an entry plus the garbage that follows it, in bytes.
    fn extent(&self, index: usize) -> Option<usize> {
        let own = self.offset(index)?;
        let behind = (0..self.len()).filter_map(|other| self.offset(other)).filter(|offset| *offset > own);
        Some(behind.min().unwrap_or(self.used as usize) - own)
    }

    /// Extends an entry of `len` bytes by `more` bytes, reusing trailing garbage if possible and shifting the
    /// following entries otherwise. The caller must then write a header with the new length.
    fn lengthen(&mut self, index: usize, len: usize, more: usize) -> Result<(), Full> {
        self.vacancy = None;
        if self.garbage as usize >= more && self.extent(index).is_some_and(|extent| extent >= len + more) {
            self.garbage -= more as u32;
            return Ok(());
        }
        self.make_room(more, self.len())?;
        let Some(offset) = self.offset(index) else { return Ok(()) };
        self.bytes.copy_within(offset + len..self.used as usize, offset + len + more);
        self.used += more as u32;
        let directory = self.group_at(self.len().div_ceil(LANES) - 1);
        let (offset, more) = (offset as u16, more as u16);
        for group in self.bytes.get_mut(directory..).unwrap_or_default().as_chunks_mut::<GROUP>().0 {
            for lane in group.split_at_mut(LANES).1.as_chunks_mut::<2>().0 {
                let other = u16::from_le_bytes(*lane);
                *lane = other.wrapping_add(if other > offset { more } else { 0 }).to_le_bytes();
            }
        }
        Ok(())
    }
}
