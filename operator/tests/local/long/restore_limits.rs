//! Tests for restores and exports of data that exceeds the available memory or scratch space.

use std::process::{Command, Stdio};
use std::time::Duration;

use redis::{Connection, cmd, pipe};

use crate::backup::{destroy, json, spec, start, store};
use crate::harness::{Cluster, node_program};
use crate::long::restore::archived_time;

const MB: usize = 1 << 20;

fn backed_up(shards: u16) -> (Cluster, Connection) {
    let mut cluster = Cluster::new();
    let fields = format!("backup: {{{}}}", store(&cluster));
    let client = start(&mut cluster, &spec(shards, 0, &fields));
    (cluster, client)
}

fn restoring(cluster: &Cluster, shards: u16, fields: &str) -> String {
    spec(shards, 0, &format!("restore: {{{}, cluster: shop}}, {fields}", store(cluster)))
}

/// Exports the latest recovery point. Returns the file's size and the peak memory usage of `kv-backup`, in MB.
fn export(cluster: &Cluster) -> (usize, usize) {
    archived_time(cluster);
    let (dir, mut peak) = (tempfile::tempdir().unwrap(), 0);
    let url = format!("file://{}", cluster.file().with_file_name("store").display());
    let mut command = Command::new(node_program().with_file_name("kv-backup"));
    command.args(["export", "--cluster", "shop", "--url", &url]).current_dir(&dir).stdout(Stdio::null());
    let mut child = command.spawn().unwrap();
    while child.try_wait().unwrap().is_none() {
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        let kilobytes = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
        peak = kilobytes.map_or(peak, |number| number.parse::<usize>().unwrap() / 1024);
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(child.wait().unwrap().success());
    (std::fs::metadata(dir.path().join("dump.rdb")).unwrap().len() as usize / MB, peak)
}

#[test]
fn an_export_needs_less_memory_than_one_list_or_the_changed_keys_at_scale() {
    let ((cluster, mut client), value) = (backed_up(1), vec![b'v'; MB / 32]);
    for key in 0..160 * 32 {
        pipe().set(key, &value).rpush("log", &value).exec(&mut client).unwrap();
    }
    json(&cluster, &["backup"]);
    pipe().cmd("SELECT").arg(1).set("page", 1).cmd("FLUSHDB").cmd("SELECT").arg(0).exec(&mut client).unwrap();
    let (size, peak) = export(&cluster);
    assert!(size == 320 && peak < 80, "unchanged: {peak} MB of memory for {size} MB");

    let mut changes = pipe();
    (0..160 * 32).for_each(|key| _ = changes.expire(key, 9999));
    changes.rpush("log", "last").exec(&mut client).unwrap();
    let (size, peak) = export(&cluster);
    assert!(size == 320 && peak < 140, "changed: {peak} MB of memory for {size} MB");
}

#[test]
fn keys_that_tiering_cannot_spill_are_not_loaded_until_they_fit_in_memory() {
    let ((mut cluster, mut client), mut writes) = (backed_up(1), pipe());
    (0..40_000).for_each(|n| _ = writes.set(format!("{n:0500}"), 1));
    writes.exec(&mut client).unwrap();
    json(&cluster, &["backup"]);
    destroy(&mut cluster);
    let tiered = |maxmemory: &str| {
        let config = format!("config: {{maxmemory: {maxmemory}, maxmemory-policy: allkeys-lru}}");
        restoring(&cluster, 1, &format!("storage: {{volume: {{size: 1Gi}}, tiering: {{}}}}, {config}"))
    };
    let (small, large) = (tiered("16mb"), tiered("40mb"));

    cluster.write(&small);
    cluster.up();
    let told = cluster.wait_reason("Restored", "NoRoomForData");
    assert!(told.contains("21 MB of memory") && told.contains("16 MB of memory"), "{told}");
    assert!(cluster.apply(&large).status.success());
    cluster.wait_reason("Restored", "RestoreFinished");
    assert_eq!(cmd("DBSIZE").query(&mut cluster.proxy()), Ok(40_000));
}

#[test]
fn shards_are_staged_one_at_a_time_if_scratch_space_is_scarce() {
    let ((mut cluster, mut client), mut writes) = (backed_up(2), pipe());
    (0..3000).for_each(|n| _ = writes.append(n, format!("{n:0500}")));
    writes.exec(&mut client).unwrap();
    json(&cluster, &["backup"]);
    writes.exec(&mut client).unwrap();
    archived_time(&cluster);
    destroy(&mut cluster);

    cluster.write(&restoring(&cluster, 3, ""));
    cluster.up_with_env(&[("KV_SCRATCH_LIMIT", "2000000")]);
    let scratch = cluster.dir().join("kv-backup/scratch");
    let staged = || {
        let list = |dir| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = list(scratch.clone()).flat_map(list);
        files.filter(|path| path.metadata().is_ok_and(|file| file.is_file() && file.len() > 900_000)).count()
    };
    let mut peak = 0;
    std::thread::scope(|scope| {
        let finished = scope.spawn(|| cluster.wait_reason("Restored", "RestoreFinished"));
        while !finished.is_finished() {
            peak = staged().max(peak);
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    assert_eq!(peak, 1);
    let values: Vec<String> = cmd("MGET").arg(Vec::from_iter(0..3000)).query(&mut cluster.proxy()).unwrap();
    assert!(values.into_iter().eq((0..3000).map(|n| format!("{n:0500}").repeat(2))));
}
