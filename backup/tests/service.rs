//! Runs `kv-backup run` without nodes on the archive in `testdata/version-1`, and plays the operator.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use kv_protocol::control::USER;
use serde_json::{Value, json};
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_kv-backup");

/// A process with the settings of the cluster `shop/one`, as a released operator writes them.
struct Pod {
    directory: TempDir,
    address: SocketAddr,
    process: Child,
}

impl Pod {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir_all(path("store/shop")).unwrap();
        fs::create_dir(path("keys")).unwrap();
        assert!(
            Command::new("cp")
                .arg("-R")
                .args([original(), path("store/shop/one")])
                .status()
                .unwrap()
                .success()
        );
        fs::write(path("keys/key"), "0".repeat(32)).unwrap();
        fs::write(path("password"), "secret").unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let store = json!({ "url": format!("file://{}", path("store").display()), "keysDir": path("keys") });
        let settings = json!({
            "cluster": "shop", "uid": "one", "listen": address, "passwordFile": path("password"),
            "scratch": path("scratch"), "backup": { "store": store, "hasStream": true, "retentionMs": 1000 },
        });
        fs::write(path("backup.json"), settings.to_string()).unwrap();
        let process =
            Command::new(PROGRAM).args(["run", "--config"]).arg(path("backup.json")).spawn().unwrap();
        Self { directory, address, process }
    }

    /// Sends `KV` with these arguments, and returns the report.
    fn call(&self, args: &[&str]) -> Value {
        let mut stream = until("kv-backup listens", || TcpStream::connect(self.address).ok());
        for words in [vec!["AUTH", USER, "secret"], [&["KV"], args].concat()] {
            let bulks: Vec<_> = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
            stream.write_all(format!("*{}\r\n{}", words.len(), bulks.concat()).as_bytes()).unwrap();
        }
        serde_json::from_str(&BufReader::new(stream).lines().nth(2).unwrap().unwrap()).unwrap()
    }

    fn order(&self, orders: &Value) -> Value {
        self.call(&["BACKUP", &orders.to_string()])
    }

    /// Waits until the report has a value at `pointer`.
    fn reported(&self, pointer: &str) -> Value {
        until(pointer, || self.call(&["BACKUP"]).pointer(pointer).filter(|value| !value.is_null()).cloned())
    }

    fn archive(&self, uid: &str) -> PathBuf {
        self.directory.path().join("store/shop").join(uid)
    }

    fn has_changed_the_original(&self) -> bool {
        !Command::new("diff").arg("-rq").args([original(), self.archive("one")]).status().unwrap().success()
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn original() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/version-1")
}

fn until<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The orders for the KvCluster `uid`, whose nodes are configured with `nodes_uid`.
fn orders(uid: &str, nodes_uid: &str) -> Value {
    json!({ "archive": { "uid": uid, "nodesUid": nodes_uid }, "identity": { "namespace": "market" } })
}

#[test]
fn a_restored_pod_writes_nothing_until_an_operator_confirms_its_cluster() {
    let pod = Pod::start();
    // First there is no operator. Then the operator of a copy in another namespace finds the pod.
    for orders in [None, Some(orders("two", "two"))] {
        let report = orders.map_or_else(|| pod.call(&["BACKUP"]), |orders| pod.order(&orders));
        std::thread::sleep(Duration::from_secs(1));
        assert!(!pod.has_changed_the_original() && !pod.archive("two").exists());
        assert_eq!(report["problems"]["store"]["reason"], "BackupNotRunning");
    }
}

#[test]
fn an_adopted_cluster_starts_a_successor_archive_and_reports_the_expired_one() {
    let pod = Pod::start();
    assert_eq!(pod.order(&orders("two", "one"))["problems"].get("store"), None);
    pod.reported("/archive");
    assert!(!pod.has_changed_the_original());
    assert_eq!(pod.reported("/archiveUid"), "two");
    let identity = until("the identity", || fs::read(pod.archive("two/identity")).ok());
    assert_eq!(serde_json::from_slice::<Value>(&identity).unwrap()["record"]["predecessor"], "shop/one");
    assert!(pod.reported("/earlierArchive").as_str().unwrap().contains("shop/one"));

    let export = Command::new(PROGRAM)
        .args(["export", "--cluster", "shop", "--keys-dir", "keys", "--url"])
        .arg(format!("file://{}/store", pod.directory.path().display()))
        .current_dir(&pod.directory)
        .output();
    assert!(export.as_ref().unwrap().status.success(), "{export:?}");
    assert!(!pod.has_changed_the_original());
}

#[test]
fn an_earlier_operator_confirms_the_archive_and_an_adoption_restarts_the_process() {
    let mut pod = Pod::start();
    pod.order(&json!({}));
    assert!(pod.reported("/archive")["backups"][0].is_object() && pod.has_changed_the_original());
    assert_eq!(pod.order(&orders("one", "one"))["archiveUid"], "one");
    assert!(pod.process.try_wait().unwrap().is_none());

    // The process may exit before it replies.
    let _ = std::thread::scope(|scope| scope.spawn(|| pod.order(&orders("two", "one"))).join());
    assert!(until("the process exits", || pod.process.try_wait().unwrap()).success());
}

#[test]
fn a_drill_stays_within_the_limit_that_the_operator_observes() {
    let pod = Pod::start();
    pod.order(&json!({ "scratchLimit": 1, "drillDueMs": 1 }));
    assert_eq!(pod.reported("/drill/problem/reason"), "ScratchTooSmall");
}
