//! `restore --keys`.

use std::process::Stdio;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::restore::Restore;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::scenario::{Size, settled};
use kv_e2e::store::Store;
use serde_json::json;
use tokio::io::AsyncReadExt;

use crate::backups::partial::{
    connect, fill, manifest, master_address, refused, run_at, says, start, total_keys, up,
};
use crate::backups::restored::{data_of, shown};
use crate::backups::{SMALL, kill_backup, now_ms, until_some};

async fn flush(local: &Local) -> Result<()> {
    for shard in 0..local.view().await?.status.shards.len() {
        run_at::<()>(&master_address(local, shard).await?, 0, "FLUSHALL")?;
    }
    Ok(())
}

/// Writes a value of each type that takes several requests to restore. `scale` is their size in units of 600 kB.
fn write_large_values(address: &str, scale: usize) -> Result<()> {
    let script = "local pad=string.rep('x',600) for i=1,tonumber(ARGV[2]) do local v=i..pad \
        if ARGV[1]=='XADD' then redis.call('XADD',KEYS[1],i..'-1','f',v) \
        elseif ARGV[1]=='HSET' or ARGV[1]=='ZADD' then redis.call(ARGV[1],KEYS[1],i,v) \
        else redis.call(ARGV[1],KEYS[1],v) end end";
    for (db, command) in (0..3).cycle().zip(["APPEND", "RPUSH", "SADD", "HSET", "ZADD", "XADD"]) {
        let key = format!("large:{command}");
        let owner = owner_of(address, &key);
        let mut eval = redis::cmd("EVAL");
        eval.arg(script).arg(1).arg(&key).arg(command).arg(1000 * scale).exec(&mut connect(&owner, db)?)?;
    }
    Ok(run_at(address, 1, "PEXPIREAT large:RPUSH 4102444800000")?)
}

