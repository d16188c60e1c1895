//! Tests for restores and their failure modes.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use kv_testkit::timeout;
use kv_types::slot::key_slot;
use redis::cmd;
use rustix::fs::{CWD, RenameFlags};
use serde_json::Value;

use crate::backup::{assert_filled, destroy, fill, json, spec, start, store};
use crate::harness::{Cluster, connect, eventually, node_program, runs, signal};

/// Returns a backed-up cluster that contains `kept:` keys, and its `store` field.
fn archived(shards: u16, fields: &str) -> (Cluster, String) {
    let mut cluster = Cluster::new();
    let store = store(&cluster);
    let mut client = start(&mut cluster, &spec(shards, 0, &format!("backup: {{{store}}}, {fields}")));
    fill(&mut client, "kept:");
    json(&cluster, &["backup"]);
    (cluster, store)
}

/// Waits until all writes so far are archived, and returns a recovery point that includes them.
pub fn archived_time(cluster: &Cluster) -> Timestamp {
    let now = Timestamp::now();
    let until = || json(cluster, &["backups"])["restorableUntil"].as_str()?.parse::<Timestamp>().ok();
    eventually("the store is up to date", || until().filter(|until| *until > now))
}

/// Returns the PID of `kv-backup`, if it is running.
fn program(cluster: &Cluster) -> Option<i32> {
    let record: Value =
        serde_json::from_slice(&std::fs::read(cluster.dir().join("kv-backup/process.json")).ok()?).ok()?;
    i32::try_from(record["pid"].as_i64()?).ok().filter(|pid| runs(*pid))
}

#[test]
fn a_time_and_some_keys_are_restored_and_a_wrong_time_can_be_corrected() {
    let (mut cluster, store) = archived(3, "");
    let mut client = cluster.proxy();
    fill(&mut client, "cart:");
    let time = archived_time(&cluster);
    cmd("FLUSHALL").exec(&mut client).unwrap();
    fill(&mut client, "last:");
    archived_time(&cluster);
    destroy(&mut cluster);
    let restore = |fields: &str| spec(2, 0, &format!("restore: {{{store}, cluster: shop, {fields}}}"));

    cluster.write(&restore("time: '2001-01-01T00:00:00Z'"));
    cluster.up();
    cluster.wait_reason("Restored", "NoSuchMoment");
    assert_eq!(cluster.condition("Ready").unwrap()["status"], "False");
    assert!(cluster.apply(&restore(&format!("time: '{time}'"))).status.success());
    assert_filled(&mut cluster.proxy(), &["kept:", "cart:"]);
    assert!(!cluster.apply(&restore("")).status.success(), "it is too late for a change");
    eventually("kv-backup ends", || program(&cluster).is_none().then_some(()));
    destroy(&mut cluster);

    assert_filled(&mut start(&mut cluster, &restore(&format!("time: '{time}', keys: ['c*']"))), &["cart:"]);
    destroy(&mut cluster);
    assert_filled(&mut start(&mut cluster, &restore("")), &["last:"]);
}

#[test]
fn data_that_does_not_fit_is_not_loaded_until_the_nodes_have_room() {
    let (mut cluster, store) = archived(1, "");
    cmd("SETRANGE").arg("large").arg(12 << 20).arg("x").exec(&mut cluster.proxy()).unwrap();
    archived_time(&cluster);
    destroy(&mut cluster);
    let restore = |limit: &str| {
        spec(1, 0, &format!("config: {{maxmemory: {limit}}}, restore: {{{store}, cluster: shop}}"))
    };

    cluster.write(&restore("8mb"));
    cluster.up();
    let told = cluster.wait_reason("Restored", "NoRoomForData");
    assert!(told.contains("shard 0 needs about 13 MB for its keys, but only 8 MB are available"), "{told}");
    assert!(cluster.apply(&restore("64mb")).status.success());
    cluster.wait_reason("Restored", "RestoreFinished");
    assert_eq!(cmd("DBSIZE").query(&mut cluster.proxy()), Ok(101));
}

