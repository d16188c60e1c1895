//! Test harness that runs a local cluster and cleans up afterwards.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_testkit::timeout;
use redis::Connection;
use serde_json::Value;
use tempfile::TempDir;

/// A master and a replica, with a timeout long enough that slowness is not mistaken for a failure.
pub const PATIENT_PAIR: &str = "{shards: 1, replicasPerShard: 1, failover: {downAfter: 15s}}";

/// Runs one cluster at a time under `cargo test`, for hosts with few cores.
static ALONE: Mutex<()> = Mutex::new(());

pub struct Cluster {
    dir: TempDir,
    pub base_port: u16,
    up: Option<Child>,
    /// Where `up` posts notifications.
    pub notify_url: String,
    _port_reservation: TcpListener,
    _alone: MutexGuard<'static, ()>,
}

/// The node binary: `KV_NODE`, or else the one that the workspace has built.
pub fn node_program() -> PathBuf {
    let built = || kv_testkit::binaries::find(&["kv-node"]).unwrap().join("kv-node");
    std::env::var_os("KV_NODE").map_or_else(built, PathBuf::from)
}

/// Polling interval. Most polls spawn a process.
const POLL: Duration = Duration::from_millis(150);

/// Polls until `check` returns a value.
#[track_caller]
pub fn eventually<T>(what: &str, check: impl FnMut() -> Option<T>) -> T {
    kv_testkit::eventually_every(POLL, what, check)
}

impl Cluster {
    /// Creates an empty cluster directory without starting anything.
    pub fn new() -> Self {
        let alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        let (base_port, _port_reservation) = kv_testkit::reserve_cluster_ports();
        Self {
            dir: tempfile::tempdir().unwrap(),
            base_port,
            up: None,
            notify_url: String::new(),
            _port_reservation,
            _alone: alone,
        }
    }

    /// Starts a cluster and waits until it is ready.
    pub fn ready(spec: &str) -> Self {
        let mut cluster = Self::new();
        cluster.write(spec);
        cluster.up();
        cluster.wait_ready();
        cluster
    }

