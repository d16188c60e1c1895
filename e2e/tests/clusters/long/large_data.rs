//! The [`large_data`] scenario on local clusters, with 256 MiB for each process.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_e2e::cluster::containers::{Containers, Limits};
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::large_data::{self, Environment};
use kv_e2e::scenario::number;
use kv_e2e::store::Store;
use serde_json::{Value, json};
use tokio::process::Command;

const LIMIT_MIB: u64 = 256;

struct Host {
    containers: Arc<Containers>,
    store: Store,
}

fn complete(mut manifest: Value) -> Value {
    manifest["spec"]["resources"] = json!({"limits": {"memory": format!("{LIMIT_MIB}Mi")}});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "peer"}, "stringData": {"password": "any"}});
    json!({"apiVersion": "v1", "kind": "List", "items": [secret, manifest]})
}

impl Environment for Host {
    type Cluster = Local;

    fn store(&self) -> Value {
        self.store.spec(json!({}))
    }

    async fn create(&mut self, manifest: Value) -> Result<Local> {
        Local::up_unwatched(&complete(manifest), &self.containers)
    }

    async fn apply(&self, cluster: &mut Local, manifest: Value) -> Result<()> {
        cluster.apply(&complete(manifest)).await
    }

    fn address(&self, cluster: &Local) -> String {
        format!("127.0.0.1:{}", cluster.base_port())
    }

    async fn client(&self, cluster: &Local) -> Result<Command> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kv-e2e"));
        command.args(["large-data", "--address", &cluster.proxy().await?]);
        Ok(command)
    }

    async fn check_memory(&self, _: &Local) -> Result<()> {
        self.containers.usage().iter().for_each(|usage| assert!(!usage.exceeded(), "{usage}"));
        Ok(())
    }
}

/// Runs the scenario, and returns the peak memory of each binary.
async fn peaks(megabytes: usize) -> Result<BTreeMap<String, u64>> {
    let mut host =
        Host { containers: Containers::new(Limits::each(LIMIT_MIB << 20))?, store: Store::folder()? };
    let outcome = large_data::run(&mut host, megabytes).await;
    let mut peaks = BTreeMap::new();
    for usage in host.containers.usage() {
        println!("{usage}");
        let peak = peaks.entry(usage.binary).or_default();
        *peak = usage.peak_resident.max(usage.peak_anonymous).max(*peak);
    }
    outcome.map(|()| peaks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peak_memory_does_not_grow_with_the_data_at_scale() -> Result<()> {
    let megabytes = usize::try_from(number("KV_E2E_MEGABYTES", 3072)?).unwrap();
    let (small, large) = (peaks(megabytes / 10).await?, peaks(megabytes).await?);
    println!("peak bytes: {small:?} with a tenth of the data, and {large:?} with all of it");
    assert!(small.iter().all(|(binary, peak)| large[binary] <= peak + peak / 5));
    Ok(())
}
