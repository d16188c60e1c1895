//! Each kind of source migrates into five shards.

use std::collections::BTreeMap;

use kv_e2e::cluster::Result;
use kv_testkit::until;
use serde_json::{Value, json};

use super::data::{REDIS_ONLY, SINGLE_KEY, STREAMS, Writer, fill};
use super::servers::{Server, command, connect};
use super::{Target, check, with};

/// Fills the servers, and keeps writing to them.
pub fn load(ports: &[u16]) -> Writer {
    let templates = [SINGLE_KEY, STREAMS, REDIS_ONLY].concat();
    fill(ports, &templates);
    Writer::start(ports.to_vec(), templates)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_server_with_cross_slot_commands_needs_one_snapshot() -> Result<()> {
    let old = Server::redis("");
    let _writer = load(&[old.port]);
    let mut new = Target::start(5, 0, json!({"source": check(&[&old])?.2})).await?;
    new.says("FollowingSource", &["(replication)"]).await?;
    old.run(&format!("MSET large {} small 1", "v".repeat(5 << 20)));
    old.run("SWAPDB 1 3");
    fill(&[old.port], &[SINGLE_KEY, REDIS_ONLY].concat());
    new.cut_over(&[old.port]).await?;
    assert!(old.is_paused());
    assert_eq!(new.log().matches("migration: Connecting").count(), 0, "{}", new.log());
    assert!(old.query::<String>("INFO stats").contains("sync_full:1\r"));
    Ok(())
}

async fn cluster_with_failover(method: &str, (reason, text): (&str, &str)) -> Result<()> {
    let mut old = Server::cluster();
    let ports: Vec<_> = old.iter().map(|server| server.port).collect();
    let _writer = load(&ports);
    let source = with(old[0].address(), json!({"method": method, "maxBytesPerSecond": "1Mi"}));
    let mut new = Target::start(5, 0, json!({"source": source})).await?;
    new.says(reason, &[text]).await?;
    // This is also the only node that the spec names.
    drop(old.remove(0));
    until("the replica is promoted", || old[2].query::<String>("INFO").contains("role:master"));
    until("the new master is written to", || old[2].query::<String>("CLUSTER INFO").contains("state:ok"));
    fill(&ports[1..], SINGLE_KEY);
    new.cut_over(&ports[1..]).await?;
    new.says("WritesPaused", &[]).await?;
    assert!(old.iter().all(Server::is_paused));
    Ok(())
}

async fn restricted(old: Server, denied: &str, changes: &str) -> Result<()> {
    let writer = load(&[old.port]);
    old.run(&format!("ACL SETUSER default -psync -sync -config -client|pause {denied}"));
    let (is_clear, text, source) = check(&[&old])?;
    assert!(is_clear && text.contains(changes), "{text}");
    let mut new = Target::start(5, 0, json!({"source": with(source, json!({"method": "Auto"}))})).await?;
    new.says("FollowingSource", &[changes]).await?;
    new.set("source", Value::Null).await?;
    new.says("CutOverFails", &["still receiving writes"]).await?;
    // Neither tracking nor notifications report these changes.
    old.run("XGROUP CREATE late g 0 MKSTREAM");
    old.run("XAUTOCLAIM x1 g1 late 0 0");
    drop(writer);
    new.cut_over(&[old.port]).await?;
    new.says("WatchingSource", &[]).await?;
    old.run("SET forgotten 1");
    new.says("SourceWritten", &[]).await.map(drop)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_redis_cluster_is_replicated_through_a_failover() -> Result<()> {
        cluster_with_failover("Replicate", ("FollowingSource", "replication")).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_redis_cluster_is_scanned_through_a_failover() -> Result<()> {
        cluster_with_failover("Scan", ("CopyingSource", "%")).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_redis_cluster_fails_over_in_the_middle_of_its_snapshot() -> Result<()> {
        let mut old = Server::cluster();
        let ports: Vec<_> = old.iter().map(|server| server.port).collect();
        let _writer = load(&ports);
        // These keys are in slot 3300, which belongs to the first master.
        let each = |call: &str| format!("EVAL for\ti=1,2000\tdo\tredis.call({call})end 1 {{b}}");
        old[0].run(&each("'SETRANGE','{b}'..i,8000,'x'"));
        old[0].run("CONFIG SET rdbcompression no rdb-key-save-delay 30000");
        let source = with(old[0].address(), json!({"method": "Replicate"}));
        let mut new = Target::start(5, 0, json!({"source": source})).await?;
        let masters = new.masters(&new.says("CopyingSource", &["%"]).await?).await?;
        until("a part of the snapshot has arrived", || {
            let statistics =
                |port| command("CLUSTER SLOT-STATS SLOTSRANGE 3300 3300").query(&mut connect(port)?);
            masters.iter().any(|port| {
                let slots: Vec<(u16, BTreeMap<String, u64>)> = statistics(*port).unwrap();
                slots.iter().any(|(_, slot)| slot["key-count"] > 5)
            })
        });
        assert!(old[0].query::<String>("INFO").contains("rdb_bgsave_in_progress:1"));
        // The next snapshot lacks these keys, so the ones that have arrived must be discarded.
        old[0].run(&each("'DEL','{b}'..i"));
        until("the replica has deleted the keys", || old[3].query::<Vec<String>>("KEYS {b}*").is_empty());
        drop(old.remove(0));
        new.says("FollowingSource", &["replication"]).await?;
        assert!(new.log().contains("the snapshot of"), "{}", new.log());
        new.cut_over(&ports[1..]).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restricted_server_is_scanned_with_tracking() -> Result<()> {
        restricted(Server::redis(""), "", "client tracking").await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn redis_8_is_scanned_with_tracking() -> Result<()> {
        restricted(Server::redis_8(""), "", "client tracking").await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn redis_8_is_scanned_without_dump_and_with_only_some_notifications() -> Result<()> {
        restricted(Server::redis_8("--notify-keyspace-events K$l"), "-dump -client", "keyspace notifications")
            .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn servers_behind_twemproxy_are_merged() -> Result<()> {
        let old = [Server::redis(""), Server::redis("")];
        let proxy = Server::twemproxy(&old);
        fill(&[proxy.port], SINGLE_KEY);
        fill(&[old[0].port], STREAMS);
        // `fill` has also written these keys past the proxy.
        old.iter()
            .for_each(|server| server.run("EVAL redis.call('DEL','long','many','wide','\\255\\r\\n') 0"));
        let _writer = Writer::start(vec![proxy.port], SINGLE_KEY.to_vec());
        assert!(check(&[&proxy])?.1.contains("specify the servers behind it"));
        let mut new = Target::start(5, 0, json!({"source": check(&[&old[0], &old[1]])?.2})).await?;
        new.says("FollowingSource", &["replication"]).await?;
        new.cut_over(&[old[0].port, old[1].port]).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn kvrocks_is_read_by_type() -> Result<()> {
        let (old, templates) =
            (Server::kvrocks(), [SINGLE_KEY, STREAMS, &[r#"JSON.SET j# $ {"a":[%,"b"]}"#]].concat());
        fill(&[old.port], &templates);
        let writer = Writer::start(vec![old.port], templates);
        let mut new = Target::start(5, 0, json!({"source": check(&[&old])?.2})).await?;
        new.says("FollowingSource", &["compare all keys"]).await?;
        old.run("DEL many");
        drop(writer);
        new.cut_over(&[old.port]).await.map(drop)
    }
}
