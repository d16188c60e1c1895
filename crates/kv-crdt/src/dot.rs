//! Dots (unique write identifiers) and causal contexts (sets of dots).

use smallvec::SmallVec;

use crate::Span;
use crate::floor::{Prefix, is_floor};

/// A random writer ID that a master uses for one term. A successor may be missing the master's last writes,
/// so it must pick a new ID, except in a switchover. So must the master itself if it gets back a slot that may
/// have lost its writes on another shard. IDs whose lower 16 bits are all set are reserved.
pub type Origin = u32;

/// A hybrid timestamp is the Unix time in milliseconds followed by a counter with this many bits.
const COUNTER_BITS: u32 = 16;

/// The unique ID of an atom. In a conflict, the greater dot wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The hybrid time, which is never 0.
    pub time: u64,
    /// The writer.
    pub origin: Origin,
}

impl Dot {
    /// The length of [`Dot::to_bytes`].
    pub const BYTES: usize = 12;

    /// The dot's Unix time in milliseconds. Never earlier than the writer's wall clock at the time.
    #[must_use]
    pub const fn unix_ms(self) -> u64 {
        self.time >> COUNTER_BITS
    }

    /// The last hybrid time within the Unix millisecond `unix_ms`.
    #[doc(hidden)]
    #[must_use]
    pub const fn last_time_at(unix_ms: u64) -> u64 {
        unix_ms.saturating_add(1).saturating_mul(1 << COUNTER_BITS) - 1
    }

    /// Encodes the dot for storage.
    #[inline]
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let ([a, b, c, d, e, f, g, h], [i, j, k, l]) = (self.time.to_le_bytes(), self.origin.to_le_bytes());
        [a, b, c, d, e, f, g, h, i, j, k, l]
    }

    /// The reverse of [`Dot::to_bytes`].
    #[inline]
    #[must_use]
    pub const fn from_bytes([a, b, c, d, e, f, g, h, i, j, k, l]: [u8; Self::BYTES]) -> Self {
        Self { time: u64::from_le_bytes([a, b, c, d, e, f, g, h]), origin: u32::from_le_bytes([i, j, k, l]) }
    }
}

/// A hybrid logical clock. New dots are later than every dot observed so far, regardless of wall clock skew.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    last: u64,
}

impl Clock {
    /// Returns a new dot, given the current wall clock time.
    #[inline]
    pub fn next(&mut self, origin: Origin, unix_ms: u64) -> Dot {
        self.last = self.last.saturating_add(1).max(unix_ms << COUNTER_BITS);
        Dot { time: self.last, origin }
    }

    /// Advances the clock to at least `time`. Must be called for every dot added to a context.
    #[inline]
    pub fn observe(&mut self, time: u64) {
        self.last = self.last.max(time);
    }
}

/// A version vector: for each origin, all its dots up to a time. One entry, a *floor*, can replace the old entries of a
/// site's origins.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// Sorted by origin. No entry is covered by a floor.
    last: SmallVec<[Dot; 2]>,
    /// Lower bound on the time of all dots added since the last [local write](Context::add_own).
    new_from: u64,
}

impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.last == other.last
    }
}

impl Eq for Context {}

impl Context {
    /// The time up to which the context has the dots of `origin`, or 0 if it has none.
    #[inline]
    #[must_use]
    pub fn time_of(&self, origin: Origin) -> u64 {
        self.entry(origin).or_else(|| self.entry(Prefix::of(origin).floor())).unwrap_or(0)
    }

    #[inline]
    fn entry(&self, origin: Origin) -> Option<u64> {
        Some(self.last.get(self.find(origin).ok()?)?.time)
    }

    #[inline]
    fn find(&self, origin: Origin) -> Result<usize, usize> {
        self.last.binary_search_by_key(&origin, |dot| dot.origin)
    }

    /// Whether the context contains `dot`.
    #[inline]
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.time <= self.time_of(dot.origin)
    }

    /// Whether the context contains all dots of `other`.
    #[must_use]
    pub fn covers_all(&self, other: &Self) -> bool {
        other.last.iter().all(|dot| self.covers(*dot))
    }

    /// Adds a dot and all earlier dots from the same origin.
    #[inline]
    pub fn add(&mut self, dot: Dot) {
        match self.find(dot.origin) {
            Ok(index) => match self.last.get_mut(index) {
                Some(last) if last.time < dot.time => *last = dot,
                _ => return,
            },
            Err(_) if self.entry(Prefix::of(dot.origin).floor()).is_some_and(|it| dot.time <= it) => return,
            Err(index) => {
                self.last.reserve_exact(1);
                self.last.insert(index, dot);
            }
        }
        self.new_from = self.new_from.min(dot.time);
        if is_floor(dot.origin) {
            self.drop_covered(dot);
        }
    }

    #[cold]
    fn drop_covered(&mut self, floor: Dot) {
        let prefix = Prefix::of(floor.origin);
        self.last.retain(|dot| Prefix::of(dot.origin) != prefix || *dot >= floor);
        self.last.shrink_to_fit();
    }

    /// Adds the last dot of a local write. The next [`Context::span`] omits the dependencies that this write
    /// already listed.
    #[inline]
    pub fn add_own(&mut self, last: Dot) {
        self.add(last);
        self.new_from = u64::MAX;
    }

    /// Returns what another site needs before it can apply the local write ending with `last`. Call this
    /// before adding the dot.
    #[inline(always)]
    #[must_use]
    pub fn span(&self, last: Dot) -> Span {
        let (after, from) = match self.entry(last.origin) {
            // The origin's previous write already listed the older dependencies.
            Some(after) => (after, self.new_from),
            None => (self.time_of(last.origin), 0),
        };
        let mut span = Span { after, last, needs: Self::default() };
        for dot in self.last.iter().filter(|dot| dot.origin != last.origin && dot.time >= from) {
            span.needs.last.push(*dot);
        }
        span
    }

    /// Adds all dots of another context.
    pub fn join(&mut self, other: &Self) {
        other.last.iter().for_each(|dot| self.add(*dot));
    }

    /// The dots that both contexts contain.
    #[doc(hidden)]
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let common =
            |&Dot { origin, .. }| Dot { time: self.time_of(origin).min(other.time_of(origin)), origin };
        self.last.iter().chain(&other.last).map(common).filter(|dot| dot.time > 0).collect()
    }

    /// The floors and the last dot of each other origin, in the order of the origins.
    #[inline]
    #[must_use]
    pub fn last_dots(&self) -> &[Dot] {
        &self.last
    }

    /// The latest time across all origins, or 0 if the context is empty.
    #[must_use]
    pub fn latest(&self) -> u64 {
        self.last.iter().map(|dot| dot.time).max().unwrap_or(0)
    }

    /// Whether the context has no dots.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.last.is_empty()
    }
}

impl FromIterator<Dot> for Context {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut context = Self::default();
        dots.into_iter().for_each(|dot| context.add(dot));
        context
    }
}
