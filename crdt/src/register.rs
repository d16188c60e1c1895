//! The atoms of one place, what clients see of them, and how a write changes them.

use std::borrow::Cow;

use smallvec::{SmallVec, smallvec};

use crate::{Amount, Change, Dot, Origin, Place};

/// What one write has left at one place. It never changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Atom<'a> {
    /// Its name.
    pub dot: Dot,
    /// What it says.
    pub content: Content<'a>,
}

/// What an atom says.
#[derive(Clone, Debug, PartialEq)]
pub enum Content<'a> {
    /// A string, the value of a field, a score in digits, or nothing for a member of a set.
    Value {
        /// Its bytes.
        bytes: Cow<'a, [u8]>,
        /// The bytes are the `DUMP` payload of a type that does not merge. It wins against any string.
        is_dump: bool,
        /// When the key expires, if this is its whole value; 0: never.
        expire_at: u64,
    },
    /// When the key expires; 0: never.
    Expiry(u64),
    /// The increments of the atom's origin.
    Count(Box<Count>),
    /// The record that increments were removed.
    Reset(Box<Reset>),
}

/// A run of increments by one origin. Each further one replaces the atom. The run ends when its origin sees the atom removed.
#[derive(Clone, Debug, PartialEq)]
pub struct Count {
    /// The time of the first increment.
    pub run: u64,
    /// The sum of all.
    pub total: Amount,
    /// If the sum of the counter rounds differently than the command did: that sum, and the command's result. The result is shown as long
    /// as the sum stays.
    pub rounded: Option<(Vec<u8>, Vec<u8>)>,
    /// When the key was to expire at the last increment, if this is its whole value; 0: never. See [`expiry`].
    pub expire_at: u64,
}

/// The part of a run that a removal saw. If the run went on meanwhile, only the rest of it counts.
#[derive(Clone, Debug, PartialEq)]
pub struct Reset {
    /// The atom that was removed.
    pub of: Dot,
    /// Its [`Count::run`].
    pub run: u64,
    /// Its [`Count::total`].
    pub total: Amount,
}

/// What clients see at a place.
#[derive(Clone, Debug, PartialEq)]
pub enum Shown<'r, 'a> {
    /// The content of this atom.
    Atom(&'r Atom<'a>),
    /// The digits of a counter.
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
    /// The bytes of a value; none for other atoms.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        if let Content::Value { bytes, .. } = &self.content { bytes } else { &[] }
    }

    /// Whether it is a value.
    #[must_use]
    pub const fn is_value(&self) -> bool {
        matches!(self.content, Content::Value { .. })
    }

    /// Whether it is a value of a type that does not merge.
    #[must_use]
    pub const fn is_dump(&self) -> bool {
        matches!(self.content, Content::Value { is_dump: true, .. })
    }

    /// The increments, if it has any.
    #[must_use]
    pub fn count(&self) -> Option<&Count> {
        if let Content::Count(count) = &self.content { Some(count) } else { None }
    }

    /// The record of a removal, if it is one.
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

/// The atoms of one place. There are several after writes that did not know of each other, and in counters.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Register<'a>(SmallVec<[Atom<'a>; 1]>);

impl<'a> Register<'a> {
    /// The atoms, in the order of their dots.
    #[must_use]
    pub fn atoms(&self) -> &[Atom<'a>] {
        &self.0
    }

