//! A test cluster run by `kv-operator local`, with the operator and nodes as local processes.

use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::aio::MultiplexedConnection;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;

use super::containers::Containers;
use super::truth::Said;
use super::view::View;
use super::{Cluster, Error, Ledger, POLL, Programs, Result, ledger_pace};
use crate::ledger::route::Access;
use crate::ledger::{Clock, Options, Session};
use crate::sandbox::{Host, Sandbox, dns};
use crate::scenario::SETTLE_WITHIN;
use crate::stock;

/// A file size limit that simulates a full disk: a node can still overwrite small files, but cannot append
/// data.
pub const FULL: u64 = 16 * 1024;

const WATCH: Duration = Duration::from_millis(500);
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// A cluster of local processes. Its processes and files are removed on drop.
pub struct Local {
    programs: Programs,
    folder: TempDir,
    base_port: u16,
    operator: Option<Child>,
    said: Arc<Mutex<Vec<Said>>>,
    master: watch::Receiver<Option<u16>>,
    watcher: JoinHandle<()>,
    variables: Vec<(String, String)>,
    alone: Option<Arc<OwnedSemaphorePermit>>,
    containers: Option<Arc<Containers>>,
    port_reservation: Option<TcpListener>,
}

/// Allows only one cluster at a time, because `cargo test` runs tests concurrently and cores are scarce.
static ALONE: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(1)));

async fn alone() -> Result<Arc<OwnedSemaphorePermit>> {
    let permit = ALONE.clone().acquire_owned().await;
    permit.map(Arc::new).map_err(|error| Error::Unexpected(error.to_string()))
}

/// What `kv-operator local status -o json` prints.
#[derive(Deserialize)]
struct LocalStatus {
    cluster: View,
    #[serde(default)]
    processes: Vec<Process>,
}

/// A node's process.
#[derive(Clone, Debug, Deserialize)]
pub struct Process {
    /// The node's name.
    pub node: String,
    /// The node's PID.
    pub pid: i32,
    /// The node's data port.
    pub port: u16,
    /// The node's Sentinel port.
    #[serde(rename = "sentinelPort")]
    pub sentinel_port: u16,
    /// The node's data directory.
    pub dir: String,
}

impl Process {
    /// The process as the target of a partial failure.
    #[must_use]
    pub fn host(&self) -> Host {
        const HEALTH_PORT_OFFSET: u16 = 1500;
        Host {
            pid: self.pid,
            port: self.port,
            other_ports: vec![self.port + HEALTH_PORT_OFFSET, self.sentinel_port],
        }
    }
}

impl Local {
    /// Waits for this process's other clusters to be dropped, then starts the operator with a manifest. Does
    /// not wait for the nodes.
    ///
    /// # Errors
    /// If a binary is missing or cannot be started.
    pub async fn up(manifest: &Value) -> Result<Self> {
        Self::up_with(manifest, Vec::new()).await
    }

    /// Like [`Local::up`], with extra environment variables for the operator.
    ///
    /// # Errors
    /// If a binary is missing or cannot be started.
    pub async fn up_with(manifest: &Value, variables: Vec<(String, String)>) -> Result<Self> {
        Self::start(manifest, Programs::find()?, variables, Some(alone().await?), None)
    }

    /// Like [`Local::up`], with other binaries, such as those of an earlier release.
    ///
    /// # Errors
    /// If a binary cannot be started.
    pub async fn up_from(manifest: &Value, programs: Programs) -> Result<Self> {
        Self::start(manifest, programs, Vec::new(), Some(alone().await?), None)
    }

    /// Stops the whole cluster, and starts it again from its files with the current binaries.
    ///
    /// # Errors
    /// If the cluster does not stop, or a binary cannot be started.
    pub async fn upgrade(&mut self) -> Result<()> {
        self.stop_operator().await?;
        self.programs = Programs::find()?;
        self.start_operator()
    }

    /// Like [`Local::up`], with a memory limit on each node, proxy and `kv-backup`.
    ///
    /// # Errors
    /// If a binary cannot be started.
    pub async fn up_in(manifest: &Value, containers: &Arc<Containers>) -> Result<Self> {
        Self::start(
            manifest,
            containers.programs(),
            Vec::new(),
            Some(alone().await?),
            Some(Arc::clone(containers)),
        )
    }

