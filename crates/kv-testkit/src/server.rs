//! Runs nodes and real Redis servers as child processes, each with a free port and a temporary directory.

use std::process::{Command, Stdio};
use std::sync::LazyLock;

use kv_protocol::control::NodeReport;
use redis::{Connection, FromRedisValue, RedisResult};
use tempfile::TempDir;

use crate::{Child, binaries, cgroup, eventually, free_port, tiering, timeout, until};

/// The node under test. `KV_TEST_IO_THREADS` sets the default `io-threads` for every node.
/// `KV_TEST_ALL_COLD` makes nodes spill each command's values to disk right after it runs.
static NODE: LazyLock<String> = LazyLock::new(|| binaries::path("kv-node").display().to_string());

/// Placeholder for a free port. Each occurrence gets a different one.
pub const FREE: &str = "{free}";

/// Placeholder for the control password file in the node's directory.
pub const SECRET: &str = "{secret}";

/// Placeholder for an empty configuration file in the node's directory. Must be the first argument.
pub const CONF: &str = "{conf}";

/// Marker argument that gives the process a fake clock, controlled by [`Process::set_clock`].
pub const CLOCK: &str = "{clock}";

/// The file in the node's directory that holds the fake clock's offset.
const CLOCK_FILE: &str = "clock";

pub struct Process {
    child: Child,
    pub port: u16,
    pub dir: TempDir,
    args: Vec<String>,
    program: String,
}

impl Process {
    pub fn node(args: &[&str]) -> Self {
        Self::start(&NODE, args)
    }

    /// Starts a real Redis from the Debian redis-server package.
    pub fn redis(args: &[&str]) -> Self {
        Self::start("redis-server", args)
    }

    /// Starts a real Sentinel that monitors `master` under the name `s`.
    pub fn sentinel(master: &Self, quorum: &str, args: &[&str]) -> Self {
        let monitor = [CONF, "--sentinel", "monitor", "s", "127.0.0.1", &master.port_text(), quorum];
        Self::redis(&[&monitor, args].concat())
    }

    /// Starts a node that replicates from this server, and waits until it is in sync.
    #[must_use]
    pub fn start_replica(&self, args: &[&str]) -> Self {
        let replica = Self::node(&[args, &["--replicaof", "127.0.0.1", &self.port_text()]].concat());
        until("the replica is in sync", || replica.info("master_link_status") == "up");
        replica
    }

    /// Starts another Redis-compatible server.
    pub fn other(program: &str, args: &[&str]) -> Self {
        Self::start(program, args)
    }

    /// Starts a managed node in shard 0 of the cluster `uid`.
    pub fn managed(name: &str, args: &[&str]) -> Self {
        let mut all = vec!["--kv-cluster-uid", "uid", "--kv-shard", "0", "--kv-node-name", name];
        all.extend(["--kv-control-password-file", SECRET, "--cluster-enabled", "yes"]);
        all.extend(args);
        Self::node(&all)
    }

    /// Starts a server, retrying on another port if some other process takes the chosen one first.
    fn start(program: &str, args: &[&str]) -> Self {
        (0..10).find_map(|_| Self::start_on(program, args, free_port())).expect("a server on a free port")
    }

