//! Creates CPU contention and CPU limits.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{fs, io};

/// Threads that keep cores busy until this is dropped.
pub(crate) struct Spinners(Arc<AtomicBool>);

impl Spinners {
    pub(crate) fn start(count: usize) -> Self {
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

/// Keeps a process in a cgroup with a CPU limit, like a container's, until this is dropped.
pub(crate) struct CpuLimit {
    group: PathBuf,
    /// The cgroup that the process came from.
    origin: PathBuf,
}

impl CpuLimit {
    /// Limits a process to a percentage of a core. Requires root.
    pub(crate) fn new(pid: i32, percent: u8) -> io::Result<Self> {
        // Use cgroup v1 if available, or else v2. The period is 100 ms in both.
        let (root, controller, quota) = if Path::new("/sys/fs/cgroup/cpu").exists() {
            (Path::new("/sys/fs/cgroup/cpu"), "cpu", "cpu.cfs_quota_us")
        } else {
            fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+cpu")?;
            (Path::new("/sys/fs/cgroup"), "", "cpu.max")
        };
        let memberships = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let origin = root.join(group_of(&memberships, controller).unwrap_or_default());
        let group = root.join(format!("kv-e2e-cpu-{pid}"));
        fs::create_dir(&group)?;
        let limit = Self { group, origin };
        fs::write(limit.group.join(quota), (u32::from(percent) * 1000).to_string())?;
        fs::write(limit.group.join("cgroup.procs"), pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // Moving fails for a process that has just exited, and a leftover empty cgroup is harmless.
        for pid in fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default().lines() {
            let _ = fs::write(self.origin.join("cgroup.procs"), pid);
        }
        let _ = fs::remove_dir(&self.group);
    }
}

/// Finds a process's cgroup in `/proc/PID/cgroup`, relative to the root. `controller` is empty for cgroup v2.
fn group_of<'a>(memberships: &'a str, controller: &str) -> Option<&'a str> {
    memberships.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use super::group_of;

    #[test]
    fn a_cgroup_is_found_in_both_versions() {
        let memberships = "3:cpuset:/a\n2:cpu,cpuacct:/b/c\n0::/d\n";
        assert_eq!(group_of(memberships, "cpu"), Some("b/c"));
        assert_eq!(group_of(memberships, ""), Some("d"));
    }
}
