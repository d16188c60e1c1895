//! A site never serves an empty database as if it were the data, and its status does not outlive its replicator.

use super::*;

/// Sends a command to the site's first node. The proxy would retry an error until its timeout.
async fn query_node(local: &Local, words: &[&str]) -> Result<RedisResult<redis::Value>> {
    let mut node = connect(&format!("127.0.0.1:{}", local.processes().await?[0].port)).await?;
    Ok(redis::cmd(words[0]).arg(&words[1..]).query_async(&mut node).await)
}

async fn not_ready(local: &Local, reason: &str) -> Result<View> {
    let has_reason = |view: &View| view.condition("Ready").is_some_and(|one| one.reason == reason);
    local.wait(reason, SETTLE_WITHIN, |view| !view.ready() && has_reason(view)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_primary_does_not_start_while_its_standby_has_the_data() -> Result<()> {
    let [eu, mut us] =
        pair([ONE, ONE], Duration::ZERO, async |eu| Ok(eu.query(0, &["SET", "order", "1"]).await?)).await?;
    let (mut cluster, line) = (eu.cluster.clone(), eu.line.clone());
    eu.local.kill_all();
    drop(eu);

    let mut local = us.local.beside(&with_secret(&cluster))?;
    let view = not_ready(&local, "StandbyHasData").await?;
    assert!(view.holds("Degraded") && view.master(0).is_none());
    us.change(|spec| (spec["sites"]["primary"], spec["sites"]["forceEpoch"]) = (json!("us"), json!(2)))
        .await?;
    us.says("PeerUnreachable", "promoted by force").await?;
    not_ready(&local, "StandbyHasData").await?;
    assert!(query_node(&local, &["GET", "order"]).await?.is_err());
    assert!(query_node(&local, &["SET", "order", "2"]).await?.is_err());

    cluster["spec"]["sites"]["primary"] = json!("us");
    local.apply(&with_secret(&cluster)).await?;
    let sites = [Site::new(local, cluster, ONE, line).await?, us];
    in_sync(&sites, US, 2).await?;
    assert_eq!(sites[EU].query(0, &["GET", "order"]).await, Ok(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_primary_waits_while_its_standby_rejects_the_credentials() -> Result<()> {
    /// Longer than a primary waits for an unreachable standby.
    const GRACE_PERIOD: Duration = Duration::from_secs(5);
    let [eu, us] =
        pair([ONE, ONE], Duration::ZERO, async |eu| Ok(eu.query(0, &["SET", "order", "1"]).await?)).await?;
    let mut manifest = with_secret(&eu.cluster);
    eu.local.kill_all();
    drop(eu);

    manifest["items"][0]["stringData"]["username"] = json!("unknown");
    let mut local = us.local.beside(&manifest)?;
    let is_rejected =
        |view: &View| view.condition("SitesInSync").is_some_and(|one| one.reason == "PeerRefusesLogin");
    local.wait("rejected credentials", SETTLE_WITHIN, is_rejected).await?;
    tokio::time::sleep(GRACE_PERIOD).await;
    assert!(not_ready(&local, "CheckingStandby").await?.master(0).is_none());

    manifest["items"][0]["stringData"]["username"] = json!("default");
    local.apply(&manifest).await?;
    not_ready(&local, "StandbyHasData").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_its_data_if_the_primary_is_recreated_during_a_partition() -> Result<()> {
    let [eu, us] =
        pair([ONE, ONE], Duration::ZERO, async |eu| Ok(eu.query(0, &["SET", "order", "1"]).await?)).await?;
    let (cluster, line) = (eu.cluster.clone(), eu.line.clone());
    eu.local.kill_all();
    drop(eu);

    us.line.cut(true);
    let eu = Site::new(us.local.beside(&with_secret(&cluster))?, cluster, ONE, line).await?;
    settled(&eu.local, ONE).await?;
    us.line.cut(false);
    us.says("Unrelated", "forceEpoch: 2").await?;
    eu.says("Unrelated", "").await?;
    assert_eq!(us.query(0, &["GET", "order"]).await, Ok(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_primary_is_fenced_by_its_own_spec() -> Result<()> {
    let mut sites =
        pair([ONE, ONE], Duration::ZERO, async |eu| Ok(eu.query(0, &["SET", "order", "1"]).await?)).await?;
    sites.iter().for_each(|site| site.line.cut(true));
    let eu = &mut sites[EU];
    eu.change(|spec| (spec["sites"]["primary"], spec["sites"]["forceEpoch"]) = (json!("us"), json!(2)))
        .await?;
    until("READONLY", async || eu.refuses_writes().await).await;
    eu.says("PeerUnreachable", "this site rejects writes").await?;
    eu.fail_over(0, ONE).await?;
    assert!(eu.refuses_writes().await);
    assert_eq!(eu.query(0, &["GET", "order"]).await, Ok(1));
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_standby_is_not_ready_and_answers_loading_until_its_initial_sync() -> Result<()> {
        let lines = [Line::new(Duration::ZERO), Line::new(Duration::ZERO)];
        lines[EU].cut(true);
        let [eu, us] = [EU, US].map(|site| cluster(site, ONE, &lines[1 - site]));
        let eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, ONE, lines[EU].clone()).await?;
        eu.run(&["SET", "order", "1"]).await;
        let us = Site::new(eu.local.beside(&with_secret(&us))?, us, ONE, lines[US].clone()).await?;
        not_ready(&us.local, "InitialSync").await?;
        for command in ["GET order", "EXISTS order", "SCAN 0", "KEYS *", "RANDOMKEY", "DBSIZE"] {
            let reply = query_node(&us.local, &Vec::from_iter(command.split(' '))).await?;
            assert_eq!(
                reply.as_ref().err().and_then(|error| error.code()),
                Some("LOADING"),
                "{command}: {reply:?}"
            );
        }
        assert!(us.refuses_writes().await && query_node(&us.local, &["INFO"]).await?.is_ok());

        eu.line.cut(false);
        settled(&us.local, ONE).await?;
        assert_eq!(us.query(0, &["GET", "order"]).await, Ok(1));
        us.says("InSync", "").await?;

        let (replicator, _) = us.local.backup_process().unwrap();
        kill(Pid::from_raw(replicator), Signal::SIGSTOP).unwrap();
        let noticed = us.says("LinkNotRunning", "lagging by more than").await;
        kill(Pid::from_raw(replicator), Signal::SIGCONT).unwrap();
        noticed?;
        us.says("InSync", "").await.map(drop)
    }
}
