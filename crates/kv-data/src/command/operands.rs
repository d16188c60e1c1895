//! The input keys of unions, intersections and differences. The work must depend on the total size of the distinct inputs,
//! not on the size of one input times the number of keys.

use foldhash::HashSet;

use crate::resp::{Meter, Shortfall};
use crate::value::{Set, Text, ZSet};

/// Up to this many inputs, looking up each candidate in each input is fast enough.
const FEW: usize = 8;

/// A set or sorted set. The members of a set have the score 1.
#[derive(Clone, Copy)]
pub(super) enum Operand<'a> {
    Missing,
    Set(&'a Set),
    ZSet(&'a ZSet),
}

impl<'a> Operand<'a> {
    pub(super) fn len(self) -> usize {
        match self {
            Self::Missing => 0,
            Self::Set(set) => set.len(),
            Self::ZSet(set) => set.len(),
        }
    }

    pub(super) fn score(self, member: &[u8]) -> Option<f64> {
        match self {
            Self::Missing => None,
            Self::Set(set) => set.contains(member).then_some(1.0),
            Self::ZSet(set) => set.score(member),
        }
    }

    pub(super) fn for_each(self, mut visit: impl FnMut(f64, Text<'a>)) {
        match self {
            Self::Missing => {}
            Self::Set(set) => set.iter().for_each(|member| visit(1.0, member)),
            Self::ZSet(set) => set.iter().for_each(|(score, member)| visit(score, member)),
        }
    }

    /// A number that is equal only for operands of the same key, and for all missing keys.
    pub(super) fn identity(self) -> usize {
        match self {
            Self::Missing => 0,
            Self::Set(set) => std::ptr::from_ref(set).addr(),
            Self::ZSet(set) => std::ptr::from_ref(set).addr(),
        }
    }
}

impl<'a> From<Option<&'a Set>> for Operand<'a> {
    fn from(set: Option<&'a Set>) -> Self {
        set.map_or(Self::Missing, Self::Set)
    }
}

/// Removes repeated operands if there are many. The others keep their order.
pub(super) fn without_repeats<'a, T: Copy + Into<Operand<'a>>>(operands: &[T]) -> Vec<T> {
    let (mut kept, mut seen) = (operands.to_vec(), HashSet::default());
    if kept.len() > FEW {
        kept.retain(|operand| seen.insert((*operand).into().identity()));
    }
    kept
}

/// The members that a difference removes from its first operand.
pub(super) struct Subtrahend<'a> {
    operands: Vec<Operand<'a>>,
    /// Stands in for the operands that are smaller than the first one, if there are many.
    merged: Set,
}

impl<'a> Subtrahend<'a> {
    pub(super) fn new(
        first: Operand<'a>,
        others: &[Operand<'a>],
        meter: &mut Meter,
    ) -> Result<Self, Shortfall> {
        let (mut operands, mut merged) = (without_repeats(others), Set::default());
        if operands.len() > FEW {
            for small in operands.extract_if(.., |operand| operand.len() < first.len()) {
                small.for_each(|_, member| {
                    if first.score(&member).is_some()
                        && !merged.contains(&member)
                        && meter.element(&member).is_ok()
                    {
                        merged.insert(&member);
                    }
                });
            }
        }
        meter.status().map(|()| Self { operands, merged })
    }

    pub(super) fn contains(&self, member: &[u8]) -> bool {
        (!self.merged.is_empty() && self.merged.contains(member))
            || self.operands.iter().any(|operand| operand.score(member).is_some())
    }
}
