//! Memory-limited cgroups that simulate containers. Creating them requires root.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::{skip_outside_ci, until};

/// A dedicated cgroup, removed on drop once its processes have exited. The fields are its directory and its limit file.
pub struct Group(PathBuf, &'static str);

impl Group {
    /// Creates a cgroup whose processes are OOM-killed if they use more than `bytes` in total.
    pub fn with_memory(bytes: u64) -> Option<Self> {
        static NUMBER: AtomicUsize = AtomicUsize::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("kv-test-{}-{number}", std::process::id());
        // cgroup v1 and v2.
        let ways = [("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")];
        let (top, limit) = ways.into_iter().find(|(top, _)| Path::new(top).exists())?;
        let group = Self(Path::new(top).join(name), limit);
        let made = std::fs::create_dir(&group.0)
            .and_then(|()| std::fs::File::options().write(true).open(group.0.join(limit)))
            .and_then(|mut file| write!(file, "{bytes}"));
        if let Err(error) = made {
            skip_outside_ci(&format!("limiting memory needs root: {error}"));
            return None;
        }
        Some(group)
    }

    pub fn set_limit(&self, bytes: u64) {
        std::fs::write(self.0.join(self.1), bytes.to_string()).unwrap();
    }

    /// Counts socket queues toward the usage that processes see, as cgroup v2 always does. Call this before they connect.
    pub fn count_socket_queues(&self) {
        let limit = self.0.join("memory.kmem.tcp.limit_in_bytes");
        if limit.exists() {
            std::fs::write(limit, (1_u64 << 40).to_string()).unwrap();
        }
    }

    /// The file to which a process writes its ID to join the cgroup.
    pub fn process_list(&self) -> PathBuf {
        self.0.join("cgroup.procs")
    }

    /// Moves a process into the cgroup. Only its subsequent allocations count.
    pub fn take(&self, pid: u32) {
        std::fs::write(self.process_list(), pid.to_string()).unwrap();
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if self.0.exists() && !std::thread::panicking() {
            until("its processes are gone", || std::fs::remove_dir(&self.0).is_ok());
        } else {
            let _ = std::fs::remove_dir(&self.0);
        }
    }
}
