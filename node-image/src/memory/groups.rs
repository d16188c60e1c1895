//! The memory that control groups leave to this process. Containers are limited by them, and can be nested.
//!
//! Source: "Control Group v2" and "Memory Resource Controller" (v1) of the kernel's documentation.

use std::path::Path;

use crate::cgroups;

/// The names of the files in one version of control groups.
struct Version {
    limit: &'static str,
    usage: &'static str,
    /// Memory that the kernel reclaims before it ends a process: cached files, and its records of them.
    caches: &'static [&'static str],
    /// The file with the size of those records, where `memory.stat` lacks it.
    kernel: Option<&'static str>,
}

const V1: Version = Version {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    caches: &["total_inactive_file", "total_active_file"],
    kernel: Some("memory.kmem.usage_in_bytes"),
};

const V2: Version = Version {
    limit: "memory.max",
    usage: "memory.current",
    caches: &["inactive_file", "active_file", "slab_reclaimable"],
    kernel: None,
};

/// How many bytes each group with a limit leaves to the process. `root` is the root directory of the system's files.
pub(super) fn free(root: &Path) -> Vec<u64> {
    let groups = cgroups::around(root, "memory").into_iter();
    groups.filter_map(|group| of_group(&group.folder, if group.is_v2 { &V2 } else { &V1 })).collect()
}

/// How many bytes a group leaves. `None` if it has no limit.
fn of_group(group: &Path, version: &Version) -> Option<u64> {
    let read = |name: &str| std::fs::read_to_string(group.join(name)).ok();
    let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
    let (limit, usage) = (number(version.limit)?, number(version.usage)?);
    let stat = read("memory.stat").unwrap_or_default();
    let lines = stat.lines().filter_map(|line| line.split_once(' '));
    let caches = lines.filter(|(name, _)| version.caches.contains(name));
    let caches: u64 = caches.filter_map(|(_, bytes)| bytes.trim().parse::<u64>().ok()).sum();
    Some(limit.saturating_sub(usage.saturating_sub(caches + version.kernel.and_then(number).unwrap_or(0))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroups::tests::system;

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
        assert_eq!(free(root.path()), [400, 1000]);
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
            assert_eq!(free(root.path()), [150], "{own}");
        }
        assert_eq!(free(system(&[]).path()), [0; 0]);
    }
}