    /// Like [`Local::up_in`], but runs concurrently with other clusters. To save CPU time, the status is not
    /// polled, so [`Cluster::said`] and [`Local::master_port`] stay empty.
    ///
    /// # Errors
    /// If a binary cannot be started.
    pub fn up_unwatched(manifest: &Value, containers: &Arc<Containers>) -> Result<Self> {
        let local =
            Self::start(manifest, containers.programs(), Vec::new(), None, Some(Arc::clone(containers)))?;
        local.watcher.abort();
        Ok(local)
    }

    /// Like [`Local::up_unwatched`], but the nodes and the operator are hosts of the sandbox. Each sandbox can
    /// have one cluster.
    ///
    /// # Errors
    /// If a binary is missing or cannot be started.
    pub fn up_sandboxed(manifest: &Value, sandbox: &Sandbox) -> Result<Self> {
        let programs = sandbox.programs()?;
        let mut variables = vec![("KV_NODE".to_owned(), programs.path("kv-node").display().to_string())];
        if sandbox.has_dns() {
            variables.push(("KV_TEST_HOST_NAME".to_owned(), dns::HOST_NAME.to_owned()));
        }
        let mut local = Self::start(manifest, programs, variables, None, None)?;
        local.watcher.abort();
        // All ports are free in a sandbox, and a large cluster needs the one that the reservation occupies.
        local.port_reservation = None;
        Ok(local)
    }

    /// Starts a second cluster with the same binaries, environment variables and memory limits.
    ///
    /// # Errors
    /// If a binary cannot be started.
    pub fn beside(&self, manifest: &Value) -> Result<Self> {
        self.beside_from(manifest, self.programs.clone())
    }

    /// Like [`Local::beside`], with other binaries.
    pub(crate) fn beside_from(&self, manifest: &Value, programs: Programs) -> Result<Self> {
        Self::start(manifest, programs, self.variables.clone(), self.alone.clone(), self.containers.clone())
    }

