//! Decides when defragmentation runs, and for how long. It prefers the gaps between requests, and delays commands only
//! if there are no gaps, or if writes near a memory limit outpace it.

use std::time::{Duration, Instant};

use crate::memory::Reading;
use crate::server::storage::rest::Rest;

/// The time slice in a tick without commands. A request that arrives meanwhile waits this long.
const IDLE_SLICE: Duration = Duration::from_micros(8);
/// The time slice after commands have kept the node busy for [`PATIENCE`].
const BUSY_SLICE: Duration = Duration::from_micros(200);
const PATIENCE: Duration = Duration::from_micros(600);
/// While clients are active, idle slices pause for [`PATIENCE`] after this many. They would otherwise use up a CPU limit.
const IDLE_SLICES: u32 = 25;

/// Divisor of the used memory that gives the work that may be left for idle time. It exceeds the work that becomes
/// due between two memory checks.
const DEFERRED_PART: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The command count in the previous tick.
    commands: u64,
    /// Since when every tick has had commands, and none has had a time slice.
    busy_since: Option<Instant>,
    /// The bytes that defragmentation must visit to keep up with the heap's growth.
    debt: u64,
    /// The number of idle slices since the last pause.
    idle_slices: u32,
    rest: Rest,
}

impl Pace {
    /// The time slice for this tick, given the total number of `commands` so far.
    pub(super) fn slice(&mut self, commands: u64, now: Instant) -> Option<Duration> {
        let slice = if std::mem::replace(&mut self.commands, commands) == commands {
            self.idle_slice(now)
        } else if now >= *self.busy_since.get_or_insert(now) + PATIENCE {
            Some(BUSY_SLICE)
        } else {
            return None;
        };
        self.busy_since = None;
        slice
    }

    fn idle_slice(&mut self, now: Instant) -> Option<Duration> {
        if self.is_resting(now) {
            return None;
        }
        self.idle_slices = (self.idle_slices + 1) % IDLE_SLICES;
        if self.idle_slices == 0 {
            self.rest.begin(self.commands, PATIENCE);
        }
        Some(IDLE_SLICE)
    }

    /// Whether idle time is left unused. Work that commands would otherwise have to do does not wait.
    pub(super) fn is_resting(&self, now: Instant) -> bool {
        self.debt == 0 && !self.rest.is_over(now)
    }

    /// Records `growth` of the heap near a memory limit, and returns the bytes that must be visited immediately.
    pub(super) fn charge(&mut self, growth: u64, now: &Reading) -> u64 {
        // This rate completes a full pass before the heap grows by the amount that triggers defragmentation.
        let due = growth.saturating_mul(now.used / now.tolerance() + 1);
        let deferrable = if now.is_crowded() { 0 } else { now.used / DEFERRED_PART };
        let total = self.debt.saturating_add(due);
        self.debt = total.min(deferrable);
        total - self.debt
    }

    /// Records that a time slice has visited `bytes`.
    pub(super) fn repay(&mut self, bytes: u64) {
        self.debt = self.debt.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    fn full() -> Reading {
        Reading { resident: 420 * MB, used: 400 * MB, maxmemory: 400 * MB, ..Reading::default() }
    }

    #[test]
    fn commands_are_delayed_only_if_they_leave_no_gaps() {
        let (mut pace, began) = (Pace::default(), Instant::now());
        let mut tick = |commands, number: u32| pace.slice(commands, began + PATIENCE / 2 * number);
        for commands in 1..10 {
            let number = 2 * commands as u32;
            assert_eq!([tick(commands, number), tick(commands, number + 1)], [None, Some(IDLE_SLICE)]);
        }
        let saturated = [20, 21, 22, 23, 24, 25].map(|number| tick(number.into(), number));
        assert_eq!(saturated, [None, None, Some(BUSY_SLICE), None, None, Some(BUSY_SLICE)]);
    }

    #[test]
    fn idle_slices_pause_while_clients_are_active_unless_work_is_due() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        let slices = |pace: &mut Pace, commands| (0..100).filter_map(|_| pace.slice(commands, now)).count();
        assert_eq!(slices(&mut pace, 0), 100);
        assert_eq!(slices(&mut pace, 1), IDLE_SLICES as usize);
        assert!(pace.is_resting(now) && !pace.is_resting(Instant::now() + PATIENCE));
        pace.charge(1, &full());
        assert_eq!(slices(&mut pace, 1), 100);
    }

    #[test]
    fn writes_cannot_outpace_defragmentation() {
        let (mut pace, now) = (Pace::default(), full());
        let immediate: u64 = (0..40).map(|_| pace.charge(now.tolerance() / 32, &now)).sum();
        assert!(immediate >= now.used, "a pass is complete after 1.25 times the tolerance");
    }

    #[test]
    fn work_in_idle_time_spares_the_commands_unless_the_container_is_crowded() {
        let (mut pace, now) = (Pace::default(), full());
        for _ in 0..100 {
            assert_eq!(pace.charge(now.tolerance() / 8, &now), 0);
            pace.repay(now.used / 7);
        }
        assert!(pace.charge(1, &Reading { free: Some(MB), ..now }) > 0);
    }
}
