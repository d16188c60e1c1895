//! A local cluster in Quorum mode is linearizable.

use std::time::Duration;

use kv_e2e::cluster::Result;
use kv_e2e::history::{self, Options, checker};
use kv_e2e::sandbox::Sandbox;
use kv_e2e::scenario::number;
use kv_testkit::short_or_long;

fn has_go() -> bool {
    let has_go = checker::is_available();
    if !has_go {
        kv_testkit::skip_outside_ci("the checker needs Go 1.24");
    }
    has_go
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_history_with_faults_of_every_kind_is_linearizable() -> Result<()> {
    if has_go() {
        let (operations, faults) = short_or_long((1000, 5), (20_000, 40));
        let options = Options {
            operations,
            faults,
            pause: Duration::from_millis(30),
            seed: number("SEED", 1)?,
            group_size: None,
            partial_failures: false,
        };
        println!("{}", history::run(options).await?);
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_history_is_linearizable_while_a_key_group_is_added_and_removed_at_scale() -> Result<()> {
        let (pause, seed) = (Duration::from_millis(30), number("SEED", 1)?);
        println!(
            "{}",
            history::run(Options {
                operations: 5000,
                faults: 18,
                pause,
                seed,
                group_size: Some(100_000),
                partial_failures: false
            })
            .await?
        );
        Ok(())
    }

    #[tokio::test]
    async fn a_history_with_partial_failures_is_linearizable() -> Result<()> {
        if has_go() && Sandbox::is_available_or_skip() {
            let (operations, faults) = short_or_long((5000, 16), (20_000, 60));
            let (pause, seed) = (Duration::from_millis(30), number("SEED", 1)?);
            let options =
                Options { operations, faults, pause, seed, group_size: None, partial_failures: true };
            println!("{}", history::run(options).await?);
        }
        Ok(())
    }

    #[tokio::test]
    async fn the_checker_finds_stale_reads_and_lost_writes() -> Result<()> {
        if !has_go() {
            return Ok(());
        }
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("history");
        // The key is set to 1, then to 2 between times 30 and 40.
        let writes = "k 0 swap 0 1 0 10 20\nk 0 swap 0 2 1 30 40\n";
        for (what, rest, is_linearizable) in [
            ("a read during the write", "k 1 get 0 0 1 35 60", true),
            ("a stale read", "k 1 get 0 0 1 50 60", false),
            ("a stale SET NX", "k 0 del 0 0 1 50 60\nk 1 cas 0 3 0 70 80", false),
            (
                "a late write of unknown outcome",
                "k 0 swap 0 3 ? 50 ?\nk 1 get 0 0 2 60 70\nk 1 get 0 0 3 80 90",
                true,
            ),
            (
                "a write that was seen and lost",
                "k 0 swap 0 3 ? 50 ?\nk 1 get 0 0 3 60 70\nk 1 get 0 0 2 80 90",
                false,
            ),
        ] {
            std::fs::write(&path, format!("{writes}{rest}\n"))?;
            match checker::check(&path).await {
                Ok(verdict) => assert!(is_linearizable, "{what}: {verdict}"),
                Err(error) => {
                    assert!(
                        !is_linearizable && error.to_string().contains("not linearizable: key k"),
                        "{what}: {error}"
                    );
                }
            }
        }
        Ok(())
    }
}
