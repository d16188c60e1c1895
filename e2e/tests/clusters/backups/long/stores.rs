//! Backups to real object store servers, and object store failures.

mod proxy;
mod unreliable;

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::Command;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::peer::process::rss;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::{SECRET, Store, USER, output};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use self::proxy::{Faults, Proxy};
use crate::backups::ledger::Writers;
use crate::backups::restored::{self, export, shown};
use crate::backups::{PAUSE, SMALL, archiving, check, fails, finish, kill_backup, under_writes, until_some};

const KEY: &str = "a key of thirty-two characters or more";

async fn round_trip(mut store: Store) -> Result<()> {
    store.key = Some(KEY);
    let (local, writers) = under_writes(&store, json!({})).await?;
    let name = local.json("backup").await?["name"].as_str().unwrap().to_owned();
    writers.write(200).await;
    let ledger = finish(&local, writers).await?;
    drop(local);
    check(&ledger, &export(&store, &["--backup", &name])?);
    let size = Size { shards: 3, nodes: 1 };
    let local = Local::up(&restored::restoring(&store, size, json!({}))).await?;
    check(&ledger, &restored::of_cluster(&local, size).await?);
    for (key, why) in
        [(None, "no key is configured"), (Some("another key of thirty-two characters"), "another key")]
    {
        store.key = key;
        let error = export(&store, &[]).err().expect("an error").to_string();
        assert!(error.contains(why), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_comes_back_from_s3_and_only_with_its_key() -> Result<()> {
    let Some(store) = Store::seaweedfs()? else { return Ok(()) };
    round_trip(store).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_comes_back_from_azure_and_only_with_its_key() -> Result<()> {
    let Some(store) = Store::azurite()? else { return Ok(()) };
    round_trip(store).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_and_wrong_credentials_are_named_and_can_be_corrected() -> Result<()> {
    const WRONG: &str = "not-the-secret";
    let Some(mut store) = Store::seaweedfs()? else { return Ok(()) };
    let right = store.credentials.clone();
    store.credentials.pop();
    let mut local = Local::up(&archiving(&store, SMALL, json!({}))).await?;
    assert!(fails(&local, "Restorable", "NoCredentials").await?.contains("AWS_SECRET_ACCESS_KEY"));
    store.credentials.push(("AWS_SECRET_ACCESS_KEY", WRONG));
    local.apply(&archiving(&store, SMALL, json!({}))).await?;
    let message = fails(&local, "Restorable", "StoreRefuses").await?;
    assert!(message.contains("s3://backups/prefix/shop/") && !message.contains(WRONG), "{message}");
    local.wait("a cluster that serves", SETTLE_WITHIN, |view| view.ready()).await?;
    store.credentials = right;
    local.apply(&archiving(&store, SMALL, json!({}))).await?;
    local.wait("Restorable", SETTLE_WITHIN, |view| view.holds("Restorable")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_ignores_conditions_gets_no_backup() -> Result<()> {
    let Some(store) = Store::rclone()? else { return Ok(()) };
    let local = Local::up(&archiving(&store, SMALL, json!({}))).await?;
    fails(&local, "Restorable", "StoreIgnoresConditions").await?;
    assert!(store.kv_backup(&["list"]).unwrap_err().to_string().contains("has no backups"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_with_object_lock_is_archived_across_a_restart() -> Result<()> {
    let Some(store) = Store::seaweedfs()? else { return Ok(()) };
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    for (query, xml) in [("?versioning=", versioning), ("?object-lock=", lock)] {
        output(store.curl(query).args([
            "-X",
            "PUT",
            "-H",
            "content-type:application/xml",
            "--data-binary",
            xml,
        ]))?;
    }
    let (local, writers) = under_writes(&store, json!({})).await?;
    kill_backup(&local).await;
    writers.write(200).await;
    check(&finish(&local, writers).await?, &export(&store, &[])?);
    let listing = output(&mut store.curl("?list-type=2&prefix=prefix%2F"))?;
    let mut names = listing.split("<Key>").filter_map(|rest| Some(rest.split_once("</Key>")?.0));
    let part = names.find(|name| name.contains("/snapshots/")).unwrap();
    assert!(output(store.curl(&format!("/{part}")).arg("-I"))?.contains("COMPLIANCE"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_virtual_host_is_reached_through_the_proxy_in_env() -> Result<()> {
    let Some(store) = Store::seaweedfs()? else { return Ok(()) };
    let endpoint = store.endpoint.clone().unwrap();
    let proxy = Proxy::start(&endpoint)?;
    let env = json!([
        {"name": "HTTP_PROXY", "valueFrom": {"secretKeyRef": {"name": "proxy", "key": "url"}}},
        {"name": "NO_PROXY", "value": "example.invalid"},
    ]);
    let mut manifest = archiving(&store, SMALL, json!({"env": env}));
    let items = manifest["items"].as_array_mut().unwrap();
    let settings = &mut items.last_mut().unwrap()["spec"]["backup"]["store"];
    settings["endpoint"] = endpoint.replace("127.0.0.1", "localhost").into();
    settings["virtualHostedStyle"] = true.into();
    settings["serverSideEncryption"] = "AES256".into();
    let entries = json!({"url": proxy.url});
    items.insert(
        0,
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "proxy"}, "stringData": entries}),
    );
    let local = Local::up(&manifest).await?;
    settled(&local, SMALL).await?;
    let writers = Writers::start(&local, PAUSE).await?;
    writers.write(100).await;
    check(&finish(&local, writers).await?, &export(&store, &[])?);
    let last = proxy.reset(Faults::default()).last;
    assert!(last.contains(" http://backups.localhost:"), "{last}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_encryption_is_enabled_only_earlier_recovery_points_need_the_opt_in() -> Result<()> {
    let mut store = Store::folder()?;
    let (mut local, writers) = under_writes(&store, json!({})).await?;
    let before = shown(local.archived().await?);
    store.key = Some(KEY);
    local.apply(&archiving(&store, SMALL, json!({}))).await?;
    until_some("an encrypted backup", || {
        store
            .kv_backup(&["list", "--allow-unencrypted"])
            .ok()
            .filter(|list| list.matches(" shards, ").count() > 1)
    })
    .await;
    let ledger = finish(&local, writers).await?;
    check(&ledger, &export(&store, &[])?);
    let error = export(&store, &["--time", &before]).err().expect("an error").to_string();
    assert!(error.contains("--allow-unencrypted"), "{error}");
    check(&ledger, &export(&store, &["--time", &before, "--allow-unencrypted"])?);
    Ok(())
}

/// Starts a mock EKS Pod Identity agent that exchanges `token` for the store's credentials. Returns its URL.
fn identity_agent(token: &'static str) -> Result<String> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let url = format!("http://{}/v1/credentials", listener.local_addr()?);
    let body = json!({"AccessKeyId": USER, "SecretAccessKey": SECRET, "Token": "", "Expiration": "2100-01-01T00:00:00Z"});
    let body = body.to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head: Vec<_> = BufReader::new(&stream)
                .lines()
                .map_while(|line| line.ok())
                .take_while(|line| !line.is_empty())
                .collect();
            let is_known =
                head.iter().any(|line| line.eq_ignore_ascii_case(&format!("authorization: {token}")));
            let (status, body) = if is_known { ("200 OK", body.as_str()) } else { ("403 Forbidden", "") };
            let _gone = write!(
                stream,
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    Ok(url)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workload_identity_gets_its_credentials_from_the_agent() -> Result<()> {
    let Some(mut store) = Store::seaweedfs()? else { return Ok(()) };
    let token = tempfile::NamedTempFile::new()?;
    std::fs::write(&token, "expired")?;
    let variables = vec![
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI".into(), identity_agent("renewed")?),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE".into(), token.path().display().to_string()),
        // Clear this, or the host's own identity would take precedence.
        ("AWS_WEB_IDENTITY_TOKEN_FILE".into(), String::new()),
    ];
    let credentials = std::mem::take(&mut store.credentials);
    let local = Local::up_with(&archiving(&store, SMALL, json!({})), variables).await?;
    fails(&local, "Restorable", "StoreRefuses").await?;
    std::fs::write(&token, "renewed")?;
    settled(&local, SMALL).await?;
    let writers = Writers::start(&local, PAUSE).await?;
    writers.write(100).await;
    let ledger = finish(&local, writers).await?;
    store.credentials = credentials;
    check(&ledger, &export(&store, &[])?);
    Ok(())
}

/// Repeatedly overwrites one key in shard 0 with `megabytes` in total, then deletes it. Returns the peak
/// memory growth of the master and `kv-backup`, in megabytes.
async fn flood(local: &Local, megabytes: usize) -> Result<[f64; 2]> {
    const KEY_OF_SHARD_0: &str = "b";
    let master = local.process(local.view().await?.master(0).unwrap()).await?;
    let pids = [master.pid, local.backup_process().unwrap().0].map(i32::unsigned_abs);
    let (before, mut grown) = ([rss(pids[0])?, rss(pids[1])?], [0.0_f64; 2]);
    let mut connection = redis::Client::open(("127.0.0.1", master.port))?.get_connection()?;
    let mut value = vec![0; 1_000_000];
    fastrand::Rng::new().fill(&mut value);
    let mut write = redis::pipe();
    write.atomic().set(KEY_OF_SHARD_0, &value).del(KEY_OF_SHARD_0);
    for _ in 0..megabytes {
        write.exec(&mut connection)?;
        for ((grown, pid), before) in grown.iter_mut().zip(pids).zip(before) {
            *grown = grown.max((rss(pid)? - before) / 1e6);
        }
        tokio::time::sleep(PAUSE).await; // paces the writes
    }
    Ok(grown)
}

/// While the store is failing, the cluster accepts far more writes than it can buffer. Afterwards, recovery
/// points from both before and after the outage can be restored.
async fn serves_on(
    store: &Store,
    fail: impl FnOnce() -> Result<()>,
    heal: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (local, writers) = under_writes(store, json!({})).await?;
    let before_ms = local.archived().await?;
    fail()?;
    let [master, backup] = flood(&local, 400).await?;
    println!("the master has grown by {master:.0} MB, and kv-backup by {backup:.0} MB");
    assert!(master < 200.0 && backup < 200.0);
    fails(&local, "Restorable", "StoreFails").await?;
    writers.write(100).await;
    assert!(local.view().await?.ready());
    heal()?;
    let ledger = finish(&local, writers).await?;
    local.wait("Restorable", SETTLE_WITHIN, |view| view.holds("Restorable")).await?;
    check(&ledger, &export(store, &["--time", &shown(before_ms)])?);
    check(&ledger, &export(store, &[])?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_serves_within_its_memory_while_the_store_hangs() -> Result<()> {
    let Some(store) = Store::seaweedfs()? else { return Ok(()) };
    let pid = Pid::from_raw(store.pid().unwrap().cast_signed());
    let send = |signal: Signal| -> Result<()> { Ok(kill(pid, signal).map_err(std::io::Error::from)?) };
    serves_on(&store, || send(Signal::SIGSTOP), || send(Signal::SIGCONT)).await
}

/// A tmpfs mount, unmounted on drop.
struct Disk(PathBuf);

impl Disk {
    fn mount(&self, options: &str) -> Result<()> {
        output(Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(&self.0)).map(drop)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _never_mounted = output(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_serves_within_its_memory_while_the_store_is_full() -> Result<()> {
    let store = Store::folder()?;
    let disk = Disk(store.objects());
    if let Err(error) = disk.mount("size=4m") {
        assert!(std::env::var_os("CI").is_none(), "{error}");
        kv_testkit::skip(&format!("a full store needs root: {error}"));
        return Ok(());
    }
    serves_on(&store, || Ok(()), || disk.mount("remount,size=500m")).await
}
