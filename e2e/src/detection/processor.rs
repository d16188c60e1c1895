//! Creates CPU contention.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use rustix::io::Errno;

/// Threads that keep cores busy until this is dropped.
pub(super) struct Spinners(Arc<AtomicBool>);

impl Spinners {
    pub(super) fn start(count: usize) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        for _ in 0..count {
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || {
                while !is_over.load(Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        Self(is_over)
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// One cgroup per process, with a CPU limit like a container's.
#[derive(Default)]
pub(super) struct Throttle(BTreeMap<i32, PathBuf>);

impl Throttle {
    /// Limits a process to a quarter of a core, unless it has exited. Requires root.
    pub(super) fn take(&mut self, pid: i32) -> io::Result<()> {
        if self.0.contains_key(&pid) {
            return Ok(());
        }
        // Use cgroup v1 if available, or else v2. The period is 100 ms in both.
        let first = Path::new("/sys/fs/cgroup/cpu");
        let (top, limit) = if first.exists() {
            (first, "cpu.cfs_quota_us")
        } else {
            (Path::new("/sys/fs/cgroup"), "cpu.max")
        };
        let group = top.join(format!("kv-bench-{pid}"));
        std::fs::create_dir(&group)?;
        let group = self.0.entry(pid).or_insert(group);
        std::fs::write(group.join(limit), "25000")?;
        match std::fs::write(group.join("cgroup.procs"), pid.to_string()) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(()),
            outcome => outcome,
        }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // A leftover empty cgroup is harmless.
        self.0.values().for_each(|group| _ = std::fs::remove_dir(group));
    }
}
