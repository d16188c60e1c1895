//! Statistics for INFO, SLOWLOG, LATENCY, MONITOR, metrics and node reports, and the audit log. Code that only
//! observes the node belongs here.

mod audit;
mod costs;
mod demand;
pub(crate) mod hit_rates;
pub(super) mod latency;
pub(crate) mod load;
pub(super) mod memory;
pub(super) mod stats;
pub(super) mod tally;
mod turns;
mod usage;
pub(super) mod watching;

use std::time::Instant;

use kv_types::slot::Slot;

use crate::server::{ClientKey, Clock};

/// Rates, latency samples, command logs and MONITOR clients.
pub(crate) struct Counters {
    turns: turns::Turns,
    /// The log of slow commands.
    slow_log: watching::SlowLog,
    large_requests: watching::SlowLog,
    large_replies: watching::SlowLog,
    /// Latency spikes on the data thread.
    latency: latency::Latency,
    /// Clients in MONITOR mode.
    monitors: Vec<ClientKey>,
    /// Per-second load statistics.
    rates: usage::Rates,
    loads: Option<usage::Loads>,
    /// The last capacity estimate, and when it was measured.
    capacity: Option<(u64, Instant)>,
    /// Per-slot command rates.
    demand: demand::Demand,
    /// Per-slot command costs. Empty unless per-slot statistics are enabled.
    costs: Vec<costs::Costs>,
    pub(super) file_system: load::FileSystem,
}

impl Counters {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            turns: turns::Turns::default(),
            slow_log: watching::SlowLog::default(),
            large_requests: watching::SlowLog::default(),
            large_replies: watching::SlowLog::default(),
            latency: latency::Latency::default(),
            monitors: Vec::new(),
            rates: usage::Rates::new(clock.instant),
            loads: None,
            capacity: None,
            demand: demand::Demand::new(clock.instant),
            costs: Vec::new(),
            file_system: load::FileSystem::default(),
        }
    }

    pub(crate) fn turns(&self) -> &turns::Turns {
        &self.turns
    }

    pub(crate) fn turns_mut(&mut self) -> &mut turns::Turns {
        &mut self.turns
    }

    #[inline]
    pub(crate) fn latency(&self) -> &latency::Latency {
        &self.latency
    }

    #[inline]
    pub(crate) fn rates(&self) -> &usage::Rates {
        &self.rates
    }

    #[inline]
    pub(super) fn demand(&self) -> &demand::Demand {
        &self.demand
    }

    /// Whether any client uses MONITOR.
    #[inline]
    pub(super) fn has_monitors(&self) -> bool {
        !self.monitors.is_empty()
    }

    /// Removes a client from the MONITOR list.
    pub(super) fn forget_monitor(&mut self, key: ClientKey) {
        self.monitors.retain(|monitor| *monitor != key);
    }

    /// Sets a migrated slot's command rate to the rate measured by its previous master.
    pub(super) fn inherit_demand(&mut self, slot: Slot, rate: u64) {
        self.demand.set(slot, rate);
    }

    /// Deletes the latency samples for the named events, or for all events if `names` is empty. Returns the
    /// number of events deleted.
    pub(crate) fn reset_latency(&mut self, names: &[&[u8]]) -> usize {
        self.latency.reset(names)
    }

    /// Returns the command log of the given type.
    pub(crate) fn log_mut(&mut self, excess: watching::Excess) -> &mut watching::SlowLog {
        match excess {
            watching::Excess::Time => &mut self.slow_log,
            watching::Excess::Request => &mut self.large_requests,
            watching::Excess::Reply => &mut self.large_replies,
        }
    }
}
