//! A node's process, either spawned here or adopted from a previous `up`. Its start time is recorded to guard
//! against PID reuse.

use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::process::{Child, Command};

/// The default cluster directory.
pub const DEFAULT_FOLDER: &str = ".kvcluster";

/// Identifies a process so that a later `up` can find it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Process id.
    pub pid: i32,
    /// Start time of the process, in clock ticks since boot.
    pub started: u64,
    /// An identifying argument in the process's command line.
    pub mark: String,
    /// The settings that the process was started with ([`super::launch::LaunchConfig::template`]), if they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
}

impl Record {
    /// Finds all processes whose command line contains `mark`, including any that `up` did not record before
    /// it was killed.
    pub fn all(mark: &str) -> impl Iterator<Item = Self> {
        let pids = std::fs::read_dir("/proc").into_iter().flatten();
        pids.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
            .filter(move |&pid| command_line_has(pid, mark))
            .filter_map(move |pid| {
                Some(Self { pid, started: started(pid)?, mark: mark.to_owned(), template: None })
            })
    }

    /// Finds the nodes of all local clusters on this host.
    pub fn nodes() -> impl Iterator<Item = Self> {
        Self::all("--kv-cluster-uid")
    }

    /// Finds every `up` that uses this directory, even if the directory and its lock file have been deleted.
    pub fn operators(folder: &Path) -> impl Iterator<Item = Self> {
        Self::all("up").filter(move |record| {
            let args = arguments(record.pid).unwrap_or_default();
            let is_operator = args.first().is_some_and(|program| Path::new(program).ends_with("kv-operator"));
            let of = record.dir().unwrap_or_else(|| PathBuf::from(DEFAULT_FOLDER));
            let started_in = std::fs::read_link(format!("/proc/{}/cwd", record.pid));
            is_operator && started_in.is_ok_and(|place| place.join(of) == folder)
        })
    }

    /// Whether the process holds a lock file that has since been deleted.
    #[doc(hidden)]
    pub fn has_lost_its_lock(&self) -> bool {
        let mut open = std::fs::read_dir(format!("/proc/{}/fd", self.pid)).into_iter().flatten().flatten();
        open.any(|file| std::fs::read_link(file.path()).is_ok_and(|path| path.ends_with("lock (deleted)")))
    }

    /// Returns the process's `--dir` argument.
    #[must_use]
    pub fn dir(&self) -> Option<PathBuf> {
        let args = arguments(self.pid)?;
        let joined = args.iter().find_map(|arg| arg.as_bytes().strip_prefix(b"--dir="));
        let apart = args.iter().skip_while(|arg| *arg != "--dir").nth(1);
        joined.map(|dir| OsStr::from_bytes(dir).into()).or(apart.map(PathBuf::from))
    }

    /// Whether the process was started with TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        arguments(self.pid).is_some_and(|args| args.iter().any(|arg| arg == "--kv-tls-file"))
    }

    /// Whether a node was started with an AOF. `None` if it has exited.
    pub(super) fn has_volume(&self) -> Option<bool> {
        Some(arguments(self.pid)?.iter().skip_while(|arg| *arg != "--appendonly").nth(1)? == "yes")
    }

    /// Whether the command line has exactly these arguments after the program.
    #[must_use]
    pub fn has_arguments(&self, wanted: &[&str]) -> bool {
        let args = arguments(self.pid).unwrap_or_default();
        args.iter().skip(1).filter(|arg| !arg.is_empty()).eq(wanted.iter())
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn runs(&self) -> bool {
        started(self.pid) == Some(self.started) && command_line_has(self.pid, &self.mark)
    }
}

/// A handle to a running or recently exited process.
#[derive(Debug)]
pub struct Process {
    /// The record of the process.
    pub record: Record,
    pidfd: AsyncFd<OwnedFd>,
    child: Option<Child>,
}

impl Process {
    /// Spawns a program with its output appended to `log`. It gets its own process group so that Ctrl-C does
    /// not kill it.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn start(program: &Path, args: &[String], log: &Path, mark: &str) -> io::Result<Self> {
        Self::start_with_env(program, args, &[], log, mark)
    }

    /// Like [`Self::start`], but adds `env` to the inherited environment.
    pub(super) fn start_with_env(
        program: &Path,
        args: &[String],
        env: &[(String, String)],
        log: &Path,
        mark: &str,
    ) -> io::Result<Self> {
        let out = OpenOptions::new().create(true).append(true).open(log)?;
        let err = out.try_clone()?;
        let child = Command::new(program)
            .args(args)
            .envs(env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .process_group(0)
            .kill_on_drop(false)
            .spawn()?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).ok_or(io::ErrorKind::NotFound)?;
        // The PID cannot be reused until `wait` has been called.
        let record =
            Record { pid, started: started(pid).unwrap_or_default(), mark: mark.to_owned(), template: None };
        Ok(Self { record, pidfd: open(pid)?, child: Some(child) })
    }

    /// Adopts a process that another `up` started. Returns `None` if it has exited.
    #[must_use]
    pub fn adopt(record: Record) -> Option<Self> {
        let pidfd = open(record.pid).ok()?;
        // Check after opening the pidfd, which always refers to the same process, to avoid a race with PID
        // reuse.
        record.runs().then_some(Self { record, pidfd, child: None })
    }

    /// Waits for the process to exit and describes its exit status.
    pub async fn wait(&mut self) -> String {
        match self.child.as_mut() {
            Some(child) => child.wait().await.map_or_else(|error| error.to_string(), describe),
            None => {
                let _ = self.pidfd.readable().await;
                "ended".into()
            }
        }
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) {
        // The call only fails if the process has exited.
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }
}

