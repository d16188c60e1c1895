//! Libraries of functions. Changes by clients are replicated. Other libraries come with the parent's data, from files,
//! and with slots.

use std::time::{Duration, Instant};

use crate::command::{Args, CommandError, change_libraries};
use crate::persist::rdb::SITE_RECORD;
use crate::script::{Functions, Text};
use crate::server::{Cause, ClientKey, Server};
use crate::{notice, warning};

/// How long a library may take to register its functions. This is the same time as in Redis.
const LONGEST_LOAD: Duration = Duration::from_millis(500);

impl Server {
    /// Runs a client's FUNCTION command, and replicates it. Returns the name of the library that was loaded.
    /// Fails if the command fails. The libraries are then unchanged.
    pub(crate) fn change_libraries(
        &mut self,
        key: ClientKey,
        args: Args<'_>,
    ) -> Result<Option<String>, CommandError> {
        let most = self.longest_script().map_or(LONGEST_LOAD, |most| most.min(LONGEST_LOAD));
        let loaded = change_libraries(&mut self.functions, args, Some(Instant::now() + most))?;
        let before = self.log.offset();
        self.stats.dirty += 1;
        self.replicate(Cause::Client, self.clients.get(key).map_or(0, |client| client.db), args.all());
        self.note_written(key, before);
        Ok(loaded)
    }

    /// Runs a FUNCTION command from the parent's stream or from the append-only file.
    pub(in crate::server) fn apply_library(&mut self, args: Args<'_>) {
        if let Err(error) = change_libraries(&mut self.functions, args, None) {
            self.note_left_out(&format!("FUNCTION {}", args.at(1).escape_ascii()), &error.to_string());
        }
    }

    /// Replaces all libraries by those of a snapshot, and the record of the sites, which comes among them.
    pub(in crate::server) fn take_libraries(&mut self, texts: &[Text]) {
        self.functions = Functions::default();
        self.take_site_record(texts);
        for text in texts.iter().filter(|text| !text.starts_with(SITE_RECORD)) {
            if let Err(error) = self.functions.load(Text::clone(text), false, None) {
                self.note_left_out("A library of functions in a snapshot", &error.to_string());
            }
        }
    }

    /// Runs a FUNCTION command of a master from which slots come. A library is not loaded if its name or one of its
    /// functions exists already. Returns whether the command has run.
    pub(in crate::server) fn import_library(&mut self, args: Args<'_>) -> bool {
        let taken = change_libraries(&mut self.functions, args, None);
        if let Err(error) = &taken {
            notice!("A library of the master that slots come from is not taken: {error}");
        }
        taken.is_ok()
    }

    /// Records that something other than the data of keys could not be used here.
    pub(super) fn note_left_out(&mut self, what: &str, why: &str) {
        self.stats.stream_left_out += 1;
        warning!("{what} is left out: {why}");
    }
}
