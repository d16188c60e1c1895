//! Supervises one node's process, like a kubelet: adopts a running process or starts one, and restarts it
//! when it exits.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kv_plan::Presence;
use rustix::process::Signal;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, interval, sleep};

use super::backoff::Backoff;
use super::files::{create_dir, write_json};
use super::launch::LaunchConfig;
use super::layout::{Layout, LayoutError};
use super::ports::{PortError, Ports};
use super::process::{Process, Record, turn_log};
use super::running;

/// Interval between signals to a node that must stop immediately. The second signal makes it stop without
/// waiting for a successor.
const INSIST: Duration = Duration::from_millis(100);

/// Size in bytes above which a node's log is rotated.
pub(super) const LOG_MAX: u64 = 64 << 20;

/// How often the length of the log is checked.
pub(super) const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Once a node has run for this long, its earlier crashes are no longer reported as a problem.
const STEADY: Duration = Duration::from_secs(3);

/// An instruction to a supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Keep the process running.
    Run,
    /// Stop the process because the node is being removed. A master first waits for a successor.
    Remove,
    /// Stop the process immediately because the whole cluster is stopping.
    Stop,
}

/// The observable state of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// Whether the process is running.
    pub presence: Presence,
    /// The record of the current or most recent process.
    pub record: Option<Record>,
    /// Why the process is not running.
    pub problem: Option<String>,
    /// Whether the process was told to exit so that it can be replaced.
    pub renewed: bool,
    /// Whether the node's files are deleted before it starts again.
    pub discards_files: bool,
}

/// An event about a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    /// Index of the node's shard; `None` for the proxy and for `kv-backup`.
    pub shard: Option<u16>,
    /// Whether the event is a warning.
    pub warning: bool,
    /// Machine-readable reason, in CamelCase.
    pub reason: &'static str,
    /// Human-readable message.
    pub message: String,
}

/// Why a process was not started.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    Port(#[from] PortError),
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error("cannot start {program}: {source}")]
    Spawn { program: String, source: std::io::Error },
}

/// Supervises the process of one node.
pub struct Supervisor {
    /// The node's name.
    pub name: String,
    /// Index of the node's shard.
    pub shard: u16,
    /// The node's ports.
    pub ports: Ports,
    /// The cluster directory.
    pub layout: Layout,
    /// The settings that nodes are started with.
    pub launch: watch::Receiver<LaunchConfig>,
    /// The supervisor's current instruction.
    pub order: watch::Receiver<Order>,
    /// Notified when the node should restart with its data wiped.
    pub wipe: Arc<Notify>,
    /// The process state, shared with the provider.
    pub state: Arc<Mutex<State>>,
    /// Notified when the state has changed.
    pub wake: Arc<Notify>,
    /// Receives events about the process.
    pub incidents: tokio::sync::mpsc::UnboundedSender<Incident>,
}

