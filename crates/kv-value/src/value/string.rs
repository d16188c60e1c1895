//! Strings.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use super::StringSnapshot;
use super::compaction::Mover;
use crate::resp::{Budget, parse_i64};

/// Maximum length of a string that Redis stores with the `embstr` encoding.
const EMBEDDED_MAX: usize = 44;

/// Strings of at least this length are shared with snapshots, which write them incrementally.
pub const LONG: usize = 1024 * 1024;

/// Like [`Vec::split_off`], but shrinks `buffer` during the copy, so that only about [`LONG`] bytes are in memory twice.
pub fn move_tail(buffer: &mut Vec<u8>, at: usize) -> Vec<u8> {
    // The pages of a large zeroed allocation take no memory until they are written.
    let mut tail = vec![0; buffer.len().saturating_sub(at)];
    for part in tail.rchunks_mut(LONG) {
        part.copy_from_slice(buffer.drain(buffer.len() - part.len()..).as_slice());
        if buffer.capacity() - buffer.len() >= LONG {
            buffer.shrink_to_fit();
        }
    }
    tail
}

#[derive(Clone, Debug)]
enum Bytes {
    Own(Vec<u8>),
    /// The bytes of a long string, or of a string in a streamed reply. They are copied on write while a snapshot
    /// holds a reference.
    Shared(Arc<Vec<u8>>, Weak<StringSnapshot>),
}

impl Bytes {
    fn edit(&mut self, change: impl FnOnce(&mut Vec<u8>)) {
        match self {
            Self::Own(bytes) => change(bytes),
            Self::Shared(bytes, snapshot) => {
                if let Some(snapshot) = std::mem::take(snapshot).upgrade() {
                    snapshot.before_write(bytes.len());
                }
                change(Arc::make_mut(bytes));
            }
        }
        if let Self::Own(bytes) = self
            && bytes.len() >= LONG
        {
            *self = Self::from(std::mem::take(bytes));
        }
    }
}

impl From<Vec<u8>> for Bytes {
    fn from(bytes: Vec<u8>) -> Self {
        if bytes.len() >= LONG { Self::Shared(Arc::new(bytes), Weak::new()) } else { Self::Own(bytes) }
    }
}

impl Default for Bytes {
    fn default() -> Self {
        Self::Own(Vec::new())
    }
}

/// The cached result of [`Str::count`] plus one, or 0 if unknown. It fits in otherwise unused padding in
/// [`Str`].
#[derive(Debug, Default)]
struct Counted(AtomicU32);

impl Clone for Counted {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// A byte string.
#[derive(Clone, Debug, Default)]
pub struct Str {
    bytes: Bytes,
    /// Whether the string was modified in place, which affects `OBJECT ENCODING`.
    edited: bool,
    counted: Counted,
}

impl Str {
    /// Creates a string from `bytes`.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self::with_history(bytes, false)
    }

    /// Creates a string from `bytes`. `edited` marks it as having been modified in place.
    #[must_use]
    pub fn with_history(bytes: &[u8], edited: bool) -> Self {
        Self { bytes: bytes.to_vec().into(), edited, counted: Counted::default() }
    }

    /// Creates a string that takes over a buffer instead of copying it.
    #[doc(hidden)]
    pub fn from_buffer(mut bytes: Vec<u8>) -> Self {
        bytes.shrink_to_fit();
        Self { bytes: bytes.into(), ..Self::default() }
    }

    /// Whether the string was modified in place.
    #[must_use]
    #[inline]
    pub fn is_edited(&self) -> bool {
        self.edited
    }

