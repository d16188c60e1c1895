//! Backup tests on local clusters. Every restore must match a state that the cluster actually had, despite
//! cluster and object store failures.

mod ledger;
pub mod long;
mod model;
mod moments;
mod partial;
mod restored;
mod verification;

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::until_some;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use self::ledger::{Ledger, Writers};
use self::restored::Restored;

/// The cluster that is archived.
const NAME: &str = "shop";

/// The smallest cluster whose recovery points span several shards.
const SMALL: Size = Size { shards: 2, nodes: 1 };

/// Interval between a writer's writes.
const PAUSE: Duration = Duration::from_millis(10);

fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

/// A KvCluster that backs up to `store`, with extra `spec.backup` fields. No scheduled backup runs during a
/// test.
fn archiving(store: &Store, size: Size, fields: Value) -> Value {
    store.with_secrets(patient_manifest(
        NAME,
        size.shards,
        size.nodes - 1,
        &json!({"backup": backup(store, fields)}),
    ))
}

fn backup(store: &Store, mut fields: Value) -> Value {
    fields["schedule"] = json!({"cron": "0 0 29 2 *"});
    store.spec(fields)
}

/// Starts a small cluster with writers, and waits for its first backup.
async fn under_writes(store: &Store, fields: Value) -> Result<(Local, Writers)> {
    let local = Local::up(&archiving(store, SMALL, fields)).await?;
    settled(&local, SMALL).await?;
    let writers = Writers::start(&local, PAUSE).await?;
    writers.write(200).await;
    local.archived().await?;
    Ok((local, writers))
}

/// Stops the writers, and returns when the store has all their writes.
async fn finish(local: &Local, writers: Writers) -> Result<Ledger> {
    let ledger = writers.stop().await;
    local.archived().await?;
    Ok(ledger)
}

/// Asserts that the restore is non-empty and consistent with the ledger.
#[track_caller]
fn check(ledger: &Ledger, restored: &Restored) {
    assert!(!ledger.allows(&restored.data, restored.time_ms).unwrap().is_empty());
}

/// Waits until a condition is False for this reason, and returns its message.
async fn fails(local: &Local, kind: &str, reason: &str) -> Result<String> {
    let says =
        |view: &View| view.condition(kind).is_some_and(|one| one.status == "False" && one.reason == reason);
    let view = local.wait(&format!("{kind}=False {reason}"), SETTLE_WITHIN, says).await?;
    let message = view.condition(kind).unwrap().message.clone();
    println!("{kind}=False {reason}: {message}");
    Ok(message)
}

/// Kills the cluster's `kv-backup`, and returns its command line.
async fn kill_backup(local: &Local) -> Vec<String> {
    let (pid, words) = until_some("kv-backup", || local.backup_process()).await;
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    until_some("the end of kv-backup", || {
        local.backup_process().is_none_or(|(other, _)| other != pid).then_some(())
    })
    .await;
    words
}
