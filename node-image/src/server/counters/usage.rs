//! Measures the node's dataset size and load.

use std::time::{Duration, Instant};

use kv_protocol::control::{NodeState, Usage};
use kv_types::capacity::{PinnedMemory, estimate_capacity};
use kv_types::id::Epoch;
use kv_types::load::SlotLoads;
use kv_types::slot::{SLOT_COUNT, Slot, SlotSet};

use super::Counters;
use crate::keyspace::Keyspace;
use crate::server::{Routing, Server, Stats};

/// The period over which rates are measured.
const PERIOD: Duration = Duration::from_secs(1);

/// Maximum age of the cached per-slot statistics. Recomputing them for all slots blocks clients for a large fraction of
/// a millisecond.
const LOADS_PERIOD: Duration = Duration::from_secs(5);

/// The statistics are recomputed sooner once the data has grown or shrunk by 1/`CHANGE_DIVISOR` of its size
/// and by `CHANGE_BYTES`, so that capacity checks see a bulk load.
const CHANGE_DIVISOR: usize = 16;
const CHANGE_BYTES: usize = 256 * 1024;

/// A number of events per second.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    since: Instant,
    before: u64,
    /// Events per second.
    pub per_second: u64,
}

impl Rate {
    fn new(now: Instant) -> Self {
        Self { since: now, before: 0, per_second: 0 }
    }

    /// Updates the rate. `so_far` is the total number of events.
    fn count(&mut self, so_far: u64, now: Instant) {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= PERIOD {
            let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            // If the total has been reset in the meantime, the rate is 0.
            let more = so_far.saturating_sub(self.before);
            *self = Self { since: now, before: so_far, per_second: more.saturating_mul(1000) / millis };
        }
    }
}

/// Per-second load statistics.
#[derive(Clone, Copy, Debug)]
pub struct Rates {
    /// Commands.
    pub commands: Rate,
    /// The part of `commands` that is connection setup, monitoring and cluster control, and its running total.
    overhead: Rate,
    overhead_total: u64,
    /// Received bytes.
    pub input: Rate,
    /// Sent bytes.
    pub output: Rate,
    /// Replication stream bytes received.
    pub replication_input: Rate,
    /// Replication stream bytes sent.
    pub replication_output: Rate,
    /// Event loop iterations.
    pub turns: Rate,
    /// Microseconds that the event loop was busy.
    pub busy: Rate,
}

impl Rates {
    pub(in crate::server) fn new(now: Instant) -> Self {
        let none = Rate::new(now);
        Self {
            commands: none,
            overhead: none,
            overhead_total: 0,
            input: none,
            output: none,
            replication_input: none,
            replication_output: none,
            turns: none,
            busy: none,
        }
    }

    fn count(&mut self, stats: &Stats, now: Instant) {
        self.commands.count(stats.commands, now);
        self.overhead.count(self.overhead_total, now);
        self.input.count(stats.input_bytes, now);
        self.output.count(stats.output_bytes + stats.replication_bytes, now);
        self.replication_input.count(stats.replication_input_bytes, now);
        self.replication_output.count(stats.replication_bytes, now);
        self.turns.count(stats.turns, now);
        self.busy.count(u64::try_from(stats.busy.as_micros()).unwrap_or(u64::MAX), now);
    }
}

/// Size and load of each slot in this master's shard.
#[derive(Debug)]
pub(in crate::server) struct Loads {
    at: Instant,
    /// Epoch of the configuration that these statistics were computed for.
    epoch: Epoch,
    /// The size of all data when the statistics were computed.
    data_bytes: usize,
    bytes: SlotLoads,
    pinned: Option<PinnedMemory>,
    commands: Option<SlotLoads>,
}

impl Counters {
    /// Excludes a command from the reported load if an idle cluster also receives it.
    pub(in crate::server) fn count_overhead(&mut self, full_name: &str) {
        self.rates.overhead_total += u64::from(kv_data::command::overhead::is_overhead(full_name));
    }

    /// The average number of commands per minute for a slot.
    pub(crate) fn commands_per_minute(&self, slot: Slot) -> u64 {
        self.demand.of(slot)
    }

