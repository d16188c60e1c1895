//! The `spec.storage.tiering` sample, with a dataset five times its memory limit.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, info_number};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

const SIZE: Size = Size { shards: 1, nodes: 3 };
const LIMIT_MIB: usize = 256;

/// Number of 16 kB values. A script keeps every value that it touches in memory, so each call handles one
/// batch.
const KEYS: usize = 5 * LIMIT_MIB * 64;
const BATCH: usize = 512;
const VALUE: &str = "local function value(key) return string.rep(redis.sha1hex(key), 410) end";
const WRITE: &str = "for _, key in ipairs(KEYS) do redis.call('SET', key, value(key)) end return #KEYS";
const COUNT: &str = "local n = 0 for _, key in ipairs(KEYS) do if redis.call('GET', key) == value(key) then n = n + 1 end end return n";

/// Runs a script on these keys and returns its numeric result, retrying on errors.
async fn run(kind: &Kind, node: &str, script: &str, keys: Range<usize>) -> Result<usize> {
    let mut words = vec!["EVAL".to_owned(), format!("{VALUE} {script}"), keys.len().to_string()];
    words.extend(keys.map(|key| format!("cold:{key}")));
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    eventually("the script runs", SETTLE_WITHIN, async || {
        let reply = kind.query(node, &words).await?;
        Ok(reply.trim().parse().map_err(|_| reply.clone()))
    })
    .await
}

/// Writes `keys` values of 16 kB.
pub async fn fill(kind: &Kind, master: &str, keys: usize) -> Result<()> {
    for first in (0..keys).step_by(BATCH) {
        run(kind, master, WRITE, first..keys.min(first + BATCH)).await?;
    }
    Ok(())
}

/// Returns a pod's restart count, and asserts that it was not OOM-killed.
fn restarts(pod: &Pod) -> i32 {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    assert!(!json!(pod.status).to_string().contains("OOMKilled"), "{}: {:?}", pod.name_any(), pod.status);
    statuses.map(|status| status.restart_count).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_times_the_memory_limit_outlasts_a_killed_master_and_an_update() -> Result<()> {
    let mut sample: Value = serde_saphyr::from_str(include_str!("../../../../samples/tiering.yaml")).unwrap();
    assert_eq!(sample["spec"]["resources"]["limits"]["memory"], format!("{LIMIT_MIB}Mi"));
    // The ledger's writes must also survive the failover.
    sample["spec"]["replication"] = json!({"acknowledge": {"mode": "Quorum"}});
    let mut kind = Kind::new("tiering").await?;
    kind.apply(&sample).await?;
    let first = scenario::settled(&kind, SIZE).await?.master(0).unwrap().to_owned();
    let stock = kind.stock(true).await?;
    fill(&kind, &first, KEYS).await?;
    let mut ledger = kind.ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;

    let settled = |view: &View| view.settled(SIZE.shards, SIZE.nodes) && view.holds("UpToDate");
    let old = kind.wait("all are in sync", SETTLE_WITHIN, settled).await?.master(0).unwrap().to_owned();
    assert_eq!(kind.pods().await?.iter().map(restarts).sum::<i32>(), 0);
    kind.kill(&old).await?;
    kind.wait("another master", SETTLE_WITHIN, |view| settled(view) && view.master(0) != Some(old.as_str()))
        .await?;
    let pods = kind.pods().await?;
    assert_eq!(pods.iter().map(restarts).sum::<i32>(), 1);

    let before: BTreeSet<_> = pods.iter().map(ResourceExt::uid).collect();
    // Changing a directive that needs a restart triggers a rolling update.
    sample["spec"]["config"] = json!({"tcp-backlog": 256});
    kind.apply(&sample).await?;
    let restarted = RefCell::new(BTreeSet::new());
    let view = eventually("every pod is renewed", SETTLE_WITHIN, async || {
        let (pods, view) = (kind.pods().await?, kind.view().await?);
        restarted.borrow_mut().extend(pods.iter().filter(|pod| restarts(pod) > 0).map(ResourceExt::uid));
        let are_new = pods.iter().all(|pod| !before.contains(&pod.uid()));
        Ok(if are_new && settled(&view) { Ok(view) } else { Err(view.summary()) })
    })
    .await?;
    assert_eq!(restarted.into_inner().len(), 1, "only the killed master has restarted");

    let report = ledger.finish(Duration::from_secs(60)).await?;
    assert!(report.verdict.clean(), "{report}");
    assert_eq!(kind.stock(false).await?, stock);
    for first in (0..KEYS).step_by(BATCH) {
        assert_eq!(
            run(&kind, view.master(0).unwrap(), COUNT, first..first + BATCH).await?,
            BATCH,
            "from {first}"
        );
    }
    for pod in kind.pods().await? {
        assert_eq!(restarts(&pod), 0);
        let info = kind.info(&pod.name_any()).await?;
        let [cold, resident] =
            ["tiering_cold_bytes", "used_memory_rss"].map(|field| info_number(&info, field).unwrap() >> 20);
        println!("{}: {cold} MiB of values on the volume, {resident} MiB resident", pod.name_any());
    }
    Ok(())
}
