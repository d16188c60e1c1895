//! Gives each node, proxy and `kv-backup` process of local clusters its own memory cgroup, and measures its
//! peak memory.
//!
//! The operator looks for binaries next to its own. It is therefore run from a directory in which each of them
//! is a script that enters a new cgroup first, so limits apply from the start, including after a restart.

use std::fmt;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::{Error, Programs, Result};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The memory limit of each kind of process, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The limit of each node.
    pub node: u64,
    /// The limit of each proxy.
    pub proxy: u64,
    /// The limit of each `kv-backup`, together with the nodes that it starts.
    pub backup: u64,
}

impl Limits {
    /// The same limit for all processes.
    #[must_use]
    pub fn each(bytes: u64) -> Self {
        Self { node: bytes, proxy: bytes, backup: bytes }
    }
}

/// The memory use of one container, in bytes. A restarted process gets a new container.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// `kv-node`, `kv-proxy` or `kv-backup`.
    pub binary: String,
    /// The node's name, or the last argument of another binary, which is usually its configuration file.
    pub name: String,
    /// The PID of the main process.
    pub pid: i32,
    /// The container's memory limit.
    pub limit: u64,
    /// The highest sample of anonymous memory. Includes child processes if limits are enforced.
    pub peak_anonymous: u64,
    /// The main process's peak RSS, which includes mapped files and spikes between samples.
    pub peak_resident: u64,
    /// Whether the kernel has OOM-killed a process of the container.
    pub oom_killed: bool,
    /// Whether the main process has exited.
    pub exited: bool,
}

impl Usage {
    /// Whether the container was OOM-killed, or would have been if limits were enforced.
    #[must_use]
    pub fn exceeded(&self) -> bool {
        self.oom_killed || self.peak_anonymous > self.limit
    }

    /// Parses a line that `container.sh` has logged.
    fn started(line: &str) -> Self {
        let mut words = line.split_whitespace();
        let pid = words.next().and_then(|word| word.parse().ok()).unwrap_or_default();
        let limit = words.next().and_then(|word| word.parse().ok()).unwrap_or_default();
        let binary = words.next().unwrap_or_default().to_owned();
        let node = words.clone().skip_while(|word| *word != "--kv-node-name").nth(1);
        let name = node.or(words.next_back()).unwrap_or_default().to_owned();
        Self { binary, name, pid, limit, ..Self::default() }
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [anonymous, resident, limit] =
            [self.peak_anonymous, self.peak_resident, self.limit].map(|bytes| bytes >> 20);
        let killed = if self.oom_killed { ", OOM-killed" } else { "" };
        write!(out, "{} {} (PID {}): ", self.binary, self.name, self.pid)?;
        write!(out, "peak {anonymous} MiB anonymous, {resident} MiB resident, limit {limit} MiB{killed}")
    }
}

/// The file and field names of one cgroup version.
struct Version {
    root: &'static str,
    limit: &'static str,
    swap: &'static str,
    events: &'static str,
    anonymous: &'static str,
}

const V1: Version = Version {
    root: "/sys/fs/cgroup/memory",
    limit: "memory.limit_in_bytes",
    swap: "memory.swappiness",
    events: "memory.oom_control",
    anonymous: "total_rss",
};

const V2: Version = Version {
    root: "/sys/fs/cgroup",
    limit: "memory.max",
    swap: "memory.swap.max",
    events: "memory.events",
    anonymous: "anon",
};

/// The parent of the containers' cgroups.
struct Parent {
    path: PathBuf,
    version: &'static Version,
}

impl Parent {
    /// Returns `None` if this process cannot create memory cgroups.
    fn create() -> Option<Self> {
        let is_v1 = Path::new(V1.root).exists();
        let version = if is_v1 { &V1 } else { &V2 };
        let path = Path::new(version.root).join(format!("kv-e2e-{:x}", fastrand::u64(..)));
        fs::create_dir(&path).ok()?;
        let is_usable = path.join(version.limit).exists()
            && (is_v1 || fs::write(path.join("cgroup.subtree_control"), "+memory").is_ok());
        if !is_usable {
            let _ = fs::remove_dir(&path);
        }
        is_usable.then_some(Self { path, version })
    }

    /// Removes all cgroups, allowing killed processes some time to exit.
    fn remove(&self) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while fs::remove_dir(&self.path).is_err() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
            for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
                let _ = fs::remove_dir(entry.path());
            }
        }
    }
}