#[test]
fn users_functions_and_databases_come_back() {
    let (mut cluster, store) = archived(1, "");
    let mut node = cluster.connect("shop-0-0");
    let library = "#!lua name=sums\nredis.register_function('one', function() return 1 end)";
    cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut node).unwrap();
    cmd("ACL").arg(&["SETUSER", "app", "on", ">open", "~*", "+@all"]).exec(&mut node).unwrap();
    cmd("SELECT").arg(3).exec(&mut node).unwrap();
    cmd("SET").arg(&["far", "away", "EX", "10000"]).exec(&mut node).unwrap();
    json(&cluster, &["backup"]);
    destroy(&mut cluster);

    start(&mut cluster, &spec(1, 1, &format!("restore: {{{store}, cluster: shop}}")));
    let mut node = cluster.connect(&crate::harness::master(&cluster.wait_ready(), 0));
    cmd("AUTH").arg(&["app", "open"]).exec(&mut node).unwrap();
    assert_eq!(cmd("FCALL").arg("one").arg(0).query(&mut node), Ok(1));
    assert_filled(&mut node, &["kept:"]);
    cmd("SELECT").arg(3).exec(&mut node).unwrap();
    assert!(cmd("TTL").arg("far").query::<i64>(&mut node).unwrap() > 9000);
    for name in ["shop-0-0", "shop-0-1"] {
        eventually("the user is there", || {
            cmd("AUTH").arg(&["app", "open"]).exec(&mut cluster.connect(name)).ok()
        });
    }
}

#[test]
fn key_groups_come_back_for_good_unless_the_spec_has_its_own() {
    let (mut cluster, store) = archived(2, "keyGroups: [{prefix: 'kept:'}]");
    destroy(&mut cluster);
    let slot = |cluster: &Cluster| -> u16 {
        cmd("CLUSTER").arg(&["KEYSLOT", "kept:1"]).query(&mut cluster.connect("shop-0-0")).unwrap()
    };
    let restore = format!("restore: {{{store}, cluster: shop}}");

    assert_filled(&mut start(&mut cluster, &spec(3, 0, &restore)), &["kept:"]);
    assert!(cluster.apply(&spec(3, 0, "")).status.success());
    cluster.kill_up();
    cluster.up();
    assert_filled(&mut cluster.proxy(), &["kept:"]);
    assert_eq!(slot(&cluster), key_slot(b"kept:"));
    destroy(&mut cluster);

    let own = format!("{restore}, keyGroups: [{{prefix: 'kept:1'}}]");
    assert_filled(&mut start(&mut cluster, &spec(3, 0, &own)), &["kept:"]);
    assert_eq!(slot(&cluster), key_slot(b"kept:1"));
}

#[test]
fn with_tls_and_encryption_a_wrong_key_is_named_and_can_be_corrected() {
    const KEY: &str = "a key of at least thirty-two characters";
    let mut cluster = Cluster::new();
    let place = format!("{}, encryption: {{secretRef: {{name: keys}}}}", store(&cluster));
    cluster.put_secret("keys", "key", KEY);
    cluster.write(&spec(1, 0, &format!("tls: {{}}, backup: {{{place}}}")));
    cluster.up();
    cluster.wait_ready();
    assert!(cluster.run(&["cli", "--", "SET", "secret", "value"]).status.success());
    json(&cluster, &["backup"]);
    destroy(&mut cluster);

    cluster.put_secret("keys", "key", &KEY.to_uppercase());
    cluster.write(&spec(2, 1, &format!("tls: {{}}, restore: {{{place}, cluster: shop}}")));
    cluster.up();
    let told = cluster.wait_reason("Restored", "WrongKey");
    assert_eq!(cluster.wait_reason("Degraded", "RestoreFails"), told);
    cluster.put_secret("keys", "old", KEY);
    cluster.wait_ready();
    assert_eq!(cluster.run(&["cli", "--", "GET", "secret"]).stdout, b"value\n");
}

