//! A scenario with far more data than memory. Under writes, a tiered cluster is read whole through the proxy,
//! resharded, copied to a standby, drilled and restored. The caller sets and checks the memory limits.

pub mod client;

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::cluster::view::View;
use crate::cluster::{Cluster, Error, Result, patient_manifest};

const STEP_TIMEOUT: Duration = Duration::from_secs(900);

/// Where the scenario's clusters run.
#[allow(async_fn_in_trait, reason = "tests run on one task each and need no bounds on the futures")]
pub trait Environment {
    /// A cluster in this environment.
    type Cluster: Cluster;

    /// The fields of `spec.backup` and `spec.restore` that describe the object store.
    fn store(&self) -> Value;

    /// Creates a cluster, and a Secret named `peer` with the password of all clusters.
    async fn create(&mut self, manifest: Value) -> Result<Self::Cluster>;

    /// Changes a cluster's spec.
    async fn apply(&self, cluster: &mut Self::Cluster, manifest: Value) -> Result<()>;

    /// The address at which another site reaches the cluster.
    fn address(&self, cluster: &Self::Cluster) -> String;

    /// `kv-e2e large-data`, with the arguments that connect it to the cluster's proxy.
    async fn client(&self, cluster: &Self::Cluster) -> Result<Command>;

    /// Checks that none of the cluster's processes has exceeded its memory limit.
    async fn check_memory(&self, cluster: &Self::Cluster) -> Result<()>;
}

/// Runs the scenario, and prints the time at which each step has finished.
///
/// # Errors
/// If a step times out, data is wrong, or a memory limit is exceeded.
pub async fn run(environment: &mut impl Environment, megabytes: usize) -> Result<()> {
    let started = Instant::now();
    let done = |step: &str| println!("{megabytes} MB: {step} after {:.0?}", started.elapsed());
    let store = environment.store();
    let backup = merged(&store, &json!({"schedule": {"cron": "0 0 29 2 *"}}));
    let mut spec = json!({"backup": backup});
    let mut primary = environment.create(manifest(1, 1, &spec)).await?;
    wait(&primary, "the first backup", |view| view.holds("Restorable")).await?;
    let rows = finish(start(environment, &primary, "fill", client::rows(megabytes)).await?).await?;
    done("loaded");

    let writer = start(environment, &primary, "append", rows).await?;
    verify(environment, &primary, rows).await?;
    done("read");

    environment.apply(&mut primary, manifest(2, 1, &spec)).await?;
    wait(&primary, "two shards", |view| view.settled(2, 2)).await?;
    done("resharded");

    let to_primary = sites("us", "eu", &environment.address(&primary));
    let standby = environment.create(manifest(1, 0, &to_primary)).await?;
    let with_standby = merged(&spec, &sites("eu", "us", &environment.address(&standby)));
    environment.apply(&mut primary, manifest(2, 1, &with_standby)).await?;
    wait(&standby, "the standby's copy", |view| view.holds("SitesInSync")).await?;
    let rows = finish(writer).await?;
    let writer = start(environment, &primary, "append", rows).await?;
    done("copied");

    spec = json!({"backup": merged(&backup, &json!({"drill": {"cron": "* * * * *"}}))});
    environment.apply(&mut primary, manifest(2, 1, &merged(&with_standby, &spec))).await?;
    let has_passed = |view: &View| view.condition("Restorable").is_some_and(|it| it.reason == "DrillPassed");
    wait(&primary, "a drill", has_passed).await?;
    environment.apply(&mut primary, manifest(2, 1, &with_standby)).await?;
    done("drilled");

    verify(environment, &standby, rows).await?;
    drop(standby);
    let restore = json!({"restore": merged(&store, &json!({"cluster": "shop"}))});
    let restored = environment.create(manifest(2, 0, &restore)).await?;
    wait(&restored, "the restore", |view| view.holds("Restored")).await?;
    verify(environment, &restored, rows).await?;
    done("restored");
    verify(environment, &primary, finish(writer).await?).await
}

fn merged(first: &Value, second: &Value) -> Value {
    [first, second].into_iter().filter_map(Value::as_object).flat_map(Clone::clone).collect()
}

fn manifest(shards: usize, replicas: usize, more: &Value) -> Value {
    let spec = json!({
        "storage": {"volume": {"size": "16Gi", "retention": "Delete"}, "tiering": {}},
        // Like the hash, this tag is in the upper half of the slots, which migrates to the second shard.
        "keyGroups": [{"prefix": client::GROUP, "hashTag": "foo"}],
        "proxy": {"replicas": 1},
    });
    patient_manifest("shop", shards, replicas, &merged(&spec, more))
}

fn sites(own: &str, peer: &str, address: &str) -> Value {
    let peer = json!({"name": peer, "address": address, "secretRef": {"name": "peer"}});
    json!({"sites": {"self": own, "primary": "eu", "peers": [peer]}})
}

async fn wait(cluster: &impl Cluster, what: &str, wanted: impl Fn(&View) -> bool) -> Result<()> {
    cluster.wait(what, STEP_TIMEOUT, |view| view.ready() && wanted(view)).await.map(drop)
}

async fn start<E: Environment>(
    environment: &E,
    cluster: &E::Cluster,
    action: &str,
    rows: usize,
) -> Result<Child> {
    let mut command = environment.client(cluster).await?;
    command.args([action, &rows.to_string()]).kill_on_drop(true);
    Ok(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?)
}

/// Closes a client's input, and returns the number of rows that it reports.
async fn finish(mut client: Child) -> Result<usize> {
    drop(client.stdin.take());
    let output = client.wait_with_output().await?;
    let rows = String::from_utf8_lossy(&output.stdout).trim().parse();
    rows.map_err(|_| Error::Unexpected(format!("the client failed ({})", output.status)))
}

async fn verify<E: Environment>(environment: &E, cluster: &E::Cluster, rows: usize) -> Result<()> {
    finish(start(environment, cluster, "verify", rows).await?).await?;
    environment.check_memory(cluster).await
}
