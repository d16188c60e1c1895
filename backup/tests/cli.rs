//! Runs the `kv-backup` binary on the encrypted archive in `testdata/version-1`.
//!
//! `cargo test` builds a package's binary only if the package has an integration test, so the cluster tests
//! in `e2e` also depend on this file.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

/// Returns a directory with the archive in `store`, and `key` as the encryption key in `keys`.
fn directory_with_archive(key: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::create_dir_all(path("store/shop")).unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/version-1");
    assert!(Command::new("cp").arg("-R").args([archive, path("store/shop/one")]).status().unwrap().success());
    fs::create_dir(path("keys")).unwrap();
    fs::write(path("keys/key"), key).unwrap();
    directory
}

fn export(directory: &TempDir) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kv-backup"))
        .args(["export", "--cluster", "shop", "--keys-dir", "keys", "--url"])
        .arg(format!("file://{}/store", directory.path().display()))
        .current_dir(directory)
        .output()
        .unwrap()
}

#[test]
fn export_writes_an_rdb_file_and_never_overwrites_one() {
    let directory = directory_with_archive(&"0".repeat(32));
    let dump = directory.path().join("dump.rdb");
    let output = export(&directory);
    assert!(output.status.success(), "{output:?}");
    assert!(fs::read(&dump).unwrap().starts_with(b"REDIS"));

    fs::write(&dump, "existing").unwrap();
    assert_eq!(export(&directory).status.code(), Some(1));
    assert_eq!(fs::read_to_string(&dump).unwrap(), "existing");
}

#[test]
fn export_with_the_wrong_key_fails_and_writes_no_file() {
    let directory = directory_with_archive(&"1".repeat(32));
    let output = export(&directory);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("encrypt"), "{output:?}");
    assert!(!directory.path().join("dump.rdb").exists());
}
