//! A game day on Kubernetes is rejected when forbidden, and passes when allowed, also with partial failures.

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, manifest};
use kv_e2e::scenario::{self, Size};
use serde_json::{Value, json};

const SIZE: Size = Size { shards: 1, nodes: 3 };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn masters_are_killed_frozen_and_isolated_only_where_that_is_allowed() -> Result<()> {
    let mut kind = Kind::new("gameday").await?;
    let with = |game_days: &str| {
        let rest = json!({
            "replication": {"acknowledge": {"mode": "Quorum"}},
            "failover": {"gameDays": game_days},
        });
        manifest("shop", SIZE.shards, SIZE.nodes - 1, &rest)
    };
    kind.apply(&with("Forbidden")).await?;
    let before = scenario::settled(&kind, SIZE).await?;
    let refused = kind.gameday(&[]).await.expect_err("game days are forbidden").to_string();
    assert!(refused.contains("set spec.failover.gameDays to Allowed"), "{refused}");

    kind.apply(&with("Allowed")).await?;
    scenario::settled(&kind, SIZE).await?;
    let outcomes: Value = serde_json::from_str(&kind.gameday(&[]).await?).expect("JSON");
    println!("{outcomes:#}");
    let faults: Vec<_> = outcomes.as_array().expect("a list").iter().map(|one| &one["fault"]).collect();
    assert_eq!(faults, ["kill", "freeze", "isolate"]);
    let after = scenario::settled(&kind, SIZE).await?;
    assert!(after.epoch(0) >= before.epoch(0) + 3, "{}", after.summary());
    let keys = kind.info(after.master(0).expect("a master")).await?;
    assert!(!keys.contains("db0:keys="), "canary keys are left: {keys}");
    Ok(())
}

/// The game day fails unless each fault is handled within its time limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_failures_cause_a_failover_or_a_report() -> Result<()> {
    const FAULTS: [&str; 4] = ["slow", "no-accept", "disk", "stall"];
    let mut kind = Kind::new("partial-failures").await?;
    let rest = json!({"failover": {"gameDays": "Allowed"}});
    kind.apply(&manifest("shop", SIZE.shards, SIZE.nodes - 1, &rest)).await?;
    scenario::settled(&kind, SIZE).await?;
    let outcomes: Value =
        serde_json::from_str(&kind.gameday(&["--fault", &FAULTS.join(",")]).await?).expect("JSON");
    println!("{outcomes:#}");
    let faults: Vec<_> = outcomes.as_array().expect("a list").iter().map(|one| &one["fault"]).collect();
    assert_eq!(faults, FAULTS);
    scenario::settled(&kind, SIZE).await?;
    Ok(())
}
