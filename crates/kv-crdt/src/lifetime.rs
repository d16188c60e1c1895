//! The records that describe a key's lifetime, and the rules that derive its expiry time from them.
//!
//! The records are values in the key's TTL register. Earlier releases store and relay them, and read each as a
//! TTL write.

use crate::{Atom, Content, Dot, Malformed, Reader, Register, Wire};

/// A record in a key's TTL register. Times are hybrid timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// A TTL write to a key that has existed since this time.
    Ttl { since: u64 },
    /// Written together with the first element of a collection or the first increment of a counter. A site that
    /// has this record has not evicted, expired or deleted the key since. `since` is 0 for a key that existed
    /// without such a record.
    Creation { since: u64 },
    /// Written when a primary site creates a non-mergeable value, or first changes one from another site.
    Owner { site: u32 },
    /// Precedes each non-mergeable value, and names its [`Record::Owner`]. If that record has been removed, the
    /// value was derived from one that has since been deleted or taken over.
    Link { owner: Dot },
}

impl Record {
    /// Decodes an atom of a TTL register. The TTL writes of earlier releases have a `since` of 0.
    #[must_use]
    pub fn of(atom: &Atom<'_>) -> Option<Self> {
        match &atom.content {
            Content::Expiry(_) => Some(Self::Ttl { since: 0 }),
            Content::Value { bytes, .. } => Self::read(&mut Reader(bytes), atom.dot).ok(),
            _ => None,
        }
    }

    fn read(from: &mut Reader<'_>, dot: Dot) -> Result<Self, Malformed> {
        Ok(match from.read::<usize>()? {
            0 => Self::Ttl { since: dot.time.saturating_sub(from.read()?) },
            1 => Self::Creation { since: dot.time.saturating_sub(from.read()?) },
            2 => Self::Owner { site: u32::try_from(from.read::<u64>()?).map_err(|_| Malformed)? },
            3 => Self::Link { owner: from.read()? },
            _ => return Err(Malformed),
        })
    }

    /// Encodes the record. `expire_at` must be the key's expiry time.
    #[must_use]
    pub fn atom(self, dot: Dot, expire_at: u64) -> Atom<'static> {
        let bytes = match self {
            Self::Ttl { since } => (0_usize, dot.time.saturating_sub(since)).encode(),
            Self::Creation { since } => (1_usize, dot.time.saturating_sub(since)).encode(),
            Self::Owner { site } => (2_usize, u64::from(site)).encode(),
            Self::Link { owner } => (3_usize, owner).encode(),
        };
        Atom { dot, content: Content::Value { bytes: bytes.into(), is_dump: false, expire_at } }
    }
}

/// A TTL write that is written again under a new dot, but keeps the hybrid time at which it was `written`.
#[must_use]
pub fn rewritten_ttl(since: u64, written: u64, dot: Dot, expire_at: u64) -> Atom<'static> {
    let mut atom = Record::Ttl { since }.atom(dot, expire_at);
    if let Content::Value { bytes, .. } = &mut atom.content {
        written.write(bytes.to_mut());
    }
    atom
}

/// When a client made a TTL write.
#[must_use]
pub fn written(ttl: &Atom<'_>) -> Dot {
    let from = &mut Reader(ttl.bytes());
    Dot { time: Record::read(from, ttl.dot).and_then(|_| from.read()).unwrap_or(ttl.dot.time), ..ttl.dot }
}

/// Marks a value's `expire_at` as a [`rank`]. Real expiry times fit in an `i64`.
const REWRITTEN: u64 = 1 << 63;

/// The content of a value that is written again under a new dot, and keeps its [`rank`].
#[must_use]
pub fn rewritten(bytes: std::borrow::Cow<'_, [u8]>, is_dump: bool, rank: u64) -> Content<'_> {
    Content::Value { bytes, is_dump, expire_at: REWRITTEN | rank }
}

/// A value's position in last-writer-wins order: the time at which a client wrote it.
#[inline]
#[must_use]
pub fn rank(atom: &Atom<'_>) -> Dot {
    match atom.content {
        Content::Value { expire_at, .. } if expire_at >= REWRITTEN => {
            Dot { time: expire_at - REWRITTEN, ..atom.dot }
        }
        _ => atom.dot,
    }
}

/// The expiry time that an atom carries (0 for no expiry), if any.
#[must_use]
pub fn expire_at(atom: &Atom<'_>) -> Option<u64> {
    match &atom.content {
        Content::Value { expire_at, .. } | Content::Expiry(expire_at) => {
            Some(*expire_at).filter(|time| *time < REWRITTEN)
        }
        Content::Count(count) => Some(count.expire_at),
        Content::Reset(_) => None,
    }
}

/// Whether a key with the expiry time `one` lives longer than a key with `other`.
#[must_use]
pub fn outlives(one: u64, other: u64) -> bool {
    other != 0 && (one == 0 || one > other)
}

fn longest(times: impl Iterator<Item = u64>) -> u64 {
    times.max_by_key(|time| (*time == 0, *time)).unwrap_or(0)
}

/// The key-level registers of a key.
#[derive(Clone, Copy, Debug)]
pub struct Lifetime<'r, 'w, 'a> {
    pub whole: &'r Register<'w>,
    pub ttl: &'r Register<'a>,
}

