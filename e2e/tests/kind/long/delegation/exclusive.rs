//! KvOperations, including a restart of the operator that all tests share.

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Result, eventually};
use kv_e2e::scenario::{self, SETTLE_WITHIN};
use serde_json::json;

use super::{SIZE, secret, send, start};

/// The master and the epoch of the shard, once it has settled.
async fn master(kind: &Kind) -> Result<(String, u64)> {
    let view = scenario::settled(kind, SIZE).await?;
    Ok((view.master(0).unwrap().to_owned(), view.epoch(0)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_team_runs_operations_and_each_runs_once() -> Result<()> {
    let (kind, team) = start("operations", &json!({})).await?;
    team.apply("KvUser", "app", json!({"rules": "~* +@all"})).unwrap();
    team.kubectl("wait kvuser/app --for=condition=Ready").unwrap();
    let app = secret(&kind, "app-connection").await?;
    assert_eq!(send(&kind, &app, "SET key kept").await?, "OK");

    let (first, switchover) = (master(&kind).await?, json!({"switchover": {"shard": 0}}));
    team.apply("KvOperation", "once", switchover.clone()).unwrap();
    team.kubectl("wait kvoperation/once --for=condition=Complete").unwrap();
    let (second, result) =
        (master(&kind).await?, team.reaches("kvoperation/once", "OperationCompleted").await?);
    assert_ne!(first.0, second.0);
    for (name, spec, error) in [
        ("once", json!({"switchover": {"shard": 1}}), "cannot be changed"),
        ("both", json!({"switchover": {"shard": 0}, "drill": {}}), "exactly one"),
        ("short", json!({"drill": {}, "ttlAfterFinished": "1s"}), "ttlAfterFinished"),
    ] {
        let refusal = team.apply("KvOperation", name, spec).unwrap_err();
        assert!(refusal.contains(error), "{name}: {refusal}");
    }

    let users = async || kind.query(&second.0, &["ACL", "LIST"]).await;
    let before = users().await?;
    kind.kill_operator().await?;
    team.apply("KvOperation", "once", switchover).unwrap();
    // This operation shares the queue, so its result shows that the new operator has passed the first one.
    team.apply(
        "KvOperation",
        "probe",
        json!({"switchover": {"shard": 0, "to": "nobody"}, "ttlAfterFinished": "1m"}),
    )
    .unwrap();
    team.kubectl("wait kvoperation/probe --for=condition=Failed --timeout=120s").unwrap();
    assert_eq!(team.reaches("kvoperation/once", "OperationCompleted").await?, result);
    assert_eq!((master(&kind).await?, users().await?), (second.clone(), before));
    assert_eq!(secret(&kind, "app-connection").await?, app);

    assert_eq!(
        team.plugin("switchover shop --shard 0").unwrap(),
        format!("shard 0: {} is the master", first.0)
    );
    master(&kind).await?;
    let pod = kind.pod(&second.0).await?.metadata.uid;
    assert_eq!(
        team.plugin(&format!("restart shop {}", second.0)).unwrap(),
        format!("{} has restarted", second.0)
    );
    assert_ne!(kind.pod(&second.0).await?.metadata.uid, pod);
    master(&kind).await?;
    let rebuilt = team.plugin(&format!("rebuild {}", first.0)).unwrap();
    assert_eq!(rebuilt, format!("{} has been rebuilt and is in sync", first.0));
    assert_eq!(send(&kind, &app, "GET key").await?, "kept");
    assert!(team.plugin("drill shop").unwrap_err().contains("set spec.backup"));

    eventually("the operation with a TTL is deleted", SETTLE_WITHIN, async || {
        let names = team.kubectl("get kvoperations --output=name").unwrap();
        Ok(if names.contains("/once") && !names.contains("/probe") { Ok(()) } else { Err(names) })
    })
    .await
}
