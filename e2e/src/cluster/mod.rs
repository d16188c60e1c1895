//! A common interface for controlling and observing test clusters on both providers.
//!
//! [`local`] runs `kv-operator local`, and [`kind`] uses a Kubernetes cluster created by `e2e/kind/cluster`.
//! [`ledger`] runs a ledger session against either. [`view`] and [`truth`] do no I/O.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

pub mod containers;
pub mod kind;
mod ledger;
pub mod local;
mod programs;
pub mod restore;
pub mod service;
pub mod truth;
pub mod view;

pub use ledger::Ledger;
pub use programs::Programs;

use view::View;

/// Status polling interval. Each poll of a local cluster spawns a process.
pub(crate) const POLL: Duration = Duration::from_millis(150);

/// An error from operating on a test cluster, or from waiting for it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A program failed.
    #[error("{command}: {output}")]
    Command {
        /// The command line.
        command: String,
        /// The command's output.
        output: String,
    },
    /// A wait timed out.
    #[error("timed out after {waited_s} s waiting for: {what}; last seen: {last}")]
    TooLate {
        /// The awaited condition.
        what: String,
        /// Time waited, in seconds.
        waited_s: u64,
        /// The last state that was seen.
        last: String,
    },
    /// The ledger could not be started, queried or verified.
    #[error(transparent)]
    Ledger(#[from] crate::ledger::Error),
    /// A request to a node failed.
    #[error("node: {0}")]
    Node(#[from] redis::RedisError),
    /// An I/O error on a file, process or pipe.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The API server rejected a request or was unreachable.
    #[error("Kubernetes: {0}")]
    Kubernetes(#[from] kube::Error),
    /// The kubeconfig is missing or wrong.
    #[error(
        "no usable kubeconfig (e2e/kind/cluster up makes a cluster, e2e/kind/cluster env prints its settings): {0}"
    )]
    Kubeconfig(String),
    /// The cluster is in an unexpected state.
    #[error("{0}")]
    Unexpected(String),
}

/// The result type for cluster operations.
pub type Result<T> = std::result::Result<T, Error>;

/// A KvCluster under test.
#[allow(async_fn_in_trait, reason = "tests run on one task each and need no bounds on the futures")]
pub trait Cluster {
    /// Fetches the KvCluster as a user sees it.
    async fn view(&self) -> Result<View>;

    /// Applies a manifest as a user would. Fails if it is rejected.
    async fn apply(&mut self, manifest: &Value) -> Result<()>;

    /// Kills the process of a node, as `kill -9` does.
    async fn kill(&self, node: &str) -> Result<()>;

    /// Freezes the process of a node.
    async fn freeze(&self, node: &str) -> Result<()>;

    /// Resumes a frozen process.
    async fn thaw(&self, node: &str) -> Result<()>;

    /// Starts a ledger whose writers abandon an unresponsive master after one second. Used for fault tests
    /// and measurements.
    async fn ledger(&self) -> Result<Ledger>;

    /// Starts a ledger with long reply timeouts, for tests in which every write must get a reply.
    async fn patient_ledger(&self) -> Result<Ledger>;

    /// Verifies the sample keys of every type ([`crate::stock`]) and returns their digest. Writes them first
    /// if `fill` is set.
    async fn stock(&self, fill: bool) -> Result<String>;

    /// Returns a node's `INFO` output.
    async fn info(&self, node: &str) -> Result<String>;

    /// The history of the Ready condition since the cluster was created.
    fn said(&self) -> Vec<truth::Said>;

    /// Recent operator output, for diagnosing a failed test.
    fn history(&self) -> String;

    /// Waits until the cluster's view satisfies `wanted`, and returns that view.
    ///
    /// # Errors If the wait takes longer than `within`.
    async fn wait(&self, what: &str, within: Duration, wanted: impl Fn(&View) -> bool) -> Result<View> {
        let started = Instant::now();
        loop {
            let view = self.view().await;
            match &view {
                Ok(view) if wanted(view) => return Ok(view.clone()),
                _ if started.elapsed() > within => {
                    let last = view.map_or_else(|error| error.to_string(), |view| view.summary());
                    let last = format!("{last}\n{}", self.history());
                    return Err(Error::TooLate { what: what.to_owned(), waited_s: within.as_secs(), last });
                }
                _ => tokio::time::sleep(POLL).await,
            }
        }
    }
}

/// Polls `done` until it returns `Ok(Ok(_))`. Its last error is included in the timeout message.
///
/// # Errors
/// If the condition is not met within `within`.
pub async fn eventually<T>(
    what: &str,
    within: Duration,
    done: impl AsyncFn() -> Result<std::result::Result<T, String>>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let last = match done().await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(last)) => last,
            Err(error) => error.to_string(),
        };
        if started.elapsed() > within {
            return Err(Error::TooLate { what: what.to_owned(), waited_s: within.as_secs(), last });
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The interval between writes for each ledger writer.
fn ledger_pace() -> Result<Duration> {
    Ok(Duration::from_millis(crate::scenario::number("KV_E2E_PACE_MS", 2)?.max(1)))
}

/// Parses a numeric `INFO` field.
#[must_use]
pub fn info_number(info: &str, field: &str) -> Option<u64> {
    info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.trim().parse().ok())
}

/// Builds a KvCluster manifest with the given shard and replica counts and a volume per node. `rest` adds or
/// overrides spec fields.
#[must_use]
pub fn manifest(name: &str, shards: usize, replicas: usize, rest: &Value) -> Value {
    let mut spec = json!({
        "shards": shards,
        "replicasPerShard": replicas,
        "storage": {"volume": {"size": "1Gi", "retention": "Delete"}},
    });
    if let (Some(spec), Some(rest)) = (spec.as_object_mut(), rest.as_object()) {
        spec.extend(rest.clone());
    }
    json!({"apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "metadata": {"name": name}, "spec": spec})
}

/// Like [`manifest`], with a long `downAfter` so that a slow node on a busy host is not marked down. For
/// tests that do not rely on failure detection timeouts.
#[must_use]
pub fn patient_manifest(name: &str, shards: usize, replicas: usize, rest: &Value) -> Value {
    let mut rest = rest.clone();
    if let Some(rest) = rest.as_object_mut()
        && let Value::Object(failover) = rest.entry("failover").or_insert_with(|| json!({}))
    {
        failover.insert("downAfter".into(), json!("15s"));
    }
    manifest(name, shards, replicas, &rest)
}
