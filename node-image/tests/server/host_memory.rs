//! Tests of a node that has neither a container limit nor `maxmemory`. A mount namespace replaces `/proc/meminfo`.

use std::io::Write as _;
use std::process::Command;

use crate::support::{Process, Run as _, until};

const MOUNT: [&str; 5] =
    ["--map-root-user", "--mount", "sh", "-c", r#"mount --bind "$0" /proc/meminfo && exec "$@""#];

fn set_available(node: &Process, megabytes: u64) {
    std::fs::write(node.dir.path().join("meminfo"), format!("MemAvailable: {} kB\n", megabytes << 10))
        .unwrap();
}

/// Starts a node whose host always has 4 MB available, so the node reaches its limit at a size of 36 MB.
fn on_full_host(args: &[&str]) -> Option<Process> {
    let mut node = Process::node(args);
    set_available(&node, 4);
    let file = node.dir.path().join("meminfo").display().to_string();
    let args = [&MOUNT[..], &[&file]].concat();
    let can_mount = Command::new("unshare").args(&args).arg("true").status().is_ok_and(|it| it.success());
    if !can_mount || kv_cgroup::memory(std::path::Path::new("/")).is_some() {
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        let text =
            format!("\nNOT RUN: {test}: it needs a mount namespace, and a cgroup without a memory limit\n");
        // Bypass the test harness's output capture.
        std::io::stderr().write_all(text.as_bytes()).unwrap();
        return None;
    }
    node.kill();
    node.spawn_again_through("unshare", &args);
    until("the node answers", || node.try_connect().is_ok());
    Some(node)
}

/// Adds 100 MB, and stops at the first error.
fn fill(node: &Process) -> redis::RedisResult<()> {
    let (value, mut connection) = ("x".repeat(20_000), node.connect());
    let first: u64 = connection.run(&["DBSIZE"])?;
    (first..first + 5000).try_for_each(|number| connection.run(&["SET", &number.to_string(), &value]))
}

fn used_megabytes(node: &Process) -> u64 {
    node.info("used_memory").parse::<u64>().unwrap() >> 20
}

#[test]
fn writes_are_rejected_until_the_host_has_free_memory_again() {
    let Some(node) = on_full_host(&[]) else { return };
    // The node may stop early until it reads the file again, because a real host would have had less memory left.
    until("the node is full", || {
        let error = fill(&node).unwrap_err().to_string();
        assert!(error.contains("OOM") && error.contains("the host is almost out of memory"), "{error}");
        used_megabytes(&node) >= 20
    });
    assert!(used_megabytes(&node) < 50, "{}", used_megabytes(&node));
    assert_eq!(node.run::<usize>(&["STRLEN", "0"]), Ok(20_000));
    assert_eq!(node.run::<usize>(&["DEL", "0"]), Ok(1));
    set_available(&node, 1000);
    until("writes are accepted", || fill(&node).is_ok());
}

#[test]
fn a_cache_evicts_keys_instead() {
    let Some(node) = on_full_host(&["--maxmemory-policy", "allkeys-lru"]) else { return };
    fill(&node).unwrap();
    assert!(node.info("evicted_keys") != "0" && used_megabytes(&node) < 50, "{}", used_megabytes(&node));
}

#[test]
fn maxmemory_overrides_the_limit_of_the_host() {
    let Some(node) = on_full_host(&["--maxmemory", "200mb"]) else { return };
    fill(&node).unwrap();
}
