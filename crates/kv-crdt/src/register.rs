//! Registers: the atoms at one location in a key, the value that clients see, and how writes change them.

use std::borrow::Cow;

use smallvec::{SmallVec, smallvec};

use crate::deferred::DeferredRemoval;
use crate::lifetime::{Lifetime, rank};
use crate::{Amount, Change, Dot, Origin, Place};

/// An immutable entry that one write added to one register.
#[derive(Clone, Debug, PartialEq)]
pub struct Atom<'a> {
    /// The atom's unique ID.
    pub dot: Dot,
    /// The payload.
    pub content: Content<'a>,
}

/// An atom's payload.
#[derive(Clone, Debug, PartialEq)]
pub enum Content<'a> {
    /// A string, a hash field's value, or a score as decimal text. Empty for a set member.
    Value {
        /// The value's bytes.
        bytes: Cow<'a, [u8]>,
        /// Whether `bytes` is the `DUMP` payload of a non-mergeable type. Such a value wins over any string.
        is_dump: bool,
        /// The key's expiry time if this is its whole value; 0 for no expiry.
        expire_at: u64,
    },
    /// The key's expiry time; 0 for no expiry.
    Expiry(u64),
    /// The increments made by the atom's origin.
    Count(Box<Count>),
    /// Records that increments were removed (a counter reset).
    Reset(Box<Reset>),
}

/// A run of increments by one origin. Each new increment replaces the atom. The run ends when its origin sees
/// that the atom was removed.
#[derive(Clone, Debug, PartialEq)]
pub struct Count {
    /// The time of the first increment.
    pub run: u64,
    /// The sum of the run's increments.
    pub total: Amount,
    /// The counter's sum and the command's result, if they differ because of rounding. Clients see the result
    /// for as long as the sum is unchanged.
    pub rounded: Option<(Vec<u8>, Vec<u8>)>,
    /// The key's expiry time as of the last increment, if this is its whole value; 0 for no expiry. See
    /// [`expiry`].
    pub expire_at: u64,
}

/// The part of a run that a removal observed. If the run continued concurrently, only the remainder counts.
#[derive(Clone, Debug, PartialEq)]
pub struct Reset {
    /// The atom that was removed.
    pub of: Dot,
    /// The removed atom's [`Count::run`].
    pub run: u64,
    /// The removed atom's [`Count::total`].
    pub total: Amount,
}

/// A register's value as seen by clients.
#[derive(Clone, Debug, PartialEq)]
pub enum Shown<'r, 'a> {
    /// The content of this atom.
    Atom(&'r Atom<'a>),
    /// A counter's value as decimal text.
    Sum(Vec<u8>),
}

impl Shown<'_, '_> {
    /// The bytes of the value.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Atom(atom) => atom.bytes(),
            Self::Sum(digits) => digits,
        }
    }
}

impl<'a> Content<'a> {
    /// The value of an element, or a string that does not expire.
    #[must_use]
    pub fn value(bytes: impl Into<Cow<'a, [u8]>>) -> Self {
        Self::Value { bytes: bytes.into(), is_dump: false, expire_at: 0 }
    }
}

impl Atom<'_> {
    /// The value's bytes. Empty if the atom is not a value.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        if let Content::Value { bytes, .. } = &self.content { bytes } else { &[] }
    }

    /// Whether the atom is a value.
    #[must_use]
    pub const fn is_value(&self) -> bool {
        matches!(self.content, Content::Value { .. })
    }

    /// Whether the atom is a value of a non-mergeable type.
    #[must_use]
    pub const fn is_dump(&self) -> bool {
        matches!(self.content, Content::Value { is_dump: true, .. })
    }

    /// The run of increments, or `None` for other kinds of atom.
    #[must_use]
    pub fn count(&self) -> Option<&Count> {
        if let Content::Count(count) = &self.content { Some(count) } else { None }
    }

    /// The counter reset, or `None` for other kinds of atom.
    #[must_use]
    pub fn reset(&self) -> Option<&Reset> {
        if let Content::Reset(reset) = &self.content { Some(reset) } else { None }
    }

    /// This atom with its own copy of the bytes.
    #[must_use]
    pub fn into_owned(self) -> Atom<'static> {
        let content = match self.content {
            Content::Value { bytes, is_dump, expire_at } => {
                Content::Value { bytes: bytes.into_owned().into(), is_dump, expire_at }
            }
            Content::Expiry(time) => Content::Expiry(time),
            Content::Count(count) => Content::Count(count),
            Content::Reset(reset) => Content::Reset(reset),
        };
        Atom { dot: self.dot, content }
    }
}

