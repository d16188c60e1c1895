//! ACL users that clients create on a local cluster.

use std::time::{Duration, Instant};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::ledger::route::Access;
use kv_e2e::scenario::{self, Size};
use redis::cmd;
use serde_json::json;
use tokio::time::sleep;

const ANSWER: Duration = Duration::from_secs(10);

/// Authenticates to a node and runs a command. Returns the error code, or `OK`.
async fn outcome(port: u16, (user, password): (&str, &str), line: &str) -> String {
    let tried = async {
        let mut connection = Access::default().connect(&format!("127.0.0.1:{port}"), ANSWER).await?;
        cmd("AUTH").arg(user).arg(password).exec_async(&mut connection).await?;
        redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).exec_async(&mut connection).await
    };
    tried.await.map_or_else(|error| error.code().unwrap_or("no answer").to_owned(), |()| "OK".to_owned())
}

/// Waits until a command of a user has this outcome at every node.
async fn everywhere(local: &Local, login: (&str, &str), line: &str, wanted: &str) -> Result<()> {
    let deadline = Instant::now() + scenario::SETTLE_WITHIN;
    let processes = local.processes().await?;
    assert!(!processes.is_empty());
    for process in processes {
        loop {
            let found = outcome(process.port, login, line).await;
            if found == wanted {
                break;
            }
            assert!(
                Instant::now() < deadline,
                "{line} as {} at {}: {found}, not {wanted}",
                login.0,
                process.node
            );
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn users_that_a_client_makes_at_one_node_belong_to_the_cluster() -> Result<()> {
        let (kept, gone, size) = (("kept", "pass"), ("gone", "pass"), Size { shards: 2, nodes: 3 });
        let mut local = Local::up(&patient_manifest("made", 2, 1, &json!({}))).await?;
        let view = scenario::settled(&local, Size { nodes: 2, ..size }).await?;
        let (first, other) = (view.master(0).unwrap(), view.master(1).unwrap());
        for name in ["kept", "gone"] {
            local.run(first, &["ACL", "SETUSER", name, "on", ">pass", "+ping", "(+get ~app:*)"]).await?;
        }
        everywhere(&local, gone, "PING", "OK").await?;

        local.apply(&patient_manifest("made", 2, 2, &json!({}))).await?;
        scenario::settled(&local, size).await?;
        everywhere(&local, gone, "PING", "OK").await?;

        // The node on which the users were created is replaced, misses a deletion, and returns with its old user
        // table.
        local.freeze(first).await?;
        let replaced = |view: &View| view.master(0).is_some_and(|master| master != first);
        local.wait("another master", scenario::SETTLE_WITHIN, replaced).await?;
        local.run(other, &["ACL", "DELUSER", "gone"]).await?;
        local.kill(first).await?;
        scenario::settled(&local, size).await?;
        everywhere(&local, gone, "PING", "WRONGPASS").await?;

        // After this, the users exist only in the nodes' files.
        assert!(local.stop_operator().await?, "{}", local.log());
        local.start_operator()?;
        scenario::settled(&local, size).await?;
        everywhere(&local, kept, "PING", "OK").await?;
        everywhere(&local, kept, "GET other", "NOPERM").await?;
        everywhere(&local, gone, "PING", "WRONGPASS").await
    }
}
