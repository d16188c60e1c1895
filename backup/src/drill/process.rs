//! Runs a drill in a child process. The drill shares a container with the archiver, and Kubernetes kills all processes
//! of a container that exceeds its memory limit, and evicts a pod that exceeds its disk limit. The child is therefore
//! killed before either can happen.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use kv_archive::{Problem, Settings};
use kv_cgroup::Memory;

use crate::error::{Error, Result};
use crate::restore::scratch::{self, Quota};

/// The drill is stopped when less than 1/`RESERVE_DIVISOR` of the container's memory, or [`MAX_RESERVE`] bytes if that
/// is less, remains free.
const RESERVE_DIVISOR: u64 = 8;
const MAX_RESERVE: u64 = 64 << 20;

/// Short enough that the drill cannot use up the reserve between two checks.
const POLL: Duration = Duration::from_millis(5);

/// The number of verified keys, or the reason for the failure.
pub(super) type Outcome = std::result::Result<u64, Problem>;

/// Blocks until the drill has finished, or is cancelled.
pub(super) fn supervise(settings: &Settings, is_cancelled: impl Fn() -> bool) -> Result<Outcome> {
    let dir = tempfile::tempdir_in(&settings.scratch).map_err(Error::file(&settings.scratch))?;
    let (config, result) = (dir.path().join("drill.json"), dir.path().join("result.json"));
    let start = || -> io::Result<Child> {
        let settings = Settings { scratch: dir.path().to_owned(), ..settings.clone() };
        std::fs::write(&config, serde_json::to_vec(&settings)?)?;
        let mut command = Command::new("/proc/self/exe");
        command.args(["child", "/proc/self/exe", "drill"]).arg(&config);
        command.env(scratch::LIMIT_VARIABLE, scratch::limit().to_string());
        command.stdin(Stdio::null()).stdout(File::create(&result)?).spawn()
    };
    let quota = Quota::new(dir.path());
    let check = || {
        check_memory(kv_cgroup::memory(Path::new("/")))?;
        quota.check()?;
        if is_cancelled() { Err(Error::DrillExited("cancelled".to_owned())) } else { Ok(()) }
    };
    let status = wait(start().map_err(Error::file(dir.path()))?, check)?;
    let json = std::fs::read(&result).map_err(Error::file(&result))?;
    serde_json::from_slice(&json).map_err(|_| Error::DrillExited(status.to_string()))
}

fn check_memory(memory: Option<Memory>) -> Result<()> {
    match memory {
        Some(Memory { limit, free }) if free < MAX_RESERVE.min(limit / RESERVE_DIVISOR) => {
            Err(Error::DrillStopped { limit })
        }
        _ => Ok(()),
    }
}

/// Waits for `child` to exit, or kills it if `check` fails.
fn wait(mut child: Child, check: impl Fn() -> Result<()>) -> Result<ExitStatus> {
    let failed = |error: io::Error| Error::DrillExited(error.to_string());
    while child.try_wait().map_err(failed)?.is_none() {
        if let Err(error) = check() {
            child.kill().and_then(|()| child.wait()).map_err(failed)?;
            return Err(error);
        }
        std::thread::sleep(POLL);
    }
    child.wait().map_err(failed)
}

/// The child's entry point. Returns the [`Outcome`] as JSON.
pub(crate) async fn run(config: &Path) -> Result<String> {
    // If the kernel kills only one process, it should choose this one. The drill also works without this setting.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let settings = crate::service::read_settings(config)?;
    let outcome: Outcome = super::verify::run(&settings).await.map_err(|error| error.problem());
    Ok(serde_json::to_string(&outcome).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_child_is_killed_only_if_memory_runs_low() {
        let sleeper = |seconds| Command::new("sleep").arg(seconds).spawn().unwrap();
        let memory = |free: u64| move || check_memory(Some(Memory { limit: 256 << 20, free: free << 20 }));
        assert!(wait(sleeper("0.05"), memory(40)).unwrap().success());
        let child = sleeper("60");
        let process = format!("/proc/{}", child.id());
        assert!(matches!(wait(child, memory(20)), Err(Error::DrillStopped { .. })));
        assert!(!Path::new(&process).exists());
    }
}
