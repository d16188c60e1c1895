//! Benchmark server processes, pinned to a core and given their own ports and directories.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kv_testkit::{Child, free_port};
use tempfile::TempDir;

use super::link::Link;
use super::{ALL_CORES, SERVER_CORE, process};
use crate::cluster::{Error, Programs, Result};

/// Startup timeout, which allows for loading a large snapshot.
const START_WITHIN: Duration = Duration::from_secs(120);
/// Request timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// Readiness polling interval. Each poll slows down a server that is loading.
const POLL: Duration = Duration::from_millis(10);
/// Settings for all servers. `maxclients` allows for both the idle and the active connections.
const SETTINGS: [&str; 10] = [
    "--bind",
    "127.0.0.1",
    "--save",
    "",
    "--appendonly",
    "no",
    "--maxclients",
    "12000",
    "--protected-mode",
    "no",
];

/// A server binary.
#[derive(Clone, Debug)]
pub struct Program {
    path: PathBuf,
    /// The value of the `io-threads` directive.
    io_threads: usize,
    /// The cores that the server may use.
    cores: &'static [usize],
    /// The server's name and version.
    pub version: String,
}

impl Program {
    /// Inspects the binary at `path`.
    ///
    /// # Errors If the binary cannot run, or its `--version` output is not in the Redis format.
    pub fn new(path: PathBuf) -> Result<Self> {
        let output = Command::new(&path).arg("--version").output().map_err(|error| failed(&path, &error))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = version(&text).ok_or_else(|| failed(&path, &format!("no version in {text:?}")))?;
        Ok(Self { path, io_threads: 1, cores: &[SERVER_CORE], version })
    }

    /// For any release of our node, the directory that also contains its operator.
    pub(super) fn installation(&self) -> Option<Programs> {
        let directory = self.path.parent().filter(|_| self.version.starts_with("kv-node"))?;
        Some(Programs(directory.to_owned()))
    }

    /// Returns a copy that runs on all cores.
    #[must_use]
    pub fn everywhere(&self) -> Self {
        Self { cores: &ALL_CORES, ..self.clone() }
    }

    /// Returns a copy that runs on all cores with the given number of I/O threads.
    #[must_use]
    pub fn threaded(&self, io_threads: usize) -> Self {
        Self { io_threads, ..self.everywhere() }
    }
}

/// Extracts a name such as "Valkey 9.1.2" from `--version` output. Our node reports the compatible Redis
/// version there, and its own version in the build field.
fn version(text: &str) -> Option<String> {
    let (name, rest) = text.split_once(" server v=")?;
    let own = rest.split_whitespace().find_map(|word| word.strip_prefix("build=kv-"));
    Some(format!("{name} {}", own.or_else(|| rest.split_whitespace().next())?))
}

fn failed(program: &Path, problem: &dyn std::fmt::Display) -> Error {
    Error::Command { command: program.display().to_string(), output: problem.to_string() }
}

/// A child process that is killed on drop.
pub struct Process(Child);

impl Process {
    /// Starts `program` on these cores.
    ///
    /// # Errors If the process cannot be started.
    pub fn on_cores(cores: &[usize], program: &Path, set_up: impl FnOnce(&mut Command)) -> Result<Self> {
        let mut command = on_cores(cores, program);
        set_up(&mut command);
        Ok(Self(Child::spawn(&mut command)?))
    }

    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Checks that the process is still running.
    ///
    /// # Errors If the process has exited.
    pub fn runs(&mut self) -> Result<()> {
        match self.0.try_wait()? {
            None => Ok(()),
            Some(status) => Err(Error::Unexpected(format!("the process exited: {status}"))),
        }
    }
}

/// Builds a command that runs `program` pinned to `cores`. The spawned child's PID is that of `program`.
pub fn on_cores(cores: &[usize], program: &Path) -> Command {
    let cores: Vec<String> = cores.iter().map(ToString::to_string).collect();
    let mut command = Command::new("taskset");
    command.arg("-c").arg(cores.join(",")).arg(program).stdin(Stdio::null());
    command
}

/// A running server. Dropping it kills the process and removes its directory.
pub struct Server {
    process: Process,
    folder: TempDir,
    /// The listen address.
    pub address: SocketAddr,
}

impl Server {
    /// Starts an empty server and waits until it is ready.
    ///
    /// # Errors
    /// If the server does not become ready.
    pub fn start(program: &Program) -> Result<Self> {
        Self::start_with(program, &[])
    }

