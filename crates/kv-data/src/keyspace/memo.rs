//! Caches the addresses of keys that are about to be used, so that lookups do not have to recompute them.

use std::cell::Cell;

use super::db::Address;

/// How many addresses to look ahead when searching for a key, because a command may skip some of its keys.
const SKIPPED: usize = 3;

/// Cached key addresses. Keys are identified by pointer and length, which is only valid while that memory is
/// not reused. The caller must therefore keep the keys borrowed and call `forget` before the borrow ends.
#[derive(Debug, Default)]
pub(super) struct Memo {
    db: usize,
    addresses: Vec<(usize, usize, Address)>,
    /// Index of the most recently requested address.
    at: Cell<usize>,
}

#[inline]
fn identity(key: &[u8]) -> (usize, usize) {
    (key.as_ptr() as usize, key.len())
}

impl Memo {
    /// Stores the addresses of keys, in the order in which they will be used.
    pub(super) fn note<'k>(&mut self, db: usize, addresses: impl Iterator<Item = (&'k [u8], Address)>) {
        self.forget();
        self.db = db;
        self.addresses.extend(addresses.map(|(key, address)| {
            let (start, len) = identity(key);
            (start, len, address)
        }));
    }

    /// The stored addresses, in order.
    pub(super) fn addresses(&self) -> impl Iterator<Item = Address> {
        self.addresses.iter().map(|(_, _, address)| *address)
    }

    /// The address of a key, if it is stored.
    #[inline]
    pub(super) fn recall(&self, db: usize, key: &[u8]) -> Option<Address> {
        if self.addresses.is_empty() || db != self.db {
            return None;
        }
        let from = self.at.get();
        let mut candidates = self.addresses.get(from..)?.iter().take(SKIPPED + 1);
        let found = candidates.position(|(start, len, _)| (*start, *len) == identity(key))?;
        self.at.set(from + found);
        self.addresses.get(from + found).map(|(_, _, address)| *address)
    }

    /// Clears the cache. Must be called before the key bytes move and whenever databases are replaced.
    #[inline]
    pub(super) fn forget(&mut self) {
        self.addresses.clear();
        self.at.set(0);
    }
}