    fn start(
        manifest: &Value,
        programs: Programs,
        variables: Vec<(String, String)>,
        alone: Option<Arc<OwnedSemaphorePermit>>,
        containers: Option<Arc<Containers>>,
    ) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("kv-e2e-").tempdir()?;
        let (base_port, port_reservation) = kv_testkit::reserve_cluster_ports();
        let said = Arc::new(Mutex::new(Vec::new()));
        let (master_sender, master) = watch::channel(None);
        let watcher = tokio::spawn(observe(
            programs.clone(),
            folder.path().join("cluster"),
            said.clone(),
            master_sender,
        ));
        let mut local = Self {
            programs,
            folder,
            base_port,
            operator: None,
            said,
            master,
            watcher,
            variables,
            alone,
            containers,
            port_reservation: Some(port_reservation),
        };
        std::fs::write(local.manifest_file(), manifest.to_string())?;
        local.start_operator()?;
        Ok(local)
    }

    /// The cluster directory.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.folder.path().join("cluster")
    }

    /// The data port of the first node.
    #[must_use]
    pub fn base_port(&self) -> u16 {
        self.base_port
    }

    fn manifest_file(&self) -> PathBuf {
        self.folder.path().join("manifest.json")
    }

    /// Starts the operator, which adopts any running nodes. Its output is appended to the log.
    ///
    /// # Errors
    /// If the operator cannot be started.
    pub fn start_operator(&mut self) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.folder.path().join("operator.log"))?;
        let child = Command::new(self.programs.path("kv-operator"))
            .args(["local", "up", "-f"])
            .arg(self.manifest_file())
            .arg("--dir")
            .arg(self.dir())
            .args(["--base-port", &self.base_port.to_string()])
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.operator = Some(child);
        Ok(())
    }

    /// Kills the operator with SIGKILL. The nodes keep running.
    ///
    /// # Errors
    /// If the operator cannot be killed.
    pub async fn kill_operator(&mut self) -> Result<()> {
        if let Some(mut operator) = self.operator.take() {
            operator.kill().await?;
        }
        Ok(())
    }

    /// Sends a signal to the operator.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn signal_operator(&self, which: Signal) -> Result<()> {
        let pid = self.operator.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok());
        pid.map_or(Ok(()), |pid| signal(pid, which))
    }

    /// Stops the operator gracefully. Returns whether it exited successfully.
    ///
    /// # Errors If the operator does not stop in time.
    pub async fn stop_operator(&mut self) -> Result<bool> {
        let Some(mut operator) = self.operator.take() else { return Ok(true) };
        if let Some(pid) = operator.id() {
            signal(i32::try_from(pid).unwrap_or_default(), Signal::SIGTERM)?;
        }
        match tokio::time::timeout(STOP_WITHIN, operator.wait()).await {
            Ok(status) => Ok(status?.success()),
            Err(_) => {
                operator.kill().await?;
                Err(Error::Unexpected(format!("the operator did not stop; its log: {}", self.log())))
            }
        }
    }

    /// The nodes' processes.
    ///
    /// # Errors If the cluster status cannot be read.
    pub async fn processes(&self) -> Result<Vec<Process>> {
        Ok(status(&self.programs, &self.dir()).await?.processes)
    }

    /// Looks up a node's process.
    ///
    /// # Errors
    /// If the node is not running.
    pub async fn process(&self, node: &str) -> Result<Process> {
        let processes = self.processes().await?;
        let found = processes.into_iter().find(|process| process.node == node);
        found.ok_or_else(|| Error::Unexpected(format!("{node} has no process")))
    }

    /// How to reach the cluster.
    ///
    /// # Errors If the cluster status cannot be read.
    pub async fn access(&self) -> Result<Access> {
        let processes = self.processes().await?;
        Ok(Access {
            seeds: processes.iter().map(|p| format!("127.0.0.1:{}", p.port)).collect(),
            password: None,
        })
    }

    /// Waits for the proxy to be ready, and returns its address.
    ///
    /// # Errors
    /// On timeout.
    pub async fn proxy(&self) -> Result<String> {
        let view = self.wait("a proxy that is ready", SETTLE_WITHIN, |view| view.proxy(1).is_some()).await?;
        Ok(view.proxy(1).unwrap_or_default().to_owned())
    }

    /// Watches the port of shard 0's master. The value is `None` while there is no master.
    #[must_use]
    pub fn master_port(&self) -> watch::Receiver<Option<u16>> {
        self.master.clone()
    }

    /// The end of the operator's log.
    #[must_use]
    pub fn log(&self) -> String {
        let log = std::fs::read_to_string(self.folder.path().join("operator.log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines.get(lines.len().saturating_sub(60)..).unwrap_or_default().join("\n")
    }

    /// Sends SIGTERM to a node, as a kubelet would. A master switches over before exiting.
    ///
    /// # Errors
    /// If the node is not running.
    pub async fn terminate(&self, node: &str) -> Result<()> {
        self.signal(node, Signal::SIGTERM).await
    }

    /// Sets a node's file size limit, for example to [`FULL`] to simulate a full disk. `None` removes the
    /// limit.
    ///
    /// # Errors
    /// If the node is not running or the limit cannot be set.
    pub async fn limit_files(&self, node: &str, bytes: Option<u64>) -> Result<()> {
        let limit = bytes.map_or_else(|| "unlimited".to_owned(), |bytes| bytes.to_string());
        let mut command = Command::new("prlimit");
        command
            .arg(format!("--pid={}", self.process(node).await?.pid))
            .arg(format!("--fsize={limit}:unlimited"));
        output(command).await.map(drop)
    }

    /// Runs the `switchover` command to promote `to`, or the best replica by default. Returns the output.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn switchover(&self, shard: usize, to: Option<&str>) -> Result<String> {
        self.switchover_within(shard, to, SETTLE_WITHIN.as_secs()).await
    }

    /// Like [`Local::switchover`], with a custom timeout.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn switchover_within(&self, shard: usize, to: Option<&str>, seconds: u64) -> Result<String> {
        let mut command = Command::new(self.programs.path("kv-operator"));
        command.args([
            "local",
            "switchover",
            "--timeout",
            &seconds.to_string(),
            "--shard",
            &shard.to_string(),
        ]);
        command.arg("--dir").arg(self.dir());
        if let Some(node) = to {
            command.args(["--to", node]);
        }
        output(command).await
    }

    /// Returns the output of `plan` for this number of shards.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn plan(&self, shards: usize) -> Result<String> {
        self.cli(&["plan", "--shards", &shards.to_string()]).await
    }

    /// Runs a `kv-operator local` subcommand, and returns its output.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn cli(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(self.programs.path("kv-operator"));
        command.arg("local").args(arguments).arg("--dir").arg(self.dir());
        output(command).await
    }

    /// Runs a `kv-operator local` subcommand with `-o json`, and parses its output.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn json(&self, word: &str) -> Result<Value> {
        let text = self.cli(&[word, "-o", "json"]).await?;
        serde_json::from_str(&text).map_err(|error| Error::Unexpected(format!("{word} {text:?}: {error}")))
    }

    /// Waits until the archive has a recovery point later than this call. Returns its Unix time in
    /// milliseconds.
    ///
    /// # Errors
    /// On timeout.
    pub async fn archived(&self) -> Result<u64> {
        let (now, began) = (Timestamp::now(), Instant::now());
        loop {
            let said = self.json("backups").await.unwrap_or_else(|error| error.to_string().into());
            let until = said.get("restorableUntil").and_then(|time| time.as_str()?.parse::<Timestamp>().ok());
            if let Some(until) = until.filter(|until| *until > now) {
                return Ok(until.as_millisecond().unsigned_abs());
            }
            if began.elapsed() > SETTLE_WITHIN {
                let (what, last) =
                    (format!("a recovery point after {now}"), format!("{said}\n{}", self.log()));
                return Err(Error::TooLate { what, waited_s: SETTLE_WITHIN.as_secs(), last });
            }
            tokio::time::sleep(WATCH).await;
        }
    }

    /// The PID and command line of the cluster's `kv-backup`, if it is running.
    #[must_use]
    pub fn backup_process(&self) -> Option<(i32, Vec<String>)> {
        let is_it = |words: &[String]| matches!(words, [program, run, ..] if program.ends_with("kv-backup") && run == "run");
        processes_in(self.folder.path()).into_iter().find(|(_, words)| is_it(words))
    }

    /// Kills all processes at once, and deletes all files.
    pub fn destroy(mut self) {
        self.operator.take().iter_mut().for_each(|operator| _ = operator.start_kill());
        self.kill_all();
    }

    /// Kills all processes, but keeps their files.
    pub fn kill_all(&self) {
        for (pid, _) in processes_in(self.folder.path()) {
            let _gone = signal(pid, Signal::SIGKILL);
        }
    }

    /// Copies the logs of the operator and the nodes to a new temporary directory, and returns its path.
    fn save_logs(&self) -> Result<PathBuf> {
        let saved = tempfile::Builder::new().prefix("kv-logs-").tempdir()?.keep();
        std::fs::copy(self.folder.path().join("operator.log"), saved.join("operator.log"))?;
        for node in std::fs::read_dir(self.dir().join("nodes"))?.flatten() {
            std::fs::copy(
                node.path().join("node.log"),
                saved.join(node.file_name()).with_added_extension("log"),
            )?;
        }
        Ok(saved)
    }

    /// Connects to a node, retrying in case it is busy or restarting.
    pub(crate) async fn connect(&self, node: &str) -> Result<MultiplexedConnection> {
        let until = Instant::now() + SETTLE_WITHIN;
        loop {
            let address = format!("127.0.0.1:{}", self.process(node).await?.port);
            match Access::default().connect(&address, SETTLE_WITHIN).await {
                Err(_) if Instant::now() < until => tokio::time::sleep(POLL).await,
                outcome => return Ok(outcome?),
            }
        }
    }

    /// Runs a command on a node.
    ///
    /// # Errors
    /// If the node is not running or replies with an error.
    pub async fn run(&self, node: &str, args: &[&str]) -> Result<redis::Value> {
        let mut connection = self.connect(node).await?;
        let mut command = redis::Cmd::new();
        args.iter().for_each(|arg| _ = command.arg(*arg));
        Ok(command.query_async(&mut connection).await?)
    }

    /// Sends a signal to a node's process.
    ///
    /// # Errors
    /// If the node is not running.
    pub async fn signal(&self, node: &str, which: Signal) -> Result<()> {
        signal(self.process(node).await?.pid, which)
    }
}

