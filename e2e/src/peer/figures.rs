//! The measurements of one table row across all servers.

use std::collections::BTreeMap;

use super::stats::{Spread, ratio};
use super::table::{Measured, Row};

/// A server in the comparison. Runs and table columns follow this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Ours,
    /// A peer, by zero-based index.
    Peer(usize),
    Floor,
}

/// A row with one value per run for each side. A failed side has an empty entry.
#[derive(Clone, Debug)]
pub(super) struct Figures {
    pub row: Row,
    pub values: BTreeMap<Side, Vec<f64>>,
}

impl Figures {
    pub(super) fn median(&self, side: Side) -> Option<f64> {
        self.values.get(&side).filter(|values| !values.is_empty()).map(|values| Spread::of(values).median)
    }

    /// Our median divided by the best peer's median. `None` if any peer failed, because that peer might have been the
    /// best.
    pub(super) fn ratio(&self) -> Option<f64> {
        let peers = self.values.keys().filter(|side| matches!(side, Side::Peer(_)));
        let medians: Vec<f64> = peers.map(|side| self.median(*side)).collect::<Option<_>>()?;
        let better = if self.row.unit.more_is_better() { f64::max } else { f64::min };
        ratio(self.median(Side::Ours)?, medians.into_iter().reduce(better)?)
    }

    /// Our CPU time divided by that of the baseline ("floor") server.
    pub(super) fn over_floor(&self) -> Option<f64> {
        let (ours, floor) = (self.median(Side::Ours)?, self.median(Side::Floor)?);
        if self.row.unit.more_is_better() { ratio(floor, ours) } else { ratio(ours, floor) }
    }

    /// Our values and those of the first peer.
    pub(super) fn into_pair(mut self) -> Measured {
        let [ours, peer] =
            [Side::Ours, Side::Peer(0)].map(|side| self.values.remove(&side).unwrap_or_default());
        Measured { row: self.row, ours, peer }
    }

    pub(super) fn of_pair(pair: &Measured) -> Self {
        let values = [(Side::Ours, pair.ours.clone()), (Side::Peer(0), pair.peer.clone())];
        Self { row: pair.row.clone(), values: values.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::table::{Goal, Unit};

    fn figures(unit: Unit, values: [&[f64]; 4]) -> Figures {
        let sides = [Side::Ours, Side::Peer(0), Side::Peer(1), Side::Floor];
        Figures {
            row: Row::new("x", unit, Goal::None),
            values: sides.into_iter().zip(values.map(Vec::from)).collect(),
        }
    }

    #[test]
    fn we_are_compared_with_the_better_peer_and_with_the_floor() {
        let rates = figures(Unit::PerSecond, [&[8.0], &[2.0], &[4.0], &[12.0]]);
        assert_eq!((rates.ratio(), rates.over_floor()), (Some(2.0), Some(1.5)));
        let times = figures(Unit::Micros, [&[3.0], &[6.0], &[12.0], &[2.0]]);
        assert_eq!((times.ratio(), times.over_floor()), (Some(0.5), Some(1.5)));
    }

    #[test]
    fn a_failed_side_leaves_no_ratio() {
        let failed = figures(Unit::PerSecond, [&[8.0], &[2.0], &[], &[]]);
        assert_eq!((failed.ratio(), failed.over_floor()), (None, None));
    }
}
