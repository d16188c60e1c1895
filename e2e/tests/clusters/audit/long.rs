//! The audit log of a whole cluster.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, Size, settled};
use kv_testkit::audit;
use kv_testkit::wire::Wire;
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spec_config_switches_nodes_and_proxies_and_the_operator_leaves_no_lines() -> Result<()> {
    let manifest = |shards, config| {
        patient_manifest("shop", shards, 1, &json!({"proxy": {"replicas": 1}, "config": config}))
    };
    let mut local = Local::up(&manifest(1, json!({}))).await?;
    settled(&local, Size { shards: 1, nodes: 2 }).await?;
    let mut client = Wire::to(local.proxy().await?.rsplit_once(':').unwrap().1.parse().unwrap());
    let files = ["nodes/shop-0-0/node.log", "nodes/shop-0-1/node.log", "proxy/proxy.log"]
        .map(|it| local.dir().join(it));
    let events = || files.each_ref().map(|file| audit::events(&std::fs::read_to_string(file).unwrap()));

    let enabled = json!({"kv-audit-log": "yes"});
    local.apply(&manifest(1, enabled.clone())).await?;
    scenario::until("all logs have started", async || events() == [["logging started"]; 3]).await;
    local.switchover(0, None).await?;
    local.apply(&manifest(2, enabled)).await?;
    settled(&local, Size { shards: 2, nodes: 2 }).await?;
    assert_eq!(events(), [["logging started"]; 3]);

    assert!(client.run("CONFIG SET kv-audit-log no").contains("edit spec.config instead"));
    local.apply(&manifest(2, json!({}))).await?;
    let has_stopped = |events: &Vec<String>| events.last().is_some_and(|event| event == "logging stopped");
    scenario::until("all logs have stopped", async || events().iter().all(has_stopped)).await;
    assert_eq!(events()[2][1], "admin requested default config|set toplevel kv-audit-log");
    assert_eq!(client.run("PING"), "+PONG");
    Ok(())
}