impl Supervisor {
    /// Runs until the supervisor is told to stop and the process has exited.
    pub async fn run(mut self) {
        let mut backoff = Backoff::default();
        let mut trouble = None;
        let mut adopted = self.adopt();
        loop {
            if *self.order.borrow() != Order::Run && adopted.is_none() {
                self.set(Presence::Exited, None, None);
                return;
            }
            let began = Instant::now();
            // Try adopting again: if a previous `up` was killed while spawning the process, it may only be
            // visible now.
            let how = match adopted.take().or_else(|| self.adopt()).map_or_else(|| self.start(), Ok) {
                Ok(process) => self.attend(process, trouble.take()).await,
                Err(error) => {
                    self.set(Presence::Exited, None, Some(error.to_string()));
                    error.to_string()
                }
            };
            if *self.order.borrow() != Order::Run {
                return;
            }
            if std::mem::take(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner).discards_files) {
                self.delete_files();
            }
            if self.is_renewed() {
                continue;
            }
            let wait = backoff.after(began.elapsed());
            if began.elapsed() < STEADY && backoff.is_growing() {
                let text = format!("{} keeps crashing: {how}", self.name);
                self.set(Presence::Exited, None, Some(text.clone()));
                trouble = Some(text);
            }
            self.report(
                true,
                "NodeExited",
                format!("{} {how}; restarting it in {} s", self.name, wait.as_secs()),
            );
            tokio::select! {
                () = sleep(wait) => {}
                () = self.wipe.notified() => self.delete_files(),
                () = ordered_off(&mut self.order) => {}
            }
        }
    }

    fn adopt(&self) -> Option<Process> {
        let uid = self.launch.borrow().uid.clone();
        let process = Process::adopt(running(&self.layout, &uid, &self.name)?)?;
        self.report(
            false,
            "NodeTakenOver",
            format!("{} is already running as process {}", self.name, process.record.pid),
        );
        Some(process)
    }

    fn start(&self) -> Result<Process, StartError> {
        self.ports.check_free()?;
        let launch = self.launch.borrow().clone();
        create_dir(&self.layout.data(&self.name))?;
        let args = launch.arguments(&self.layout, &self.name, self.shard, self.ports);
        let mut process =
            Process::start(&launch.program, &args, &self.layout.log(&self.name), &launch.uid).map_err(
                |source| StartError::Spawn { program: launch.program.display().to_string(), source },
            )?;
        process.record.template = Some(launch.template());
        if let Err(error) = write_json(&self.layout.process(&self.name), &process.record) {
            // Without a record, no later `up` could find this process.
            process.signal(Signal::KILL);
            return Err(error.into());
        }
        self.report(false, "NodeStarted", format!("{} started as process {}", self.name, process.record.pid));
        Ok(process)
    }

    /// Waits for the process to exit, stopping it if instructed. Returns a description of the exit.
    async fn attend(&mut self, mut process: Process, mut trouble: Option<String>) -> String {
        let log = self.layout.log(&self.name);
        let mut log_check = interval(LOG_CHECK_INTERVAL);
        let how = loop {
            let record = Some(process.record.clone());
            self.set(Presence::Running, record.clone(), trouble.clone());
            tokio::select! {
                how = process.wait() => break last_words(&how, &log),
                () = ordered_off(&mut self.order) => {
                    self.set(Presence::Leaving, record, None);
                    break stop(&mut process, &mut self.order).await;
                }
                () = self.wipe.notified() => {
                    process.signal(Signal::KILL);
                    let how = process.wait().await;
                    self.delete_files();
                    self.state.lock().unwrap_or_else(PoisonError::into_inner).renewed = true;
                    break how;
                }
                () = sleep(STEADY), if trouble.is_some() => trouble = None,
                _ = log_check.tick() => {
                    let log = log.clone();
                    _ = tokio::task::spawn_blocking(move || turn_log(&log, LOG_MAX)).await;
                }
            }
        };
        self.set(Presence::Exited, Some(process.record.clone()), None);
        how
    }

    /// Deletes a stopped node's data. The directory is renamed first so that a node never starts with only
    /// some of its files.
    fn delete_files(&self) {
        let data = self.layout.data(&self.name);
        let old = data.with_extension("old");
        // Remove leftovers from an `up` that was killed at this point.
        let _ = std::fs::remove_dir_all(&old);
        if let Err(error) = std::fs::rename(&data, &old).and_then(|()| std::fs::remove_dir_all(&old)) {
            self.report(true, "RebuildFailed", format!("cannot delete {}: {error}", data.display()));
        }
    }

    /// Returns and clears the flag that the process was stopped for replacement, in which case it restarts
    /// immediately.
    fn is_renewed(&self) -> bool {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut state.renewed)
    }

    fn set(&self, presence: Presence, record: Option<Record>, problem: Option<String>) {
        {
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            state.presence = presence;
            state.problem = problem;
            if record.is_some() {
                state.record = record;
            }
        }
        self.wake.notify_one();
    }

    fn report(&self, warning: bool, reason: &'static str, message: String) {
        // The receiver is dropped when `up` exits.
        let _ = self.incidents.send(Incident { shard: Some(self.shard), warning, reason, message });
    }
}

/// Describes a process's exit, adding its last log line as the cause.
pub(super) fn last_words(how: &str, log: &Path) -> String {
    const TAIL: i64 = 4096;
    const SHOWN: usize = 600;
    let tail = || {
        let mut file = File::open(log)?;
        if file.metadata()?.len() > TAIL.unsigned_abs() {
            file.seek(SeekFrom::End(-TAIL))?;
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        std::io::Result::Ok(String::from_utf8_lossy(&bytes).trim_end().to_owned())
    };
    // A process that was killed had no time to log a reason.
    let tail = if how.starts_with("exited") { tail().unwrap_or_default() } else { String::new() };
    match tail.lines().last().filter(|line| !line.is_empty()) {
        Some(line) => {
            let line: String = line.chars().take(SHOWN).collect();
            format!("{how}: {line} (see {})", log.display())
        }
        None => how.to_owned(),
    }
}

pub(super) async fn ordered_off(order: &mut watch::Receiver<Order>) {
    // A dropped sender also means that the node is no longer needed.
    let _ = order.wait_for(|order| *order != Order::Run).await;
}

/// Stops a process without waiting for a successor.
pub async fn stop_at_once(mut process: Process) {
    let order = watch::Sender::new(Order::Stop);
    stop(&mut process, &mut order.subscribe()).await;
}

/// Stops a process. Repeats the signal if the whole cluster stops, and kills the process if it takes too long.
pub(super) async fn stop(process: &mut Process, order: &mut watch::Receiver<Order>) -> String {
    let deadline = sleep(kv_protocol::control::STOP_GRACE);
    tokio::pin!(deadline);
    process.signal(Signal::TERM);
    let mut insist = interval(INSIST);
    insist.reset();
    loop {
        tokio::select! {
            how = process.wait() => return how,
            _ = insist.tick() => if *order.borrow_and_update() == Order::Stop {
                process.signal(Signal::TERM);
            },
            () = &mut deadline => process.signal(Signal::KILL),
        }
        if deadline.is_elapsed() {
            return process.wait().await;
        }
    }
}