    /// Starts a server with additional settings.
    ///
    /// # Errors
    /// If the server does not become ready.
    pub fn start_with(program: &Program, settings: &[&str]) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("kv-peer-").tempdir()?;
        Self::start_in(program, folder, settings)
    }

    fn start_in(program: &Program, folder: TempDir, settings: &[&str]) -> Result<Self> {
        let address = loopback(free_port());
        let output = File::create(folder.path().join("log"))?;
        let errors = output.try_clone()?;
        let process = Process::on_cores(program.cores, &program.path, |command| {
            command.args(["--port", &address.port().to_string()]).arg("--dir").arg(folder.path());
            command.args(["--io-threads", &program.io_threads.to_string()]);
            command.args(SETTINGS).args(settings).stdout(output).stderr(errors);
        })?;
        Self::of(&program.path, process, folder, address)
    }

    /// Waits until a process is ready. Its output is expected in the file `log` in `folder`.
    pub(super) fn of(program: &Path, process: Process, folder: TempDir, address: SocketAddr) -> Result<Self> {
        Self::once(program, process, folder, address, |server| {
            Ok(redis::cmd("PING").exec(&mut server.connect()?)?)
        })
    }

    /// Like [`Server::of`], with a custom readiness probe.
    pub(super) fn once(
        program: &Path,
        process: Process,
        folder: TempDir,
        address: SocketAddr,
        probe: impl Fn(&Self) -> Result<()>,
    ) -> Result<Self> {
        let log = folder.path().join("log");
        let mut server = Self { process, folder, address };
        server.serves(probe).map_err(|problem| {
            let said = std::fs::read_to_string(&log).unwrap_or_default();
            failed(program, &format!("{problem}; server log: {said}"))
        })?;
        Ok(server)
    }

    /// Kills the server and starts `program` on its files. Also returns the seconds until it was ready.
    ///
    /// # Errors
    /// If the server does not become ready.
    pub fn restart(self, program: &Program) -> Result<(Self, f64)> {
        let Self { process, folder, .. } = self;
        drop(process);
        let began = Instant::now();
        let server = Self::start_in(program, folder, &[])?;
        Ok((server, began.elapsed().as_secs_f64()))
    }

    /// Saves a snapshot, stops the server and returns its directory.
    pub(super) fn into_snapshot(self) -> Result<TempDir> {
        let mut link = self.link()?;
        link.query::<()>("BGSAVE")?;
        until(&mut link, "INFO persistence", |info| info.contains("rdb_bgsave_in_progress:0"))?;
        Ok(self.folder)
    }

    /// Starts a server from the snapshot in another directory.
    pub(super) fn load(program: &Program, from: &Path, settings: &[&str]) -> Result<Self> {
        const SNAPSHOT: &str = "dump.rdb";
        let folder = tempfile::Builder::new().prefix("kv-peer-").tempdir()?;
        std::fs::hard_link(from.join(SNAPSHOT), folder.path().join(SNAPSHOT))?;
        Self::start_in(program, folder, settings)
    }

    pub(super) fn link(&self) -> Result<Link> {
        Ok(Link::connect(self.address, None)?)
    }

    fn serves(&mut self, probe: impl Fn(&Self) -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + START_WITHIN;
        loop {
            let Err(last) = probe(self).map_err(|error| error.to_string()) else { return Ok(()) };
            self.process.runs()?;
            if Instant::now() > deadline {
                let what = format!("an answer from {}", self.address);
                return Err(Error::TooLate { what, waited_s: START_WITHIN.as_secs(), last });
            }
            std::thread::sleep(POLL);
        }
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// If connecting fails.
    pub fn connect(&self) -> Result<redis::Connection> {
        let client = redis::Client::open(format!("redis://{}", self.address))?;
        let connection = client.get_connection_with_timeout(ANSWER_WITHIN)?;
        connection.set_read_timeout(Some(ANSWER_WITHIN))?;
        connection.set_write_timeout(Some(ANSWER_WITHIN))?;
        Ok(connection)
    }

    /// The server's PID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Waits for the RSS to stabilize, and returns it in bytes.
    ///
    /// # Errors
    /// If the process has exited.
    pub fn settled_rss(&self) -> Result<f64> {
        const CALM: Duration = Duration::from_millis(500);
        const MAX_WAIT: Duration = Duration::from_secs(5);
        let began = Instant::now();
        let (mut last, mut since) = (process::rss(self.pid())?, began);
        loop {
            std::thread::sleep(CALM / 5);
            let now = process::rss(self.pid())?;
            if (now - last).abs() > last / 1000.0 {
                (last, since) = (now, Instant::now());
            }
            if since.elapsed() >= CALM || began.elapsed() >= MAX_WAIT {
                return Ok(now);
            }
        }
    }
}

/// Repeats a request until its reply satisfies `is_wanted`.
pub(super) fn until(link: &mut Link, request: &str, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
    let began = Instant::now();
    loop {
        let last: String = link.query(request)?;
        if is_wanted(&last) {
            return Ok(());
        }
        if began.elapsed() > START_WITHIN {
            let what = format!("the awaited reply to {request}");
            return Err(Error::TooLate { what, waited_s: START_WITHIN.as_secs(), last });
        }
        std::thread::sleep(POLL);
    }
}

/// Pins all threads of a running process to one core.
pub(super) fn move_to(core: usize, pid: u32) -> Result<()> {
    let output =
        Command::new("taskset").args(["-a", "-p", "-c", &core.to_string(), &pid.to_string()]).output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed("taskset".as_ref(), &String::from_utf8_lossy(&output.stderr)))
    }
}

pub(super) fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_told_as_their_users_know_them() {
        let parsed = |text| version(text).unwrap();
        assert_eq!(
            parsed("Valkey server v=9.1.2 sha=0:0 malloc=jemalloc-5.3.0 bits=64 build=ab\n"),
            "Valkey 9.1.2"
        );
        assert_eq!(parsed("Redis server v=7.0.15 sha=0:0 malloc=libc bits=64 build=cd"), "Redis 7.0.15");
        assert_eq!(
            parsed("kv-node server v=7.2.0 sha=0:0 malloc=libc bits=64 build=kv-0.1.0"),
            "kv-node 0.1.0"
        );
        assert_eq!(version("bash 5.2"), None);
    }
}
