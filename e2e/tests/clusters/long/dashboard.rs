//! `kv-operator local dashboard` in a browser. The checks are in `e2e/browser/local.js`.

use kv_e2e::browser;
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Result, patient_manifest};
use kv_e2e::scenario::{self, Size};
use serde_json::json;

const SIZE: Size = Size { shards: 3, nodes: 2 };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_a_failover_adds_shards_and_takes_no_text_for_markup() -> Result<()> {
    let store = tempfile::tempdir().unwrap();
    let rest = json!({
        "rebalance": {"batchSlots": 4096, "maxConcurrentMoves": 2},
        "keyGroups": [{"prefix": "jobs:"}],
        "users": [{"name": "viewer", "rules": "nopass ~* +@all -clusterscan"}],
        "backup": {"store": {"url": format!("file://{}", store.path().display())}},
    });
    let local = Local::up(&patient_manifest("shop", SIZE.shards, SIZE.nodes - 1, &rest)).await?;
    scenario::settled(&local, SIZE).await?;
    local.proxy().await?;
    browser::test("local.js", local.dir()).await
}
