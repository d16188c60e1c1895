//! Drills (restore tests). The latest recovery point is restored into temporary nodes, whose data is then
//! verified by key count and digest.

mod node;
pub(crate) mod process;
mod verify;

use std::sync::Arc;
use std::time::Duration;

use kv_archive::{BackupSettings, Drill, Problem};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::error::Result;
use crate::record::own_archive;
use crate::state::State;
use crate::time::now_ms;

const POLL: Duration = Duration::from_millis(100);

/// Failure reasons that are recorded up front in case the drill never finishes. An interrupted drill (for
/// example, by a drain) is retried once.
const INTERRUPTED: &str = "DrillInterrupted";
const INTERRUPTED_TWICE: &str = "DrillInterruptedTwice";

/// Runs drills as they become due. Never returns.
pub(crate) async fn keep(state: Arc<State>, settings: BackupSettings) {
    let mut last = loop {
        // Store errors are already reported by the archiver.
        if let Ok(last) = async { own_archive(&state.settings, &settings)?.drill().await }.await {
            break last;
        }
        sleep(20 * POLL).await;
    };
    let mut is_repeated = false;
    if let Some(first) =
        last.take_if(|last| last.problem.as_ref().is_some_and(|one| one.reason == INTERRUPTED))
    {
        last = first.passed_ms.map(|time_ms| Drill { time_ms, problem: None, ..first });
        is_repeated = true;
    }
    loop {
        state.facts().report.drill.clone_from(&last);
        sleep(5 * POLL).await;
        let (due, time_ms) = (state.orders.borrow().drill_due_ms, now_ms());
        let has_backups = state.facts().report.archive.as_ref().is_some_and(|all| all.span.is_some());
        if !has_backups
            || !due.is_some_and(|due| due <= time_ms && last.as_ref().is_none_or(|last| last.time_ms < due))
        {
            continue;
        }
        // Record the attempt first, so that a drill that gets this process killed is not retried forever.
        let (passed_ms, keys) = last.map(|last| (last.passed_ms, last.keys)).unwrap_or_default();
        let reason = if std::mem::take(&mut is_repeated) { INTERRUPTED_TWICE } else { INTERRUPTED };
        let message =
            "kv-backup exited during the drill; if it ran out of memory, raise its memory limit".to_owned();
        let problem = Some(Problem { reason: reason.to_owned(), message });
        record(&state, &settings, &Drill { time_ms, problem, passed_ms, keys }).await;
        let drill = match run(&state).await.unwrap_or_else(|error| Err(error.problem())) {
            Ok(keys) => {
                tracing::info!("the drill passed with {keys} keys");
                Drill { time_ms, problem: None, passed_ms: Some(time_ms), keys }
            }
            Err(problem) => {
                tracing::warn!("the drill failed: {}", problem.message);
                Drill { time_ms, problem: Some(problem), passed_ms, keys: 0 }
            }
        };
        record(&state, &settings, &drill).await;
        last = Some(drill);
    }
}

async fn record(state: &State, settings: &BackupSettings, drill: &Drill) {
    if let Err(error) = async { own_archive(&state.settings, settings)?.put_drill(drill).await }.await {
        tracing::warn!("cannot record the result of the drill: {error}");
    }
}

async fn run(state: &State) -> Result<process::Outcome> {
    let settings = state.settings.clone();
    spawn_blocking(move || process::supervise(&settings)).await?
}