    /// Takes the atoms out.
    pub fn into_atoms(self) -> impl Iterator<Item = Atom<'a>> {
        self.0.into_iter()
    }

    /// Adds an atom, or replaces the one with its dot.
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

    /// Removes and adds what a change says.
    pub fn apply(&mut self, change: &Change<'a>) {
        self.retain(|atom| !change.removes.contains(&atom.dot));
        change.adds.iter().for_each(|atom| self.insert(atom.clone()));
    }

    /// Whether it has more than records of removals.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.0.iter().any(|atom| atom.reset().is_none())
    }

    /// Whether it has increments.
    #[must_use]
    pub fn has_counts(&self) -> bool {
        self.0.iter().any(|atom| atom.count().is_some())
    }

    /// The values, of which one wins.
    pub fn values(&self) -> impl Iterator<Item = &Atom<'a>> {
        self.0.iter().filter(|atom| atom.is_value())
    }

    /// The value that wins.
    #[must_use]
    pub fn winner(&self) -> Option<&Atom<'a>> {
        self.values().max_by_key(|atom| (atom.is_dump(), atom.dot))
    }

    /// What clients see: the winner, plus all increments. A winner that is no number hides them.
    #[must_use]
    pub fn shown(&self) -> Option<Shown<'_, 'a>> {
        let latest = self.0.iter().rev().find_map(Atom::count);
        let Some((latest, sum)) = latest.and_then(|latest| Some((latest, self.sum()?.text()))) else {
            return self.winner().map(Shown::Atom);
        };
        let rounded = latest.rounded.as_ref().filter(|(then, _)| *then == sum);
        Some(Shown::Sum(rounded.map_or(sum, |(_, result)| result.clone())))
    }

    /// `None` if the winner is no number.
    fn sum(&self) -> Option<Amount> {
        let base = match self.winner() {
            Some(winner) if winner.is_dump() => return None,
            Some(winner) => Amount::parse(winner.bytes())?,
            None => Amount::default(),
        };
        let counts = self.0.iter().filter_map(|atom| Some((atom.dot.origin, atom.count()?)));
        Some(counts.fold(base, |sum, (origin, count)| {
            let resets = self.0.iter().filter_map(Atom::reset);
            let of_run = resets.filter(|reset| (reset.of.origin, reset.run) == (origin, count.run));
            let removed = of_run.max_by_key(|reset| reset.of).map(|reset| reset.total);
            sum.plus(count.total.minus(removed.unwrap_or_default()))
        }))
    }

    /// The change by which `origin` removes all that is here. `next` makes its dots.
    ///
    /// Other origins may go on with their runs before they hear of this, so each of those gets a [`Reset`]. It replaces the earlier ones
    /// for that origin. The own run ends here, and needs none.
    pub fn remove<'c>(&self, place: Place<'c>, origin: Origin, mut next: impl FnMut() -> Dot) -> Change<'c> {
        let mut change = Change { place, removes: SmallVec::new(), adds: SmallVec::new() };
        for atom in self.0.iter().filter(|atom| atom.reset().is_none_or(|reset| reset.of.origin == origin)) {
            change.removes.push(atom.dot);
            if let Some(&Count { run, total, .. }) = atom.count().filter(|_| atom.dot.origin != origin) {
                let is_earlier =
                    |old: &&Atom<'_>| old.reset().is_some_and(|old| old.of.origin == atom.dot.origin);
                change.removes.extend(self.0.iter().filter(is_earlier).map(|old| old.dot));
                let content = Content::Reset(Box::new(Reset { of: atom.dot, run, total }));
                change.adds.push(Atom { dot: next(), content });
            }
        }
        change
    }

    /// The change by which `origin` replaces all that is here by a value or an expiry.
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

    /// The change that adds `by`, after which the place shows `result` until `expire_at`. `None` if the winner is no number: the result is
    /// then to be written.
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

    /// The records of removals that `origin` may remove: those whose run has no atom here, and either was its own, or was removed
    /// before this Unix time.
    ///
    /// Only the origin of a run knows that it has ended. If another one forgets, a run that went on unheard counts in full again.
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

/// When a key expires (0: never), by the registers of its whole value and of its expiry. The last write of either decides.
///
/// Increments that a removal did not see may be left without any such write. They then live for as long as any of their writers expected.
#[must_use]
pub fn expiry(whole: &Register<'_>, expiry: &Register<'_>) -> u64 {
    match whole
        .winner()
        .into_iter()
        .chain(expiry.atoms())
        .max_by_key(|atom| atom.dot)
        .map(|atom| &atom.content)
    {
        Some(Content::Value { expire_at, .. } | Content::Expiry(expire_at)) => *expire_at,
        _ => {
            let expected = whole.atoms().iter().filter_map(Atom::count).map(|count| count.expire_at);
            expected.max_by_key(|time| (*time == 0, *time)).unwrap_or(0)
        }
    }
}
