//! Injects partial failures of the network, DNS, CPU, disk and file descriptors into real processes. Requires root.
//!
//! A sandbox is a thread with its own network and mount namespaces. The threads and processes that it starts
//! inherit them, so faults affect nothing else, and several sandboxes can run in parallel. All processes use the
//! loopback interface. `host.sh` marks the connections that each of them opens, so that a packet filter can tell
//! them apart.

pub(crate) mod cpu;
pub(crate) mod dns;
mod fault;
pub(crate) mod network;

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, unshare};

use crate::cluster::{Error, Programs, Result};
pub use fault::{Fault, Injected};

/// A process that faults can target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The process ID.
    pub pid: i32,
    /// The data port, which also identifies the host.
    pub port: u16,
    /// The other ports that the process listens on.
    pub other_ports: Vec<u16>,
}

impl Host {
    /// The ID of the operator and its proxy, for [`Fault::UnreachableFrom`].
    pub const OPERATOR: u16 = 1;

    /// The address of the data port.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

/// Private network and mount namespaces.
pub struct Sandbox {
    directory: PathBuf,
    /// On another thread, a fault could be applied to the namespaces of the whole host.
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl Sandbox {
    /// Whether this process may create namespaces.
    #[must_use]
    pub fn is_available() -> bool {
        std::thread::spawn(enter_namespaces).join().is_ok_and(|entered| entered.is_ok())
    }

    /// Runs `body` in a new sandbox with its own async runtime, and blocks until it returns.
    ///
    /// # Errors
    /// If the sandbox cannot be set up, or `body` fails.
    pub fn run<T: Send>(body: impl AsyncFnOnce(&Self) -> Result<T> + Send) -> Result<T> {
        // Deleted from outside the sandbox, where its volumes are not mounted.
        let directory = tempfile::Builder::new().prefix("kv-sandbox-").tempdir()?;
        let inside = || {
            let sandbox = Self::enter(directory.path())?;
            let runtime =
                tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            runtime.block_on(body(&sandbox))
        };
        let name = std::thread::current().name().unwrap_or("sandbox").to_owned();
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name(name).spawn_scoped(scope, inside)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Like [`Sandbox::run`], but reports the calling test as skipped if it may not create namespaces.
    ///
    /// # Errors
    /// If the sandbox cannot be set up, or `body` fails.
    pub fn test(body: impl AsyncFnOnce(&Self) -> Result<()> + Send) -> Result<()> {
        if Self::is_available_or_skip() { Self::run(body) } else { Ok(()) }
    }

    /// Like [`Sandbox::is_available`], but also reports the calling test as skipped if the result is false.
    #[must_use]
    pub fn is_available_or_skip() -> bool {
        let is_available = Self::is_available();
        if !is_available {
            kv_testkit::skip_outside_ci("injecting partial failures needs root");
        }
        is_available
    }

    fn enter(directory: &Path) -> Result<Self> {
        enter_namespaces()?;
        run("mount --make-rprivate /", &[])?;
        network::SETUP.iter().try_for_each(|command| run(command, &[]).map(drop))?;
        Ok(Self { directory: directory.to_owned(), _stays_on_its_thread: PhantomData })
    }

    /// Gives each server that starts from now on its own file system, which the volume faults require.
    ///
    /// # Errors
    /// If the sandbox's directory cannot be written.
    pub fn enable_volumes(&self) -> Result<()> {
        Ok(std::fs::write(self.directory.join("has-volumes"), "")?)
    }

    /// Makes the node with this name run another binary, given by its absolute path.
    ///
    /// # Errors
    /// If the sandbox's directory cannot be written, or the node already has its own binary.
    pub fn choose_binary(&self, node: &str, binary: &Path) -> Result<()> {
        Ok(std::os::unix::fs::symlink(binary, self.directory.join(format!("{node}.target")))?)
    }

    /// Returns a stand-in for `binary` whose processes are hosts. They must get their port with `--port`, and
    /// their data directory with `--dir`.
    pub(crate) fn wrap(&self, binary: &Path) -> Result<PathBuf> {
        let script = self.directory.join(binary.file_name().unwrap_or_default());
        if !script.exists() {
            std::os::unix::fs::symlink(
                std::fs::canonicalize(binary)?,
                script.with_added_extension("target"),
            )?;
            // Another process writes the executable, because a descriptor that leaks into a concurrently spawned
            // child would make running it fail with ETXTBSY.
            let source = self.directory.join("host.sh");
            std::fs::write(&source, include_str!("host.sh"))?;
            run("install", &[&source, &script])?;
        }
        Ok(script)
    }

    /// Stand-ins for `kv-operator` and `kv-node`.
    pub(crate) fn programs(&self) -> Result<Programs> {
        let real = Programs::find()?;
        self.wrap(&real.path("kv-operator"))?;
        self.wrap(&real.path("kv-node"))?;
        Ok(Programs(self.directory.clone()))
    }

    fn volume(&self, host: &Host) -> PathBuf {
        self.directory.join(format!("{}.volume", host.port))
    }
}

/// Moves the calling thread into new namespaces.
fn enter_namespaces() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)
        .map_err(|error| Error::Unexpected(format!("cannot create namespaces, which requires root: {error}")))
}

/// Runs the space-separated words of `line` followed by `paths`, and returns the command's standard output.
fn run(line: &str, paths: &[&Path]) -> Result<String> {
    let failed = |output| Error::Command { command: format!("{line} {paths:?}"), output };
    let mut words = line.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or_default());
    let output = command.args(words).args(paths).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
