//! A cluster loses all its processes and files at once.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::scenario::{SETTLE_WITHIN, settled};
use kv_e2e::store::Store;
use serde_json::json;

use crate::backups::{SMALL, archiving, restored};
use crate::example_type;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn module_values_are_restored_from_a_snapshot_and_from_the_stream() -> Result<()> {
    if example_type::is_unavailable() {
        return Ok(());
    }
    let store = Store::folder()?;
    let local = Local::up(&archiving(&store, SMALL, json!({}))).await?;
    settled(&local, SMALL).await?;
    example_type::write(&local, "saved").await?;
    local.archived().await?;
    local.json("backup").await?;
    example_type::write(&local, "streamed").await?;
    local.archived().await?;
    local.destroy();

    let local = Local::up(&restored::restoring(&store, SMALL, json!({}))).await?;
    local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
    settled(&local, SMALL).await?;
    for key in ["saved", "streamed"] {
        assert!(example_type::is_intact(&local, key).await?, "{key}");
    }
    Ok(())
}
