//! The client-visible view of a hash, which hides fields that have expired but not yet been removed.

use either::Either;

use super::{Hash, Text};

/// The fields of a hash that have not expired.
#[derive(Clone, Copy, Debug)]
pub struct Unexpired<'a> {
    hash: &'a Hash,
    /// Fields that expired before this time are hidden. 0 if no field has expired.
    now: u64,
}

impl<'a> Unexpired<'a> {
    /// Creates a view of `hash` as of `now` (Unix milliseconds).
    #[inline]
    #[must_use]
    pub fn new(hash: &'a Hash, now: u64) -> Self {
        Self { hash, now: if (1..now).contains(&hash.first_expiry()) { now } else { 0 } }
    }

    /// Whether any field is hidden.
    #[must_use]
    pub fn hides_any(self) -> bool {
        self.now != 0
    }

    /// The cutoff time. Fields that expired before it are hidden.
    #[doc(hidden)]
    pub fn now(self) -> u64 {
        self.now
    }

    /// The underlying hash, including hidden fields.
    #[must_use]
    pub fn whole(self) -> &'a Hash {
        self.hash
    }

    fn shows(self, expire_at: u64) -> bool {
        expire_at == 0 || expire_at >= self.now
    }

    /// The number of visible fields. Takes time proportional to the number of hidden fields.
    #[must_use]
    pub fn count(self) -> usize {
        self.hash.len() - if self.hides_any() { self.hash.expired(self.now).count() } else { 0 }
    }

    /// The value of a field.
    #[inline]
    #[must_use]
    pub fn get(self, field: &[u8]) -> Option<Text<'a>> {
        if self.hides_any() { self.get_expiring(field).map(|(value, _)| value) } else { self.hash.get(field) }
    }

    /// Returns a field's value and expiry time (0 if it has no TTL).
    #[must_use]
    pub fn get_expiring(self, field: &[u8]) -> Option<(Text<'a>, u64)> {
        self.hash.get_expiring(field).filter(|(_, time)| self.shows(*time))
    }

    /// Returns a field's expiry time (0 if it has no TTL), without pinning its value in memory.
    #[doc(hidden)]
    pub fn expiry(self, field: &[u8]) -> Option<u64> {
        self.hash.expiry(field).filter(|time| self.shows(*time))
    }

    /// The fields and their values in no particular order.
    pub fn iter(self) -> impl Iterator<Item = (Text<'a>, Text<'a>)> {
        if !self.hides_any() {
            return Either::Left(self.hash.iter());
        }
        let shown = self.hash.entries().filter(move |(.., time)| self.shows(*time));
        Either::Right(shown.map(|(field, value, _)| (field, value)))
    }

    /// Returns the fields at `positions`, which must be less than [`Unexpired::count`] and may contain
    /// duplicates.
    #[must_use]
    pub fn pick(self, positions: &[usize]) -> Vec<(Text<'a>, Text<'a>)> {
        if !self.hides_any() {
            return self.hash.pick(positions);
        }
        if let Some(chunked) = self.hash.chunked() {
            let mut hidden: Vec<_> =
                self.hash.expired(self.now).map(|field| chunked.position(field)).collect();
            hidden.sort_unstable();
            // For each hidden field, compute the number of visible fields before it.
            hidden
                .iter_mut()
                .enumerate()
                .for_each(|(index, position)| *position = position.saturating_sub(index));
            let among_all = |index: &usize| index + hidden.partition_point(|before| before <= index);
            return self.hash.pick(&positions.iter().map(among_all).collect::<Vec<_>>());
        }
        let all: Vec<_> = self.iter().collect();
        positions.iter().filter_map(|index| all.get(*index).copied()).collect()
    }

    /// A random field.
    pub fn random(self, random: &mut fastrand::Rng) -> Option<Text<'a>> {
        const ATTEMPTS: usize = 16;
        let mut drawn = (0..ATTEMPTS).filter_map(|_| self.hash.nth(random.usize(..self.hash.len().max(1))));
        let found = drawn.find(|(field, _)| !self.hides_any() || self.get(field).is_some());
        found.or_else(|| self.pick(&[random.usize(..self.count().max(1))]).pop()).map(|(field, _)| field)
    }

    /// Checks about `count` fields and visits the visible ones. Returns the next cursor, or 0 at the end.
    pub fn scan(self, cursor: u64, count: usize, mut visit: impl FnMut(&[u8], &[u8])) -> u64 {
        // A block is scanned in one call, and looking up each of its fields would take quadratic time.
        if self.hash.block().is_some() {
            self.iter().for_each(|(field, value)| visit(&field, &value));
            return 0;
        }
        self.hash.scan(cursor, count, |field, value| {
            if !self.hides_any() || self.expiry(field).is_some() {
                visit(field, value);
            }
        })
    }
}
