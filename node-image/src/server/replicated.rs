//! Applies `SELECT` and `FUNCTION` commands that come from the upstream, the AOF or a slot migration.

use kv_script::Functions;

use crate::command::{Args, change_libraries};
use crate::server::Stats;
use crate::{notice, warning};

impl Stats {
    /// Counts and logs a replicated item, other than key data, that had to be skipped.
    pub(in crate::server) fn note_left_out(&mut self, what: &str, why: &str) {
        self.stream_left_out += 1;
        warning!("{what} was skipped: {why}");
    }
}

/// Runs a FUNCTION command from the replication stream or the AOF.
pub(in crate::server) fn apply_function(functions: &mut Functions, stats: &mut Stats, args: Args<'_>) {
    if let Err(error) = change_libraries(functions, args, None) {
        stats.note_left_out(&format!("FUNCTION {}", args.at(1).escape_ascii()), &error.to_string());
    }
}

/// Runs a FUNCTION command from a slot migration source. A library is skipped if its name or one of its
/// functions already exists. Returns whether the command succeeded.
pub(in crate::server) fn import_function(functions: &mut Functions, args: Args<'_>) -> bool {
    let taken = change_libraries(functions, args, None);
    if let Err(error) = &taken {
        notice!("Skipped a function library from the slot migration source: {error}");
    }
    taken.is_ok()
}

/// Parses a replicated SELECT. Fails if the database does not exist, because subsequent writes would be lost.
pub(in crate::server) fn select(args: Args<'_>, databases: usize) -> Result<usize, String> {
    let db = args.integer(1).map_err(|_| "SELECT with an invalid database number".to_owned())?;
    usize::try_from(db)
        .ok()
        .filter(|chosen| *chosen < databases)
        .ok_or_else(|| format!("database {db} does not exist here: raise the databases directive"))
}
