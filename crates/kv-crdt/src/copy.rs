//! Slot state transfer for a site that has fallen behind.

use kv_types::slot::Slot;

use crate::{Absent, Atom, Context, Dot, Place};

/// The state of a slot, without the atoms that the receiver has seen.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotCopy<'a> {
    /// The slot.
    pub slot: Slot,
    /// The receiver's context at the time of the request.
    pub base: Context,
    /// The context of the sender.
    pub context: Context,
    /// What the sender has evicted and removed, [since](Absent::since) `base`.
    pub absent: Absent,
    /// The dots of all atoms of the sender, in ascending order.
    pub live: Vec<Dot>,
    /// The atoms that `base` does not cover.
    pub missing: Vec<Missing<'a>>,
}

/// An atom and its location.
#[derive(Clone, Debug, PartialEq)]
pub struct Missing<'a> {
    /// The database.
    pub db: usize,
    /// The key.
    pub key: std::borrow::Cow<'a, [u8]>,
    /// The register's location within the key.
    pub place: Place<'a>,
    /// The atom.
    pub atom: Atom<'a>,
}

/// A merge atomically removes the atoms selected by [`Merge`](crate::Merge), adds those from
/// [`SlotCopy::adds`], and joins the contexts.
impl<'a> SlotCopy<'a> {
    /// Whether a slot with the context `own` can merge the copy. False if the slot has lost writes since
    /// requesting it.
    #[must_use]
    pub fn fits(&self, own: &Context) -> bool {
        own.covers_all(&self.base)
    }

    /// Whether the sender has removed or evicted the atom with this dot.
    #[must_use]
    pub fn lacks(&self, dot: Dot) -> bool {
        self.context.covers(dot) && self.live.binary_search(&dot).is_err()
    }

    /// The atoms that are new to a slot with this context.
    pub fn adds(&self, own: &Context) -> impl Iterator<Item = &Missing<'a>> {
        self.missing.iter().filter(|missing| !own.covers(missing.atom.dot))
    }
}