    fn start_on(program: &str, args: &[&str], port: u16) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mut all = vec!["--port".to_owned(), port.to_string(), "--dir".to_owned()];
        if let Some(threads) = std::env::var("KV_TEST_IO_THREADS").ok().filter(|_| program == *NODE) {
            all.splice(0..0, ["--io-threads".to_owned(), threads]);
        }
        if program == *NODE && tiering::is_all_cold() {
            all.splice(0..0, tiering::ALL_COLD.map(str::to_owned));
        }
        all.extend([dir.path().to_str().unwrap().to_owned(), "--save".to_owned(), String::new()]);
        let secret = dir.path().join("secret");
        std::fs::write(&secret, "secret\n").unwrap();
        let args = match args {
            [CONF, args @ ..] => {
                let file = dir.path().join("node.conf");
                std::fs::write(&file, "").unwrap();
                all.insert(0, file.to_str().unwrap().to_owned());
                args
            }
            args => args,
        };
        if args.contains(&CLOCK) {
            std::fs::write(dir.path().join(CLOCK_FILE), "+0").unwrap();
        }
        all.extend(args.iter().filter(|arg| **arg != CLOCK).map(|arg| match *arg {
            FREE => free_port().to_string(),
            arg => arg.replace(SECRET, secret.to_str().unwrap()),
        }));
        let child = spawn(program, &all, &dir);
        let mut process = Self { child, port, dir, args: all, program: program.to_owned() };
        process.wait_until_up().then_some(process)
    }

    /// Returns false if the port turned out to be taken.
    fn wait_until_up(&mut self) -> bool {
        eventually("the server answers", || {
            if self.child.try_wait().unwrap().is_some() {
                assert!(self.log().contains("ddress already in use"), "it ended: {}", self.log());
                return Some(false);
            }
            let mut connection = self.try_connect().ok()?;
            let pong = redis::cmd("PING").query::<String>(&mut connection);
            match pong {
                Ok(pong) => (pong == "PONG").then_some(true),
                Err(error) => (error.code() == Some("NOAUTH")).then_some(true),
            }
        })
    }

    /// Restarts the process without waiting for it to be ready.
    pub fn spawn_again(&mut self) {
        self.child = spawn(&self.program, &self.args, &self.dir);
    }

    /// Restarts the process with additional arguments, without waiting for it to be ready.
    pub fn spawn_again_with(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(ToString::to_string));
        self.spawn_again();
    }

    /// Like [`Self::spawn_again`], inside a cgroup.
    pub fn spawn_again_in(&mut self, group: &cgroup::Group) {
        let list = group.process_list().display().to_string();
        self.spawn_again_through("sh", &["-c", r#"echo $$ >"$0" && exec "$@""#, &list]);
    }

    /// Like [`Self::spawn_again`], but passes the command line to `wrapper` after `args`.
    pub fn spawn_again_through(&mut self, wrapper: &str, args: &[&str]) {
        let first = args.iter().map(ToString::to_string).chain([self.program.clone()]);
        self.child = spawn(wrapper, &Vec::from_iter(first.chain(self.args.clone())), &self.dir);
    }

    pub fn restart(&mut self) {
        self.spawn_again();
        assert!(self.wait_until_up(), "its port was taken meanwhile");
    }

    /// Restarts the process with additional arguments, which also apply to later restarts.
    pub fn restart_with(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(ToString::to_string));
        self.restart();
    }

    /// Restarts the process, expects it to exit, and returns its log.
    pub fn restart_in_vain(&mut self) -> String {
        self.child = spawn(&self.program, &self.args, &self.dir);
        self.wait_until_gone();
        self.log()
    }

    /// Starts the process again with more arguments, and expects the start to fail.
    pub fn restart_in_vain_with(&mut self, args: &[&str]) -> String {
        self.args.extend(args.iter().map(ToString::to_string));
        self.restart_in_vain()
    }

    /// Offsets the process's wall clock: `+3600` sets it one hour ahead.
    pub fn set_clock(&self, seconds: &str) {
        let file = self.dir.path().join(CLOCK_FILE);
        std::fs::write(file.with_extension("new"), seconds).unwrap();
        std::fs::rename(file.with_extension("new"), file).unwrap();
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        self.child.signal(signal);
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Resident memory in bytes.
    pub fn resident(&self) -> u64 {
        self.child.resident() as u64
    }

    /// Limits the process's file size to simulate a full disk. `None` removes the limit.
    pub fn limit_files(&self, bytes: Option<u64>) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let limit = rustix::process::Rlimit { current: bytes, maximum: None };
        rustix::process::prlimit(Some(pid), rustix::process::Resource::Fsize, limit).unwrap();
    }

    /// Limits the process's open files. `None` removes the limit.
    pub fn limit_open_files(&self, number: Option<u64>) {
        use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
        let ours = getrlimit(Resource::Nofile);
        let limit = Rlimit { current: number.or(ours.maximum), maximum: ours.maximum };
        prlimit(Some(Pid::from_child(&self.child)), Resource::Nofile, limit).unwrap();
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) {
        self.signal(rustix::process::Signal::TERM);
        self.wait_until_gone();
    }

    pub fn wait_until_gone(&mut self) {
        eventually("the process ends", || self.child.try_wait().unwrap().map(drop));
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    pub fn try_connect(&self) -> RedisResult<Connection> {
        redis::Client::open(("127.0.0.1", self.port))?.get_connection_with_timeout(timeout() / 15)
    }

    pub fn connect(&self) -> Connection {
        self.try_connect().unwrap()
    }

    /// Runs a command on a new connection.
    pub fn run<T: FromRedisValue>(&self, args: &[&str]) -> RedisResult<T> {
        self.connect().run(args)
    }

    pub fn port_text(&self) -> String {
        self.port.to_string()
    }

    /// The value of the command-line option `name`.
    pub fn arg(&self, name: &str) -> &str {
        let place = self.args.iter().position(|arg| arg == name).unwrap();
        &self.args[place + 1]
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// A field of `INFO`.
    pub fn info(&self, field: &str) -> String {
        let text: String = self.run(&["INFO"]).unwrap();
        let prefix = format!("{field}:");
        text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default().to_owned()
    }

    /// Sends a control command.
    pub fn control(&self, args: &[&str]) -> RedisResult<NodeReport> {
        let client = redis::Client::open(format!("redis://kv-operator:secret@127.0.0.1:{}/", self.port))?;
        let mut connection = client.get_connection()?;
        let mut all = vec!["KV"];
        all.extend(args);
        let text: String = connection.run(&all)?;
        Ok(serde_json::from_str(&text).unwrap())
    }

    pub fn report(&self) -> NodeReport {
        self.control(&["REPORT"]).unwrap()
    }
}

fn spawn(program: &str, args: &[String], dir: &TempDir) -> Child {
    let log = std::fs::OpenOptions::new().create(true).append(true).open(dir.path().join("log")).unwrap();
    let mut command = Command::new(program);
    let clock = dir.path().join(CLOCK_FILE);
    if clock.exists() {
        command.env("LD_PRELOAD", faketime()).env("FAKETIME_TIMESTAMP_FILE", clock);
        command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
    Child::spawn(command.args(args).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log))
        .unwrap()
}

/// The path of the libfaketime library.
pub fn faketime() -> String {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/test/libfaketime");
    let output = Command::new(script).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of {} on port {}\n{}", self.program, self.port, self.log());
        }
    }
}

pub trait Run {
    fn run<T: FromRedisValue>(&mut self, args: &[&str]) -> RedisResult<T>;
}

impl Run for Connection {
    fn run<T: FromRedisValue>(&mut self, args: &[&str]) -> RedisResult<T> {
        let (name, rest) = args.split_first().unwrap();
        redis::cmd(name).arg(rest).query(self)
    }
}
