//! Keeps the fault of one shard from becoming one of all: when the proxy is ready, and for which slots requests no longer wait. No I/O.

use kv_core::slot::SlotSet;

use crate::freshness::Micros;

/// What the watcher remembers of shards without a master.
#[derive(Debug, Default)]
pub struct Outages {
    /// Whether each shard has had one master at some time.
    has_started: bool,
    /// The slots without a master, and since when. A shard may have another address or none meanwhile, but it keeps its slots.
    since: Vec<(SlotSet, Micros)>,
}

impl Outages {
    /// Why the proxy is not ready, given the first fault of any shard. Only at its start does it need all shards.
    pub fn not_ready(&mut self, fault: Option<String>, any_serves: bool) -> Option<String> {
        self.has_started |= fault.is_none();
        fault.filter(|_| !(self.has_started && any_serves))
    }

    /// Takes in the slots that have no master now. Returns those that have had none for `patience`.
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
