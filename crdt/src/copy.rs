//! The state of a slot, for a site that is behind.

use kv_core::slot::Slot;

use crate::{Absent, Atom, Context, Dot, Place};

/// The state of a slot, without the atoms that the receiver has seen.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SlotCopy<'a> {
    /// The slot.
    pub slot: Slot,
    /// The context of the receiver, when it asked.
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

/// An atom, and where it is.
#[derive(Clone, Debug, PartialEq)]
pub struct Missing<'a> {
    /// The database.
    pub db: usize,
    /// The key.
    pub key: std::borrow::Cow<'a, [u8]>,
    /// The place in the key.
    pub place: Place<'a>,
    /// The atom.
    pub atom: Atom<'a>,
}

/// A merge removes what [`Merge`](crate::Merge) says, adds what [`SlotCopy::adds`] says, and joins the contexts, all in one step.
impl<'a> SlotCopy<'a> {
    /// Whether a slot with this context can merge the copy. It cannot if it has lost writes since it asked.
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
