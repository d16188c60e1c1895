//! Breakdown of event loop time for `INFO debug`. A "turn" is one event loop iteration.

use std::time::Duration;

use super::Counters;
use crate::server::Stats;

/// Event loop statistics since the last `CONFIG RESETSTAT`.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// Time spent writing the AOF.
    pub aof: Duration,
    /// Time spent on periodic tasks.
    pub cron: Duration,
    /// Duration of the longest iteration.
    pub longest: Duration,
    /// Maximum number of commands in one iteration.
    pub max_commands: u64,
    /// Total command count at the end of the previous iteration.
    commands: u64,
}

impl Counters {
    /// Records an event loop iteration that has just finished.
    #[inline]
    pub(in crate::server) fn end_turn(&mut self, stats: &mut Stats, took: Duration) {
        stats.busy += took;
        let turns = &mut self.turns;
        turns.longest = turns.longest.max(took);
        turns.max_commands = turns.max_commands.max(stats.commands.saturating_sub(turns.commands));
        turns.commands = stats.commands;
    }
}
