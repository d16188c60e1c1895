//! Reads the memory limit and free memory of this process's cgroups, which may be nested.
//!
//! Source: "Control Group v2" and "Memory Resource Controller" (v1) in the kernel documentation.

use std::path::Path;

/// cgroup v1 reports "no limit" as a number near 2⁶³.
const UNLIMITED: u64 = 1 << 60;

/// The memory of a container, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The usage at which the kernel kills a process.
    pub limit: u64,
    /// The part of the limit that is unused or reclaimable.
    pub free: u64,
}

/// The file names used by one cgroup version.
struct Version {
    limit: &'static str,
    usage: &'static str,
    /// Memory that the kernel reclaims before it OOM-kills a process: the page cache and reclaimable slab.
    caches: &'static [&'static str],
    /// The file that reports kernel memory usage, if `memory.stat` does not.
    kernel: Option<&'static str>,
}

const V1: Version = Version {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    caches: &["total_inactive_file", "total_active_file"],
    kernel: Some("memory.kmem.usage_in_bytes"),
};

/// Cgroup v1 does not say how much kernel memory is reclaimable. Page tables and thread stacks take about this much.
const UNRECLAIMABLE_KERNEL: u64 = 1536 << 10;

const V2: Version = Version {
    limit: "memory.max",
    usage: "memory.current",
    caches: &["inactive_file", "active_file", "slab_reclaimable"],
    kernel: None,
};

/// Returns the lowest limit and the lowest free memory across this process's cgroups, or `None` if there is
/// no limit. `root` is the filesystem root.
#[must_use]
pub fn memory(root: &Path) -> Option<Memory> {
    let groups = crate::around(root, "memory").into_iter();
    groups
        .filter_map(|group| of_group(&group.folder, if group.is_v2 { &V2 } else { &V1 }))
        .reduce(|a, b| Memory { limit: a.limit.min(b.limit), free: a.free.min(b.free) })
}

/// The memory of one cgroup. `None` if it has no limit.
fn of_group(group: &Path, version: &Version) -> Option<Memory> {
    let read = |name: &str| std::fs::read_to_string(group.join(name)).ok();
    let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
    let (limit, usage) = (number(version.limit).filter(|limit| *limit < UNLIMITED)?, number(version.usage)?);
    let stat = read("memory.stat").unwrap_or_default();
    let lines = stat.lines().filter_map(|line| line.split_once(' '));
    let caches = lines.filter(|(name, _)| version.caches.contains(name));
    let caches: u64 = caches.filter_map(|(_, bytes)| bytes.trim().parse::<u64>().ok()).sum();
    let kernel_caches = version.kernel.and_then(number).unwrap_or(0).saturating_sub(UNRECLAIMABLE_KERNEL);
    let used = usage.saturating_sub(caches + kernel_caches);
    Some(Memory { limit, free: limit.saturating_sub(used) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::system;

    #[test]
    fn the_nearest_limit_counts_without_the_files_that_are_kept() {
        let root = system(&[
            (
                "proc/self/mountinfo",
                "30 23 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n",
            ),
            ("proc/self/cgroup", "0::/kubepods/pod/one\n"),
            ("sys/fs/cgroup/kubepods/pod/memory.max", "5000\n"),
            ("sys/fs/cgroup/kubepods/pod/memory.current", "4000\n"),
            ("sys/fs/cgroup/kubepods/pod/one/memory.max", "1000\n"),
            ("sys/fs/cgroup/kubepods/pod/one/memory.current", "900\n"),
            ("sys/fs/cgroup/kubepods/pod/one/memory.stat", "anon 1\nactive_file 200\ninactive_file 100\n"),
            ("sys/fs/cgroup/kubepods/memory.max", "max\n"),
            ("sys/fs/cgroup/kubepods/memory.current", "9000\n"),
        ]);
        assert_eq!(memory(root.path()), Some(Memory { limit: 1000, free: 400 }));
    }

    #[test]
    fn a_container_sees_its_group_at_the_top() {
        let v1 = "40 39 0:33 /docker/a /sys/fs/cgroup/memory ro master:9 - cgroup cgroup rw,memory\n\
                  41 39 0:34 /docker/a /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n";
        let files = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "700"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "600"),
            (
                "sys/fs/cgroup/memory/memory.stat",
                "active_file 1\ntotal_active_file 50\ntotal_inactive_file 0\n",
            ),
            ("proc/self/mountinfo", v1),
        ];
        for own in ["4:memory:/docker/a\n", "4:memory:/\n", "4:memory:/../b\n"] {
            let root = system(&[&files[..], &[("proc/self/cgroup", own)]].concat());
            assert_eq!(memory(root.path()), Some(Memory { limit: 700, free: 150 }), "{own}");
        }
        assert_eq!(memory(system(&[]).path()), None);
    }
}