    /// The string's contents.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        match &self.bytes {
            Bytes::Own(bytes) => bytes,
            Bytes::Shared(bytes, _) => bytes,
        }
    }

    /// Returns a shared reference to a long string's bytes. Later changes do not affect it.
    pub(crate) fn share(&self) -> Option<Arc<Vec<u8>>> {
        match &self.bytes {
            Bytes::Shared(bytes, _) if bytes.len() >= LONG => Some(Arc::clone(bytes)),
            _ => None,
        }
    }

    /// Whether a streamed reply holds a reference to the bytes.
    #[doc(hidden)]
    pub fn is_streamed(&self) -> bool {
        matches!(&self.bytes, Bytes::Shared(_, open) if open.upgrade().is_some_and(|open| open.bytes().is_ok()))
    }

    /// Returns a snapshot for a streamed reply, without copying the bytes or changing [`Str::memory`].
    #[doc(hidden)]
    pub fn snapshot(&mut self, budget: Budget) -> Arc<StringSnapshot> {
        let (bytes, open) = match std::mem::take(&mut self.bytes) {
            Bytes::Own(bytes) => (Arc::new(bytes), None),
            Bytes::Shared(bytes, open) => (bytes, open.upgrade().filter(|open| open.bytes().is_ok())),
        };
        let snapshot = open.unwrap_or_else(|| StringSnapshot::new(&bytes, budget));
        self.bytes = Bytes::Shared(bytes, Arc::downgrade(&snapshot));
        snapshot
    }

    /// The length in bytes.
    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.bytes().len()
    }

    /// Whether the string is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes().is_empty()
    }

    /// Replaces the contents.
    pub fn set(&mut self, bytes: &[u8]) {
        *self = Self::new(bytes);
    }

    /// Like [`Str::set`], but reuses the existing allocation. Returns false and changes nothing unless the
    /// new length is close to the capacity.
    #[doc(hidden)]
    pub fn refill(&mut self, bytes: &[u8]) -> bool {
        let Bytes::Own(own) = &mut self.bytes else { return false };
        let fits =
            (bytes.len()..=bytes.len() + bytes.len() / 16).contains(&own.capacity()) && bytes.len() < LONG;
        if fits {
            own.clear();
            own.extend_from_slice(bytes);
            (self.edited, self.counted) = (false, Counted::default());
        }
        fits
    }

    /// Appends bytes.
    pub fn append(&mut self, bytes: &[u8]) {
        self.edit(|own| own.extend_from_slice(bytes));
    }

    fn edit(&mut self, change: impl FnOnce(&mut Vec<u8>)) {
        self.bytes.edit(change);
        (self.edited, self.counted) = (true, Counted::default());
    }

    /// Returns the result of `count` for the string. The result is cached until the string changes, so all
    /// callers must pass an equivalent function.
    #[doc(hidden)]
    pub fn count<E>(&self, count: impl FnOnce(&[u8]) -> Result<u64, E>) -> Result<u64, E> {
        if let Some(known) = self.counted.0.load(Ordering::Relaxed).checked_sub(1) {
            return Ok(known.into());
        }
        let count = count(self.bytes())?;
        self.counted
            .0
            .store(u32::try_from(count).map_or(0, |count| count.wrapping_add(1)), Ordering::Relaxed);
        Ok(count)
    }

    /// Overwrites bytes starting at `offset`. A shorter string is zero-padded first.
    pub fn overwrite(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        self.edit(|own| {
            if own.len() <= offset {
                own.reserve(end - own.len());
                own.resize(offset, 0);
                return own.extend_from_slice(bytes);
            }
            if own.len() < end {
                own.resize(end, 0);
            }
            if let Some(target) = own.get_mut(offset..end) {
                target.copy_from_slice(bytes);
            }
        });
    }

    /// The name of the encoding, as `OBJECT ENCODING` returns it.
    #[must_use]
    pub fn encoding_of(bytes: &[u8], edited: bool) -> &'static str {
        if edited {
            "raw"
        } else if parse_i64(bytes).is_some() {
            "int"
        } else if bytes.len() <= EMBEDDED_MAX {
            "embstr"
        } else {
            "raw"
        }
    }

    pub(crate) fn memory(&self) -> usize {
        match &self.bytes {
            Bytes::Own(bytes) => bytes.capacity(),
            Bytes::Shared(bytes, _) => bytes.capacity(),
        }
    }

    pub(super) fn compact(&mut self, mover: &mut Mover<'_>) {
        if let Bytes::Shared(bytes, _) = &mut self.bytes
            && let Some(bytes) = Arc::get_mut(bytes).filter(|bytes| bytes.len() < LONG)
        {
            self.bytes = Bytes::Own(std::mem::take(bytes));
        }
        if let Bytes::Own(bytes) = &mut self.bytes {
            mover.vec(bytes);
        }
    }
}