/// Rotates a log that exceeds `max` bytes: copies the last `max` bytes to `NAME.old` and truncates the log.
/// The process can keep writing because it uses append mode, but a line written during rotation may be lost.
///
/// # Errors
/// Fails if the log cannot be read or truncated.
pub fn turn_log(log: &Path, max: u64) -> io::Result<()> {
    let len = std::fs::metadata(log)?.len();
    if len <= max {
        return Ok(());
    }
    let old = log.with_added_extension("old");
    _ = std::fs::remove_file(&old);
    let mut from = std::fs::File::open(log)?;
    from.seek(io::SeekFrom::Start(len - max))?;
    let kept = std::fs::File::create(&old).and_then(|mut to| io::copy(&mut from.take(max), &mut to));
    if kept.is_err() {
        _ = std::fs::remove_file(&old); // the disk is full, and the nodes need the space
    }
    OpenOptions::new().write(true).open(log)?.set_len(0)
}

#[expect(
    deprecated,
    reason = "its replacement is unsafe, for types that could lose their descriptor; an OwnedFd cannot"
)]
fn open(pid: i32) -> io::Result<AsyncFd<OwnedFd>> {
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
    AsyncFd::with_interest(pidfd_open(pid, PidfdFlags::NONBLOCK)?, tokio::io::Interest::READABLE)
}

fn describe(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => "ended".into(),
    }
}

/// Returns a process's start time, or `None` if it has exited.
fn started(pid: i32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name is in parentheses and may contain any character. After it, the state is the first
    // field and the start time is the 20th.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    if matches!(state, "Z" | "X") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

fn command_line_has(pid: i32, mark: &str) -> bool {
    arguments(pid).is_some_and(|args| args.iter().any(|arg| arg == mark))
}

fn arguments(pid: i32) -> Option<Vec<OsString>> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    Some(line.split(|byte| *byte == 0).map(|arg| OsStr::from_bytes(arg).to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn start(program: &str, args: &[&str], mark: &str) -> Process {
        let args: Vec<_> = args.iter().map(ToString::to_string).collect();
        let child = Process::start(Path::new(program), &args, Path::new("/dev/null"), mark).unwrap();
        // Until the child has called exec, it shows the command line of its parent.
        while !child.record.runs() {
            tokio::task::yield_now().await;
        }
        child
    }

    #[tokio::test]
    async fn a_running_process_is_taken_over_and_its_end_noticed() {
        let mut child = start("sleep", &["1000"], "1000").await;
        let mut adopted = Process::adopt(child.record.clone()).unwrap();
        adopted.signal(Signal::KILL);
        assert_eq!(adopted.wait().await, "ended");
        assert_eq!(child.wait().await, "killed by signal 9");
        assert!(Process::adopt(child.record).is_none());
    }

    #[tokio::test]
    async fn a_process_without_a_record_is_found_by_its_command_line() {
        let unique = format!("1{:06}", std::process::id() % 1_000_000);
        for dir in [["--dir", "/a/b"], ["--dir=/a/b", "up"]] {
            // The shell ignores the extra arguments, but they appear in its command line.
            let mut child = start("sh", &["-c", "kill -STOP $$", &unique, dir[0], dir[1]], &unique).await;
            assert_eq!(Record::all(&unique).collect::<Vec<_>>(), [child.record.clone()]);
            assert_eq!(child.record.dir(), Some("/a/b".into()));
            child.signal(Signal::KILL);
            child.wait().await;
        }
        assert_eq!(Record::all(&unique).next(), None);
    }

    #[tokio::test]
    async fn a_stranger_with_the_same_process_id_is_not_taken_over() {
        let mut child = start("sleep", &["1000"], "1000").await;
        let earlier = Record { started: child.record.started - 1, ..child.record.clone() };
        assert!(Process::adopt(earlier).is_none());
        let other = Record { mark: "999".into(), ..child.record.clone() };
        assert!(Process::adopt(other).is_none());
        child.signal(Signal::KILL);
        child.wait().await;
    }

    #[test]
    fn a_long_log_is_begun_anew_while_it_is_written() {
        use std::io::Write;
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node.log");
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let mut writer = OpenOptions::new().create(true).append(true).open(&log).unwrap();
        writer.write_all(b"first").unwrap();
        turn_log(&log, 5).unwrap();
        assert_eq!(read("node.log"), "first");
        turn_log(&log, 4).unwrap();
        writer.write_all(b"second").unwrap();
        assert_eq!((read("node.log.old"), read("node.log")), ("irst".into(), "second".into()));
    }
}
