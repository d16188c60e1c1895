//! With a misconfigured `spec.sites`, the primary keeps serving, no data is lost, and the condition reports
//! the cause.

use super::super::*;

/// Starts a mock of an older release without SITESYNC, and returns its address.
pub async fn older_release() -> Result<String> {
    let old = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let old_address = old.local_addr()?.to_string();
    tokio::spawn(async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        while let Ok((mut stream, _)) = old.accept().await {
            for answer in
                ["+OK\r\n", "-ERR unknown command 'SITESYNC', with args beginning with: 'MASTERS'\r\n"]
            {
                _ = stream.read(&mut [0; 1024]).await;
                _ = stream.write_all(answer.as_bytes()).await;
            }
        }
    });
    Ok(old_address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_mistake_is_named_and_nothing_is_lost() -> Result<()> {
    let mut sites =
        pair([ONE, ONE], Duration::ZERO, async |eu| Ok(eu.query(0, &["SET", "kept", "1"]).await?)).await?;
    let [eu, us] = &mut sites;
    let (right, own) = (us.cluster["spec"].clone(), us.line.address());
    let old_address = older_release().await?;
    let peer = |field: &str, value: Value| {
        let mut spec = right.clone();
        spec["sites"]["peers"][0][field] = value;
        spec
    };
    let (mut same, mut groups) = (peer("name", json!("us")), right.clone());
    same["sites"]["self"] = json!("eu");
    same["sites"]["primary"] = json!("us");
    groups["keyGroups"] = json!([{"prefix": "rq:"}]);
    for (wrong, reason) in [
        (peer("address", json!(own)), "PeerIsSelf"),
        (peer("address", json!(old_address)), "PeerTooOld"),
        (same, "SameName"),
        (peer("address", json!(eu.proxy)), "PeerUnreachable"),
        (groups, "KeyGroupsDiffer"),
    ] {
        us.change(|spec| *spec = wrong).await?;
        us.says(reason, "").await?;
        assert!(us.refuses_writes().await && !eu.refuses_writes().await, "{reason}");
        assert_eq!(us.query(0, &["GET", "kept"]).await, Ok(1), "{reason}");
    }
    let refused =
        us.change(|spec| spec["sites"]["mode"] = json!("ActiveActive")).await.unwrap_err().to_string();
    assert!(refused.contains("spec.sites.mode") && refused.contains("after creation"), "{refused}");
    us.change(|spec| *spec = right.clone()).await?;
    us.says("InSync", "").await?;

    // The Secret is read for each connection.
    std::fs::write(us.local.dir().join("secrets/peer/username"), "link")?;
    eu.run(&["ACL", "SETUSER", "link", "on", ">other", "+sitesync"]).await;
    eu.line.cut(true);
    us.says("PeerUnreachable", "").await?;
    eu.line.cut(false);
    us.says("PeerRefusesLogin", "Secret").await?;
    eu.run(&["ACL", "SETUSER", "link", ">any"]).await;
    us.says("InSync", "").await?;

    // Removing the field makes the site independent. It cannot become a standby again while it has keys.
    us.change(|spec| _ = spec.as_object_mut().unwrap().remove("sites")).await?;
    eu.says("PeerHasNoSites", "").await?;
    until("writes", async || us.query::<()>(0, &["SET", "own", "1"]).await.is_ok()).await;
    us.change(|spec| *spec = right.clone()).await?;
    us.says("NotEmpty", "FLUSHALL").await?;
    assert_eq!(us.query(0, &["GET", "own"]).await, Ok(1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_what_a_shard_of_the_primary_has_lost() -> Result<()> {
    let (size, lines) =
        (Size { shards: 2, nodes: 1 }, [Line::new(Duration::ZERO), Line::new(Duration::ZERO)]);
    let [mut eu, us] = [EU, US].map(|site| cluster(site, size, &lines[1 - site]));
    eu["spec"].as_object_mut().unwrap().remove("storage");
    let mut eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, size, lines[EU].clone()).await?;
    let mut us = Site::new(eu.local.beside(&with_secret(&us))?, us, size, lines[US].clone()).await?;
    eu.run(&["MSET", "a", "1", "b", "2"]).await;
    us.says("InSync", "").await?;
    until("the keys", async || us.query(0, &["DBSIZE"]).await == Ok(2)).await;

    eu.local.kill("eu-1-0").await?;
    us.says("PrimaryLostData", "forceEpoch: 2").await?;
    // The lost slots move to a shard that has lost nothing.
    eu.change(|spec| (spec["shards"], spec["rebalance"]) = (json!(1), json!({"stabilizationWindow": "0s"})))
        .await?;
    settled(&eu.local, ONE).await?;
    // Every reported lag of 10 s or more ends in "0 s", so the migration's duration does not matter.
    us.says("PrimaryLostData", "0 s; if eu is lost").await?;
    assert_eq!((eu.query(0, &["DBSIZE"]).await, us.query(0, &["DBSIZE"]).await), (Ok(1), Ok(2)));
    us.change(|spec| (spec["sites"]["primary"], spec["sites"]["forceEpoch"]) = (json!("us"), json!(2)))
        .await?;
    until("the lost key", async || eu.query(0, &["DBSIZE"]).await == Ok(2)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_with_tls_is_read_only_with_its_authority() -> Result<()> {
    let line = Line::new(Duration::ZERO);
    let (mut eu, us) = (cluster(EU, ONE, &line), cluster(US, ONE, &line));
    eu["spec"]["tls"] = json!({});
    let eu = Local::up(&with_secret(&eu)).await?;
    settled(&eu, ONE).await?;
    let mut us = Site::new(eu.beside(&with_secret(&us))?, us, ONE, line).await?;
    let address = json!(format!("127.0.0.1:{}", eu.processes().await?[0].port));
    us.change(|spec| spec["sites"]["peers"][0]["address"] = address).await?;
    us.says("PeerUnreachable", "TLS").await?;

    let file = us.local.dir().join("secrets/authority/ca.crt");
    std::fs::create_dir_all(file.parent().unwrap())?;
    std::fs::write(&file, rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap().cert.pem())?;
    us.change(|spec| spec["sites"]["peers"][0]["caSecretRef"] = json!({"name": "authority"})).await?;
    us.says("PeerUnreachable", "certificate").await?;
    std::fs::copy(eu.dir().join("secrets/eu-ca/ca.crt"), file)?;
    us.says("InSync", "standby").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_what_the_primary_lost_and_migrated_during_a_partition() -> Result<()> {
    let (size, lines) =
        (Size { shards: 2, nodes: 1 }, [Line::new(Duration::ZERO), Line::new(Duration::ZERO)]);
    let (mut eu, us) = (cluster(EU, size, &lines[US]), cluster(US, ONE, &lines[EU]));
    eu["spec"].as_object_mut().unwrap().remove("storage");
    let mut eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, size, lines[EU].clone()).await?;
    eu.run(&["MSET", "a", "1", "b", "2"]).await;
    let us = Site::new(eu.local.beside(&with_secret(&us))?, us, ONE, lines[US].clone()).await?;
    us.says("InSync", "").await?;

    eu.line.cut(true);
    eu.fail_over(1, size).await?;
    eu.change(|spec| (spec["shards"], spec["rebalance"]) = (json!(1), json!({"stabilizationWindow": "0s"})))
        .await?;
    settled(&eu.local, ONE).await?;
    eu.line.cut(false);
    us.says("PrimaryLostData", "forceEpoch: 2").await?;
    assert_eq!((eu.query(0, &["DBSIZE"]).await, us.query(0, &["DBSIZE"]).await), (Ok(1), Ok(2)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_the_slots_that_a_snapshot_of_the_primary_predates() -> Result<()> {
    let (size, lines) =
        (Size { shards: 2, nodes: 1 }, [Line::new(Duration::ZERO), Line::new(Duration::ZERO)]);
    let (mut eu, us) = (cluster(EU, size, &lines[US]), cluster(US, ONE, &lines[EU]));
    eu["spec"]["config"] = json!({"appendonly": "no", "save": "3600 1"});
    let mut eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, size, lines[EU].clone()).await?;
    eu.run(&["MSET", "a", "1", "b", "2"]).await;
    let us = Site::new(eu.local.beside(&with_secret(&us))?, us, ONE, lines[US].clone()).await?;
    us.says("InSync", "").await?;

    eu.line.cut(true);
    eu.local.run("eu-0-0", &["SAVE"]).await?;
    eu.change(|spec| (spec["shards"], spec["rebalance"]) = (json!(1), json!({"stabilizationWindow": "0s"})))
        .await?;
    settled(&eu.local, ONE).await?;
    eu.fail_over(0, ONE).await?;
    eu.line.cut(false);
    us.says("PrimaryLostData", "forceEpoch: 2").await?;
    assert_eq!((eu.query(0, &["DBSIZE"]).await, us.query(0, &["DBSIZE"]).await), (Ok(1), Ok(2)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_resharded_during_a_partition_keeps_what_the_primary_lost() -> Result<()> {
    let (two, lines) = (Size { shards: 2, nodes: 1 }, [Line::new(Duration::ZERO), Line::new(Duration::ZERO)]);
    let (mut eu, us) = (cluster(EU, two, &lines[US]), cluster(US, ONE, &lines[EU]));
    eu["spec"]["config"] = json!({"appendonly": "no", "save": "3600 1"});
    let eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, two, lines[EU].clone()).await?;
    let mut us = Site::new(eu.local.beside(&with_secret(&us))?, us, ONE, lines[US].clone()).await?;
    us.says("InSync", "").await?;
    eu.local.run("eu-1-0", &["SAVE"]).await?;
    eu.run(&["MSET", "a", "1", "b", "2"]).await;
    until("the keys", async || us.query(0, &["DBSIZE"]).await == Ok(2)).await;

    // All slots of the primary's second shard migrate within the standby.
    eu.line.cut(true);
    us.change(|spec| spec["shards"] = json!(2)).await?;
    running(&us.local, two).await?;
    eu.fail_over(1, two).await?;
    eu.line.cut(false);
    us.says("PrimaryLostData", "forceEpoch: 2").await?;
    assert_eq!((eu.query(0, &["DBSIZE"]).await, us.query(0, &["DBSIZE"]).await), (Ok(1), Ok(2)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_keeps_what_the_new_primary_lost_before_the_resync() -> Result<()> {
    let (two, lines) = (Size { shards: 2, nodes: 1 }, [Line::new(Duration::ZERO), Line::new(Duration::ZERO)]);
    let (eu, mut us) = (cluster(EU, ONE, &lines[US]), cluster(US, two, &lines[EU]));
    us["spec"].as_object_mut().unwrap().remove("storage");
    let eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, ONE, lines[EU].clone()).await?;
    eu.run(&["MSET", "a", "1", "b", "2"]).await;
    let mut us = Site::new(eu.local.beside(&with_secret(&us))?, us, two, lines[US].clone()).await?;
    us.says("InSync", "").await?;

    lines.iter().for_each(|line| line.cut(true));
    us.change(|spec| (spec["sites"]["primary"], spec["sites"]["forceEpoch"]) = (json!("us"), json!(2)))
        .await?;
    until("the promotion", async || us.query::<()>(0, &["MSET", "a", "1", "b", "2"]).await.is_ok()).await;
    us.fail_over(1, two).await?;
    lines.iter().for_each(|line| line.cut(false));
    eu.says("PrimaryLostData", "").await?;
    assert_eq!((eu.query(0, &["DBSIZE"]).await, us.query(0, &["DBSIZE"]).await), (Ok(2), Ok(1)));
    Ok(())
}