/// The state that is shared with the sampling thread.
struct Meter {
    parent: Option<Parent>,
    started: PathBuf,
    usage: Mutex<Vec<Usage>>,
}

impl Meter {
    fn sample(&self) -> Vec<Usage> {
        let mut all = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let (started, known) = (read(&self.started), all.len());
        let complete = started.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        all.extend(complete.skip(known).map(Usage::started));
        for usage in all.iter_mut().filter(|usage| !usage.exited) {
            let status = read(format!("/proc/{}/status", usage.pid));
            let bytes = |name| field(&status, name).unwrap_or(0) * 1024;
            usage.exited = bytes("VmHWM:") == 0;
            usage.peak_resident = usage.peak_resident.max(bytes("VmHWM:"));
            let mut anonymous = bytes("RssAnon:");
            if let Some(Parent { path, version }) = &self.parent {
                let number = |file, name| field(&read(path.join(usage.pid.to_string()).join(file)), name);
                // The statistics are approximate, but the kernel never lets a cgroup exceed its limit.
                anonymous =
                    number("memory.stat", version.anonymous).unwrap_or(0).max(anonymous).min(usage.limit);
                usage.oom_killed = number(version.events, "oom_kill").is_some_and(|kills| kills > 0);
            }
            usage.peak_anonymous = usage.peak_anonymous.max(anonymous);
        }
        all.clone()
    }
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// The containers of one or more local clusters. See [`super::local::Local::up_in`].
pub struct Containers {
    binaries: TempDir,
    meter: Arc<Meter>,
    _stop_sampling: Sender<()>,
}

impl Containers {
    /// Prepares containers. Where cgroups cannot be created, memory is measured but not limited.
    ///
    /// # Errors
    /// If a binary is missing, or the temporary directory cannot be written.
    pub fn new(limits: Limits) -> Result<Arc<Self>> {
        let programs = Programs::find()?;
        let binaries = tempfile::Builder::new().prefix("kv-containers-").tempdir()?;
        let started = binaries.path().join("started");
        let meter = Arc::new(Meter { parent: Parent::create(), started, usage: Mutex::default() });
        if meter.parent.is_none() {
            kv_testkit::skip("memory limits are not enforced, because creating cgroups needs root");
        }
        let (stop, stopped) = channel();
        let containers = Self { binaries, meter: Arc::clone(&meter), _stop_sampling: stop };
        containers.install(&programs, limits)?;
        std::thread::spawn(move || {
            while stopped.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                meter.sample();
            }
        });
        Ok(Arc::new(containers))
    }

    /// Selects the binaries for the processes that start from now on. No operator may be running.
    pub(crate) fn install(&self, real: &Programs, limits: Limits) -> Result<()> {
        let cgroup = self.meter.parent.as_ref().map_or_else(
            || "\n\n".to_owned(),
            |Parent { path, version }| format!("{}\n{}\n{}", path.display(), version.limit, version.swap),
        );
        for (binary, limit) in
            [("kv-node", limits.node), ("kv-proxy", limits.proxy), ("kv-backup", limits.backup)]
        {
            let script = self.programs().path(binary);
            let settings = format!("{}\n{limit}\n{cgroup}\n", real.path(binary).display());
            fs::write(script.with_extension("settings"), settings)?;
            fs::write(&script, include_str!("container.sh"))?;
            fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        }
        // The operator would resolve a symbolic link. Another process makes the copy, because a descriptor that
        // leaks into a concurrently spawned child would make running the copy fail with ETXTBSY.
        let (from, to) = (fs::canonicalize(real.path("kv-operator"))?, self.programs().path("kv-operator"));
        if to.exists() {
            fs::remove_file(&to)?;
        }
        if fs::hard_link(&from, &to).is_err()
            && !std::process::Command::new("cp").args([&from, &to]).status()?.success()
        {
            return Err(Error::Unexpected(format!("cannot copy {} to {}", from.display(), to.display())));
        }
        Ok(())
    }

    /// The binaries. Each `kv-node`, `kv-proxy` or `kv-backup` that is run from here gets a container.
    #[must_use]
    pub fn programs(&self) -> Programs {
        Programs(self.binaries.path().to_owned())
    }

    /// Whether the kernel enforces the limits, which requires root.
    #[must_use]
    pub fn are_enforced(&self) -> bool {
        self.meter.parent.is_some()
    }

    /// The memory use of all containers so far, in the order in which they started.
    #[must_use]
    pub fn usage(&self) -> Vec<Usage> {
        self.meter.sample()
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        self.meter.parent.iter().for_each(Parent::remove);
    }
}
