//! Nothing is left out without the user's consent, and the source stays fenced.

use kv_e2e::cluster::{Cluster, Result};
use kv_testkit::until;
use serde_json::{Value, json};

use super::servers::{Server, command, connect};
use super::{Target, WITHIN, check, with};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_key_prevents_the_cutover_until_one_copy_is_deleted() -> Result<()> {
    for method in ["Replicate", "Scan"] {
        let old = [Server::redis(""), Server::redis("")];
        old.iter().for_each(|server| server.run(&format!("MSET twice {0} skip 1 own{0} 1", server.port)));
        let (is_clear, text, source) = check(&[&old[0], &old[1]])?;
        assert!(!is_clear && text.contains("and 1 more"), "{text}");
        let source = with(source, json!({"method": method, "exclude": {"keys": ["skip*"]}}));
        let mut new = Target::start(2, 0, json!({"source": source})).await?;
        new.says("CutOverNotPossible", &["have key \"twice\":"]).await?;
        new.set("source", Value::Null).await?;
        new.says("CutOverFails", &["twice"]).await?;
        old[1].run("DEL twice skip");
        new.cut_over(&[old[0].port, old[1].port]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_source_is_fenced_across_restarts_until_it_is_released() -> Result<()> {
    let mut old = Server::redis("");
    old.run("SET key 1");
    let mut new = Target::start(1, 0, json!({"source": old.address()})).await?;
    new.says("FollowingSource", &[]).await?;
    assert!(new.local.cli(&["source", "release"]).await.is_err());
    new.cut_over(&[old.port]).await?;
    new.says("WritesPaused", &[]).await?;
    old.restart();
    until("the new process is paused", || old.is_paused());
    new.local.cli(&["source", "release"]).await?;
    assert!(!old.is_paused());
    until("kv-backup exits", || new.local.backup_process().is_none());
    new.local
        .wait("the condition is gone", WITHIN, |view| view.condition("SourceFenced").is_none())
        .await
        .map(drop)
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn redis_8_types_are_named_together_and_left_out_only_on_request() -> Result<()> {
        let old = Server::redis_8("");
        ["SET kept 1", "VADD skip1 VALUES 1 1 a", "ARSET skip2 0 x"].iter().for_each(|line| old.run(line));
        let library = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";
        command("FUNCTION LOAD").arg(library).exec(&mut connect(old.port)?)?;
        let (is_clear, text, source) = check(&[&old])?;
        assert!(
            !is_clear
                && ["type array", "type vectorset", "ARSET, VADD", "Functions: lib"]
                    .iter()
                    .all(|part| text.contains(part)),
            "{text}"
        );
        let mut new = Target::start(2, 0, json!({"source": source})).await?;
        new.says("CutOverNotPossible", &["skip1", "skip2", "ARSET, VADD"]).await?;
        new.set("source", with(source, json!({"exclude": {"modules": ["array", "vectorset"]}}))).await?;
        new.says("FollowingSource", &[]).await?;
        for port in new.cut_over(&[old.port]).await? {
            assert_eq!(command("FCALL seven 0").query(&mut connect(port)?), Ok(7));
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_shard_serves_no_partial_data_and_continues_with_more_memory() -> Result<()> {
        let old = Server::redis("--enable-debug-command yes");
        old.run("DEBUG POPULATE 300 key 60000");
        old.run("ACL SETUSER default -psync -sync");
        // Too much to fit in the migrator's buffers, and not compared by the test.
        old.run("DEBUG POPULATE 500 volatile 60000");
        let mut new =
            Target::start(1, 0, json!({"source": old.address(), "config": {"maxmemory": "10mb"}})).await?;
        let view = new.says("SourceFails", &["no space"]).await?;
        let master = &mut connect(new.masters(&view).await?[0])?;
        for line in ["GET key:1", "KEYS *", "DBSIZE", "CLUSTER COUNTKEYSINSLOT 1", "FUNCTION LIST", "SYNC"] {
            assert_eq!(command(line).exec(master).unwrap_err().code(), Some("LOADING"));
        }
        new.set("config", json!({"maxmemory": "100mb"})).await?;
        new.cut_over(&[old.port]).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_source_that_becomes_a_replica_is_released() -> Result<()> {
        let old = Server::redis("");
        old.run("SET key 1");
        let mut new = Target::start(1, 0, json!({"source": old.address()})).await?;
        new.says("FollowingSource", &[]).await?;
        let master = new.cut_over(&[old.port]).await?[0];
        new.says("WritesPaused", &[]).await?;
        old.run(&format!("REPLICAOF 127.0.0.1 {master}"));
        until("kv-backup exits", || new.local.backup_process().is_none());
        command("SET key 2").exec(&mut connect(master)?)?;
        until("the old server applies new writes", || {
            command("GET key").query(&mut connect(old.port).unwrap()) == Ok(2)
        });
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_library_that_does_not_load_is_left_out_only_on_request() -> Result<()> {
        let old = Server::redis_8("");
        old.run("SET key 1");
        let library = "#!lua name=picky\nif redis.REDIS_VERSION >= '8' then redis.register_function('f', function() end) end";
        command("FUNCTION LOAD").arg(library).exec(&mut connect(old.port)?)?;
        let mut new = Target::start(1, 0, json!({"source": old.address()})).await?;
        new.says("SourceFails", &["picky does not load", "spec.source.exclude.functions"]).await?;
        new.set("source", with(old.address(), json!({"exclude": {"functions": ["picky"]}}))).await?;
        new.says("FollowingSource", &[]).await?;
        new.cut_over(&[old.port]).await.map(drop)
    }
}