/// The atoms at one location in a key. Counters and concurrent writes result in more than one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Register<'a>(SmallVec<[Atom<'a>; 1]>);

impl<'a> Register<'a> {
    /// The atoms, in the order of their dots.
    #[must_use]
    pub fn atoms(&self) -> &[Atom<'a>] {
        &self.0
    }

    /// Consumes the register and returns its atoms.
    pub fn into_atoms(self) -> impl Iterator<Item = Atom<'a>> {
        self.0.into_iter()
    }

    /// Adds an atom, replacing any with the same dot.
    pub fn insert(&mut self, atom: Atom<'a>) {
        match self.0.binary_search_by_key(&atom.dot, |atom| atom.dot) {
            Ok(index) => self.0.get_mut(index).into_iter().zip([atom]).for_each(|(old, new)| *old = new),
            Err(index) => self.0.insert(index, atom),
        }
    }

    /// Removes the atoms for which `keeps` is false.
    pub fn retain(&mut self, mut keeps: impl FnMut(&Atom<'a>) -> bool) {
        self.0.retain(|atom| keeps(atom));
    }

    /// Applies the removals and additions in `change`.
    pub fn apply(&mut self, change: &Change<'a>) {
        self.retain(|atom| !change.removes.contains(&atom.dot));
        change.adds.iter().for_each(|atom| self.insert(atom.clone()));
    }

    /// Whether the register contains anything other than counter resets.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.0.iter().any(|atom| atom.reset().is_none())
    }

    /// Whether the register contains increments.
    #[must_use]
    pub fn has_counts(&self) -> bool {
        self.0.iter().any(|atom| atom.count().is_some())
    }

    /// All concurrent values, including the winner.
    pub fn values(&self) -> impl Iterator<Item = &Atom<'a>> {
        self.0.iter().filter(|atom| atom.is_value())
    }

    /// The value that wins conflict resolution.
    #[must_use]
    pub fn winner(&self) -> Option<&Atom<'a>> {
        self.values().max_by_key(|atom| (atom.is_dump(), rank(atom).time, atom.dot))
    }

    /// The value that clients see: the winner plus all increments. A non-numeric winner hides the increments.
    #[must_use]
    pub fn shown(&self) -> Option<Shown<'_, 'a>> {
        let latest = self.0.iter().rev().find_map(Atom::count);
        let Some((latest, sum)) = latest.and_then(|latest| Some((latest, self.sum()?.text()))) else {
            return self.winner().map(Shown::Atom);
        };
        let rounded = latest.rounded.as_ref().filter(|(then, _)| *then == sum);
        Some(Shown::Sum(rounded.map_or(sum, |(_, result)| result.clone())))
    }

    /// The winner plus all increments, or `None` if the winner is not a number.
    fn sum(&self) -> Option<Amount> {
        let base = match self.winner() {
            Some(winner) if winner.is_dump() => return None,
            Some(winner) => Amount::parse(winner.bytes())?,
            None => Amount::default(),
        };
        // A long-lived counter has a subtotal for every past master, so each one must be checked without a full scan.
        let writer = |atom: &Atom<'_>| atom.reset().map_or(atom.dot, |reset| reset.of).origin;
        let mut by_writer: SmallVec<[&Atom<'_>; 8]> = self.0.iter().collect();
        by_writer.sort_by_key(|atom| writer(atom));
        let atoms_of = |origin: Origin| {
            let first = by_writer.partition_point(|atom| writer(atom) < origin);
            by_writer.iter().skip(first).copied().take_while(move |atom| writer(atom) == origin)
        };
        // After an interrupted merge, a subtotal can be present together with the write that replaced it. A later
        // run does not replace it: its origin may have evicted the counter.
        let is_current = |(dot, count): &(Dot, &Count)| {
            let mut later = atoms_of(dot.origin).filter(|other| other.dot > *dot);
            !later.any(|other| other.is_value() || other.count().is_some_and(|other| other.run == count.run))
        };
        let counts = self.0.iter().filter_map(|atom| Some((atom.dot, atom.count()?))).filter(is_current);
        Some(counts.fold(base, |sum, (dot, count)| {
            let of_run = atoms_of(dot.origin).filter_map(Atom::reset).filter(|reset| reset.run == count.run);
            // A site keeps an outdated subtotal if another site has evicted its successor.
            let last = of_run.max_by_key(|reset| reset.of);
            let removed = last.map(|reset| if reset.of > dot { count.total } else { reset.total });
            sum.plus(count.total.minus(removed.unwrap_or_default()))
        }))
    }

    /// Builds the change with which `origin` clears this register. `next` generates new dots.
    ///
    /// Other origins may continue their runs before they learn of the removal, so each of those runs gets a
    /// [`Reset`], which replaces earlier ones for that origin. The run of `origin` itself ends here and needs
    /// none.
    pub fn remove<'c>(&self, place: Place<'c>, origin: Origin, mut next: impl FnMut() -> Dot) -> Change<'c> {
        let mut change = Change { place, removes: SmallVec::new(), adds: SmallVec::new() };
        for atom in self.0.iter().filter(|atom| atom.reset().is_none_or(|reset| reset.of.origin == origin)) {
            change.removes.push(atom.dot);
            if let Some(&Count { run, total, .. }) = atom.count().filter(|_| atom.dot.origin != origin) {
                let is_earlier = |old: &&Atom<'_>| {
                    old.reset().is_some_and(|old| old.of.origin == atom.dot.origin)
                        && DeferredRemoval::of(old).is_none()
                };
                change.removes.extend(self.0.iter().filter(is_earlier).map(|old| old.dot));
                let content = Content::Reset(Box::new(Reset { of: atom.dot, run, total }));
                change.adds.push(Atom { dot: next(), content });
            }
        }
        change
    }

    /// Builds the change with which `origin` overwrites this register with a value or an expiry time.
    pub fn write<'c>(
        &self,
        place: Place<'c>,
        content: Content<'c>,
        origin: Origin,
        mut next: impl FnMut() -> Dot,
    ) -> Change<'c> {
        let mut change = self.remove(place, origin, &mut next);
        change.adds.push(Atom { dot: next(), content });
        change
    }

    /// Builds the change that increments the register by `by`, so that clients see `result` until
    /// `expire_at`. Returns `None` if the winner is not a number, in which case the caller should write
    /// `result` instead.
    #[must_use]
    pub fn increment<'c>(
        &self,
        place: Place<'c>,
        by: Amount,
        (result, expire_at): (&[u8], u64),
        dot: Dot,
    ) -> Option<Change<'c>> {
        let own = self.0.iter().filter(|atom| atom.dot.origin == dot.origin);
        let own = own.filter_map(|atom| Some((atom.dot, atom.count()?))).next_back();
        let mut count = match own {
            Some((_, own)) => Count { run: own.run, total: own.total.plus(by), rounded: None, expire_at },
            None => Count { run: dot.time, total: by, rounded: None, expire_at },
        };
        let removes: SmallVec<_> = own.map(|(dot, _)| dot).into_iter().collect();
        let mut after = self.clone();
        after.retain(|atom| !removes.contains(&atom.dot));
        after.insert(Atom { dot, content: Content::Count(Box::new(count.clone())) });
        count.rounded =
            Some(after.sum()?.text()).filter(|sum| sum != result).map(|sum| (sum, result.to_vec()));
        Some(Change {
            place,
            removes,
            adds: smallvec![Atom { dot, content: Content::Count(Box::new(count)) }],
        })
    }

    /// The counter resets that `origin` may purge: those whose run has no atom left, and either belonged to
    /// `origin` or was removed before the Unix time `before_ms`.
    ///
    /// Only a run's origin knows that the run has ended. If another origin purges the reset, a run that
    /// continued without its knowledge counts in full again.
    pub fn spent_resets(&self, origin: Origin, before_ms: u64) -> impl Iterator<Item = Dot> {
        let is_needed = |reset: &Reset| {
            let of_origin = self.0.iter().filter(|atom| atom.dot.origin == reset.of.origin);
            of_origin.filter_map(Atom::count).any(|count| count.run == reset.run)
        };
        self.0.iter().filter_map(move |atom| {
            let reset = atom.reset().filter(|reset| !is_needed(reset))?;
            (reset.of.origin == origin || atom.dot.unix_ms() < before_ms).then_some(atom.dot)
        })
    }
}

impl<'a> FromIterator<Atom<'a>> for Register<'a> {
    fn from_iter<I: IntoIterator<Item = Atom<'a>>>(atoms: I) -> Self {
        let mut register = Self::default();
        atoms.into_iter().for_each(|atom| register.insert(atom));
        register
    }
}

/// Computes a key's expiry time (0 for none) from its whole-value and TTL registers. A value supersedes
/// earlier TTL writes. Of concurrent TTLs, the longest wins.
///
/// Increments concurrent with a removal may survive without any such write. They then get the latest expiry
/// time that any of their writers saw.
#[must_use]
pub fn expiry(whole: &Register<'_>, expiry: &Register<'_>) -> u64 {
    Lifetime { whole, ttl: expiry }.expiry()
}
