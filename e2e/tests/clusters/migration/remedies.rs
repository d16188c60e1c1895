//! A stalled migration continues once the user follows the advice in its status.

use kv_e2e::cluster::Result;
use serde_json::json;

use super::Target;
use super::servers::Server;

async fn raise_databases(shards: usize, replicas: usize, is_in_snapshot: bool) -> Result<()> {
    let old = Server::redis("--databases 32");
    old.run("MSET near 1 far 1");
    is_in_snapshot.then(|| old.run("MOVE far 20"));
    let mut new = Target::start(shards, replicas, json!({"source": old.address()})).await?;
    if !is_in_snapshot {
        new.says("FollowingSource", &[]).await?;
        old.run("MOVE far 20");
    }
    new.says("SourceFails", &["raise the databases directive"]).await?;
    new.set("config", json!({"databases": "32"})).await?;
    new.cut_over(&[old.port]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raising_databases_restarts_the_nodes_of_a_direct_copy() -> Result<()> {
    raise_databases(1, 1, true).await
}

mod long {
    use std::time::{Duration, Instant};

    use super::super::{WITHIN, with};
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raising_databases_restarts_the_nodes_of_a_routed_copy() -> Result<()> {
        raise_databases(2, 0, true).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raising_databases_helps_a_direct_copy_that_was_complete() -> Result<()> {
        raise_databases(1, 1, false).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raising_databases_helps_a_routed_copy_that_was_complete() -> Result<()> {
        raise_databases(2, 1, false).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raising_databases_helps_a_routed_copy_without_replicas_or_volumes() -> Result<()> {
        let old = Server::redis("--databases 32");
        old.run("MSET near 1 far 1");
        let mut new = Target::start(2, 0, json!({"source": old.address(), "storage": null})).await?;
        new.says("FollowingSource", &[]).await?;
        old.run("MOVE far 20");
        new.says("SourceFails", &["raise the databases directive"]).await?;
        new.set("config", json!({"databases": "32"})).await?;
        new.cut_over(&[old.port]).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_routed_shard_with_one_node_and_no_volume_keeps_its_copy_through_a_restart() -> Result<()>
    {
        let old = Server::redis("--enable-debug-command yes");
        old.run("DEBUG POPULATE 1000");
        let source = with(old.address(), json!({"exclude": {"keys": ["skip*"]}}));
        let spec = json!({"source": source, "storage": null, "config": {"maxmemory": "10mb"}});
        let mut new = Target::start(1, 0, spec).await?;
        new.says("FollowingSource", &[]).await?;
        (0..150).for_each(|n| old.run(&format!("SETRANGE large:{n} 100000 x")));
        new.says("CutOverNotPossible", &["raise the memory limit"]).await?;

        // Like a memory limit, this directive takes effect only after a restart.
        let before = new.local.processes().await?[0].pid;
        new.set("config", json!({"maxmemory": "10mb", "databases": "32"})).await?;
        let deadline = Instant::now() + WITHIN;
        while !matches!(&new.local.processes().await?[..], [only] if only.pid != before) {
            assert!(Instant::now() < deadline, "the node has not restarted");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        new.says("CutOverNotPossible", &["raise the memory limit"]).await?;
        new.set("config", json!({"maxmemory": "100mb", "databases": "32"})).await?;
        new.cut_over(&[old.port]).await?;
        assert!(old.query::<String>("INFO stats").contains("sync_full:1\r"), "{}", new.log());
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_direct_copy_stops_within_its_container_and_continues_once_the_source_has_shrunk() -> Result<()>
    {
        let old = Server::redis("--enable-debug-command yes");
        old.run("DEBUG POPULATE 5000 key 60000");
        let mut new =
            Target::start(1, 0, json!({"source": old.address(), "config": {"maxmemory": "1gb"}})).await?;
        new.says("SourceFails", &["no space"]).await?;
        old.run("FLUSHALL");
        old.run("SET key 1");
        new.cut_over(&[old.port]).await.map(drop)
    }
}
