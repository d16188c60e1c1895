//! The byte layout of an entry in a page, and the borrowed view that readers get.
//!
//! ```text
//! flags | key length | value length | expiry    | access | key | value        a string
//! flags | key length | object index | expiry    | access | key                anything larger
//! flags | key length | stub length  | expiry    | access | key | stub         a value on disk
//! 1       1 or 2       1 or 2         0, 5 or 8   0 or 4
//! ```
//!
//! At an active-active site, a write ID (*dot*) may follow the lengths. It is flagged in a two-byte key length, so
//! other entries have no overhead.

use kv_crdt::Dot;

use super::Stub;
use super::access::{Tracking, Usage};
use crate::disk_tags;
use crate::value::ValueRef;

/// Maximum length of an inline key. Longer keys are stored out of line.
pub const KEY_MAX: usize = 512;
/// Maximum length of an inline string. Longer strings are stored out of line.
pub const STRING_MAX: usize = 512;

/// Flag: the lengths take two bytes each.
const WIDE: u8 = 1;
/// Flag: the value is an out-of-line object, and the value length field holds the object's index.
const OBJECT: u8 = 1 << 1;
/// Flag: the key is also stored in the out-of-line object.
const KEY_OBJECT: u8 = 1 << 2;
/// Flag: the string was modified in place, which affects `OBJECT ENCODING`.
const EDITED: u8 = 1 << 3;
/// Flag: the entry has a 5-byte expiry time.
const EXPIRES: u8 = 1 << 4;
/// Flag: the entry has an 8-byte expiry time.
const EXPIRES_WIDE: u8 = 1 << 5;

/// Flag: the entry has 4 bytes of access metadata.
const ACCESSED: u8 = 1 << 6;
/// Flag: the value is on disk, and the entry holds a [`Stub`] instead.
const COLD: u8 = 1 << 7;

/// Flag in a two-byte key length: an active-active write ID (dot) follows the lengths.
const DOTTED: u16 = 1 << 15;

/// Byte offset of the active-active write ID (dot) within an entry.
pub(crate) const DOT_AT: usize = 5;

/// Expiry times are stored relative to 2020-09-13 (in Unix milliseconds), so that times in the next few
/// decades fit in 5 bytes.
const EXPIRY_BASE: u64 = 1_600_000_000_000;

/// Entry metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    /// The access metadata (see [`super::access`]), or `None` if the eviction policy does not need it.
    pub access: Option<u32>,
}

impl Meta {
    /// Creates metadata with an expiry time and no access tracking.
    #[inline]
    pub fn expiring(expire_at: u64) -> Self {
        Self { expire_at, access: None }
    }
}

/// Where a key's value is stored.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Stored<'a> {
    /// In memory. Individual chunks of a chunked collection may still be on disk.
    Resident(ValueRef<'a>),
    /// Only on disk.
    Cold(Stub),
}

impl<'a> Stored<'a> {
    /// The value, unless it is cold.
    #[inline]
    #[must_use]
    pub fn resident(self) -> Option<ValueRef<'a>> {
        if let Self::Resident(value) = self { Some(value) } else { None }
    }

    /// The contents, if the value is a string and is not cold.
    #[inline]
    #[must_use]
    pub fn resident_string(self) -> Option<&'a [u8]> {
        self.resident()?.string()
    }
}

/// A key with its value, borrowed from the keyspace.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a, V = Stored<'a>> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: V,
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    /// Access metadata, if tracked.
    pub access: Option<u32>,
    /// The encoded active-active write ID, if any.
    pub(crate) dot: Option<&'a [u8; Dot::BYTES]>,
}

/// An entry whose value is known to be in memory.
#[doc(hidden)]
pub type ResidentEntry<'a> = Entry<'a, ValueRef<'a>>;

impl<'a> ResidentEntry<'a> {
    #[must_use]
    #[doc(hidden)]
    #[inline]
    pub fn new(key: &'a [u8], value: ValueRef<'a>, expire_at: u64, access: Option<u32>) -> Self {
        Self { key, value, expire_at, access, dot: None }
    }
}

