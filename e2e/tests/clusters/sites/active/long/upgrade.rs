//! Sites of the last release are upgraded one at a time.

use super::super::*;

const RELEASE: &str = "e1374a1e";

const SIZES: [Size; 2] = [Size { shards: 2, nodes: 2 }, ONE];

/// The number of keys of each type.
const KEYS: usize = 50;

impl Site {
    /// Runs a command for each number below [`KEYS`], which replaces `#` in its arguments.
    async fn for_each(&self, line: &str) -> RedisResult<Vec<redis::Value>> {
        let mut pipeline = redis::pipe();
        for number in 0..KEYS {
            let line = line.replace('#', &number.to_string());
            pipeline.add_command(redis::Cmd::new()).arg(Vec::from_iter(line.split(' ')));
        }
        pipeline.query_async(&mut connect(&self.proxy).await?).await
    }

    /// Adds a string, and changes a hash and a counter that all sites share.
    async fn write(&self, name: &str) -> Result<()> {
        let lines = [
            &format!("SET {name}:# v EX 9000"),
            &format!("HSET hash:# {name} v"),
            "EXPIRE hash:# 9000",
            "INCR counter:#",
        ];
        for line in lines {
            self.for_each(line).await?;
        }
        Ok(())
    }
}

impl Mesh {
    async fn each_key_says(&self, line: &str, wanted: usize) {
        let is_wanted = |reply: &redis::Value| redis::from_redis_value_ref(reply) == Ok(wanted);
        for site in &self.sites {
            let says = async || site.for_each(line).await.is_ok_and(|replies| replies.iter().all(is_wanted));
            until(&format!("the reply {wanted} to {line}"), says).await;
        }
    }

    /// Writes at both sites, and waits until they have the writes of `rounds` such calls.
    async fn write_round(&self, rounds: usize) -> Result<()> {
        for (site, name) in self.sites.iter().zip(ALL_NAMES) {
            site.write(&format!("{name}{rounds}")).await?;
        }
        until("a push", async || self.sites[EU].query::<()>(0, &["RPUSH", "jobs", "job"]).await.is_ok())
            .await;
        self.each_key_says("HLEN hash:#", 2 * rounds).await;
        self.each_key_says("GET counter:#", 2 * rounds).await;
        self.all_say(&["LLEN", "jobs"], rounds).await;
        self.all_say(&["DBSIZE"], (2 * rounds + 2) * KEYS + 1).await;
        Ok(())
    }

    /// Upgrades a site while the other site continues to serve.
    async fn upgrade(&mut self, site: usize) -> Result<()> {
        self.sites[site].local.upgrade().await?;
        until("the proxy", async || self.sites[site].for_each("DEL none:#").await.is_ok()).await;
        running(&self.sites[site].local, SIZES[site]).await?;
        self.in_sync().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sites_are_upgraded_one_at_a_time_and_then_apply_the_new_rules_to_their_old_keys_at_scale()
-> Result<()> {
    let mut mesh = Mesh { programs: Some(Programs::of_commit(RELEASE).await?), ..Mesh::without_sites() };
    for size in SIZES {
        mesh.start(size, SIZES.len(), &json!({})).await?;
    }
    mesh.in_sync().await?;
    mesh.write_round(1).await?;

    mesh.upgrade(EU).await?;
    mesh.write_round(2).await?;
    let refusal = mesh.sites[EU].query::<()>(0, &["FLUSHDB"]).await.unwrap_err().to_string();
    assert!(refusal.contains("have been upgraded"), "{refusal}");

    mesh.upgrade(US).await?;
    for site in &mesh.sites {
        until("the new rules", async || site.query::<()>(1, &["FLUSHDB"]).await.is_ok()).await;
    }
    mesh.write_round(3).await?;

    let (eu, us) = (&mesh.sites[EU], &mesh.sites[US]);
    mesh.cut(|_, _| true);
    eu.says("PeerUnreachable", "us").await?;
    us.says("PeerUnreachable", "eu").await?;
    for key in ["hash:#", "eu1:#"] {
        eu.for_each(&format!("PERSIST {key}")).await?;
        us.for_each(&format!("PEXPIRE {key} 1")).await?;
    }
    until("the expirations", async || us.query(0, &["DBSIZE"]).await == Ok(6 * KEYS + 1)).await;
    mesh.heal();
    mesh.each_key_says("HLEN hash:#", 6).await;
    mesh.each_key_says("EXISTS eu1:#", 1).await;
    mesh.in_sync().await?;
    us.run(&["FLUSHALL"]).await;
    mesh.all_say(&["DBSIZE"], 0).await;
    Ok(())
}