    /// Recomputes a master's per-slot statistics if they are out of date.
    pub(crate) fn measure_slots(
        &mut self,
        keyspace: &Keyspace,
        routing: &Routing,
        maxmemory: u64,
        now: Instant,
    ) {
        let Some(config) = routing.config().filter(|_| routing.state() == NodeState::Master) else {
            self.loads = None;
            return;
        };
        let data_bytes = keyspace.data_bytes();
        let is_fresh = |loads: &Loads| {
            loads.epoch == config.epoch
                && now.duration_since(loads.at) < LOADS_PERIOD
                && loads.data_bytes.abs_diff(data_bytes) <= CHANGE_BYTES.max(data_bytes / CHANGE_DIVISOR)
        };
        if self.loads.as_ref().is_some_and(is_fresh) {
            return;
        }
        let own = config.given.iter().map(|given| &given.slots).fold(config.slots.clone(), SlotSet::union);
        let of_own = |size: &dyn Fn(Slot) -> u64| {
            let bytes: Vec<u64> =
                (0..SLOT_COUNT).map(|slot| if own.contains(slot) { size(slot) } else { 0 }).collect();
            SlotLoads::new(|slot| bytes.get(usize::from(slot)).copied().unwrap_or(0))
        };
        let sizes = keyspace.slot_sizes();
        let bytes = of_own(&|slot| sizes.memory(slot) as u64);
        let pinned = (sizes.is_tiered() && maxmemory > 0)
            .then(|| PinnedMemory { slots: of_own(&|slot| sizes.pinned(slot)), limit: maxmemory });
        let commands = self.demand.loads(&own);
        self.loads = Some(Loads { at: now, epoch: config.epoch, data_bytes, bytes, pinned, commands });
    }

    /// How many bytes the node can safely hold without `maxmemory`. `None` if the OS does not report free memory.
    pub(crate) fn estimate_capacity(&mut self, keyspace: &Keyspace, now: Instant) -> Option<u64> {
        let previous = self.capacity.map(|(bytes, _)| bytes);
        if self.capacity.is_some_and(|(_, at)| now.duration_since(at) < LOADS_PERIOD) {
            return previous;
        }
        let bytes = estimate_capacity(keyspace.data_bytes() as u64, crate::memory::free()?, previous);
        self.capacity = Some((bytes, now));
        Some(bytes)
    }

    /// The memory that tiering cannot free, or `None` unless this is a master with tiering.
    pub(crate) fn pinned_memory(&self) -> Option<PinnedMemory> {
        self.loads.as_ref()?.pinned.clone()
    }

    /// The size of each slot in bytes, and its commands per minute, for reports.
    pub(in crate::server) fn loads_report(
        &self,
        routing: &Routing,
    ) -> (Option<SlotLoads>, Option<SlotLoads>) {
        let epoch = routing.config().map(|config| config.epoch);
        let current = self.loads.as_ref().filter(|loads| Some(loads.epoch) == epoch);
        (current.map(|loads| loads.bytes.clone()), current.and_then(|loads| loads.commands.clone()))
    }
}

/// Total size of the local keys in slots that other shards serve.
fn foreign_bytes(keyspace: &Keyspace, routing: &Routing) -> u64 {
    let Some(config) = routing.config() else { return 0 };
    let given = config.given.iter().flat_map(|given| given.slots.iter());
    let foreign = config.left.iter().filter(|slot| !config.slots.contains(*slot)).chain(given);
    let sizes = keyspace.slot_sizes();
    foreign.map(|slot| sizes.memory(slot) as u64).sum()
}

impl Server {
    /// Called periodically to refresh the usage statistics.
    pub(in crate::server) fn tick_usage(&mut self) {
        let now = self.clock.instant;
        self.counters.rates.count(&self.stats, now);
        self.stats.peak_memory = self.stats.peak_memory.max(self.footprint().used());
        self.time_excess();
        self.counters.file_system.measure(|| self.log.file().is_in_use().then(|| self.config.dir()), now);
        let config = self.routing.config().filter(|_| self.routing.state() == NodeState::Master);
        self.counters.demand.tick(config.map(|config| config.slots.len()), now);
        self.counters.measure_slots(&self.keyspace, &self.routing, self.tunables.maxmemory, now);
    }

    /// Dataset size and load, for the node report.
    pub(in crate::server) fn usage(&self) -> Usage {
        let Rates { commands, overhead, .. } = &self.counters.rates;
        Usage {
            data_bytes: self.keyspace.data_bytes() as u64,
            foreign_bytes: foreign_bytes(&self.keyspace, &self.routing),
            used_bytes: self.footprint().counted() + self.keyspace.cold().bytes as u64,
            max_bytes: self.storage.capacity(&self.tunables),
            evicts: self.tunables.eviction_policy.is_some_and(|policy| !policy.volatile),
            commands_per_second: commands.per_second.saturating_sub(overhead.per_second),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_told_per_second() {
        let begun = Instant::now();
        let mut commands = Rate::new(begun);
        commands.count(900, begun + Duration::from_millis(999));
        assert_eq!(commands.per_second, 0);
        commands.count(1000, begun + Duration::from_secs(2));
        assert_eq!(commands.per_second, 500);
        commands.count(10, begun + Duration::from_secs(3));
        assert_eq!(commands.per_second, 0, "CONFIG RESETSTAT");
    }
}
