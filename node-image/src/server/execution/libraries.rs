//! Applies changes to function libraries. Changes by clients are replicated. Libraries also arrive from the
//! upstream, from files and through slot migration.

use std::time::{Duration, Instant};

use kv_script::{Functions, Text};

use super::scripting::longest_script;
use crate::command::{Args, CommandError, change_libraries};
use crate::server::{Cause, ClientKey, Server, Stats};
use crate::{notice, warning};

/// Time limit for a library to register its functions, the same as in Redis.
const LONGEST_LOAD: Duration = Duration::from_millis(500);

impl Stats {
    /// Counts and logs a replicated item, other than key data, that had to be skipped.
    pub(super) fn note_left_out(&mut self, what: &str, why: &str) {
        self.stream_left_out += 1;
        warning!("{what} was skipped: {why}");
    }
}

/// Runs a FUNCTION command from the replication stream or the AOF.
pub(in crate::server) fn apply_replicated(functions: &mut Functions, stats: &mut Stats, args: Args<'_>) {
    if let Err(error) = change_libraries(functions, args, None) {
        stats.note_left_out(&format!("FUNCTION {}", args.at(1).escape_ascii()), &error.to_string());
    }
}

/// Runs a FUNCTION command from a slot migration source. A library is skipped if its name or one of its
/// functions already exists. Returns whether the command succeeded.
pub(in crate::server) fn import(functions: &mut Functions, args: Args<'_>) -> bool {
    let taken = change_libraries(functions, args, None);
    if let Err(error) = &taken {
        notice!("Skipped a function library from the slot migration source: {error}");
    }
    taken.is_ok()
}

impl Server {
    /// Runs and replicates a client's FUNCTION command. Returns the name of the loaded library, if any. On
    /// failure, the libraries are unchanged.
    pub(crate) fn change_libraries(
        &mut self,
        key: ClientKey,
        args: Args<'_>,
    ) -> Result<Option<String>, CommandError> {
        let most = longest_script(&self.routing, &self.shared.heartbeats, &self.tunables)
            .map_or(LONGEST_LOAD, |most| most.min(LONGEST_LOAD));
        let loaded = change_libraries(&mut self.functions, args, Some(Instant::now() + most))?;
        let before = self.log.offset();
        self.stats.dirty += 1;
        self.replicate(Cause::Client, self.clients.get(key).map_or(0, |client| client.db), args.all());
        self.clients.note_written(&self.log, key, before);
        Ok(loaded)
    }

    /// Replaces the function libraries and the cross-site replication record with those of a snapshot.
    pub(in crate::server) fn load_aux(&mut self, functions: &[Text], site_record: Option<&[u8]>) {
        self.functions = Functions::default();
        self.replication.site.load_record(&self.routing, site_record);
        for text in functions {
            if let Err(error) = self.functions.load(Text::clone(text), false, None) {
                self.stats.note_left_out("A function library in a snapshot", &error.to_string());
            }
        }
    }
}
