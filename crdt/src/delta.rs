//! What a write does to the atoms of a key, and when another site may apply that.

use std::borrow::Cow;

use kv_core::slot::Slot;
use smallvec::SmallVec;

use crate::{Absent, Atom, Context, Dot, Origin};

/// The part of a key that a place belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A string, or a value of a type that does not merge.
    Whole,
    /// The fields of a hash.
    Hash,
    /// The members of a set.
    Set,
    /// The members of a sorted set.
    SortedSet,
    /// The time to live.
    Expiry,
}

impl Kind {
    /// The kinds of values. A key shows the first of them that has a [live](crate::Register::is_live) register. The others are hidden,
    /// and the next write to the key removes them.
    pub const VALUES: [Self; 4] = [Self::Whole, Self::Hash, Self::Set, Self::SortedSet];
}

/// Where in a key a register is.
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
    /// The time to live.
    pub const EXPIRY: Self = Self { kind: Kind::Expiry, name: Cow::Borrowed(&[]) };

    /// A field or member.
    #[must_use]
    pub fn new(kind: Kind, name: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { kind, name: name.into() }
    }
}

/// A change of one register.
#[derive(Clone, Debug, PartialEq)]
pub struct Change<'a> {
    /// The register.
    pub place: Place<'a>,
    /// The atoms that go.
    pub removes: SmallVec<[Dot; 1]>,
    /// The atoms that come.
    pub adds: SmallVec<[Atom<'a>; 1]>,
}

/// The removal of all atoms of a key that the writer saw. Records of removals stay, and each counter needs a [`Change`] besides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clear {
    /// Any context that has those atoms, and that the writer's context covers.
    pub seen: Context,
    /// A kind whose atoms stay, with the time to live and the whole value: `seen` may cover one that the writer has only evicted.
    pub spared: Option<Kind>,
}

impl Clear {
    /// Whether it removes this atom of this kind.
    #[must_use]
    pub fn removes(&self, kind: Kind, atom: &Atom<'_>) -> bool {
        let is_spared = self.spared.is_some_and(|spared| [spared, Kind::Whole, Kind::Expiry].contains(&kind));
        !is_spared && atom.reset().is_none() && self.seen.covers(atom.dot)
    }
}

/// Commands that make the new whole value of a key from an earlier one. The new atom comes without its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit<'a> {
    /// The earlier value. A site that does not show it is behind.
    pub base: Dot,
    /// The words of each command.
    pub commands: Vec<Vec<Cow<'a, [u8]>>>,
}

/// The dots that a write adds to the context of its slot. It has one at least, also if it only removes.
/// [`Context::span`] makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The time of the origin's previous dot in the slot; 0 if there is none.
    pub after: u64,
    /// The last dot of the write.
    pub last: Dot,
    /// What the origin has seen of other origins in the slot since its previous dot.
    pub needs: Context,
}

/// A change of one key: first the `clear`, then the `changes` in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Delta<'a> {
    /// The slot of the key.
    pub slot: Slot,
    /// `None` if this is no write, but part of a merge or of the move of a slot. It then concerns no other site.
    pub span: Option<Span>,
    /// The database of the key.
    pub db: usize,
    /// What goes from all places.
    pub clear: Option<Clear>,
    /// What changes at single places.
    pub changes: SmallVec<[Change<'a>; 1]>,
    /// How the value that is added at [`Place::WHOLE`] is made.
    pub edit: Option<Edit<'a>>,
}

/// What a site does with a write that reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It applies the write, and adds [`Span::last`] to the context.
    Apply,
    /// It has the write already.
    Known,
    /// It lacks something that came before, and must merge a copy of the slot.
    Behind,
}

impl Delta<'_> {
    /// What to do with this write in a slot with this context. An [`Edit`] has a further condition.
    #[must_use]
    pub fn admit(&self, context: &Context) -> Admission {
        let Some(span) = self.span.as_ref().filter(|span| !context.covers(span.last)) else {
            return Admission::Known;
        };
        let is_next = context.time_of(span.last.origin) == span.after && context.covers_all(&span.needs);
        if is_next { Admission::Apply } else { Admission::Behind }
    }
}

/// The second argument of the command `CRDT key update`, which is how the stream of an active-active shard has all changes of data.
#[derive(Clone, Debug, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all are deltas, and a box would cost each an allocation"
)]
pub enum Update<'a> {
    /// The key changes.
    Delta(Delta<'a>),
    /// The slot has this context now, after a merge or a move. A site whose context does not cover it is behind. The key is empty.
    Context(Slot, Context),
    /// The slot knows this now, after a move. It concerns no other site. The key is empty.
    Absent(Slot, Absent),
    /// The slot knows this [besides](Absent::extend), after a merge. It concerns no other site. The key is empty.
    MoreAbsent(Slot, Absent),
    /// The key is evicted from this database; the context has its atoms. Records of removals stay. It concerns no other site.
    Eviction(Slot, usize, Context),
    /// Whether the slots from the first to the second are *caught up*: they have had the writes of all sites at some time. It concerns no
    /// other site. The key is empty.
    CaughtUp(Slot, Slot, bool),
}

/// Where a link sends an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The slot.
    pub slot: Slot,
    /// Who wrote it, if it is a write.
    pub origin: Option<Origin>,
}
