//! The source loses its data, so that the cluster has the only copy.

use kv_e2e::cluster::{Cluster, Result};
use kv_testkit::until;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::data::{SINGLE_KEY, contents, fill};
use super::servers::{Server, command, connect};
use super::{Target, WITHIN, with};

const KEPT: &[&str] = &["is being kept", "source abandon", "source recopy"];

/// Returns the ports of the masters.
async fn abandon(new: &mut Target) -> Result<Vec<u16>> {
    new.set("source", Value::Null).await?;
    new.local.cli(&["source", "abandon"]).await?;
    new.masters(&new.local.wait("the cutover", WITHIN, |view| view.ready()).await?).await
}

fn restart_migrator(new: &Target) {
    let (pid, _) = new.local.backup_process().unwrap();
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    until("kv-backup runs", || new.local.backup_process().is_some_and(|(now, _)| now != pid));
}

/// The source loses its data twice. The user first has it copied again, and then cuts over without it.
async fn keeps_the_copy(shards: usize, method: &str) -> Result<()> {
    let mut old = Server::redis("--save 86400 1");
    fill(&[old.port], SINGLE_KEY);
    let mut new =
        Target::start(shards, 0, json!({"source": with(old.address(), json!({"method": method}))})).await?;
    let masters = new.masters(&new.says("FollowingSource", &[]).await?).await?;
    let first = contents(&[old.port]);
    old.restart();
    old.run("MSET a 1 b 2");
    new.says("SourceFails", KEPT).await?;
    assert!(contents(&masters) == first);
    assert!(new.local.cli(&["source", "abandon"]).await.is_err(), "spec.source is still set");

    new.local.cli(&["source", "recopy"]).await?;
    new.says("FollowingSource", &[]).await?;
    let second = contents(&[old.port]);
    assert_eq!(contents(&masters), second);

    old.kill();
    restart_migrator(&new);
    old.restart();
    new.says("SourceFails", &["come back empty"]).await?;
    assert_eq!(contents(&abandon(&mut new).await?), second);
    until("the source is fenced", || old.is_paused());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_routed_copy_is_kept_until_the_user_decides() -> Result<()> {
    keeps_the_copy(2, "Replicate").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scanned_copy_is_kept_until_the_user_decides() -> Result<()> {
    keeps_the_copy(1, "Scan").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writes_that_a_failover_of_the_source_loses_are_reported() -> Result<()> {
    for shards in [1, 2] {
        let mut old = Server::redis("");
        let replica = Server::redis(&format!("--replicaof 127.0.0.1 {}", old.port));
        let mut new = Target::start(shards, 0, json!({"source": old.address()})).await?;
        let masters = new.masters(&new.says("FollowingSource", &[]).await?).await?;
        old.run("SET k replicated");
        until("the replica has the key", || replica.query::<u64>("DBSIZE") == 1);
        replica.run("REPLICAOF NO ONE");
        old.run("SET k lost");
        until("the write is copied", || contents(&masters) == contents(&[old.port]));
        old.kill();
        new.set("source", replica.address()).await?;
        new.says("FollowingSource", &["warning: the source lost"]).await?;
        until("the lost write is discarded", || contents(&masters) == contents(&[replica.port]));
    }
    Ok(())
}

/// One master restarts empty, while the others continue to be followed.
async fn keeps_the_keys_of_one_master(source: impl Fn(&[Server]) -> Value) -> Result<()> {
    let mut old = Server::cluster();
    let ports: Vec<_> = old.iter().take(3).map(|server| server.port).collect();
    // Each of these keys is on a different master.
    ["SET b 1", "SET c 2", "SET a 3"].iter().zip(&old).for_each(|(line, master)| master.run(line));
    let mut new = Target::start(3, 0, json!({"source": source(&old)})).await?;
    let masters = new.masters(&new.says("FollowingSource", &[]).await?).await?;
    let has = |key: &str, value: u8| {
        let get = |port| command(&format!("GET {key}")).query::<u8>(&mut connect(port)?);
        masters.iter().any(|port| get(*port).ok() == Some(value))
    };
    until("all keys are copied", || has("b", 1) && has("c", 2) && has("a", 3));
    let mut expected = contents(&ports[1..2]);
    old[1].restart();
    new.says("SourceFails", KEPT).await?;
    until("another master accepts a write", || {
        command("SET a 4").exec(&mut connect(ports[2]).unwrap()).is_ok()
    });
    until("the write is copied", || has("a", 4));
    expected.extend(contents(&[ports[0], ports[2]]));
    assert_eq!(contents(&abandon(&mut new).await?), expected);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_direct_copy_is_kept_until_the_user_decides() -> Result<()> {
        keeps_the_copy(1, "Replicate").await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_source_that_restarts_with_its_data_is_followed_and_one_that_stays_down_is_abandoned()
    -> Result<()> {
        let mut old = Server::redis("");
        old.run("MSET a 1 b 2");
        let mut new = Target::start(2, 1, json!({"source": old.address()})).await?;
        let masters = new.masters(&new.says("FollowingSource", &[]).await?).await?;
        old.run("SAVE");
        old.restart();
        old.run("SET c 3");
        let has_key =
            |port: &u16| connect(*port).and_then(|mut node| command("GET c").query::<u8>(&mut node)).is_ok();
        until("the write is copied", || masters.iter().any(has_key));
        new.says("FollowingSource", &[]).await?;
        let expected = contents(&[old.port]);
        old.kill();
        new.set("source", Value::Null).await?;
        new.says("SourceFails", &["if the source will not return"]).await?;
        assert_eq!(contents(&abandon(&mut new).await?), expected);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_redis_cluster_with_an_empty_master_is_routed() -> Result<()> {
        keeps_the_keys_of_one_master(|old| old[0].address()).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_redis_cluster_with_an_empty_master_is_replicated_directly() -> Result<()> {
        keeps_the_keys_of_one_master(|old| {
        let masters = old.iter().zip(["0-4000", "4001-12000", "12001-16383"]);
        json!({"masters": masters.map(|(master, slots)| with(master.address(), json!({"slots": [slots]}))).collect::<Vec<_>>()})
    })
    .await
    }
}
