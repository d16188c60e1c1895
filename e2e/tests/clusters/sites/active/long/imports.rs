//! Existing data enters an active-active database from a live source, from a backup, or by a key restore.

use kv_e2e::cluster::containers::{Containers, Limits};
use kv_e2e::cluster::restore::Restore;
use kv_e2e::store::Store;

use super::super::*;

const SHOP: [&str; 5] =
    ["SET name shop", "INCRBY visits 5", "HSET cart item 1", "RPUSH jobs a b", "EXPIRE cart 9000"];

async fn fill(local: &Local) -> Result<()> {
    settled(local, ONE).await?;
    let mut connection = connect(&local.proxy().await?).await?;
    for words in SHOP.map(|line| Vec::from_iter(line.split(' '))) {
        redis::cmd(words[0]).arg(&words[1..]).exec_async(&mut connection).await?;
    }
    // A key restore needs several requests for this key.
    let fields = Vec::from_iter((0..1000).map(|field| (field, "x".repeat(600))));
    Ok(redis::cmd("HSET").arg("large").arg(fields).exec_async(&mut connection).await?)
}

async fn all_have_the_shop(mesh: &Mesh) {
    mesh.all_say(&["MGET", "name", "visits"], ["shop", "5"].map(str::to_owned)).await;
    mesh.all_say(&["LLEN", "jobs"], 2).await;
    mesh.all_say(&["HLEN", "large"], 1000).await;
    mesh.all_say(&["EXPIRE", "cart", "9000", "NX"], 0).await;
    mesh.all_say(&["DBSIZE"], 5).await;
}

impl Mesh {
    /// Starts `eu` with extra spec fields, and an empty `us`. Does not wait for the data of `eu`.
    async fn start_beside(&mut self, old: &Local, size: Size, rest: &Value) -> Result<()> {
        let cluster = active_cluster("eu", size, &self.peers(EU, 2), rest);
        let local = old.beside(&with_secret(&cluster))?;
        local.wait("a master", SETTLE_WITHIN, |view| view.master(0).is_some()).await?;
        let (port, line) = (local.processes().await?[0].port, self.lines[EU][EU].clone());
        self.lines.iter().for_each(|lines| lines[EU].lead_to(port));
        self.sites.push(Site { proxy: local.proxy().await?, local, cluster, line });
        self.start(ONE, 2, &json!({})).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_site_starts_from_a_source_and_deleted_keys_are_restored_at_all_sites() -> Result<()> {
    let (old, store) = (Local::up(&patient_manifest("old", 1, 0, &json!({}))).await?, Store::folder()?);
    fill(&old).await?;
    let source = json!({"host": "127.0.0.1", "port": old.processes().await?[0].port});
    let mut mesh = Mesh::without_sites();
    mesh.start_beside(&old, ONE, &json!({"source": source, "backup": store.spec(json!({}))})).await?;
    until("the copy", async || mesh.sites[EU].query::<u8>(0, &["DBSIZE"]).await == Ok(5)).await;
    mesh.sites[EU].change(|spec| _ = spec.as_object_mut().unwrap().remove("source")).await?;
    mesh.in_sync().await?;
    all_have_the_shop(&mesh).await;

    let time_ms = mesh.sites[EU].local.archived().await?;
    until("a flush", async || mesh.sites[US].query::<()>(0, &["FLUSHALL"]).await.is_ok()).await;
    mesh.all_say(&["DBSIZE"], 0).await;
    mesh.sites[EU].local.restore_keys("*", Some(time_ms), false).await?;
    all_have_the_shop(&mesh).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_site_does_not_overwrite_the_data_of_another_site() -> Result<()> {
    let store = Store::folder()?;
    let old = Local::up(&patient_manifest("old", 1, 0, &json!({"backup": store.spec(json!({}))}))).await?;
    fill(&old).await?;
    old.archived().await?;
    let size = Size { shards: 2, nodes: 1 };
    let mut mesh = Mesh::without_sites();
    mesh.cut(|_, _| true);
    mesh.start_beside(&old, size, &json!({"restore": store.spec(json!({"cluster": "old"}))})).await?;
    let [eu, us] = mesh.sites.as_slice() else { unreachable!() };
    us.run(&["SET", "name", "newer"]).await;
    eu.local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
    mesh.heal();
    us.says("NotEmpty", "eu has keys").await?;
    eu.says("NotEmpty", "another site has data").await?;
    assert_eq!(us.query(0, &["GET", "name"]).await, Ok("newer".to_owned()));
    us.run(&["DEL", "name"]).await;
    mesh.in_sync().await?;
    all_have_the_shop(&mesh).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_whose_largest_key_cannot_be_replicated_is_refused_before_it_writes_at_scale() -> Result<()>
{
    let (store, containers) =
        (Store::folder()?, Containers::new(Limits { node: 64 << 20, ..Limits::each(256 << 20) })?);
    let cluster = active_cluster("eu", ONE, &[], &json!({"backup": store.spec(json!({}))}));
    let site = Site::new(Local::up_in(&cluster, &containers).await?, cluster, ONE, Line::new(Duration::ZERO))
        .await?;
    site.run(&["SET", "small", "v"]).await;
    for field in 0..120 {
        site.run(&["HSET", "large", &field.to_string(), &"x".repeat(100_000)]).await;
    }
    let time_ms = site.local.archived().await?;
    site.run(&["DEL", "large"]).await;
    site.run(&["DEL", "small"]).await;
    let refusal = site.local.restore_keys("*", Some(time_ms), false).await.unwrap_err().to_string();
    assert!(refusal.contains("replicating the largest key"), "{refusal}");
    assert_eq!(site.query(0, &["DBSIZE"]).await, Ok(0));
    Ok(())
}
