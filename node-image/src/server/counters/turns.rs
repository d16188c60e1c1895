//! Breakdown of event loop time for `INFO debug`. A "turn" is one event loop iteration.

use std::time::Duration;

use crate::server::Server;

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
    pub most_commands: u64,
    /// Total command count at the end of the previous iteration.
    commands: u64,
}

impl Server {
    /// Records an event loop iteration that has just finished.
    #[inline]
    pub(in crate::server) fn end_turn(&mut self, took: Duration) {
        self.stats.busy += took;
        let turns = &mut self.counters.turns;
        turns.longest = turns.longest.max(took);
        turns.most_commands = turns.most_commands.max(self.stats.commands.saturating_sub(turns.commands));
        turns.commands = self.stats.commands;
    }
}
