//! The life of the process: its start, the service manager, what it asks of the system, and its end.

mod ending;
pub(super) mod leaving;
mod oom;
pub(super) mod service;
pub(super) mod start;

use std::fs::File;

use kv_core::directive::Settings;

use crate::persist::StateError;
use crate::server::{ClientKey, Ending, Server};

/// What has changed about the process since its start.
pub(crate) struct Process {
    score: oom::Score,
    /// `dbfilename` at the start. The state file holds the lock on this name.
    first_snapshot: String,
    /// The lock on another name that `dbfilename` has now.
    _snapshot_lock: Option<File>,
    /// `DEBUG PAUSE-CRON`: no periodic work is done.
    is_cron_paused: bool,
}

impl Process {
    fn new(settings: &Settings) -> Self {
        let first_snapshot = settings.text("dbfilename").to_owned();
        Self { score: oom::Score::default(), first_snapshot, _snapshot_lock: None, is_cron_paused: false }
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

    /// Locks the snapshot file that these directives name. `None` if the node has had that lock since its start.
    ///
    /// # Errors
    /// If another node in the directory uses the file.
    pub(crate) fn lock_snapshot(&self, settings: &Settings) -> Result<Option<File>, StateError> {
        let name = settings.text("dbfilename");
        let is_held = self.tunables.cluster_enabled || name == self.process.first_snapshot;
        (!is_held).then(|| crate::persist::state::hold(&self.config.dir(), name)).transpose()
    }

    /// Keeps the result of [`Server::lock_snapshot`] in the place of the one before.
    pub(crate) fn keep_snapshot_lock(&mut self, lock: Option<File>) {
        self.process._snapshot_lock = lock;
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
