//! The measurements for INFO, SLOWLOG, LATENCY, MONITOR, metrics and reports. Code that only observes the node belongs
//! here.

mod costs;
mod demand;
pub(super) mod latency;
mod metrics;
pub(super) mod stats;
pub(super) mod tally;
mod turns;
mod usage;
pub(super) mod watching;

use kv_core::slot::Slot;

use super::{ClientKey, Clock};

/// Rates, delays, slow commands, and the clients that watch commands.
pub(crate) struct Counters {
    turns: turns::Turns,
    /// The log of slow commands.
    slow_log: watching::SlowLog,
    large_requests: watching::SlowLog,
    large_replies: watching::SlowLog,
    /// Delays of the data thread.
    latency: latency::Latency,
    /// Clients that receive all commands.
    monitors: Vec<ClientKey>,
    /// The load of this node per second.
    rates: usage::Rates,
    loads: Option<usage::Loads>,
    /// The commands for each slot.
    demand: demand::Demand,
    /// What the commands for each slot have cost. Empty unless that is counted.
    costs: Vec<costs::Costs>,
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
            demand: demand::Demand::new(clock.instant),
            costs: Vec::new(),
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

    /// Stops showing commands to a client.
    pub(super) fn forget_monitor(&mut self, key: ClientKey) {
        self.monitors.retain(|monitor| *monitor != key);
    }

    /// Takes over the rate of commands that a slot had at its former master.
    pub(super) fn inherit_demand(&mut self, slot: Slot, rate: u64) {
        self.demand.set(slot, rate);
    }

    /// Deletes the delays of these events, or all if `names` is empty. Returns how many events were deleted.
    pub(crate) fn reset_latency(&mut self, names: &[&[u8]]) -> usize {
        self.latency.reset(names)
    }

    /// The log of commands with this excess.
    pub(crate) fn log_mut(&mut self, excess: watching::Excess) -> &mut watching::SlowLog {
        match excess {
            watching::Excess::Time => &mut self.slow_log,
            watching::Excess::Request => &mut self.large_requests,
            watching::Excess::Reply => &mut self.large_replies,
        }
    }
}
