//! Deltas: how a write changes a key's atoms, and when another site may apply it.

use std::borrow::Cow;

use kv_types::slot::Slot;
use smallvec::SmallVec;

use crate::{Absent, Atom, Context, Dot, Origin};

/// The part of a key that a register belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A string, or a value of a non-mergeable type.
    Whole,
    /// The fields of a hash.
    Hash,
    /// The members of a set.
    Set,
    /// The members of a sorted set.
    SortedSet,
    /// The key's TTL.
    Expiry,
}

impl Kind {
    /// The value kinds in order of precedence. Clients see the first one with a
    /// [live](crate::Register::is_live) register. The others are hidden, and the next write to the key
    /// removes them.
    pub const VALUES: [Self; 4] = [Self::Whole, Self::Hash, Self::Set, Self::SortedSet];
}

/// The location of a register within a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place<'a> {
    /// The part of the key.
    pub kind: Kind,
    /// The field or member; empty for the other kinds.
    pub name: Cow<'a, [u8]>,
}

impl<'a> Place<'a> {
    /// The whole value.
    pub const WHOLE: Self = Self { kind: Kind::Whole, name: Cow::Borrowed(&[]) };
    /// The key's TTL.
    pub const EXPIRY: Self = Self { kind: Kind::Expiry, name: Cow::Borrowed(&[]) };

    /// A field or member.
    #[must_use]
    pub fn new(kind: Kind, name: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { kind, name: name.into() }
    }
}

/// A change to one register.
#[derive(Clone, Debug, PartialEq)]
pub struct Change<'a> {
    /// The register.
    pub place: Place<'a>,
    /// The atoms to remove.
    pub removes: SmallVec<[Dot; 1]>,
    /// The atoms to add.
    pub adds: SmallVec<[Atom<'a>; 1]>,
}

/// Removes all of a key's atoms that the writer had seen. Counter resets are kept, and each counter needs a
/// separate [`Change`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clear {
    /// Any context that covers those atoms and is covered by the writer's context.
    pub seen: Context,
    /// A kind whose atoms are kept. The TTL and the whole value are then kept too, because `seen` may cover an
    /// atom that the writer has merely evicted.
    pub spared: Option<Kind>,
}

impl Clear {
    /// Whether `atom`, stored under `kind`, is removed.
    #[must_use]
    pub fn removes(&self, kind: Kind, atom: &Atom<'_>) -> bool {
        let is_spared = self.spared.is_some_and(|spared| [spared, Kind::Whole, Kind::Expiry].contains(&kind));
        !is_spared && atom.reset().is_none() && self.seen.covers(atom.dot)
    }
}

/// Commands that derive a key's new whole value from an earlier one. The new atom is sent without its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit<'a> {
    /// The value that the commands apply to. A site where this is not the visible value is behind.
    pub base: Dot,
    /// The arguments of each command.
    pub commands: Vec<Vec<Cow<'a, [u8]>>>,
}

/// The dots that a write adds to its slot's context. There is at least one, even for a pure removal. Created
/// by [`Context::span`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The time up to which the slot had the origin's dots before the write; 0 if it had none.
    pub after: u64,
    /// The last dot of the write.
    pub last: Dot,
    /// Causal dependencies: the dots from other origins that the writer has seen in the slot since its
    /// previous dot.
    pub needs: Context,
}

/// A change to one key. `clear` is applied first, then `changes` in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Delta<'a> {
    /// The slot of the key.
    pub slot: Slot,
    /// `None` if the delta is part of a merge or slot migration rather than a write. Such deltas are not sent
    /// to other sites.
    pub span: Option<Span>,
    /// The database of the key.
    pub db: usize,
    /// Atoms to remove across all registers.
    pub clear: Option<Clear>,
    /// Changes to individual registers.
    pub changes: SmallVec<[Change<'a>; 1]>,
    /// How to compute the value added at [`Place::WHOLE`].
    pub edit: Option<Edit<'a>>,
}

/// How a site handles an incoming write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Apply the write and add [`Span::last`] to the context.
    Apply,
    /// The write has already been applied.
    Known,
    /// An earlier write is missing, so the site must merge a copy of the slot.
    Behind,
}

impl Delta<'_> {
    /// Decides how a slot with this context handles the write. An [`Edit`] additionally requires its base
    /// value.
    #[must_use]
    pub fn admit(&self, context: &Context) -> Admission {
        let Some(span) = self.span.as_ref().filter(|span| !context.covers(span.last)) else {
            return Admission::Known;
        };
        let is_next = context.time_of(span.last.origin) == span.after && context.covers_all(&span.needs);
        if is_next { Admission::Apply } else { Admission::Behind }
    }
}

/// The second argument of `CRDT key update`, the command that carries all data changes in an active-active
/// shard's stream.
#[derive(Clone, Debug, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all updates are deltas, and boxing would add an allocation to each"
)]
pub enum Update<'a> {
    /// Changes the key.
    Delta(Delta<'a>),
    /// Sets the slot's context after a merge or migration. A site whose context does not cover it is behind.
    /// The key is empty.
    Context(Slot, Context),
    /// Sets the slot's eviction metadata after a migration. Not sent to other sites. The key is empty.
    Absent(Slot, Absent),
    /// [Extends](Absent::extend) the slot's eviction metadata after a merge. Not sent to other sites. The key
    /// is empty.
    MoreAbsent(Slot, Absent),
    /// Evicts the key from the given database; the context covers its atoms. Counter resets are kept. Not
    /// sent to other sites.
    Eviction(Slot, usize, Context),
    /// Sets whether a range of slots is *caught up*, meaning that it has had all sites' writes at some point.
    /// Not sent to other sites. The key is empty.
    CaughtUp(Slot, Slot, bool),
}

/// The information that the cross-site replicator needs to route an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The slot.
    pub slot: Slot,
    /// The writer, if the update is a write.
    pub origin: Option<Origin>,
}