/// The address of the master that serves `key`.
fn owner_of(address: &str, key: &str) -> String {
    let outcome = redis::cmd("EXISTS").arg(key).exec(&mut connect(address, 0).unwrap());
    outcome.err().map_or(address.to_owned(), |error| error.redirect_node().unwrap().0.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_keys_of_every_type_come_back_and_existing_ones_are_overwritten_only_on_request() -> Result<()>
{
    let store = Store::folder()?;
    // The numeric prefix matches the hash tags of some progress markers.
    let local = up(&store, SMALL, json!({"keyGroups": [{"prefix": "large:S"}, {"prefix": "1"}]})).await?;
    let (stock, node) = (local.stock(true).await?, master_address(&local, 0).await?);
    write_large_values(&node, 1)?;
    for (db, line) in [
        (0, "SET user:1 old"),
        (2, "SET user:2 old"),
        (15, "SET user:3 old"),
        (0, "BF.RESERVE bloom 0.001 500000"),
        (0, "BF.ADD bloom member"),
        (0, "HSET fields kept 1 short 2"),
        (0, "HPEXPIREAT fields 4102444800000 FIELDS 1 kept"),
    ] {
        run_at::<()>(&node, db, line)?;
    }
    local.archived().await?;
    let expiry = now_ms() + 5000;
    run_at::<()>(&node, 0, &format!("SET user:short old PXAT {expiry}"))?;
    run_at::<()>(&node, 0, &format!("HPEXPIREAT fields {expiry} FIELDS 1 short"))?;
    let time = local.archived().await?;
    until_some("the expiry", || (now_ms() > expiry).then_some(())).await;
    run_at::<()>(&node, 0, "DEL bloom")?;
    let data = data_of(&local).await?;
    flush(&local).await?;
    run_at::<()>(&node, 0, "SET user:1 new")?;
    local.archived().await?;

    refused(local.restore_keys("large:*", None, false).await, "pass --time");
    let declined =
        local.restore(&["--keys", "user:*", "--time", &shown(time)]).await.unwrap_err().to_string();
    says(&declined, &format!("Recovery point: {}", shown(time)));
    says(&declined, "Already exist: 1 (will be skipped");
    assert_eq!(total_keys(&local).await?, 1, "nothing is restored without confirmation");

    let said = local.restore_keys("user:*", Some(time), false).await?;
    says(&said, "2 restored, 1 skipped as existing");
    // On a slow host, the key may have expired before the recovery point.
    assert!(time + 1000 > expiry || said.contains("1 expired"), "{said}");
    assert_eq!(run_at::<String>(&node, 0, "GET user:1")?, "new");
    assert_eq!(run_at::<String>(&node, 15, "GET user:3")?, "old");
    assert_eq!(total_keys(&local).await?, 3);

    run_at::<()>(&node, 0, "SET large:APPEND other EX 1000")?;
    says(&local.restore_keys("*", Some(time), true).await?, "0 skipped as existing");
    assert!(run_at::<bool>(&node, 0, "BF.EXISTS bloom member")?);
    assert_eq!(run_at::<Vec<u64>>(&node, 0, "HPEXPIRETIME fields FIELDS 1 kept")?, [4_102_444_800_000]);
    run_at::<()>(&node, 0, "DEL bloom")?;
    assert!(data_of(&local).await? == data);
    assert_eq!(local.stock(false).await?, stock);
    assert_eq!(total_keys(&local).await?, 3000 + data.len() as u64 + 1);
    says(&local.log(), "PartialRestoreFinished");
    Ok(())
}

/// Starts to replace all keys, and returns once the restore has written those of shard 0 and is blocked by a
/// write pause in shard 1. The command line is killed then. Returns the restore's arguments.
async fn blocked_restore(local: &Local) -> Result<Vec<String>> {
    let (first, second) = (master_address(local, 0).await?, master_address(local, 1).await?);
    let (time, keys) = (shown(local.archived().await?), run_at::<u64>(&first, 0, "DBSIZE")?);
    flush(local).await?;
    run_at::<()>(&second, 0, "CLIENT PAUSE 3600000 WRITE")?;
    let arguments = ["--keys", "*", "--replace", "--yes", "--time", &time];
    let _command = start(local, &arguments).await?;
    until_some("the keys of shard 0", || (run_at(&first, 0, "DBSIZE") == Ok(keys)).then_some(())).await;
    Ok(arguments.map(str::to_owned).to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_restore_resumes_without_overwriting_newer_writes() -> Result<()> {
    let (store, size) = (Store::folder()?, Size { shards: 2, nodes: 2 });
    let mut local = up(&store, size, json!({})).await?;
    let (data, node) = (fill(&local).await?, master_address(&local, 0).await?);
    // Both keys belong to shard 0.
    run_at::<()>(&node, 0, "MSET {b}changed old {b}deleted old")?;
    let arguments = blocked_restore(&local).await?;
    run_at::<()>(&node, 0, "SET {b}changed new")?;
    run_at::<()>(&node, 0, "DEL {b}deleted")?;
    refused(local.restore_keys("other", None, false).await, "is in progress");

    local.switchover(0, None).await?;
    local.kill_operator().await?;
    kill_backup(&local).await;
    local.start_operator()?;
    let paused = master_address(&local, 1).await?;
    until_some("the operator", || local.backup_process()).await;
    // The command must find the restore unfinished, and has done so once it has printed something.
    let mut command = local.restore_command().await?;
    let command = command.args(arguments).stderr(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    child.stderr.as_mut().unwrap().read_u8().await?;
    run_at::<()>(&paused, 0, "CLIENT UNPAUSE")?;
    let output = child.wait_with_output().await?;
    assert!(output.status.success(), "{output:?}");
    says(&String::from_utf8_lossy(&output.stdout), "202 restored, 0 skipped as existing, 0 expired");
    let values: Vec<Option<String>> = run_at(&node, 0, "MGET {b}changed {b}deleted")?;
    assert_eq!(values, [Some("new".to_owned()), None]);
    run_at::<()>(&node, 0, "DEL {b}changed")?;
    assert_eq!((data_of(&local).await?, total_keys(&local).await?), (data, 200));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_restore_writes_nothing_more_and_one_that_does_not_fit_is_refused() -> Result<()> {
    let store = Store::folder()?;
    let mut local = up(&store, SMALL, json!({})).await?;
    refused(local.restore(&["--cancel"]).await, "no restore is in progress");
    fill(&local).await?;
    blocked_restore(&local).await?;
    let (first, second) = (master_address(&local, 0).await?, master_address(&local, 1).await?);
    let restored: u64 = run_at(&first, 0, "DBSIZE")?;
    says(&local.restore(&["--cancel"]).await?, &format!("{restored} restored, 0 skipped"));
    run_at::<()>(&second, 0, "CLIENT UNPAUSE")?;
    local.archived().await?;
    assert_eq!(total_keys(&local).await?, restored);

    run_at::<()>(&first, 0, "SETRANGE {b}large 40000000 x")?;
    let time = local.archived().await?;
    run_at::<()>(&first, 0, "DEL {b}large")?;
    local.apply(&manifest(&store, SMALL, json!({"config": {"maxmemory": "32mb"}}))).await?;
    settled(&local, SMALL).await?;
    let error = local.restore_keys("*", Some(time), false).await.unwrap_err().to_string();
    says(&error, "shard 0 needs about 38.");
    says(&error, "MB are available");
    assert_eq!(total_keys(&local).await?, restored);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_appear_whole_in_a_tiered_cluster_through_failovers_and_resharding_at_scale()
-> Result<()> {
    let (store, size) = (Store::folder()?, Size { shards: 2, nodes: 3 });
    let rest = json!({
        "storage": {"volume": {"size": "2Gi", "retention": "Delete"}, "tiering": {}},
        "config": {"maxmemory": "128mb"},
    });
    let mut local = up(&store, size, rest.clone()).await?;
    let (stock, node) = (local.stock(true).await?, master_address(&local, 0).await?);
    write_large_values(&node, 20)?;
    let (data, time) = (data_of(&local).await?, shown(local.archived().await?));
    flush(&local).await?;
    let mut command = start(&local, &["--keys", "*", "--yes", "--time", &time]).await?;
    let is_staging =
        |address: &str| run_at::<Vec<String>>(address, 15, "KEYS *value").is_ok_and(|keys| !keys.is_empty());
    while !is_staging(&node) {
        assert!(command.try_wait()?.is_none(), "the restore has ended before it was interrupted");
    }
    local.kill(local.view().await?.master(0).unwrap()).await?;
    let larger = Size { shards: 3, ..size };
    local.apply(&manifest(&store, larger, rest)).await?;
    let observer = master_address(&local, 1).await?;
    while command.try_wait()?.is_none() {
        for (db, line) in [(1, "LLEN large:RPUSH"), (2, "SCARD large:SADD"), (0, "HLEN large:HSET")] {
            assert!(matches!(run_at::<u64>(&observer, db, line), Ok(0 | 20_000) | Err(_)), "{line}");
        }
        tokio::time::sleep(crate::backups::PAUSE).await;
    }
    assert!(command.wait().await?.success(), "{}", local.log());
    settled(&local, larger).await?;
    assert!(data_of(&local).await? == data);
    assert_eq!((local.stock(false).await?, total_keys(&local).await?), (stock, 3006));
    Ok(())
}
