//! A cgroup with a memory limit that includes the page cache. Requires root.

use std::path::{Path, PathBuf};

use crate::cluster::{Error, Result};

/// The cgroup is removed on drop, provided that its processes have exited.
pub(super) struct Container(PathBuf);

impl Container {
    /// Creates a cgroup limited to `bytes`, and moves a process into it.
    pub(super) fn around(pid: u32, bytes: usize) -> Result<Self> {
        let ways = [("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")];
        let way = ways.into_iter().find(|(top, _)| Path::new(top).exists());
        let (top, limit) =
            way.ok_or_else(|| Error::Unexpected("this system has no control groups".to_owned()))?;
        let group = Self(Path::new(top).join(format!("kv-bench-{pid}")));
        std::fs::create_dir(&group.0)
            .and_then(|()| std::fs::write(group.0.join(limit), bytes.to_string()))
            .map_err(|error| Error::Unexpected(format!("cannot limit memory (requires root): {error}")))?;
        group.add(pid)?;
        Ok(group)
    }

    pub(super) fn add(&self, pid: u32) -> Result<()> {
        Ok(std::fs::write(self.0.join("cgroup.procs"), pid.to_string())?)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}
