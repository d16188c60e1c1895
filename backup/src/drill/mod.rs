//! Drills (restore tests). The latest recovery point is restored into temporary nodes, whose data is then
//! verified by key count and digest.

mod node;
pub(crate) mod process;
mod verify;

use std::sync::Arc;
use std::time::Duration;

use kv_archive::{BackupSettings, DRILL_INTERRUPTED, DRILL_INTERRUPTED_TWICE, Drill, Problem, Settings};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::record::own_archive;
use crate::state::State;
use crate::time::now_ms;

const POLL: Duration = Duration::from_millis(250);

/// The delay before the record of the last drill is read again after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// How long a shutdown waits for the record of a cancelled drill.
const CANCELLATION: Duration = Duration::from_secs(2);

struct Drills {
    state: Arc<State>,
    settings: BackupSettings,
    started_ms: u64,
    last: Option<Drill>,
    /// Whether a drill has requested a backup since the last one passed. More backups would fail in the same way.
    has_requested_backup: bool,
    /// Whether the store says that the running drill was interrupted.
    is_running: bool,
}

/// Runs drills as they become due, until the process shuts down. A drill that is cancelled then does not count.
pub(crate) async fn keep(state: Arc<State>, settings: BackupSettings) {
    let mut drills = Drills {
        state: Arc::clone(&state),
        settings,
        started_ms: now_ms(),
        last: None,
        has_requested_backup: false,
        is_running: false,
    };
    tokio::select! {
        () = drills.follow_schedule() => {}
        () = state.stopping() => {}
    }
    if drills.is_running {
        let _ = timeout(CANCELLATION, drills.record(drills.last.as_ref())).await;
    }
}

impl Drills {
    async fn follow_schedule(&mut self) {
        self.last = loop {
            // Store errors are already reported by the archiver.
            if let Ok(last) = async { own_archive(&self.state, &self.settings).await?.drill().await }.await {
                break last;
            }
            sleep(RETRY).await;
        };
        loop {
            // An interrupted drill is repeated before it counts as failed.
            self.state.facts().report.drill = match &self.last {
                Some(last) if self.was_interrupted() => {
                    last.passed_ms.map(|time_ms| Drill { time_ms, problem: None, ..last.clone() })
                }
                last => last.clone(),
            };
            sleep(POLL).await;
            if self.is_due() {
                self.run().await;
            }
        }
    }

    fn was_interrupted(&self) -> bool {
        self.last.iter().flat_map(|last| &last.problem).any(|problem| problem.reason == DRILL_INTERRUPTED)
    }

    fn is_due(&self) -> bool {
        let (scheduled_ms, facts, now) =
            (self.state.orders.borrow().drill_due_ms, self.state.facts(), now_ms());
        let Some(newest) = facts.report.archive.as_ref().and_then(|contents| contents.backups.last()) else {
            return false;
        };
        let last = self.last.as_ref();
        let is_open = |due: u64| due <= now && last.is_none_or(|last| last.time_ms < due);
        // Without a schedule, only damage affects the Restorable condition.
        let matters = |last: &&Drill| scheduled_ms.is_some() || last.found_damage();
        [scheduled_ms, facts.drill_requested_ms].into_iter().flatten().any(is_open)
            || last
                .filter(matters)
                .is_some_and(|last| last.is_worth_repeating(newest.time_ms, self.started_ms, now))
    }

    async fn run(&mut self) {
        let (passed_ms, keys) =
            self.last.as_ref().map(|last| (last.passed_ms, last.keys)).unwrap_or_default();
        let time_ms = now_ms();
        // Record the attempt first, so that a drill that gets this process killed is not retried forever.
        let reason = if self.was_interrupted() { DRILL_INTERRUPTED_TWICE } else { DRILL_INTERRUPTED };
        let message = "kv-backup was killed during the drill; if it ran out of memory or disk space, raise \
                       spec.backup.resources or set spec.backup.scratch";
        let problem = Some(Problem { reason: reason.to_owned(), message: message.to_owned() });
        self.is_running = true;
        self.record(Some(&Drill { time_ms, problem, passed_ms, keys })).await;

        let state = Arc::clone(&self.state);
        // The drill never connects to the nodes, and needs the UID only to find the archive.
        let settings = Settings { uid: state.archive_uid().await.clone(), ..state.settings.clone() };
        let outcome = spawn_blocking(move || process::supervise(&settings, || state.is_stopping())).await;
        let drill = match outcome.map_err(Error::from).flatten().unwrap_or_else(|error| Err(error.problem()))
        {
            _ if self.state.is_stopping() => return std::future::pending().await,
            Ok(keys) => {
                tracing::info!("the drill has passed with {keys} keys");
                self.has_requested_backup = false;
                Drill { time_ms, problem: None, passed_ms: Some(time_ms), keys }
            }
            Err(problem) => {
                tracing::warn!("the drill failed: {}", problem.message);
                Drill { time_ms, problem: Some(problem), passed_ms, keys: 0 }
            }
        };
        if drill.found_damage() && !std::mem::replace(&mut self.has_requested_backup, true) {
            self.state.facts().needs_backup = true;
        }
        self.last = Some(drill);
        self.state.facts().report.drill.clone_from(&self.last);
        self.record(self.last.as_ref()).await;
        self.is_running = false;
    }

    async fn record(&self, drill: Option<&Drill>) {
        if let Err(error) =
            async { own_archive(&self.state, &self.settings).await?.put_drill(drill).await }.await
        {
            tracing::warn!("cannot record the result of the drill: {error}");
        }
    }
}