    pub fn dir(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    pub fn file(&self) -> PathBuf {
        self.dir.path().join("kvc.yaml")
    }

    /// Writes the KvCluster that `up` and `apply` read.
    pub fn write(&self, spec: &str) {
        let text = format!(
            "{{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {{name: shop}}, spec: {spec}}}"
        );
        std::fs::write(self.file(), text).unwrap();
    }

    pub fn command(&self, args: &[&str]) -> Command {
        self.command_in(&self.dir(), args)
    }

    /// Builds a command that uses `dir` instead of the cluster's directory.
    pub fn command_in(&self, dir: &Path, args: &[&str]) -> Command {
        let mut command = Command::new(kv_testkit::binaries::path("kv-operator"));
        command.args(["local", "--dir"]).arg(dir).args(args).env("KV_NODE", node_program());
        command.stdin(Stdio::null());
        command
    }

    pub fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    pub fn up_command(&self) -> Command {
        let mut command = self.command(&["up", "-f"]);
        command.arg(self.file()).args(["--base-port", &self.base_port.to_string()]);
        command.env("KV_NOTIFY_URL", &self.notify_url);
        command
    }

    pub fn up(&mut self) {
        self.up_with_env(&[]);
    }

    pub fn up_with_env(&mut self, variables: &[(&str, &str)]) {
        let log = std::fs::File::options().create(true).append(true).open(self.log()).unwrap();
        self.up = Some(
            self.up_command()
                .envs(variables.iter().copied())
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .unwrap(),
        );
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("up.out")
    }

    pub fn said(&self) -> String {
        std::fs::read_to_string(self.log()).unwrap_or_default()
    }

    pub fn kill_up(&mut self) {
        let mut up = self.up.take().unwrap();
        up.kill().unwrap();
        up.wait().unwrap();
    }

    /// Stops `up` with SIGINT, like Ctrl-C, and returns whether it exited successfully.
    pub fn stop_up(&mut self) -> bool {
        let mut up = self.up.take().unwrap();
        signal(i32::try_from(up.id()).unwrap(), "INT");
        let ended = eventually("up stops", || up.try_wait().unwrap());
        ended.success()
    }

    pub fn apply(&self, spec: &str) -> Output {
        self.write(spec);
        self.run(&["apply", "-f", self.file().to_str().unwrap()])
    }

    /// Returns the output of `receipts -o json`.
    pub fn receipts(&self) -> Value {
        serde_json::from_slice(&self.run(&["receipts", "-o", "json"]).stdout).unwrap()
    }

    /// Returns the output of `status -o json`.
    pub fn status(&self) -> Option<Value> {
        let output = self.run(&["status", "-o", "json"]);
        serde_json::from_slice(&output.stdout).ok()
    }

    pub fn wait_ready(&self) -> Value {
        self.wait_for("ready", |_| true)
    }

    /// Waits until the cluster is ready and its status satisfies `holds`.
    pub fn wait_for(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let mut last = Value::Null;
        let deadline = Instant::now() + timeout();
        loop {
            if let Some(status) = self.status() {
                let cluster = &status["cluster"];
                let observed = &cluster["status"]["observedGeneration"];
                if cluster["status"]["state"] == "Ready"
                    && *observed == cluster["metadata"]["generation"]
                    && holds(&status)
                {
                    return status;
                }
                last = status;
            }
            assert!(Instant::now() < deadline, "{what}: timed out\n{last:#}\n{}", self.said());
            std::thread::sleep(POLL);
        }
    }

    pub fn pid(&self, node: &str) -> i32 {
        process(&self.status().unwrap(), node)["pid"].as_i64().unwrap().try_into().unwrap()
    }

    /// Waits until the cluster is ready and `node` has a PID other than `pid`.
    pub fn wait_restarted(&self, node: &str, pid: i32) {
        self.wait_for("another process, all ready", |status| {
            let processes = status["processes"].as_array().unwrap();
            processes.iter().any(|process| process["node"] == node && process["pid"] != pid)
        });
    }

    pub fn port(&self, node: &str) -> u16 {
        process(&self.status().unwrap(), node)["port"].as_u64().unwrap().try_into().unwrap()
    }

    pub fn connect(&self, node: &str) -> Connection {
        connect(self.port(node))
    }

    /// Waits until the proxy is ready, and connects to it.
    pub fn proxy(&self) -> Connection {
        self.wait_for("a proxy", |status| status["cluster"]["status"]["proxy"]["ready"] == "1/1");
        connect(self.base_port + 4500)
    }

    pub fn condition(&self, type_: &str) -> Option<Value> {
        let conditions = self.status()?["cluster"]["status"]["conditions"].as_array()?.clone();
        conditions.into_iter().find(|condition| condition["type"] == type_)
    }

    /// Waits until a condition has this reason, and returns its message.
    pub fn wait_reason(&self, type_: &str, reason: &str) -> String {
        let found = eventually(reason, || self.condition(type_).filter(|found| found["reason"] == reason));
        found["message"].as_str().unwrap().to_owned()
    }

    /// Waits until the message of the Degraded condition contains `text`, and returns the message.
    pub fn wait_degraded(&self, text: &str) -> String {
        eventually(text, || {
            let message = self.condition("Degraded")?["message"].as_str()?.to_owned();
            message.contains(text).then_some(message)
        })
    }

    pub fn put_secret(&self, name: &str, key: &str, value: &str) {
        let folder = self.dir().join("secrets").join(name);
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join(key), value).unwrap();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("up said:\n{}", self.said());
        }
        if let Some(mut up) = self.up.take() {
            let _ = up.kill();
            let _ = up.wait();
        }
        let _ = self.run(&["down", "--purge"]);
    }
}

pub fn process<'a>(status: &'a Value, node: &str) -> &'a Value {
    let found = status["processes"].as_array().unwrap().iter().find(|process| process["node"] == node);
    found.unwrap_or_else(|| panic!("{node} has no process: {status:#}"))
}

pub fn master(status: &Value, shard: usize) -> String {
    status["cluster"]["status"]["shards"][shard]["master"].as_str().unwrap().to_owned()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn connect(port: u16) -> Connection {
    redis::Client::open(("127.0.0.1", port)).unwrap().get_connection_with_timeout(timeout()).unwrap()
}

/// Whether a process is running. Zombies do not count.
pub fn runs(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

pub fn signal(pid: i32, name: &str) {
    assert!(pid > 1);
    assert!(Command::new("kill").args([&format!("-{name}"), &pid.to_string()]).status().unwrap().success());
}
