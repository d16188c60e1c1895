//! Keeps one shard's outage from affecting the others, by deciding when the proxy is ready and which slots
//! fail fast. This module does no I/O.

use kv_core::slot::{Slot, SlotSet};

use crate::freshness::Micros;

/// Tracks shards without a master.
#[derive(Debug, Default)]
pub struct Outages {
    /// Whether there has ever been a time when every shard had exactly one master.
    has_started: bool,
    /// The slots without a master, and when each outage began. Keyed by slot, because a shard's address may
    /// change or disappear during an outage.
    since: Vec<(SlotSet, Micros)>,
}

impl Outages {
    /// Why the proxy is not ready, given the first problem in any shard. All shards are required only at
    /// startup.
    pub fn not_ready(&mut self, fault: Option<String>, any_serves: bool) -> Option<String> {
        self.has_started |= fault.is_none();
        fault.filter(|_| !(self.has_started && any_serves))
    }

    /// How long a slot has been down, or 0 if it is being served.
    pub fn length(&self, slot: Slot, now: Micros) -> Micros {
        let outage = self.since.iter().find(|(slots, _)| slots.contains(slot));
        outage.map_or(0, |(_, since)| now.saturating_sub(*since))
    }

    /// Records the slots that are currently down. Returns those that have been down for at least `patience`.
    pub fn lasting(&mut self, down: SlotSet, now: Micros, patience: Micros) -> SlotSet {
        let mut new = down.clone();
        self.since.retain_mut(|(slots, _)| {
            *slots = std::mem::take(slots).intersection(&down);
            new = std::mem::take(&mut new).without(slots);
            !slots.is_empty()
        });
        if !new.is_empty() {
            self.since.push((new, now));
        }
        let old = self.since.iter().filter(|(_, since)| now.saturating_sub(*since) >= patience);
        old.fold(SlotSet::default(), |all, (slots, _)| all.union(slots))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_needs_all_shards_at_its_start_and_one_afterwards() {
        let mut outages = Outages::default();
        let steps = [(true, true), (false, true), (true, true), (true, false), (true, true)];
        let ready =
            steps.map(|(has_fault, any)| outages.not_ready(has_fault.then(String::new), any).is_none());
        assert_eq!(ready, [false, true, true, false, true]);
    }

    #[test]
    fn each_shard_gets_its_own_time_to_elect_a_master() {
        let mut outages = Outages::default();
        let mut lasting = |down: &[u16], now| -> Vec<u16> {
            outages.lasting(down.iter().copied().collect(), now, 10).iter().collect()
        };
        assert_eq!(lasting(&[1], 100), [0; 0]);
        assert_eq!(lasting(&[1, 2], 109), [0; 0]);
        assert_eq!(lasting(&[1, 2], 110), [1]);
        assert_eq!(lasting(&[2], 119), [2]);
        assert_eq!(lasting(&[1, 2], 120), [2], "a second outage is counted anew");
        assert_eq!(lasting(&[], 121), [0; 0]);
    }
}
