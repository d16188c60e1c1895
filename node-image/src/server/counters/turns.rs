//! Where the time of the event loop goes (`INFO debug`).

use std::time::Duration;

use crate::server::Server;

/// The turns of the event loop since the last `CONFIG RESETSTAT`.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// The time for writing the append-only file.
    pub aof: Duration,
    /// The time for periodic work.
    pub cron: Duration,
    /// The longest turn.
    pub longest: Duration,
    /// The most commands in one turn.
    pub most_commands: u64,
    /// The number of all commands when the last turn ended.
    commands: u64,
}

impl Server {
    /// Counts a turn of the event loop, which has just ended.
    #[inline]
    pub(in crate::server) fn end_turn(&mut self, took: Duration) {
        self.stats.busy += took;
        let turns = &mut self.counters.turns;
        turns.longest = turns.longest.max(took);
        turns.most_commands = turns.most_commands.max(self.stats.commands.saturating_sub(turns.commands));
        turns.commands = self.stats.commands;
    }
}
