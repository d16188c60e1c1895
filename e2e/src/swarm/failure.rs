//! Why a seed failed, and waiting with a deadline.

use std::time::{Duration, Instant};

/// How long a cluster may take to heal, or to complete any other step.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("wrong data: {0}")]
    Data(String),
    #[error("copies differ: {0}")]
    Divergence(String),
    #[error("wrong restore: {0}")]
    Restore(String),
    #[error("untrue condition: {0}")]
    Condition(String),
    #[error("memory limit exceeded: {0}")]
    Memory(String),
    #[error("crash: {0}")]
    Crash(String),
    #[error("unexpected reply: {0}")]
    Reply(String),
    #[error("not healed: {0}")]
    Timeout(String),
    /// A temporary state, which [`eventually`] retries.
    #[error("{0}")]
    Pending(String),
    #[error("interrupted")]
    Interrupted,
    #[error(transparent)]
    Cluster(#[from] crate::cluster::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

pub(super) type Result<T> = std::result::Result<T, Failure>;

pub(super) fn pending(why: impl ToString) -> Failure {
    Failure::Pending(why.to_string())
}

/// The most that [`stretched`] extends a deadline.
pub(super) const MAX_STRETCH: u32 = 5;

/// Extends a deadline in proportion to the host's load, so that a lack of CPU time is not reported as a bug.
pub(super) fn stretched(deadline: Duration) -> Duration {
    let averages = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: f64 = averages.split(' ').next().and_then(|load| load.parse().ok()).unwrap_or(0.0);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    deadline.mul_f64((load / (4 * cores) as f64).clamp(1.0, MAX_STRETCH.into()))
}

/// Repeats `attempt` while it fails with [`Failure::Pending`], less often the longer it takes.
pub(super) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        let waited = began.elapsed();
        match attempt().await {
            Err(Failure::Pending(why)) if waited > TIMEOUT && waited > stretched(TIMEOUT) => {
                return Err(Failure::Timeout(format!("waited {waited:.0?} for {what}: {why}")));
            }
            Err(Failure::Pending(_)) => tokio::time::sleep(Duration::from_millis(50) + waited / 20).await,
            outcome => return outcome,
        }
    }
}