impl Cluster for Local {
    async fn view(&self) -> Result<View> {
        Ok(status(&self.programs, &self.dir()).await?.cluster)
    }

    async fn apply(&mut self, manifest: &Value) -> Result<()> {
        let file = self.folder.path().join("applied.json");
        std::fs::write(&file, manifest.to_string())?;
        let mut command = Command::new(self.programs.path("kv-operator"));
        command.args(["local", "apply", "-f"]).arg(&file).arg("--dir").arg(self.dir());
        output(command).await?;
        // A restarted operator must read the current manifest.
        std::fs::rename(file, self.manifest_file())?;
        Ok(())
    }

    async fn kill(&self, node: &str) -> Result<()> {
        self.signal(node, Signal::SIGKILL).await
    }

    async fn freeze(&self, node: &str) -> Result<()> {
        self.signal(node, Signal::SIGSTOP).await
    }

    async fn thaw(&self, node: &str) -> Result<()> {
        self.signal(node, Signal::SIGCONT).await
    }

    async fn ledger(&self) -> Result<Ledger> {
        let options = Options { pace: ledger_pace()?, ..Options::new(self.access().await?) };
        Ok(Ledger::Here(Box::new(Session::start(options).await?)))
    }

    async fn patient_ledger(&self) -> Result<Ledger> {
        let options = Options { pace: ledger_pace()?, patient: true, ..Options::new(self.access().await?) };
        Ok(Ledger::Here(Box::new(Session::start(options).await?)))
    }

