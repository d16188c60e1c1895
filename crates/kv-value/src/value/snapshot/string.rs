//! Snapshots of strings, which share their bytes with the key.

use std::sync::{Arc, Mutex};

use super::lock;
use crate::resp::{Budget, Shortfall};

/// One version of a string. All replies that contain this version share the snapshot.
#[derive(Debug)]
pub struct StringSnapshot {
    bytes: Mutex<Result<Arc<Vec<u8>>, Shortfall>>,
    budget: Budget,
}

impl StringSnapshot {
    pub(in crate::value) fn new(bytes: &Arc<Vec<u8>>, budget: Budget) -> Arc<Self> {
        Arc::new(Self { bytes: Mutex::new(Ok(Arc::clone(bytes))), budget })
    }

    /// Fails if the string was modified, and there was no memory for both versions.
    pub fn bytes(&self) -> Result<Arc<Vec<u8>>, Shortfall> {
        lock(&self.bytes).clone()
    }

    /// Called before a string of `len` bytes is modified in place, which copies it unless the snapshot lets go of it.
    pub(in crate::value) fn before_write(&self, len: usize) {
        if let Err(shortfall) = (self.budget)(len, 0) {
            *lock(&self.bytes) = Err(shortfall);
        }
    }

    /// This reference's share of the bytes, if the key no longer holds them.
    pub fn retained(self: &Arc<Self>) -> usize {
        match &*lock(&self.bytes) {
            Ok(bytes) if Arc::strong_count(bytes) == 1 => bytes.len() / Arc::strong_count(self),
            _ => 0,
        }
    }
}
