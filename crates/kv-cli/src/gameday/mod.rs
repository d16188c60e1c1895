//! Game days inject faults into the shards of a running cluster, one at a time, while canary writes to every
//! shard measure the impact on clients.
//!
//! The nodes inject the faults themselves (`KVFAULT`) if `spec.failover.gameDays` allows it. Every fault ends
//! automatically.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use kv_api::{GameDays, KvCluster};
use kv_engine::dialer::{Dialer, handshake};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};

mod canary;
pub(crate) mod command;
mod fault;
mod judge;
pub mod released;
mod trial;

pub use fault::Fault;
use trial::inflict;

/// A connection to a node, possibly tunnelled through the API server.
pub type Stream = Box<dyn Duplex>;

/// Performs the TLS handshake on a node connection if the cluster uses TLS.
///
/// # Errors
/// Fails if the handshake fails.
pub async fn secured(dialer: &Dialer, stream: impl Duplex + 'static) -> io::Result<Stream> {
    Ok(match dialer.config() {
        Some(config) => Box::new(handshake(config, stream).await?),
        None => Box::new(stream),
    })
}

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// Why the cluster could not be read or reached.
pub type Blind = Box<dyn std::error::Error + Send + Sync>;

/// The cluster against which a game day runs.
pub trait ClusterAccess: Send + Sync + 'static {
    /// Returns the cluster with its current status.
    fn cluster(&self) -> impl Future<Output = Result<KvCluster, Blind>> + Send;

    /// Connects to a node's client port.
    fn dial(&self, node: &str) -> impl Future<Output = io::Result<Stream>> + Send;

    /// The password of the default user, if it has one.
    fn password(&self) -> Option<&str>;
}

/// The options of a game day.
#[derive(Clone, Debug)]
pub struct Options {
    /// The targeted shards. Empty means all shards.
    pub shards: Vec<u16>,
    /// The faults for each shard.
    pub faults: Vec<Fault>,
    /// How soon the cluster must react to a fault. `None` means a limit that depends on the fault and on `downAfter`.
    pub within: Option<Duration>,
}

/// The outcome of a fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Outcome {
    /// Index of the shard.
    pub shard: u16,
    /// The fault.
    pub fault: Fault,
    /// The targeted node.
    pub node: String,
    /// The master afterwards.
    pub successor: Option<String>,
    /// The shard's write downtime, in milliseconds.
    pub interrupted_ms: u64,
    /// The longest write downtime of any other shard, in milliseconds.
    pub others_interrupted_ms: u64,
    /// Milliseconds from the fault to full recovery, or `None` if the cluster did not recover.
    pub settled_ms: Option<u64>,
    /// Number of canary writes that the shard acknowledged.
    pub acknowledged: usize,
    /// Number of acknowledged writes that were lost.
    pub lost: usize,
    /// Further measurements of a partial failure.
    #[serde(flatten)]
    pub partial: Option<PartialOutcome>,
    /// Whether all checks passed.
    pub passed: bool,
    /// The checks that failed.
    pub problems: Vec<String>,
}

/// What clients and the status showed during a partial failure. Times are in milliseconds since the fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PartialOutcome {
    /// When another master first acknowledged a write.
    pub failover_ms: Option<u64>,
    /// When a client that connected after the fault first had a write acknowledged.
    pub new_client_ms: Option<u64>,
    /// The latency of the slowest acknowledged write.
    pub slowest_write_ms: u64,
    /// The number of rejected writes by error code, without redirects.
    pub errors: BTreeMap<String, u64>,
    /// When the status first showed a problem with the node.
    pub reported_ms: Option<u64>,
    /// What the status said then.
    pub report: Option<String>,
}

/// Why a game day could not start or stopped early.
#[derive(Debug, thiserror::Error)]
pub enum GameDayError {
    /// The spec does not allow game days.
    #[error("game days are not allowed on {0}: set spec.failover.gameDays to Allowed")]
    Forbidden(String),
    /// There is no such shard.
    #[error("there is no shard {0}")]
    NoShard(u16),
    /// The cluster is not ready, so injecting another fault would be unsafe.
    #[error("{name} is not ready, so no further faults will be injected: {why}")]
    NotReady {
        /// Name of the cluster.
        name: String,
        /// Message of the Ready condition.
        why: String,
    },
    /// No canary write was acknowledged.
    #[error(
        "shard {0} did not acknowledge any canary writes although the cluster is ready, so the fault was not \
         injected"
    )]
    NoCanary(u16),
    /// A node refused to inject the fault.
    #[error("cannot inject the fault into {node}: {why}")]
    Refused {
        /// Name of the node.
        node: String,
        /// The node's reply.
        why: String,
    },
    /// The cluster could not be read or reached.
    #[error("cannot access the cluster: {0}")]
    Blind(#[from] Blind),
    /// The user interrupted the game day.
    #[error("interrupted; the current fault will end automatically{0}")]
    Interrupted(Left),
}

/// The shards whose canary keys could not be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Left(Vec<u16>);

impl fmt::Display for Left {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        match shards.is_empty() {
            true => f.write_str(", and all canary keys were removed"),
            false => {
                write!(
                    f,
                    "; canary keys remain in shards {} and will expire within 15 minutes",
                    shards.join(", ")
                )
            }
        }
    }
}

/// Injects each fault into each shard and reports the outcomes. Skips faults that would test nothing in this cluster,
/// or only cause an outage. Stops early when `stop` completes.
///
/// # Errors
/// Fails if game days are not allowed, or if the game day cannot continue.
pub async fn inject_faults<G: ClusterAccess>(
    access: &Arc<G>,
    options: &Options,
    mut stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
    mut report: impl FnMut(&Outcome),
) -> Result<Vec<Outcome>, GameDayError> {
    let cluster = access.cluster().await?;
    if cluster.spec.failover.game_days != GameDays::Allowed {
        return Err(GameDayError::Forbidden(name(&cluster)));
    }
    let all: Vec<u16> = (0..cluster.counts().0).collect();
    let shards = if options.shards.is_empty() { &all } else { &options.shards };
    if let Some(none) = shards.iter().find(|shard| !all.contains(shard)) {
        return Err(GameDayError::NoShard(*none));
    }
    let mut outcomes = Vec::new();
    for shard in shards {
        for fault in
            options.faults.iter().filter(|fault| fault.why_skipped(&cluster, options.within).is_none())
        {
            let previous = outcomes.last().filter(|outcome: &&Outcome| outcome.shard == *shard);
            let pause = previous
                .map_or(Duration::ZERO, |previous| fault.pause_after(previous.fault, down_after(&cluster)));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = stop.as_mut() => return Err(GameDayError::Interrupted(Left::default())),
            }
            let outcome = inflict(access, *shard, *fault, options.within, stop.as_mut()).await?;
            report(&outcome);
            outcomes.push(outcome);
        }
    }
    Ok(outcomes)
}

fn down_after(cluster: &KvCluster) -> Duration {
    kv_api::duration(&cluster.spec.failover.down_after).unwrap_or_default()
}

fn name(cluster: &KvCluster) -> String {
    cluster.metadata.name.clone().unwrap_or_default()
}