impl<'a> Entry<'a> {
    /// The type name that `TYPE` returns. Works for cold values too.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self.value {
            Stored::Resident(value) => value.type_name(),
            Stored::Cold(stub) => disk_tags::name(stub.locator.tag()).unwrap_or("none"),
        }
    }

    /// This entry, unless its value is cold.
    #[inline]
    #[must_use]
    pub fn resident(&self) -> Option<ResidentEntry<'a>> {
        self.value.resident().map(|value| self.with_value(value))
    }

    /// Whether the value is only on disk.
    #[inline]
    #[must_use]
    pub fn is_cold(&self) -> bool {
        matches!(self.value, Stored::Cold(_))
    }

    /// The approximate memory that the whole value takes while the parts that are on disk are being loaded.
    #[must_use]
    pub fn loaded_bytes(&self) -> usize {
        match self.value {
            Stored::Cold(stub) => 2 * stub.locator.size(), // the record and the decoded value
            Stored::Resident(value) => {
                value.memory() + value.chunked().map_or(0, |chunked| 2 * chunked.bytes())
            }
        }
    }

    /// The approximate size of the value in memory and on disk.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        match self.value {
            Stored::Cold(stub) => stub.locator.size(),
            Stored::Resident(value) => value.memory(),
        }
    }

    /// The value's location on disk, if the entry is cold.
    #[inline]
    #[must_use]
    pub fn stub(&self) -> Option<Stub> {
        if let Stored::Cold(stub) = self.value { Some(stub) } else { None }
    }
}

impl<'a, V> Entry<'a, V> {
    /// Returns this entry's key and metadata with another value.
    #[inline]
    pub fn with_value<W>(&self, value: W) -> Entry<'a, W> {
        Entry { key: self.key, value, expire_at: self.expire_at, access: self.access, dot: self.dot }
    }

    #[inline]
    pub fn access(&self) -> Option<u32> {
        self.access
    }

    /// The ID of the write that set the key, if this is an active-active site and the key has exactly one CRDT entry.
    #[inline]
    pub fn dot(&self) -> Option<Dot> {
        self.dot.map(|bytes| Dot::from_bytes(*bytes))
    }

    /// The entry's access metadata as of `now` (Unix milliseconds), in snapshot form.
    #[must_use]
    pub fn usage(&self, tracking: Tracking, now: u64) -> Option<Usage> {
        tracking.usage(self.access, now)
    }

    /// Whether the entry has expired.
    #[must_use]
    #[inline]
    pub fn is_expired(&self, now: u64) -> bool {
        self.expire_at != 0 && now > self.expire_at
    }
}

/// The decoded header of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    flags: u8,
    key_len: u16,
    value_len: u16,
    /// Expiry time and access metadata.
    pub(crate) meta: Meta,
    len: u8,
    is_dotted: bool,
}

impl Head {
    /// Creates the header for an inline string of `len` bytes.
    #[inline]
    pub fn string(key: &[u8], len: usize, edited: bool, meta: Meta) -> Self {
        let flags = if edited { EDITED } else { 0 };
        Self::new(flags, key.len() as u16, len as u16, meta)
    }

    /// Creates the header for the out-of-line object at `index`. `key` is `None` if the object also holds the
    /// key.
    #[inline]
    pub fn object(key: Option<&[u8]>, index: u16, meta: Meta) -> Self {
        let flags = OBJECT | if key.is_none() { KEY_OBJECT } else { 0 };
        Self::new(flags, key.map_or(0, |key| key.len() as u16), index, meta)
    }

    #[inline]
    fn new(mut flags: u8, key_len: u16, value_len: u16, meta: Meta) -> Self {
        let mut len = 3;
        if key_len > 0xff || value_len > 0xff {
            flags |= WIDE;
            len += 2;
        }
        if meta.expire_at != 0 {
            let near = meta.expire_at.checked_sub(EXPIRY_BASE).is_some_and(|delta| delta >> 40 == 0);
            flags |= if near { EXPIRES } else { EXPIRES_WIDE };
            len += if near { 5 } else { 8 };
        }
        if meta.access.is_some() {
            flags |= ACCESSED;
            len += 4;
        }
        Self { flags, key_len, value_len, meta, len, is_dotted: false }
    }