#[test]
fn a_restore_goes_on_whenever_its_processes_are_killed() {
    let (mut cluster, store) = archived(2, "");
    destroy(&mut cluster);
    cluster.write(&spec(
        3,
        1,
        &format!("storage: {{volume: {{size: 1Gi}}}}, restore: {{{store}, cluster: shop}}"),
    ));
    let mut seen = BTreeSet::new();
    while !seen.contains("RestoreFinished") {
        cluster.up();
        let reason = || Some(cluster.condition("Restored")?["reason"].as_str()?.to_owned());
        let reason = eventually("a further step", || reason().filter(|reason| !seen.contains(reason)));
        cluster.kill_up();
        program(&cluster)
            .filter(|_| reason != "RestoreFinished")
            .into_iter()
            .for_each(|pid| signal(pid, "KILL"));
        seen.insert(reason);
    }
    cluster.up();
    let mut client = cluster.proxy();
    assert_filled(&mut client, &["kept:"]);

    cmd("FLUSHALL").exec(&mut client).unwrap();
    fill(&mut client, "new:");
    assert!(cluster.stop_up());
    cluster.up();
    assert_filled(&mut cluster.proxy(), &["new:"]);
}

#[test]
fn data_on_the_volumes_is_never_replaced() {
    let (mut cluster, store) = archived(1, "");
    let mut node = cluster.connect("shop-0-0");
    fill(&mut node, "own:");
    cmd("SAVE").exec(&mut node).unwrap();
    let file = "nodes/shop-0-0/data/dump.rdb";
    let snapshot = std::fs::read(cluster.dir().join(file)).unwrap();
    cmd("FLUSHALL").exec(&mut node).unwrap();
    destroy(&mut cluster);

    cluster.write(&spec(1, 0, &format!("restore: {{{store}, cluster: shop}}")));
    assert!(cluster.run(&["apply", "-f", cluster.file().to_str().unwrap()]).status.success());
    std::fs::create_dir_all(cluster.dir().join(file).parent().unwrap()).unwrap();
    std::fs::write(cluster.dir().join(file), snapshot).unwrap();
    cluster.up();
    cluster.wait_reason("Ready", "ClusterHasData");
    eventually("the restore can be removed", || {
        cluster.apply(&spec(1, 0, "")).status.success().then_some(())
    });
    assert_filled(&mut cluster.proxy(), &["kept:", "own:"]);
}

#[test]
fn a_failing_store_leaves_the_cluster_ready_and_drills_run_by_their_schedule() {
    let mut cluster = Cluster::new();
    let folder = cluster.file().with_file_name("store");
    std::fs::write(&folder, "no folder").unwrap();
    let backup = format!("backup: {{{}, drill: {{cron: '* * * * *'}}}}", store(&cluster));
    fill(&mut start(&mut cluster, &spec(2, 0, &backup)), "kept:");
    let is_fault = |found: &Value| found["status"] == "False" && found["reason"] != "NoBackupYet";
    let fault = eventually("the store fails", || cluster.condition("Restorable").filter(is_fault));
    let warning = format!("Warning {}", fault["reason"].as_str().unwrap());
    eventually("a warning", || cluster.said().contains(&warning).then_some(()));
    cluster.wait_ready();
    assert!(!cluster.run(&["backup"]).status.success());

    std::fs::remove_file(folder).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60) + timeout();
    while !cluster.said().contains("DrillPassed: a drill restored and verified 100 keys") {
        assert!(Instant::now() < deadline, "no drill has passed");
        std::thread::sleep(Duration::from_millis(200));
    }
    cluster.wait_reason("Restorable", "DrillPassed");

    let pid = program(&cluster).unwrap();
    cluster.kill_up();
    assert_eq!(json(&cluster, &["backups"])["backups"][0]["keys"], 100, "it works without an operator");
    assert_filled(&mut connect(cluster.base_port + 4500), &["kept:"]);
    assert!(cluster.run(&["down"]).status.success());
    assert!(!runs(pid));
}

