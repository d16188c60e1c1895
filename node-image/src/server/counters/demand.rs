//! Measures the command rate per slot, which the operator can use to rebalance slots.

use std::cell::Cell;
use std::time::{Duration, Instant};

use kv_types::load::SlotLoads;
use kv_types::slot::{SLOT_COUNT, Slot, SlotSet};

/// How often the counts are added to the rates.
const PERIOD: Duration = Duration::from_secs(5);

/// Rates are averaged over roughly this many periods (five minutes), so that short spikes do not trigger a
/// slot migration.
const PERIODS: u32 = 60;

/// Number of periods that a new master measures before it reports rates. By then, they are within 5% of their
/// steady-state value.
const KNOWN: u32 = 3 * PERIODS;

/// The number of periods in a minute.
const MINUTE: u64 = 12;

/// Per-slot command counts and rates.
#[derive(Debug)]
pub(in crate::server) struct Demand {
    /// Command count per slot in the current period.
    counts: Box<[Cell<u32>]>,
    /// Slots of the most recent commands, and how many are buffered. They are counted in a batch so that the
    /// CPU stalls on memory only once.
    recent: [Cell<Slot>; 64],
    uncounted: Cell<usize>,
    /// For each slot, the average number of commands in [`PERIODS`] periods.
    rates: Vec<u64>,
    /// Slot of the command that is going through admission checks.
    checked: Cell<Option<Slot>>,
    since: Instant,
    /// The number of periods for which this node has been the master.
    served: u32,
    /// Whether command costs are also measured.
    measured: bool,
}

impl Demand {
    pub(in crate::server) fn new(now: Instant) -> Self {
        let slots = usize::from(SLOT_COUNT);
        let counts = vec![Cell::new(0); slots].into();
        Self {
            counts,
            recent: [const { Cell::new(0) }; _],
            uncounted: Cell::new(0),
            rates: vec![0; slots],
            checked: Cell::new(None),
            since: now,
            served: 0,
            measured: false,
        }
    }

    /// Records the slot of a command that is being checked; `None` if it uses no key.
    pub(in crate::server) fn note_checked(&self, slot: Option<Slot>) {
        self.checked.set(slot);
    }

    /// Counts the checked command once it is admitted. Returns its slot if its cost should be measured.
    #[inline]
    pub(in crate::server) fn note(&self) -> Option<Slot> {
        let slot = self.checked.take()?;
        if self.uncounted.get() == self.recent.len() {
            self.count_recent();
        }
        self.recent.get(self.uncounted.replace(self.uncounted.get() + 1))?.set(slot);
        self.measured.then_some(slot)
    }

    fn count_recent(&self) {
        let slots = self.recent.iter().take(self.uncounted.take());
        for count in slots.filter_map(|slot| self.counts.get(usize::from(slot.get()))) {
            count.set(count.get().saturating_add(1));
        }
    }

    pub(super) fn set_measured(&mut self, measured: bool) {
        self.measured = measured;
    }

    /// Called periodically to update the rates. `slots` is the number of slots that this node serves as
    /// master, or `None` if it is not a master.
    pub(in crate::server) fn tick(&mut self, slots: Option<usize>, now: Instant) {
        match slots {
            // A replica's load says nothing about the master's.
            None => (self.served, _) = (0, self.rates.fill(0)),
            // A master without slots needs no warm-up. Slots that migrate in later arrive with their rates.
            Some(0) => self.served = KNOWN,
            Some(_) => {}
        }
        if now.saturating_duration_since(self.since) < PERIOD {
            return;
        }
        (self.since, self.served) = (now, self.served.saturating_add(1));
        self.count_recent();
        for (rate, count) in self.rates.iter_mut().zip(&self.counts) {
            *rate = *rate - rate.div_ceil(PERIODS.into()) + u64::from(count.take());
        }
    }

    /// The number of commands per minute for a slot.
    pub(in crate::server) fn of(&self, slot: Slot) -> u64 {
        self.rates.get(usize::from(slot)).copied().unwrap_or(0) * MINUTE / u64::from(PERIODS)
    }

    /// The slot with the most commands, and its percentage of all commands on keys.
    pub(super) fn hottest(&self) -> (Slot, u8) {
        let (slot, rate) = (0..).zip(&self.rates).max_by_key(|(_, rate)| **rate).unwrap_or((0, &0));
        (slot, (rate * 100 / self.rates.iter().sum::<u64>().max(1)) as u8)
    }

    /// Sets the rate of a migrated slot to the value reported by the source.
    pub(in crate::server) fn set(&mut self, slot: Slot, rate: u64) {
        // Cap the rate at a value that no node can reach, to keep sums from overflowing.
        let max = u64::from(u32::MAX);
        let rate = rate.min(max) * u64::from(PERIODS) / MINUTE;
        self.rates.get_mut(usize::from(slot)).into_iter().for_each(|own| *own = rate);
    }

    /// Returns the rates of `slots` for the node report, or `None` if they have not been measured for long
    /// enough.
    pub(in crate::server) fn loads(&self, slots: &SlotSet) -> Option<SlotLoads> {
        let of = |slot| if slots.contains(slot) { self.of(slot) } else { 0 };
        (self.served >= KNOWN).then(|| SlotLoads::new(of))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_told_when_it_is_known_and_goes_when_nobody_asks() {
        let start = Instant::now();
        let mut demand = Demand::new(start);
        let mut periods = (1..).map(|n| start + PERIOD * n);
        let mut turn = |demand: &mut Demand, requests: u32| {
            (0..requests).for_each(|_| {
                demand.note_checked(Some(7));
                demand.note();
            });
            demand.note_checked(Some(7)); // checked but not executed
            demand.note_checked(None);
            demand.note();
            demand.tick(Some(1), periods.next().unwrap());
        };
        (1..KNOWN).for_each(|_| turn(&mut demand, 100));
        assert_eq!(demand.loads(&SlotSet::all()), None);
        turn(&mut demand, 100);
        let loads = demand.loads(&SlotSet::all()).unwrap().total();
        assert!((1130..=1200).contains(&loads), "{loads}");
        assert_eq!(demand.loads(&(8..100).collect()).unwrap().total(), 0);
        (0..2000).for_each(|_| turn(&mut demand, 0));
        assert_eq!(demand.of(7), 0);
        demand.tick(None, start);
        assert_eq!(demand.loads(&SlotSet::all()), None, "a replica");
        demand.tick(Some(0), start);
        demand.set(7, 1200);
        assert_eq!(demand.loads(&SlotSet::all()).unwrap().total(), 1200, "a new shard, which gets slots");
    }
}
