//! The life of the process: its start, the service manager, what it asks of the system, and its end.

mod ending;
pub(super) mod leaving;
mod oom;
pub(super) mod service;
pub(super) mod start;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_core::directive::Settings;

use crate::persist::StateError;
use crate::persist::state::hold_shared;
use crate::server::{ClientKey, Ending, Server};

/// What has changed about the process since its start.
#[derive(Default)]
pub(crate) struct Process {
    score: oom::Score,
    /// The snapshot file at the start. The state file holds the locks for it.
    first_snapshot: PathBuf,
    /// The locks for another file that `dir` and `dbfilename` name now.
    _snapshot_locks: Vec<File>,
    /// `DEBUG PAUSE-CRON`: no periodic work is done.
    is_cron_paused: bool,
    /// `DEBUG RESTART`: the program starts again, this long after its end.
    restarts_after: Option<Duration>,
}

impl Process {
    fn new(settings: &Settings) -> Self {
        let first_snapshot = Path::new(settings.text("dir")).join(settings.text("dbfilename"));
        Self { first_snapshot, ..Self::default() }
    }
}

impl Server {
    /// Whether a directive such as `enable-debug-command` allows its subject to this client.
    pub(crate) fn enables(&self, directive: &str, key: ClientKey) -> bool {
        match self.config.settings.text(directive) {
            "yes" => true,
            "local" => self.clients.get(key).is_some_and(|client| client.peer.ip().is_loopback()),
            _ => false,
        }
    }

    /// Locks the snapshot file that these directives name. There are no new locks if the node has had them since its start.
    /// Fails if another node in the directory uses the file.
    pub(crate) fn lock_snapshot(&self, settings: &Settings) -> Result<Vec<File>, StateError> {
        let (dir, name) = (Path::new(settings.text("dir")), settings.text("dbfilename"));
        let is_held = self.tunables.cluster_enabled || dir.join(name) == self.process.first_snapshot;
        if is_held { Ok(Vec::new()) } else { hold_shared(dir, name) }
    }

    /// Keeps the result of [`Server::lock_snapshot`] in the place of the one before.
    pub(crate) fn keep_snapshot_lock(&mut self, locks: Vec<File>) {
        self.process._snapshot_locks = locks;
    }

    /// `DEBUG RESTART`: saves the data as `SHUTDOWN NOW` does, and ends. The client gets no reply.
    /// Fails if the data cannot be saved. The node goes on then.
    pub(crate) fn restart(&mut self, key: ClientKey, delay: Duration) -> Result<(), ending::EndError> {
        self.save_at_the_end(None)?;
        self.process.restarts_after = Some(delay);
        self.await_end(key);
        self.end_now();
        Ok(())
    }

    /// After how long the program is to start again, once [`Server::run`] has returned. `None` if it is to end.
    #[must_use]
    pub fn restarts_after(&self) -> Option<Duration> {
        self.process.restarts_after
    }

    /// Stops the periodic work, or lets it go on.
    pub(crate) fn pause_cron(&mut self, pauses: bool) {
        self.process.is_cron_paused = pauses;
    }

    /// Whether the periodic work is stopped. A process that is about to end needs it in any case.
    pub(in crate::server) fn is_cron_paused(&self) -> bool {
        self.process.is_cron_paused && self.ending == Ending::No
    }
}