impl<'r, 'w, 'a> Lifetime<'r, 'w, 'a> {
    pub fn records(self) -> impl Iterator<Item = (&'r Atom<'a>, Record)> {
        self.ttl.atoms().iter().filter_map(|atom| Some((atom, Record::of(atom)?)))
    }

    /// The dot and the `since` of each [`Record::Creation`].
    pub fn creations(self) -> impl Iterator<Item = (Dot, u64)> {
        self.records().filter_map(|(atom, record)| match record {
            Record::Creation { since } => Some((atom.dot, since)),
            _ => None,
        })
    }

    /// When the key was created or last replaced. The time is 0 if no atom of the key dates from then.
    #[must_use]
    pub fn start(self) -> Dot {
        let created = || Dot { time: self.creations().map(|(_, since)| since).min().unwrap_or(0), origin: 0 };
        let replaced = |value: &Atom<'_>| if rank(value) == value.dot { value.dot } else { Dot::default() };
        self.whole.winner().map_or_else(created, replaced)
    }

    /// The time of the key's [start](Self::start), or else the time that its TTL writes record.
    #[must_use]
    pub fn since(self) -> u64 {
        let recorded = || self.ttl_writes().map(|(_, since)| since).min().unwrap_or(0);
        Some(self.start().time).filter(|time| *time != 0).unwrap_or_else(recorded)
    }

    /// The dots of the creation records and the winning value that were written again to rescue the key.
    pub fn rescues(self) -> impl Iterator<Item = Dot> {
        let creations = self.creations().filter(|(dot, since)| (1..dot.time).contains(since));
        let value = self.whole.winner().filter(|atom| rank(atom) != atom.dot);
        creations.map(|(dot, _)| dot).chain(value.map(|atom| atom.dot))
    }

    /// The TTL writes that are later than the key's [start](Self::start), each with its `since`.
    pub fn ttl_writes(self) -> impl Iterator<Item = (&'r Atom<'a>, u64)> {
        let start = self.start();
        self.records().filter_map(move |(atom, record)| match record {
            Record::Ttl { since } if written(atom) > start => Some((atom, since)),
            _ => None,
        })
    }

    /// The winning value, unless a TTL write has superseded its expiry time.
    fn value_with_ttl(self) -> Option<&'r Atom<'w>> {
        let is_superseded = |value: &Atom<'_>| {
            self.ttl_writes().any(|(atom, since)| since >= value.dot.time || !atom.is_value())
        };
        self.whole.winner().filter(|value| !is_superseded(value))
    }

    /// The start and the expiry time of each TTL that is in effect.
    pub fn periods(self) -> impl Iterator<Item = (u64, u64)> {
        let value = self.value_with_ttl().and_then(|atom| Some((atom.dot.time, expire_at(atom)?)));
        self.ttl_writes().filter_map(|(atom, since)| Some((since, expire_at(atom)?))).chain(value)
    }

    /// See [`expiry`](crate::expiry).
    #[must_use]
    pub fn expiry(self) -> u64 {
        match (self.ttl_writes().last().map(|(atom, _)| &atom.content), self.whole.winner()) {
            // Earlier releases let the last TTL write win, and must compute the same result for their writes.
            (Some(Content::Expiry(time)), _) => *time,
            (Some(_), _) => longest(self.periods().map(|(_, time)| time)),
            (None, Some(value)) => expire_at(value).unwrap_or(0),
            (None, None) => longest(self.whole.atoms().iter().filter_map(expire_at)),
        }
    }

    /// The [owner](Record::Link) of a non-mergeable value, if that record is missing.
    #[must_use]
    pub fn missing_owner(self, value: Dot) -> Option<Dot> {
        let links = self.records().filter(|(atom, _)| atom.dot.origin == value.origin && atom.dot < value);
        let owners = links.filter_map(|(_, record)| match record {
            Record::Link { owner } => Some(owner),
            _ => None,
        });
        owners.last().filter(|owner| self.ttl.atoms().iter().all(|atom| atom.dot != *owner))
    }
}

/// Identifies a site in a [`Record::Owner`].
#[must_use]
pub fn site_id(name: &str) -> u32 {
    crate::eviction::hash_of(0, name.as_bytes())
}