    async fn stock(&self, fill: bool) -> Result<String> {
        Ok(stock::take(&self.access().await?, fill).await?)
    }

    async fn info(&self, node: &str) -> Result<String> {
        let mut connection = self.connect(node).await?;
        Ok(redis::cmd("INFO").query_async(&mut connection).await?)
    }

    fn history(&self) -> String {
        self.log()
    }

    fn said(&self) -> Vec<Said> {
        self.said.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.watcher.abort();
        if std::thread::panicking() {
            eprintln!("the operator's log ends with:\n{}", self.log());
        }
        if std::env::var_os("KV_E2E_KEEP").is_some() {
            let saved =
                self.save_logs().map_or_else(|error| error.to_string(), |path| path.display().to_string());
            eprintln!("kv-e2e: logs of {}: {saved}", std::thread::current().name().unwrap_or_default());
        }
        if let Some(mut operator) = self.operator.take() {
            let pid = operator.id().and_then(|pid| i32::try_from(pid).ok());
            let stopped = pid.is_some_and(|pid| signal(pid, Signal::SIGTERM).is_ok());
            let deadline = Instant::now() + STOP_WITHIN;
            while stopped && Instant::now() < deadline && matches!(operator.try_wait(), Ok(None)) {
                std::thread::sleep(POLL);
            }
            // The process may have exited already.
            let _gone = operator.start_kill();
        }
        // Clean up anything that the operator left behind, for example because it was killed.
        let _down = std::process::Command::new(self.programs.path("kv-operator"))
            .args(["local", "down", "--purge", "--dir"])
            .arg(self.dir())
            .stdin(Stdio::null())
            .output();
        for (pid, words) in processes_in(self.folder.path()) {
            eprintln!("kv-e2e: killing leftover process {pid}: {}", words.join(" "));
            let _gone = signal(pid, Signal::SIGKILL);
        }
    }
}

/// The PIDs and command lines of processes whose command line contains `folder`, which is unique to one test.
fn processes_in(folder: &std::path::Path) -> Vec<(i32, Vec<String>)> {
    let naming = |process: std::fs::DirEntry| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        let line = std::fs::read_to_string(process.path().join("cmdline")).ok()?;
        line.contains(folder.to_str()?)
            .then(|| (pid, line.split_terminator('\0').map(str::to_owned).collect()))
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(naming).collect()
}

pub(crate) fn signal(pid: i32, which: Signal) -> Result<()> {
    if pid <= 1 {
        return Err(Error::Unexpected(format!("no process has the id {pid}")));
    }
    kill(Pid::from_raw(pid), which).map_err(|error| Error::Io(error.into()))
}

async fn status(programs: &Programs, dir: &std::path::Path) -> Result<LocalStatus> {
    let mut command = Command::new(programs.path("kv-operator"));
    command.args(["local", "status", "-o", "json", "--dir"]).arg(dir);
    let text = output(command).await?;
    serde_json::from_str(&text).map_err(|error| Error::Unexpected(format!("status {text:?}: {error}")))
}

/// Runs a command and returns its standard output. On failure, the error includes all output.
pub(crate) async fn output(mut command: Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    let command = format!("{:?}", command.as_std());
    Err(Error::Command { command, output: format!("{text}{}", String::from_utf8_lossy(&output.stderr)) })
}

impl LocalStatus {
    fn master_port(&self) -> Option<u16> {
        let master = self.cluster.master(0)?;
        self.processes.iter().find(|process| process.node == master).map(|process| process.port)
    }
}

/// Polls the status to record the Ready condition and publish the master's port.
async fn observe(
    programs: Programs,
    dir: PathBuf,
    said: Arc<Mutex<Vec<Said>>>,
    master: watch::Sender<Option<u16>>,
) {
    let clock = Clock::start();
    loop {
        let at_us = clock.now_us();
        if let Ok(status) = status(&programs, &dir).await {
            master.send_replace(status.master_port());
            let ready = status.cluster.ready();
            said.lock().unwrap_or_else(PoisonError::into_inner).push(Said { at_us, ready });
        }
        tokio::time::sleep(WATCH).await;
    }
}
