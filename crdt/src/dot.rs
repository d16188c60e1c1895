//! The names of writes, and sets of them.

use smallvec::SmallVec;

use crate::Span;

/// Who writes: one master, for as long as it leads. It draws the number at random. A successor may lack its last writes, and so must not
/// go on under its name. Nor may the master itself, if a slot comes back to it that may have lost its writes elsewhere.
pub type Origin = u32;

/// A hybrid time is the Unix milliseconds, followed by a counter of this many bits.
const COUNTER_BITS: u32 = 16;

/// The name of one atom. Of two dots the greater one wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The hybrid time, which is never 0.
    pub time: u64,
    /// Who wrote it.
    pub origin: Origin,
}

impl Dot {
    /// The length of [`Dot::to_bytes`].
    pub const BYTES: usize = 12;

    /// Its time in Unix milliseconds. That is no earlier than the clock of its origin was.
    #[must_use]
    pub const fn unix_ms(self) -> u64 {
        self.time >> COUNTER_BITS
    }

    /// The form in which it is stored.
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

/// A hybrid logical clock. Its dots are later than all that it has seen, however wrong the wall clock is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    last: u64,
}

impl Clock {
    /// A new dot, at this time of the wall clock.
    #[inline]
    pub fn next(&mut self, origin: Origin, unix_ms: u64) -> Dot {
        self.last = self.last.saturating_add(1).max(unix_ms << COUNTER_BITS);
        Dot { time: self.last, origin }
    }

    /// Takes note of a hybrid time. It must be called for all that enters a context.
    #[inline]
    pub fn observe(&mut self, time: u64) {
        self.last = self.last.max(time);
    }
}

/// A version vector: for each origin, all its dots up to a time.
#[derive(Clone, Debug, Default)]
pub struct Context {
    last: SmallVec<[Dot; 2]>,
    /// No dot that was added since the last [own one](Context::add_own) is earlier than this.
    new_from: u64,
}

impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.last == other.last
    }
}

impl Eq for Context {}

impl Context {
    /// The time up to which it has the dots of an origin; 0 if it has none.
    #[inline]
    #[must_use]
    pub fn time_of(&self, origin: Origin) -> u64 {
        self.find(origin).ok().and_then(|index| self.last.get(index)).map_or(0, |dot| dot.time)
    }

    #[inline]
    fn find(&self, origin: Origin) -> Result<usize, usize> {
        self.last.binary_search_by_key(&origin, |dot| dot.origin)
    }

    /// Whether it has this dot.
    #[inline]
    #[must_use]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.time <= self.time_of(dot.origin)
    }

    /// Whether it has all dots of another context.
    #[must_use]
    pub fn covers_all(&self, other: &Self) -> bool {
        other.last.iter().all(|dot| self.covers(*dot))
    }

    /// Adds a dot, and all earlier ones of its origin.
    #[inline]
    pub fn add(&mut self, dot: Dot) {
        match self.find(dot.origin) {
            Ok(index) => match self.last.get_mut(index) {
                Some(last) if last.time < dot.time => *last = dot,
                _ => return,
            },
            Err(index) => {
                self.last.reserve_exact(1);
                self.last.insert(index, dot);
            }
        }
        self.new_from = self.new_from.min(dot.time);
    }

    /// Adds the last dot of an own write. The next [`Context::span`] leaves out what that write has named.
    #[inline]
    pub fn add_own(&mut self, last: Dot) {
        self.add(last);
        self.new_from = u64::MAX;
    }

    /// What another site must have to apply the own write that ends with this dot, which is yet to be added.
    #[inline(always)]
    #[must_use]
    pub fn span(&self, last: Dot) -> Span {
        let after = self.time_of(last.origin);
        // The origin's previous write has named the rest.
        let from = if after == 0 { 0 } else { self.new_from };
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

    /// The last dot of each origin, in the order of the origins.
    #[inline]
    #[must_use]
    pub fn last_dots(&self) -> &[Dot] {
        &self.last
    }

    /// The latest time of all; 0 if it is empty.
    #[must_use]
    pub fn latest(&self) -> u64 {
        self.last.iter().map(|dot| dot.time).max().unwrap_or(0)
    }

    /// Whether it has no dot.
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
