//! Applies and replicates a client's changes to the function libraries.

use std::time::{Duration, Instant};

use super::scripting::longest_script;
use crate::command::{Args, CommandError, change_libraries};
use crate::server::{Cause, ClientKey, Server};

/// Time limit for a library to register its functions, the same as in Redis.
const LONGEST_LOAD: Duration = Duration::from_millis(500);

impl Server {
    /// Runs and replicates a client's FUNCTION command. Returns the name of the loaded library, if any. On
    /// failure, the libraries are unchanged.
    pub(crate) fn change_libraries(
        &mut self,
        key: ClientKey,
        args: Args<'_>,
    ) -> Result<Option<String>, CommandError> {
        let max = longest_script(&self.routing, &self.shared.heartbeats, &self.tunables)
            .map_or(LONGEST_LOAD, |max| max.min(LONGEST_LOAD));
        let loaded = change_libraries(&mut self.functions, args, Some(Instant::now() + max))?;
        let before = self.log.offset();
        self.stats.dirty += 1;
        self.replicate(Cause::Client, self.clients.get(key).map_or(0, |client| client.db), args.all());
        self.clients.note_written(&self.log, key, before);
        Ok(loaded)
    }
}
