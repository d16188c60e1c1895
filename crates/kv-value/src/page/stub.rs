//! The reference to a value on disk.

use arrayvec::ArrayVec;
use kv_disk::Locator;

/// A reference to a value on disk, which the key's entry stores instead of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stub {
    /// The value's location on disk.
    pub locator: Locator,
    /// The earliest field expiry time of a hash, or 0 if no field expires.
    #[doc(hidden)]
    pub first_expiry: u64,
}

impl Stub {
    /// The estimated memory of the loaded value. A collection takes more space in memory than on disk.
    #[doc(hidden)]
    #[must_use]
    pub fn value_bytes(self) -> usize {
        let is_string = self.locator.tag() == 0;
        self.locator.size() * if is_string { 1 } else { 3 }
    }

    /// The estimated peak memory for loading the value, which includes its record.
    #[doc(hidden)]
    #[must_use]
    pub fn load_bytes(self) -> usize {
        self.locator.size() + self.value_bytes()
    }

    #[doc(hidden)]
    pub fn to_bytes(self) -> ArrayVec<u8, { Locator::BYTES + 8 }> {
        let mut bytes = [0; Locator::BYTES + 8];
        let (locator, time) = bytes.split_at_mut(Locator::BYTES);
        locator.copy_from_slice(&self.locator.to_bytes());
        time.copy_from_slice(&self.first_expiry.to_le_bytes());
        let mut bytes = ArrayVec::from(bytes);
        if self.first_expiry == 0 {
            bytes.truncate(Locator::BYTES);
        }
        bytes
    }

    #[doc(hidden)]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (locator, rest) = bytes.split_first_chunk()?;
        let first_expiry = if rest.is_empty() { 0 } else { u64::from_le_bytes(rest.try_into().ok()?) };
        Some(Self { locator: Locator::from_bytes(*locator), first_expiry })
    }
}
