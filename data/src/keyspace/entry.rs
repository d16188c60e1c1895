//! How the bytes of an entry are laid out in a page, and what a reader sees of the entry.
//!
//! ```text
//! flags | key length | value length | expiry    | access | key | value        a string
//! flags | key length | object index | expiry    | access | key                anything larger
//! flags | key length | stub length  | expiry    | access | key | stub         a value on disk
//! 1       1 or 2       1 or 2         0, 5 or 8   0 or 3
//! ```
//!
//! At an active-active site a dot may follow the lengths. They are then wide, so other entries pay nothing for that.

use kv_crdt::Dot;

use super::access::{Tracking, Usage};
use super::tier::Stub;
use super::value::{Value, ValueRef};

/// Longer keys are stored beside the page.
pub(super) const KEY_MAX: usize = 512;
/// Longer strings are stored beside the page.
pub(crate) const STRING_MAX: usize = 512;

/// Flag: the lengths take two bytes each.
const WIDE: u8 = 1;
/// Flag: the value is an object beside the page. The value length is then the index of that object.
const OBJECT: u8 = 1 << 1;
/// Flag: the key is in that object, too.
const KEY_OBJECT: u8 = 1 << 2;
/// Flag: the string was changed in place, which `OBJECT ENCODING` shows.
const EDITED: u8 = 1 << 3;
/// Flag: the entry expires, and the time takes 5 bytes.
const EXPIRES: u8 = 1 << 4;
/// Flag: the entry expires, and the time takes 8 bytes.
const EXPIRES_WIDE: u8 = 1 << 5;

/// Flag: 3 bytes say how the entry was used.
const ACCESSED: u8 = 1 << 6;
/// Flag: the value is on disk, and its place is taken by a [`Stub`].
const COLD: u8 = 1 << 7;

/// Flag in a wide key length: a dot follows the lengths.
const DOTTED: u16 = 1 << 15;

/// Where the dot is in an entry.
pub(super) const DOT_AT: usize = 5;

/// Times are counted from 2020-09-13 (here in Unix milliseconds), so that those of the next decades fit into 5 bytes.
const EXPIRY_BASE: u64 = 1_600_000_000_000;

/// The properties of an entry apart from its key and value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Meta {
    /// When it expires, in Unix milliseconds; 0: never.
    pub(super) expire_at: u64,
    /// How the entry was used: 24 bits, see [`super::access`]. `None` if no policy asks for that.
    pub(super) access: Option<u32>,
}

impl Meta {
    /// For an entry whose use is not recorded.
    pub(super) fn expiring(expire_at: u64) -> Self {
        Self { expire_at, access: None }
    }
}

/// A key with its value, borrowed from the keyspace.
#[derive(Clone, Copy, Debug)]
pub struct EntryRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Its value, unless the entry [is cold](EntryRef::is_cold).
    pub value: ValueRef<'a>,
    /// When it expires, in Unix milliseconds; 0: never.
    pub expire_at: u64,
    /// How the entry was used, if that is recorded.
    pub(super) access: Option<u32>,
    /// The bytes of the stub, if the value is only on disk.
    pub(super) cold: Option<&'a [u8]>,
    /// The bytes of the dot, if the entry has one.
    pub(super) dot: Option<&'a [u8; Dot::BYTES]>,
}

impl<'a> EntryRef<'a> {
    /// An entry that has its value.
    pub(crate) fn new(key: &'a [u8], value: ValueRef<'a>, expire_at: u64, access: Option<u32>) -> Self {
        Self { key, value, expire_at, access, cold: None, dot: None }
    }

    /// This entry with the value that was read for it.
    pub(super) fn with_value(&self, value: &'a Value) -> Self {
        Self { value: value.into(), cold: None, ..*self }
    }
}

impl EntryRef<'_> {
    pub(crate) fn access(&self) -> Option<u32> {
        self.access
    }

    /// At an active-active site: the dot of the key's atom, if it has only one.
    #[inline]
    pub(crate) fn dot(&self) -> Option<Dot> {
        self.dot.map(|bytes| Dot::from_bytes(*bytes))
    }

    /// Whether the value is only on disk.
    #[inline]
    #[must_use]
    pub fn is_cold(&self) -> bool {
        self.cold.is_some()
    }

    /// Where the value is, if it is only on disk.
    #[inline]
    #[must_use]
    pub fn stub(&self) -> Option<Stub> {
        self.cold.and_then(Stub::from_bytes)
    }

    /// The name of the value's type, as `TYPE` returns it, wherever the value is.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        self.stub().map_or_else(|| self.value.type_name(), |stub| crate::rdb::record::type_name(stub.locator))
    }

    /// How the entry was used until `now` (Unix milliseconds), in the form of snapshots.
    #[must_use]
    pub fn usage(&self, tracking: Tracking, now: u64) -> Option<Usage> {
        tracking.usage(self.access, now)
    }

    /// Whether the entry has expired.
    #[must_use]
    pub fn is_expired(&self, now: u64) -> bool {
        self.expire_at != 0 && now > self.expire_at
    }
}

/// The first bytes of an entry, decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    flags: u8,
    key_len: u16,
    value_len: u16,
    /// Expiry and use.
    pub(super) meta: Meta,
    len: u8,
    is_dotted: bool,
}

impl Head {
    /// The head of an entry whose value is a string of `len` bytes in the page.
    pub(super) fn string(key: &[u8], len: usize, edited: bool, meta: Meta) -> Self {
        let flags = if edited { EDITED } else { 0 };
        Self::new(flags, key.len() as u16, len as u16, meta)
    }

