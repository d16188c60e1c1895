//! Process lifecycle: startup, service manager integration, OS settings and shutdown.

mod ending;
mod oom;
mod shard_config;
pub(super) mod start;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_types::directive::Settings;

use crate::config::{Config, Tunables};
use crate::persist::StateError;
use crate::persist::state::hold_shared;
use crate::server::{ClientKey, Clients, Ending, Server};

/// Process-level state that can change at runtime.
#[derive(Default)]
pub(crate) struct Process {
    score: oom::Score,
    /// The snapshot path at startup. The locks for this path are owned by the node's state file object.
    first_snapshot: PathBuf,
    /// Locks for the current snapshot path, if `dir` or `dbfilename` has changed.
    _snapshot_locks: Vec<File>,
    /// `DEBUG PAUSE-CRON`: periodic tasks are suspended.
    is_cron_paused: bool,
    /// `DEBUG RESTART`: the delay between shutdown and restart.
    restarts_after: Option<Duration>,
}

impl Process {
    fn new(settings: &Settings) -> Self {
        let first_snapshot = Path::new(settings.text("dir")).join(settings.text("dbfilename"));
        Self { first_snapshot, ..Self::default() }
    }

    /// Locks the snapshot file specified by `settings`. Returns no new locks if the node has held them since
    /// startup. Fails if another node in the same directory uses the file.
    pub(crate) fn lock_snapshot(
        &self,
        tunables: &Tunables,
        settings: &Settings,
    ) -> Result<Vec<File>, StateError> {
        let (dir, name) = (Path::new(settings.text("dir")), settings.text("dbfilename"));
        let is_held = tunables.cluster_enabled || dir.join(name) == self.first_snapshot;
        if is_held { Ok(Vec::new()) } else { hold_shared(dir, name) }
    }

    /// Stores the locks from `Process::lock_snapshot`, releasing the previous ones.
    pub(crate) fn keep_snapshot_lock(&mut self, locks: Vec<File>) {
        self._snapshot_locks = locks;
    }

    /// Pauses or resumes periodic tasks.
    pub(crate) fn pause_cron(&mut self, pauses: bool) {
        self.is_cron_paused = pauses;
    }

    /// Whether periodic tasks are paused. They always run during shutdown, which depends on them.
    pub(in crate::server) fn is_cron_paused(&self, ending: &Ending) -> bool {
        self.is_cron_paused && *ending == Ending::No
    }
}

impl Config {
    /// Whether a directive such as `enable-debug-command` enables its feature for this client.
    pub(crate) fn enables(&self, clients: &Clients, directive: &str, key: ClientKey) -> bool {
        match self.settings.text(directive) {
            "yes" => true,
            "local" => clients.get(key).is_some_and(|client| client.peer.ip().is_loopback()),
            _ => false,
        }
    }
}

impl Server {
    /// `DEBUG RESTART`: saves the data like `SHUTDOWN NOW` and shuts down without replying. If the data
    /// cannot be saved, returns an error and the node keeps running.
    pub(crate) fn restart(&mut self, key: ClientKey, delay: Duration) -> Result<(), ending::EndError> {
        self.save_at_the_end(None)?;
        self.process.restarts_after = Some(delay);
        self.clients.block_until_shutdown(key);
        self.end_now();
        Ok(())
    }

    /// Delay before restarting once [`Server::run`] has returned, or `None` if the process should exit.
    #[must_use]
    pub fn restarts_after(&self) -> Option<Duration> {
        self.process.restarts_after
    }
}
