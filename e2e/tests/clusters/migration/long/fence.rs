//! Writes that reach the source during or after the cutover.

use kv_e2e::cluster::Result;
use kv_testkit::until;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::migration::servers::{Server, command, connect};
use crate::migration::{Target, with};

/// The number that follows `prefix` in the reply to `INFO`.
fn statistic(connection: &mut redis::Connection, prefix: &str) -> u64 {
    let info: String = command("INFO all").query(connection).unwrap();
    info.split_once(prefix).map_or(0, |(_, rest)| rest.split([',', '\r']).next().unwrap().parse().unwrap())
}

/// Waits until the fence has checked a master or a replica a few more times. Returns the number of new connections.
fn await_checks(server: &Server) -> u64 {
    let connection = &mut connect(server.port).unwrap();
    let [pings, connections] = ["cmdstat_ping:calls=", "total_connections_received:"];
    let before = (statistic(connection, pings), statistic(connection, connections));
    until("the fence has reused its connection", || statistic(connection, pings) >= before.0 + 9);
    statistic(connection, connections) - before.1
}

/// Migrates a Redis Cluster whose replica has replicated a write.
async fn fenced_cluster() -> Result<(Vec<Server>, Target)> {
    let old = Server::cluster();
    old[0].run("SET {b} 1");
    let mut new = Target::start(1, 0, json!({"source": old[1].address()})).await?;
    new.says("FollowingSource", &[]).await?;
    new.cut_over(&[old[0].port]).await?;
    new.says("WritesPaused", &[]).await?;
    Ok((old, new))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lifted_pause_is_reported_without_constant_reconnection() -> Result<()> {
    let (old, new) = fenced_cluster().await?;
    assert!(await_checks(&old[1]) <= 2);
    for master in &old[..3] {
        master.run("CLIENT UNPAUSE");
        new.says("SourceUnpaused", &[&format!(":{} is not paused", master.port)]).await?;
        master.run("CLIENT PAUSE 1000000 WRITE");
        new.says("WritesPaused", &[]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_replica_is_reported_only_if_it_was_written_to() -> Result<()> {
    let (old, new) = fenced_cluster().await?;
    let migrator = Pid::from_raw(new.local.backup_process().unwrap().0);
    for (replica, line, reason) in
        [(&old[3], "PUBLISH channel message", "WritesPaused"), (&old[0], "SET {b} 2", "SourceWritten")]
    {
        until("the replica is in sync", || replica.query::<String>("INFO").contains("master_link_status:up"));
        await_checks(replica);
        kill(migrator, Signal::SIGSTOP).unwrap();
        replica.run("CLUSTER FAILOVER TAKEOVER");
        replica.run(line);
        kill(migrator, Signal::SIGCONT).unwrap();
        until("the new master is paused", || replica.is_paused());
        await_checks(replica);
        new.says(reason, &[]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_after_the_verification_is_copied_despite_exclusions() -> Result<()> {
    for method in ["Replicate", "Scan"] {
        let old = Server::redis("");
        let settings = json!({"method": method, "writers": "Stopped", "exclude": {"keys": ["skip*"]}});
        let mut new = Target::start(1, 0, json!({"source": with(old.address(), settings)})).await?;
        new.says("FollowingSource", &[]).await?;
        new.set("source", Value::Null).await?;
        until("the verification begins", || {
            old.run("INCR skip");
            new.log().contains("Verifying")
        });
        new.local.kill_operator().await?;
        until("the copy is verified", || new.log().contains("Verified"));
        old.run("SET late 1");
        new.local.start_operator()?;
        new.cut_over(&[old.port]).await?;
    }
    Ok(())
}
