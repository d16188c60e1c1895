//! Keeps one shard's outage from affecting the others, by deciding when the proxy is ready and which slots
//! fail fast. This module does no I/O.

use kv_types::slot::{Slot, SlotSet};

use crate::freshness::Micros;

/// Tracks shards without a master.
#[derive(Debug, Default)]
pub struct Outages {
    /// Whether the proxy has stopped waiting for all shards at startup.
    has_started: bool,
    /// When a master first responded.
    first_served: Option<Micros>,
    /// The slots without a master, and when each outage began. Keyed by slot, because a shard's address may
    /// change or disappear during an outage.
    since: Vec<(SlotSet, Micros)>,
}

impl Outages {
    /// Why the proxy is not ready, given the first problem in any shard. At startup, the proxy waits for all
    /// shards until `timeout` after the first master responds. From then on, one shard is enough.
    pub fn not_ready(
        &mut self,
        fault: Option<String>,
        any_serves: bool,
        now: Micros,
        timeout: Micros,
    ) -> Option<String> {
        self.first_served = self.first_served.or(any_serves.then_some(now));
        let has_timed_out = self.first_served.is_some_and(|first| now.saturating_sub(first) >= timeout);
        self.has_started |= fault.is_none() || has_timed_out;
        fault.filter(|_| !(self.has_started && any_serves))
    }

    /// How long a slot has been down, or 0 if it is being served.
    pub fn length(&self, slot: Slot, now: Micros) -> Micros {
        let outage = self.since.iter().find(|(slots, _)| slots.contains(slot));
        outage.map_or(0, |(_, since)| now.saturating_sub(*since))
    }

    /// Records the slots that are currently down. Returns those that have been down for at least `timeout`.
    pub fn lasting(&mut self, down: SlotSet, now: Micros, timeout: Micros) -> SlotSet {
        let mut new = down.clone();
        self.since.retain_mut(|(slots, _)| {
            *slots = std::mem::take(slots).intersection(&down);
            new = std::mem::take(&mut new).without(slots);
            !slots.is_empty()
        });
        if !new.is_empty() {
            self.since.push((new, now));
        }
        let old = self.since.iter().filter(|(_, since)| now.saturating_sub(*since) >= timeout);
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
        let ready = steps
            .map(|(has_fault, any)| outages.not_ready(has_fault.then(String::new), any, 0, 10).is_none());
        assert_eq!(ready, [false, true, true, false, true]);
    }

    #[test]
    fn the_startup_timeout_runs_from_the_first_response_of_a_master() {
        let mut outages = Outages::default();
        let steps = [(0, false), (50, true), (59, true), (60, true), (61, false)];
        let ready = steps.map(|(now, any)| outages.not_ready(Some(String::new()), any, now, 10).is_none());
        assert_eq!(ready, [false, false, false, true, false]);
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