    /// The head of an entry whose value is the object `index`; `key` is `None` if the object has the key, too.
    pub(super) fn object(key: Option<&[u8]>, index: u16, meta: Meta) -> Self {
        let flags = OBJECT | if key.is_none() { KEY_OBJECT } else { 0 };
        Self::new(flags, key.map_or(0, |key| key.len() as u16), index, meta)
    }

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
            len += 3;
        }
        Self { flags, key_len, value_len, meta, len, is_dotted: false }
    }

    /// This head with room for a dot, or without. [`Head::write`] leaves the bytes of the dot as they are.
    #[inline]
    pub(super) fn dotted(self, is_dotted: bool) -> Self {
        if is_dotted == self.is_dotted {
            return self;
        }
        let plain = Self::new(self.kind(), self.key_len, self.value_len, self.meta);
        let len = plain.len + Dot::BYTES as u8 + if plain.flags & WIDE == 0 { 2 } else { 0 };
        if is_dotted { Self { flags: plain.flags | WIDE, len, is_dotted, ..plain } } else { plain }
    }

    #[inline]
    pub(super) fn is_dotted(&self) -> bool {
        self.is_dotted
    }

    /// The dot of the entry that `bytes` begin with.
    #[inline]
    pub(super) fn dot<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8; Dot::BYTES]> {
        if self.is_dotted { bytes.get(DOT_AT..)?.first_chunk() } else { None }
    }

    /// The flags that say what the entry is, without those that say how its numbers are written.
    fn kind(self) -> u8 {
        self.flags & (OBJECT | KEY_OBJECT | EDITED | COLD)
    }

    /// This head with another expiry.
    pub(super) fn expiring(self, expire_at: u64) -> Self {
        Self::new(self.kind(), self.key_len, self.value_len, Meta { expire_at, ..self.meta })
            .dotted(self.is_dotted)
    }

    /// This head with another record of use.
    pub(super) fn accessed(self, access: u32) -> Self {
        let meta = Meta { access: Some(access), ..self.meta };
        Self::new(self.kind(), self.key_len, self.value_len, meta).dotted(self.is_dotted)
    }

    /// This head for a string that was changed in place, and now has `len` bytes.
    pub(super) fn edited(self, len: usize) -> Self {
        Self::new(EDITED, self.key_len, len as u16, self.meta).dotted(self.is_dotted)
    }

    /// This head for a stub of `len` bytes.
    pub(super) fn cold(self, len: usize) -> Self {
        Self::new(COLD, self.key_len, len as u16, self.meta)
    }

    /// This head of a stub, for the object that was read.
    pub(super) fn loaded(self, index: u16) -> Self {
        Self::new(OBJECT, self.key_len, index, self.meta)
    }

    /// This head with another object.
    pub(super) fn with_object(self, index: u16) -> Self {
        Self::new(self.kind(), self.key_len, index, self.meta).dotted(self.is_dotted)
    }

    /// Reads the head of the entry that `bytes` begin with.
    #[inline]
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        if let Some(&[0, key_len, value_len]) = bytes.first_chunk() {
            // A short string and nothing else, as most entries are. What callers ask of this head is decided while they are compiled.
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
            let &[a, b, c] = rest.first_chunk()?;
            meta.access = Some(u32::from_le_bytes([a, b, c, 0]));
            len += 3;
        }
        Some(Self { flags, key_len, value_len, meta, len, is_dotted })
    }

    /// Writes the head to the beginning of `target`, which must have room for it. Returns the rest of `target`.
    pub(super) fn write<'a>(&self, target: &'a mut [u8]) -> Option<&'a mut [u8]> {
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
            Some(access) => {
                let [a, b, c, _] = access.to_le_bytes();
                put(rest, [a, b, c])
            }
            None => Some(rest),
        }
    }

    /// Bytes of the head itself.
    pub(super) fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// Bytes of the whole entry in the page.
    #[inline]
    pub(super) fn entry_len(&self) -> usize {
        let value = if self.flags & OBJECT == 0 { usize::from(self.value_len) } else { 0 };
        self.len() + usize::from(self.key_len) + value
    }

    /// Length of the key in the page.
    #[inline]
    pub(super) fn key_len(&self) -> usize {
        usize::from(self.key_len)
    }

    /// Index of the object that holds the value, if one does.
    #[inline]
    pub(super) fn object_index(&self) -> Option<usize> {
        (self.flags & OBJECT != 0).then_some(usize::from(self.value_len))
    }

    /// Whether the object holds the key, too.
    #[inline]
    pub(super) fn is_key_in_object(&self) -> bool {
        self.flags & KEY_OBJECT != 0
    }

    /// Whether the value is a string in the page.
    #[inline]
    pub(super) fn is_string(&self) -> bool {
        self.flags & (OBJECT | COLD) == 0
    }

    pub(super) fn is_cold(&self) -> bool {
        Self::says_cold(self.flags)
    }

    /// Whether the first byte of an entry is that of a stub.
    #[inline]
    pub(super) fn says_cold(flags: u8) -> bool {
        flags & COLD != 0
    }

    /// Whether it is a string that was changed in place.
    pub(super) fn is_edited(&self) -> bool {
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
                Head::string(&key, 0, false, Meta { access: Some(0x00ab_cdef), ..meta }),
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