    /// Returns this header with or without space for a dot. [`Head::write`] leaves the dot's bytes untouched.
    #[inline]
    pub(crate) fn dotted(self, is_dotted: bool) -> Self {
        if is_dotted == self.is_dotted {
            return self;
        }
        let plain = Self::new(self.kind(), self.key_len, self.value_len, self.meta);
        let len = plain.len + Dot::BYTES as u8 + if plain.flags & WIDE == 0 { 2 } else { 0 };
        if is_dotted { Self { flags: plain.flags | WIDE, len, is_dotted, ..plain } } else { plain }
    }

    #[inline]
    pub(crate) fn is_dotted(&self) -> bool {
        self.is_dotted
    }

    /// Returns the active-active write ID of the entry at the start of `bytes`.
    #[inline]
    pub(crate) fn dot<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8; Dot::BYTES]> {
        if self.is_dotted { bytes.get(DOT_AT..)?.first_chunk() } else { None }
    }

    /// The flags that describe the entry's type, excluding the flags that describe field encodings.
    #[inline]
    fn kind(self) -> u8 {
        self.flags & (OBJECT | KEY_OBJECT | EDITED | COLD)
    }

    /// Returns this header with a new expiry time.
    #[inline]
    pub(crate) fn expiring(self, expire_at: u64) -> Self {
        Self::new(self.kind(), self.key_len, self.value_len, Meta { expire_at, ..self.meta })
            .dotted(self.is_dotted)
    }

    /// Returns this header with new access metadata.
    #[inline]
    pub(crate) fn accessed(self, access: u32) -> Self {
        let meta = Meta { access: Some(access), ..self.meta };
        Self::new(self.kind(), self.key_len, self.value_len, meta).dotted(self.is_dotted)
    }

    /// Returns the header for a string that was modified in place and is now `len` bytes long.
    pub(crate) fn edited(self, len: usize) -> Self {
        Self::new(EDITED, self.key_len, len as u16, self.meta).dotted(self.is_dotted)
    }

    /// Returns the header for an entry that holds a disk reference (stub) of `len` bytes instead of its value.
    pub(crate) fn cold(self, len: usize) -> Self {
        Self::new(COLD, self.key_len, len as u16, self.meta)
    }

    /// Converts a stub's header into the header for the object loaded from disk.
    pub(crate) fn loaded(self, index: u16) -> Self {
        Self::new(OBJECT, self.key_len, index, self.meta)
    }

    /// Returns this header with a new object index.
    pub(crate) fn with_object(self, index: u16) -> Self {
        Self::new(self.kind(), self.key_len, index, self.meta).dotted(self.is_dotted)
    }

    /// Decodes the header of the entry at the start of `bytes`.
    #[inline]
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        if let Some(&[0, key_len, value_len]) = bytes.first_chunk() {
            // Fast path for the common case of a short string without metadata. The constant fields let the
            // compiler fold the callers' checks.
            let (key_len, value_len) = (key_len.into(), value_len.into());
            return Some(Self {
                flags: 0,
                key_len,
                value_len,
                meta: Meta::default(),
                len: 3,
                is_dotted: false,
            });
        }
        let (&flags, rest) = bytes.split_first()?;
        let (key_len, value_len, rest, mut len) = if flags & WIDE == 0 {
            let (&[key_len, value_len], rest) = rest.split_first_chunk()?;
            (u16::from(key_len), u16::from(value_len), rest, 3)
        } else {
            let (&[a, b, c, d], rest) = rest.split_first_chunk()?;
            let key_len = u16::from_le_bytes([a, b]);
            let dot = if key_len & DOTTED == 0 { 0 } else { Dot::BYTES };
            (key_len & !DOTTED, u16::from_le_bytes([c, d]), rest.get(dot..)?, (DOT_AT + dot) as u8)
        };
        let (mut meta, is_dotted) = (Meta::default(), usize::from(len) > DOT_AT);
        let mut rest = rest;
        if flags & EXPIRES != 0 {
            let (&[a, b, c, d, e], after) = rest.split_first_chunk()?;
            meta.expire_at = EXPIRY_BASE + u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]);
            (rest, len) = (after, len + 5);
        } else if flags & EXPIRES_WIDE != 0 {
            let (bytes, after) = rest.split_first_chunk()?;
            meta.expire_at = u64::from_le_bytes(*bytes);
            (rest, len) = (after, len + 8);
        }
        if flags & ACCESSED != 0 {
            meta.access = Some(u32::from_le_bytes(*rest.first_chunk()?));
            len += 4;
        }
        Some(Self { flags, key_len, value_len, meta, len, is_dotted })
    }

    /// Writes the header to the start of `target`, which must be large enough. Returns the rest of `target`.
    pub(crate) fn write<'a>(&self, target: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let (flags, rest) = target.split_first_mut()?;
        *flags = self.flags;
        let rest = if self.flags & WIDE == 0 {
            put(rest, [self.key_len as u8, self.value_len as u8])?
        } else {
            let (flag, dot) = if self.is_dotted { (DOTTED, Dot::BYTES) } else { (0, 0) };
            let [[a, b], [c, d]] = [(self.key_len | flag).to_le_bytes(), self.value_len.to_le_bytes()];
            put(rest, [a, b, c, d])?.get_mut(dot..)?
        };
        let rest = if self.flags & EXPIRES != 0 {
            let [a, b, c, d, e, ..] = (self.meta.expire_at - EXPIRY_BASE).to_le_bytes();
            put(rest, [a, b, c, d, e])?
        } else if self.flags & EXPIRES_WIDE != 0 {
            put(rest, self.meta.expire_at.to_le_bytes())?
        } else {
            rest
        };
        match self.meta.access {
            Some(access) => put(rest, access.to_le_bytes()),
            None => Some(rest),
        }
    }

    /// Size of the header in bytes.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// Size of the whole entry within the page, in bytes.
    #[inline]
    pub(crate) fn entry_len(&self) -> usize {
        let value = if self.flags & OBJECT == 0 { usize::from(self.value_len) } else { 0 };
        self.len() + usize::from(self.key_len) + value
    }

    /// Length of the inline key.
    #[inline]
    pub(crate) fn key_len(&self) -> usize {
        usize::from(self.key_len)
    }

    /// Index of the out-of-line object that holds the value, if any.
    #[inline]
    pub(crate) fn object_index(&self) -> Option<usize> {
        (self.flags & OBJECT != 0).then_some(usize::from(self.value_len))
    }

    /// Whether the key is stored out of line together with the value.
    #[inline]
    pub(crate) fn is_key_in_object(&self) -> bool {
        self.flags & KEY_OBJECT != 0
    }

    /// Whether the value is an inline string.
    #[inline]
    pub(crate) fn is_string(&self) -> bool {
        self.flags & (OBJECT | COLD) == 0
    }

    #[inline]
    pub(crate) fn is_cold(&self) -> bool {
        Self::says_cold(self.flags)
    }

    /// Whether an entry's flags byte indicates that the value is only on disk.
    #[inline]
    pub(crate) fn says_cold(flags: u8) -> bool {
        flags & COLD != 0
    }

    /// Whether the value is a string that was modified in place.
    #[inline]
    pub(crate) fn is_edited(&self) -> bool {
        self.flags & EDITED != 0
    }
}

