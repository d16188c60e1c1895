//! Archive handling: corruption, sharing, retention, clock jumps, and loading into Redis.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kv_e2e::cluster::Result;
use kv_e2e::cluster::local::Local;
use kv_e2e::scenario::settled;
use kv_e2e::store::Store;
use kv_testkit::{Child, faketime};
use serde_json::json;

use crate::backups::ledger::Writers;
use crate::backups::restored::{self, export, export_to, shown, times_in};
use crate::backups::{
    NAME, PAUSE, SMALL, archiving, check, fails, finish, kill_backup, now_ms, under_writes, until_some,
};

/// The sorted paths under a directory that contain `part`.
pub fn files(folder: &Path, part: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { files(&path, part) } else { vec![path] }).collect();
    all.retain(|path| path.to_string_lossy().contains(part));
    all.sort();
    all
}

async fn make_backup(local: &Local) -> Result<String> {
    Ok(local.json("backup").await?["name"].as_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_or_damaged_object_is_named_and_nothing_is_restored_until_it_is_back() -> Result<()> {
    let store = Store::folder()?;
    let (local, writers) = under_writes(&store, json!({})).await?;
    writers.write(500).await;
    let ledger = finish(&local, writers).await?;
    drop(local);
    let [parts, segments] = ["/snapshots/", "/stream/"].map(|part| files(&store.objects(), part));
    for object in [&parts[0], &segments[segments.len() / 2]] {
        let (name, bytes) =
            (object.strip_prefix(store.objects()).unwrap().to_str().unwrap(), std::fs::read(object)?);
        let mut changed = bytes.clone();
        changed[bytes.len() / 2] ^= 1;
        for wrong in [&changed[..], &bytes[..bytes.len() / 2]] {
            std::fs::write(object, wrong)?;
            let error = export(&store, &[]).err().expect("an error").to_string();
            assert!(error.contains(&format!("{name} is damaged")), "{error}");
        }
        std::fs::write(object, bytes)?;
    }

    let (object, away) = (&segments[segments.len() / 2], store.objects().with_file_name("away"));
    std::fs::rename(object, &away)?;
    let local = Local::up(&restored::restoring(&store, SMALL, json!({}))).await?;
    let message = fails(&local, "Ready", "ObjectMissing").await?;
    assert!(message.contains(object.file_name().unwrap().to_str().unwrap()), "{message}");
    std::fs::rename(away, object)?;
    check(&ledger, &restored::of_cluster(&local, SMALL).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clusters_of_one_name_share_a_place_and_are_not_confused() -> Result<()> {
    let store = Store::folder()?;
    let (first, first_writers) = under_writes(&store, json!({})).await?;
    let mut manifest = archiving(&store, SMALL, json!({}));
    let cluster = manifest["items"].as_array_mut().unwrap().last_mut().unwrap();
    cluster["metadata"]["annotations"] = json!({"kvcluster.io/start-empty": "always"});
    let second = first.beside(&manifest)?;
    settled(&second, SMALL).await?;
    let second_writers = Writers::start(&second, PAUSE).await?;
    second_writers.write(200).await;
    second.archived().await?;
    for (local, writers) in [(&first, first_writers), (&second, second_writers)] {
        make_backup(local).await?;
        let ledger = finish(local, writers).await?;
        let uid = local.json("status").await?["cluster"]["metadata"]["uid"].as_str().unwrap().to_owned();
        check(&ledger, &export_to("redis-server".into(), &store, &format!("{NAME}/{uid}"), &[])?);
    }
    let error = export(&store, &[]).err().expect("an error").to_string();
    assert!(error.contains("several clusters have this name"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_deletes_objects_and_keeps_the_promised_span() -> Result<()> {
    const RETENTION_MS: u64 = 60_000;
    let store = Store::folder()?;
    let (local, writers) = under_writes(&store, json!({"retention": "1m"})).await?;
    let old_ms = local.archived().await?;
    let mut old = [".json", "/snapshots/"].map(|part| files(&store.objects(), part)).concat();
    old.push(files(&store.objects(), "/stream/").remove(0));
    make_backup(&local).await?;
    writers.write(3000).await;
    make_backup(&local).await?;
    until_some("the deletion of the first backup", || {
        old.iter().all(|object| !object.exists()).then_some(())
    })
    .await;
    let ledger = finish(&local, writers).await?;
    drop(local);
    let error = export(&store, &["--time", &shown(old_ms)]).err().expect("an error").to_string();
    assert!(error.contains("its first recovery point is"), "{error}");
    let from_ms = times_in(&store.kv_backup(&["list"])?)[0];
    assert!(from_ms <= now_ms() - RETENTION_MS, "the span begins only at {}", shown(from_ms));
    check(&ledger, &export(&store, &["--time", &shown(from_ms)])?);
    check(&ledger, &export(&store, &[])?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_jumps_ahead_and_back_deletes_nothing_and_stops_nothing() -> Result<()> {
    const DAY_MS: u64 = 86_400_000;
    let store = Store::folder()?;
    let (mut local, writers) = under_writes(&store, json!({"retention": "1h"})).await?;
    make_backup(&local).await?;
    let old_ms = local.archived().await?;
    let backups = files(&store.objects(), ".json");

    // Only kv-backup should see the fake clock, so the test starts it instead of the operator.
    local.kill_operator().await?;
    let words = kill_backup(&local).await;
    let (clock, next) = (store.objects().with_file_name("clock"), store.objects().with_file_name("next"));
    let set_clock =
        |offset: &str| std::fs::write(&next, offset).and_then(|()| std::fs::rename(&next, &clock));
    set_clock("+0")?;
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .stdin(Stdio::null())
        .env("LD_PRELOAD", faketime())
        .env("FAKETIME_TIMESTAMP_FILE", &clock);
    command
        .envs(["FAKETIME_NO_CACHE", "FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT"].map(|name| (name, "1")));
    let process = Child::spawn(&mut command)?;
    let archived = async |from_ms: u64| {
        let last = || Some(times_in(&store.kv_backup(&["list"]).ok()?)[1]);
        until_some("a new moment", || last().filter(|time| (from_ms..from_ms + DAY_MS).contains(time))).await
    };
    archived(now_ms()).await;
    set_clock("+30d")?;
    archived(now_ms() + 30 * DAY_MS + 3000).await;
    set_clock("+0")?;
    until_some("a new backup", || (files(&store.objects(), ".json").len() > backups.len()).then_some(()))
        .await;
    let new_ms = archived(now_ms() + 1000).await;
    drop(process);
    let ledger = writers.stop().await;

    assert!(backups.iter().all(|backup| backup.exists()));
    for time_ms in [old_ms, new_ms] {
        check(&ledger, &export(&store, &["--time", &shown(time_ms)])?);
    }
    check(&ledger, &export(&store, &[])?);
    Ok(())
}
