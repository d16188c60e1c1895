//! Deferred removals, which keep an atom deleted until the slot's context covers it.
//!
//! During a chunked merge, a slot has atoms that its context does not cover yet. If a client removes such an
//! atom, nothing would stop it from arriving again. The write therefore adds a record of the removal to the
//! register. Once the context covers the atom, another write repeats the removal and deletes the record.
//!
//! The record is a [`Reset`] of a run that does not exist, so earlier releases store and relay it.

use crate::{Amount, Atom, Clear, Content, Dot, Kind, Reset};

/// Removes the atoms of one origin up to `last`, except for counter resets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeferredRemoval {
    pub last: Dot,
    pub extent: Extent,
}

/// The registers to which a deferred removal applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The register that stores the record.
    Register,
    /// Those of a [`Clear`] that spares this kind. The whole-value register stores the record.
    Key(Option<Kind>),
    /// The TTL register. The whole-value register stores the record.
    Expiry,
}

/// The run of a record is `u64::MAX` minus the index of its extent.
const EXTENTS: [Extent; 8] = [
    Extent::Register,
    Extent::Expiry,
    Extent::Key(None),
    Extent::Key(Some(Kind::Whole)),
    Extent::Key(Some(Kind::Hash)),
    Extent::Key(Some(Kind::Set)),
    Extent::Key(Some(Kind::SortedSet)),
    Extent::Key(Some(Kind::Expiry)),
];

impl DeferredRemoval {
    /// Decodes a record. Returns `None` for all other atoms.
    #[inline]
    #[must_use]
    pub fn of(atom: &Atom<'_>) -> Option<Self> {
        let reset = atom.reset()?;
        Some(Self { last: reset.of, extent: *EXTENTS.get(usize::try_from(u64::MAX - reset.run).ok()?)? })
    }

    /// Encodes the record as an atom.
    #[must_use]
    pub fn atom(self, dot: Dot) -> Atom<'static> {
        let run = u64::MAX - EXTENTS.iter().take_while(|extent| **extent != self.extent).count() as u64;
        Atom {
            dot,
            content: Content::Reset(Box::new(Reset { of: self.last, run, total: Amount::default() })),
        }
    }

    /// The equivalent clear, if the removal applies to the whole key.
    #[must_use]
    pub fn clear(self) -> Option<Clear> {
        let Extent::Key(spared) = self.extent else { return None };
        Some(Clear { seen: [self.last].into_iter().collect(), spared })
    }

    /// Whether `atom` is removed from a register of this kind. `has_record` says whether that register stores
    /// the record.
    #[must_use]
    pub fn removes(self, kind: Kind, has_record: bool, atom: &Atom<'_>) -> bool {
        let is_earlier = atom.dot.origin == self.last.origin && atom.dot <= self.last;
        is_earlier
            && atom.reset().is_none()
            && match self.extent {
                Extent::Register => has_record,
                Extent::Expiry => kind == Kind::Expiry,
                Extent::Key(_) => self.clear().is_some_and(|clear| clear.removes(kind, atom)),
            }
    }

    /// Whether this removal makes `other`, which is stored in the same register, redundant.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        (self.extent, self.last.origin) == (other.extent, other.last.origin) && other.last <= self.last
    }
}