/// Spec fields that back a cluster up to the test's store, and restore it from there after a loss.
fn standing(cluster: &Cluster) -> String {
    format!("backup: {{{}}}, restore: {{policy: IfArchiveExists}}", store(cluster))
}

/// The cluster's archive, as `NAME/UID`.
fn archive_name(cluster: &Cluster) -> String {
    format!("shop/{}", cluster.status().unwrap()["cluster"]["metadata"]["uid"].as_str().unwrap())
}

/// Runs `kv-backup` on the test's store. Returns its standard output and standard error.
fn kv_backup(cluster: &Cluster, arguments: &[&str]) -> (String, String) {
    let url = format!("file://{}", cluster.file().with_file_name("store").display());
    let mut command = Command::new(node_program().with_file_name("kv-backup"));
    let folder = tempfile::tempdir().unwrap();
    let output = command.args(arguments).args(["--url", &url]).current_dir(&folder).output().unwrap();
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn wait_warning(cluster: &Cluster, reason: &str, text: &str) {
    let is_it = |line: &str| line.contains(&format!("Warning {reason}")) && line.contains(text);
    eventually(reason, || cluster.said().lines().any(is_it).then_some(()));
}

#[test]
fn one_manifest_serves_from_the_first_day_whenever_processes_are_killed() {
    let mut cluster = Cluster::new();
    let manifest =
        spec(2, 2, &format!("replication: {{acknowledge: {{mode: Quorum}}}}, {}", standing(&cluster)));
    fill(&mut start(&mut cluster, &manifest), "first:");
    cluster.wait_reason("Restored", "NoArchive");
    cluster.wait_reason("Restorable", "BackedUp");
    archived_time(&cluster);
    let first = archive_name(&cluster);
    destroy(&mut cluster);

    // This cluster is lost before it has accepted a write.
    cluster.up();
    eventually("the restore", || cluster.said().contains("Restoring").then_some(()));
    destroy(&mut cluster);

    let mut seen = BTreeSet::new();
    while !seen.contains("RestoreFinished") {
        cluster.up();
        let reason = || Some(cluster.condition("Restored")?["reason"].as_str()?.to_owned());
        seen.insert(eventually("a further step", || reason().filter(|reason| !seen.contains(reason))));
        cluster.kill_up();
        program(&cluster).into_iter().for_each(|pid| signal(pid, "KILL"));
    }
    cluster.up();
    assert_filled(&mut cluster.proxy(), &["first:"]);
    fill(&mut cluster.proxy(), "second:");
    archived_time(&cluster);
    let second = archive_name(&cluster);
    destroy(&mut cluster);

    // No write is accepted before the first backup, and kv-backup is not restarted afterwards.
    cluster.up();
    let pid = eventually("kv-backup", || program(&cluster));
    let mut client = cluster.proxy();
    eventually("a write", || cmd("DEL").arg("none").exec(&mut client).ok());
    let (listed, _) = kv_backup(&cluster, &["list"]);
    assert!(listed.contains(&format!("  namespace default, restored from {second}\n")), "{listed}");
    let told = cluster.wait_reason("Restored", "RestoreFinished");
    assert!(told.contains("200 keys restored") && !told.contains("warning"), "{told}");
    assert_filled(&mut client, &["first:", "second:"]);
    archived_time(&cluster);
    assert_eq!(program(&cluster), Some(pid));

    let (exported, _) = kv_backup(&cluster, &["export", "--cluster", "shop"]);
    assert!(exported.starts_with(&archive_name(&cluster)), "{exported}");
    let (_, warned) = kv_backup(&cluster, &["export", "--cluster", &first]);
    assert!(warned.contains("has a successor") && warned.contains(&archive_name(&cluster)), "{warned}");
}

#[test]
fn a_recreated_cluster_waits_for_a_restore_of_its_archive() {
    let (mut cluster, store) = archived(2, "");
    let archive = archive_name(&cluster);
    destroy(&mut cluster);
    cluster.write(&spec(2, 0, &format!("backup: {{{store}}}")));
    cluster.up();
    let message = cluster.wait_reason("Ready", "ArchiveHasData");
    for part in [archive.as_str(), "IfArchiveExists", "`kv-operator local start-empty --dir "] {
        assert!(message.contains(part), "{message}");
    }
    assert!(cmd("GET").arg("kept:1").exec(&mut cluster.connect("shop-0-0")).is_err());
    assert!(cluster.apply(&spec(2, 0, &standing(&cluster))).status.success());
    cluster.wait_reason("Restored", "RestoreFinished");
    assert_filled(&mut cluster.proxy(), &["kept:"]);
}

#[test]
fn starting_empty_next_to_an_archive_warns_and_hides_nothing() {
    let (mut cluster, store) = archived(1, "");
    let full = archive_name(&cluster);
    destroy(&mut cluster);
    cluster.write(&spec(1, 0, &format!("backup: {{{store}}}")));
    cluster.up();
    cluster.wait_reason("Degraded", "ArchiveHasData");
    assert!(cluster.run(&["start-empty"]).status.success());
    assert!(!cluster.run(&["start-empty"]).status.success(), "there is nothing left to confirm");
    wait_warning(&cluster, "EarlierArchiveExists", &format!("cluster: {full}"));
    let is_named = |found: &Value| found["message"].as_str().unwrap().contains(&full);
    eventually("the condition names it", || cluster.condition("Restorable").filter(is_named));

    let manifest = spec(1, 0, &standing(&cluster));
    assert!(cluster.apply(&manifest).status.success());
    cluster.wait_reason("Restored", "NotNeeded");
    archived_time(&cluster);
    destroy(&mut cluster);
    assert_filled(&mut start(&mut cluster, &manifest), &["kept:"]);
    wait_warning(&cluster, "RestoreWarning", "was skipped because it is empty");
}

#[test]
fn another_namespace_is_restored_only_on_request_and_then_only_once() {
    let (mut cluster, store) = archived(1, "");
    let foreign = archive_name(&cluster);
    let start_in_staging = |cluster: &mut Cluster, fields: &str| {
        destroy(cluster);
        cluster.write(&spec(
            1,
            0,
            &format!("backup: {{{store}}}, restore: {{policy: IfArchiveExists, {fields}}}"),
        ));
        let text = std::fs::read_to_string(cluster.file()).unwrap();
        std::fs::write(cluster.file(), text.replace("name: shop", "name: shop, namespace: staging")).unwrap();
        cluster.up();
        cluster.proxy()
    };
    assert_filled(&mut start_in_staging(&mut cluster, ""), &[]);
    wait_warning(&cluster, "RestoreWarning", &foreign);

    let named = format!("cluster: {foreign}");
    let mut client = start_in_staging(&mut cluster, &named);
    cluster.wait_reason("Restored", "RestoreFinished");
    fill(&mut client, "own:");
    archived_time(&cluster);
    assert_filled(&mut start_in_staging(&mut cluster, &named), &["kept:", "own:"]);
}

#[test]
fn an_archive_that_cannot_be_read_is_not_an_absent_archive() {
    const KEY: &str = "a key of at least thirty-two characters";
    let mut cluster = Cluster::new();
    let backup = format!("backup: {{{}, encryption: {{secretRef: {{name: keys}}}}}}", store(&cluster));
    cluster.put_secret("keys", "key", KEY);
    fill(
        &mut start(&mut cluster, &spec(1, 0, &format!("{backup}, restore: {{policy: IfArchiveExists}}"))),
        "kept:",
    );
    cluster.wait_reason("Restorable", "BackedUp");
    archived_time(&cluster);
    let (folder, archive) = (cluster.file().with_file_name("store"), archive_name(&cluster));
    destroy(&mut cluster);

    // Earlier releases wrote no identity.
    std::fs::remove_file(folder.join(archive).join("identity")).unwrap();
    let away = folder.with_file_name("away");
    std::fs::rename(&folder, &away).unwrap();
    std::fs::write(&folder, "no directory").unwrap();
    cluster.put_secret("keys", "key", &KEY.to_uppercase());
    cluster.up();
    cluster.wait_reason("Degraded", "RestoreFails");
    rustix::fs::renameat_with(CWD, &away, CWD, &folder, RenameFlags::EXCHANGE).unwrap();
    cluster.wait_reason("Restored", "WrongKey");
    cluster.put_secret("keys", "old", KEY);
    assert_filled(&mut cluster.proxy(), &["kept:"]);
    wait_warning(&cluster, "RestoreWarning", "does not record this cluster's namespace");
}

#[test]
fn a_cluster_that_is_recreated_on_its_volumes_keeps_their_data() {
    let mut cluster = Cluster::new();
    let manifest = spec(2, 0, &format!("storage: {{volume: {{size: 1Gi}}}}, {}", standing(&cluster)));
    let mut client = start(&mut cluster, &manifest);
    fill(&mut client, "archived:");
    archived_time(&cluster);
    cluster.kill_up();
    signal(program(&cluster).unwrap(), "KILL");
    fill(&mut client, "later:");
    assert!(cluster.run(&["down"]).status.success());
    let volumes = cluster.file().with_file_name("volumes");
    std::fs::rename(cluster.dir().join("nodes"), &volumes).unwrap();
    std::fs::remove_dir_all(cluster.dir()).unwrap();

    assert!(cluster.apply(&manifest).status.success());
    for node in ["shop-0-0", "shop-1-0"] {
        let folder = cluster.dir().join("nodes").join(node);
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::rename(volumes.join(node).join("data"), folder.join("data")).unwrap();
    }
    cluster.up();
    cluster.wait_ready();
    cluster.wait_reason("Restored", "NotNeeded");
    assert_filled(&mut cluster.proxy(), &["archived:", "later:"]);
    archived_time(&cluster);
    assert!(!cluster.said().contains("EarlierArchiveExists"));
    destroy(&mut cluster);
    assert_filled(&mut start(&mut cluster, &manifest), &["archived:", "later:"]);
}

#[test]
fn a_restore_of_nothing_says_why() {
    let (mut cluster, store) = archived(1, "config: {enable-debug-command: 'yes'}");
    let mut node = cluster.connect("shop-0-0");
    cmd("DEBUG").arg(&["SET-ACTIVE-EXPIRE", "0"]).exec(&mut node).unwrap();
    cmd("SET").arg(&["session", "1", "PX", "1"]).exec(&mut node).unwrap();
    archived_time(&cluster);
    destroy(&mut cluster);

    let counts = "0 keys restored, 100 filtered out, 1 already expired";
    let (_, warned) = kv_backup(&cluster, &["export", "--cluster", "shop", "--keys", "s*"]);
    assert!(warned.contains(counts) && warned.contains("warning: no keys were restored"), "{warned}");
    start(&mut cluster, &spec(2, 0, &format!("restore: {{{store}, cluster: shop, keys: ['s*']}}")));
    assert!(cluster.wait_reason("Restored", "RestoreFinished").contains(counts));
    wait_warning(&cluster, "RestoreWarning", "no keys were restored");
}

#[test]
fn all_key_groups_can_be_removed_from_a_restored_cluster() {
    let groups = "keyGroups: [{prefix: 'kept:'}]";
    let (mut cluster, store) = archived(1, groups);
    destroy(&mut cluster);
    let restored = |groups: &str| spec(1, 0, &format!("restore: {{{store}, cluster: shop}}, {groups}"));
    start(&mut cluster, &restored(groups));
    cluster.wait_for("the restore record drops its groups", |status| {
        let record = status["cluster"]["metadata"]["annotations"]["kvcluster.io/restore"].as_str();
        record.is_some_and(|record| !record.contains("kept:"))
    });
    assert!(cluster.apply(&restored("")).status.success());
    let slot = || cmd("CLUSTER").arg("KEYSLOT").arg("kept:1").query::<u16>(&mut cluster.connect("shop-0-0"));
    eventually("the key leaves its group", || slot().ok().filter(|slot| *slot == key_slot(b"kept:1")));
}
