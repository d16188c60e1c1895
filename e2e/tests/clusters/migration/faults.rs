//! Processes are killed during the copy and the cutover.

use std::time::Duration;

use kv_e2e::cluster::Result;
use kv_testkit::until;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::servers::Server;
use super::sources::load;
use super::{Target, with};

/// Kills one kind of process while the cluster follows, and again shortly after the copy has been verified.
async fn survives_kills(seed: u64) -> Result<()> {
    let (method, victim) =
        (["Replicate", "Scan"][seed as usize % 2], ["kv-backup", "operator", "master"][seed as usize % 3]);
    println!("seed {seed}: {method}, killing {victim}");
    let old = Server::redis("");
    let _writer = load(&[old.port]);
    let mut new =
        Target::start(2, 2, json!({"source": with(old.address(), json!({"method": method}))})).await?;
    for is_cutover in [false, true] {
        let view = new.says("FollowingSource", &[]).await?;
        let pid = match victim {
            "master" => new.local.process(view.master(usize::from(is_cutover)).unwrap()).await?.pid,
            _ => new.local.backup_process().unwrap().0,
        };
        if is_cutover {
            new.set("source", Value::Null).await?;
            until("the copy is verified", || new.log().contains("Verified"));
            tokio::time::sleep(Duration::from_millis(fastrand::Rng::with_seed(seed).u64(..400))).await;
        }
        if victim == "operator" {
            new.local.kill_operator().await?;
            new.local.start_operator()?;
        } else {
            kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
            until("kv-backup runs", || new.local.backup_process().is_some_and(|(now, _)| now != pid));
        }
    }
    new.cut_over(&[old.port]).await?;
    assert!(old.is_paused());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_migrator_loses_nothing() -> Result<()> {
    survives_kills(0).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn killing_any_process_loses_nothing_at_scale() -> Result<()> {
        for seed in 1..18 {
            survives_kills(seed).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scan_recovers_from_changes_that_it_was_not_told_about() -> Result<()> {
        for line in ["CLIENT KILL TYPE normal", "SWAPDB 0 5", "FLUSHDB"] {
            let old = Server::redis("");
            let _writer = load(&[old.port]);
            let mut new =
                Target::start(2, 0, json!({"source": with(old.address(), json!({"method": "Scan"}))}))
                    .await?;
            new.says("FollowingSource", &[]).await?;
            [line, "DEL many", "SET long short"].iter().for_each(|line| old.run(line));
            new.cut_over(&[old.port]).await?;
        }
        Ok(())
    }
}