fn put<const N: usize>(target: &mut [u8], bytes: [u8; N]) -> Option<&mut [u8]> {
    let (place, rest) = target.split_first_chunk_mut()?;
    *place = bytes;
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heads_read_as_they_were_written() {
        let key = [b'k'; 300];
        for expire_at in
            [0, 1, EXPIRY_BASE - 1, EXPIRY_BASE, EXPIRY_BASE + (1 << 40), 1_900_000_000_000, u64::MAX]
        {
            let meta = Meta::expiring(expire_at);
            let heads = [
                Head::string(&key[..3], 255, false, meta),
                Head::string(&key[..3], 256, true, meta),
                Head::string(&key, 0, false, Meta { access: Some(0x89ab_cdef), ..meta }),
                Head::object(Some(&key[..1]), 700, Meta { access: Some(0), ..meta }),
                Head::object(None, 0, meta),
            ];
            for head in heads.into_iter().flat_map(|head| [head, head.dotted(true)]) {
                let mut bytes = vec![0; head.len()];
                assert!(head.write(&mut bytes).is_some_and(|rest| rest.is_empty()));
                assert_eq!(Head::read(&bytes), Some(head));
                assert_eq!(Head::read(&bytes[..bytes.len() - 1]), None);
                assert_eq!(head.expiring(0).expiring(expire_at), head);
                assert_eq!(head.accessed(7).accessed(7).meta.access, Some(7));
            }
        }
    }
}
