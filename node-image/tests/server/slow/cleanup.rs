//! Startup cleanup never deletes files that belong to an AOF that the node has not loaded.

use std::fs;
use std::path::PathBuf;

use kv_testkit::tiering::{KEYS, TIERED, digest, segments, until_within_maxmemory, write};
use kv_testkit::{Process, eventually, until};

use crate::server::tiering::restarts::{rewrite, rewritten};

const DEFAULT_AOF: [&str; 6] =
    ["--appendonly", "yes", "--appendfilename", "appendonly.aof", "--appenddirname", "appendonlydir"];

fn path(node: &Process, name: &str) -> PathBuf {
    node.dir.path().join(name)
}

fn assert_refused(node: &mut Process, args: &[&str], message: &str) {
    let before = node.log().matches(message).count();
    node.spawn_again_with(args);
    let has_started = eventually("the node starts or exits", || {
        if node.is_running() {
            redis::cmd("DBSIZE").exec(&mut node.try_connect().ok()?).ok().map(|()| true)
        } else {
            Some(false)
        }
    });
    assert!(!has_started && node.log().matches(message).count() > before, "{args:?}: {}", node.log());
}

#[test]
fn tiered_values_survive_a_start_with_another_aof_name() {
    let mut node = rewritten();
    let before = digest(&node);
    for is_of_earlier_release in [false, true] {
        node.stop();
        if is_of_earlier_release {
            fs::remove_file(path(&node, "values/owner")).unwrap();
            fs::remove_file(path(&node, "appendonlydir/appendonly.aof.manifest.values")).unwrap();
        }
        for wrong in [
            &["--appendfilename", "other.aof"][..],
            &["--appenddirname", "other"],
            &["--appendfilename", "other.aof", "--appendonly", "no", "--kv-tiering", "no"],
        ] {
            assert_refused(&mut node, &[&DEFAULT_AOF, wrong].concat(), "contains tiered values of the AOF");
        }
        node.restart_with(&[&TIERED[..], &DEFAULT_AOF].concat());
        assert_eq!(digest(&node), before);
    }
}

#[test]
fn tiered_values_survive_while_their_aof_is_moved_or_replaced() {
    let (mut node, mut other) = (rewritten(), Process::node(&["--appendonly", "yes", "--kv-tiering", "no"]));
    let before = digest(&node);
    node.stop();
    other.stop();
    fs::rename(path(&node, "appendonlydir"), path(&node, "moved")).unwrap();
    assert_refused(&mut node, &[], "contains tiered values of the AOF");
    fs::rename(path(&other, "appendonlydir"), path(&node, "appendonlydir")).unwrap();
    assert_refused(&mut node, &[], "contains tiered values of the AOF");
    node.restart_with(&["--appenddirname", "moved"]);
    assert_eq!(digest(&node), before);
}

#[test]
fn segments_without_an_aof_are_freed_and_other_files_stay() {
    let mut node = Process::node(&TIERED);
    write(&node, 0..KEYS, 0);
    until_within_maxmemory(&node);
    node.kill();
    assert!(!segments(&node).is_empty());
    fs::write(path(&node, "values/temp-notes"), "mine").unwrap();
    node.restart_with(&["--appendonly", "yes"]);
    until("the segments are deleted", || segments(&node).is_empty());
    assert!(path(&node, "values/temp-notes").exists());
}

#[test]
fn an_aof_with_a_similar_name_is_not_taken_for_temporary_files() {
    let mut node = Process::node(&["--appendonly", "yes", "--appendfilename", "temp-appendonly.aof"]);
    node.run::<()>(&["SET", "key", "value"]).unwrap();
    for name in ["appendonly.aof", "appendonly.aof", "temp-appendonly.aof"] {
        node.stop();
        node.restart_with(&["--appendfilename", name]);
    }
    assert_eq!(node.run::<String>(&["GET", "key"]).unwrap(), "value");
}

#[test]
fn a_base_without_its_manifest_is_neither_deleted_nor_overwritten() {
    let mut node = Process::node(&["--appendonly", "yes"]);
    node.run::<()>(&["SET", "key", "value"]).unwrap();
    rewrite(&node);
    let dir = path(&node, "appendonlydir");
    let part = |name: &str| dir.join(format!("appendonly.aof.{name}"));
    until("the old parts are deleted", || !part("1.base.rdb").exists() && !part("1.incr.aof").exists());
    node.stop();
    let base = fs::read(part("2.base.rdb")).unwrap();
    fs::remove_file(part("manifest")).unwrap();
    fs::write(part("2.incr.aof"), "").unwrap();
    assert_refused(&mut node, &[], "restore the manifest");

    // A crash during the first start leaves the same files, so this must not stop the node.
    fs::rename(part("2.base.rdb"), part("1.base.rdb")).unwrap();
    node.restart();
    assert!(fs::read_dir(&dir).unwrap().any(|file| fs::read(file.unwrap().path()).unwrap() == base));
}

/// Copies the files of a stopped node's AOF.
fn copy_aof(node: &Process, from: &str, to: &str) {
    fs::create_dir_all(path(node, to)).unwrap();
    for file in fs::read_dir(path(node, from)).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), path(node, to).join(file.file_name())).unwrap();
    }
}

#[test]
fn tiered_values_survive_a_start_with_an_older_copy_or_the_aof_of_another_tiered_node() {
    let mut node = Process::node(&[&TIERED[..], &DEFAULT_AOF].concat());
    let mut other = Process::node(&[&TIERED[..], &DEFAULT_AOF].concat());
    node.stop();
    copy_aof(&node, "appendonlydir", "older");
    node.restart();
    write(&node, 0..KEYS, 0);
    until_within_maxmemory(&node);
    rewrite(&node);
    (0..3).for_each(|_| rewrite(&other));
    let before = digest(&node);
    node.stop();
    other.stop();
    copy_aof(&node, "appendonlydir", "latest");
    assert_refused(&mut node, &["--appenddirname", "latest"], "contains tiered values of the AOF");
    for replacement in [path(&node, "older"), path(&other, "appendonlydir")] {
        fs::remove_dir_all(path(&node, "appendonlydir")).unwrap();
        fs::rename(replacement, path(&node, "appendonlydir")).unwrap();
        assert_refused(&mut node, &DEFAULT_AOF, "contains tiered values of the AOF");
    }
    fs::remove_dir_all(path(&node, "appendonlydir")).unwrap();
    node.restart_with(&["--appenddirname", "latest"]);
    assert_eq!(digest(&node), before);
}

#[test]
fn an_outdated_manifest_does_not_delete_newer_parts() {
    let mut node = Process::node(&["--appendonly", "yes"]);
    node.stop();
    copy_aof(&node, "appendonlydir", "older");
    node.restart();
    node.run::<()>(&["SET", "key", "value"]).unwrap();
    rewrite(&node);
    node.stop();
    let base = fs::read(path(&node, "appendonlydir/appendonly.aof.2.base.rdb")).unwrap();
    copy_aof(&node, "older", "appendonlydir");
    node.restart();
    let mut files = fs::read_dir(path(&node, "appendonlydir")).unwrap();
    assert!(files.any(|file| fs::read(file.unwrap().path()).unwrap() == base));
}
