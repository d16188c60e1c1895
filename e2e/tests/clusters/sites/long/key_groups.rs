//! Key groups that release 0.2.0 applied, which do not match hash tags.

use kv_e2e::cluster::Programs;

use super::super::*;

const TWO: Size = Size { shards: 2, nodes: 2 };

fn keys() -> Vec<String> {
    (0..40).flat_map(|n| [format!("order:{n}"), format!("lock:{{order:{n}}}")]).collect()
}

impl Site {
    async fn has_all_keys(&self) {
        let keys = keys();
        let words: Vec<_> = std::iter::once("EXISTS").chain(keys.iter().map(String::as_str)).collect();
        until("all keys", async || self.query(0, &words).await == Ok(keys.len())).await;
    }

    async fn matches_tags(&self) -> bool {
        self.query::<u8>(0, &["EVAL", "return 1", "2", "order:1", "lock:{order:1}"]).await.is_ok()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_keep_their_keys_through_an_upgrade_a_new_standby_and_an_edit_at_scale() -> Result<()> {
    let [to_eu, to_us] = [(); 2].map(|()| Line::new(Duration::ZERO));
    let [eu, us] = [cluster(EU, TWO, &to_us), cluster(US, TWO, &to_eu)].map(|mut cluster| {
        cluster["spec"]["keyGroups"] = json!([{"prefix": "order:"}]);
        cluster
    });
    let local = Local::up_from(&with_secret(&eu), Programs::of_commit("e1374a1e").await?).await?;
    let mut eu = Site::new(local, eu, TWO, to_eu).await?;
    for key in keys() {
        eu.run(&["SET", &key, "1"]).await;
    }
    eu.local.upgrade().await?;
    until("the upgrade", async || eu.local.cli(&["plan", "--key-groups", "[]"]).await.is_ok()).await;
    running(&eu.local, TWO).await?;
    eu.has_all_keys().await;
    assert!(!eu.matches_tags().await);

    let us = Site::new(eu.local.beside(&with_secret(&us))?, us, TWO, to_us).await?;
    let mut sites = [eu, us];
    in_sync(&sites, EU, 1).await?;
    sites[US].has_all_keys().await;

    for site in &mut sites {
        site.change(|spec| spec["keyGroups"] = json!([{"prefix": "order:"}, {"prefix": "rq:"}])).await?;
    }
    until("the new rule", async || sites[EU].matches_tags().await).await;
    sites[EU].run(&["SET", "rq:1", "1"]).await;
    until("replication", async || sites[US].query(0, &["GET", "rq:1"]).await == Ok(1)).await;
    for site in &sites {
        site.has_all_keys().await;
    }
    Ok(())
}
