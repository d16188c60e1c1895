//! Game days inject faults into the masters of a running cluster, one at a time, while canary writes to every
//! shard measure the impact on clients.
//!
//! The nodes inject the faults themselves (`KVFAULT`) if `spec.failover.gameDays` allows it. Every fault ends
//! automatically.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use kv_api::{AcknowledgeMode, GameDays, KvCluster, KvClusterStatus, ShardStatus};
use kv_engine::dialer::{Dialer, handshake};
use kv_engine::millis;
use kv_types::slot::SlotSet;
use redis::aio::MultiplexedConnection;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep, timeout, timeout_at};

mod canary;
pub(crate) mod command;
mod judge;

use canary::{Canaries, connect};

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

/// A fault to inject into a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    /// The process exits immediately, as with `kill -9`.
    Kill,
    /// The data thread hangs: connections are accepted, but get no replies.
    Freeze,
    /// The node is partitioned from the other nodes and the operator, but clients can still reach it.
    Isolate,
}

/// The options of a game day.
#[derive(Clone, Debug)]
pub struct Options {
    /// The shards whose masters are targeted. Empty means all shards.
    pub shards: Vec<u16>,
    /// The faults for each master.
    pub faults: Vec<Fault>,
    /// Maximum allowed write downtime per shard. `None` means `downAfter` plus 3 seconds.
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
    /// The targeted node, which was master at the time.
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
    /// Whether all checks passed.
    pub passed: bool,
    /// The checks that failed.
    pub problems: Vec<String>,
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

/// How often the status is read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the cluster may take to become ready, before and after a fault.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);

/// Timeout for the first canary write to be acknowledged.
const BEGIN_WITHIN: Duration = Duration::from_secs(15);

/// How long a fault continues after the master is considered down.
const BEYOND: Duration = Duration::from_secs(3);

/// Timeout for deleting the canary keys. A new master may have to be elected first.
const CLEAN_WITHIN: Duration = Duration::from_secs(15);

/// Timeout for a single attempt to delete the canary keys.
const TRY_FOR: Duration = Duration::from_secs(3);

/// How long to wait for a node to reject a fault.
const REFUSE_WITHIN: Duration = Duration::from_millis(500);

/// Injects each fault into each master and reports the outcomes. Stops early when `stop` completes.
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
        for fault in &options.faults {
            // A shard with a single node has no replica that could replace a frozen master, and does not notice if it
            // is isolated.
            if cluster.counts().1 == 0 && *fault != Fault::Kill {
                continue;
            }
            let outcome = inflict(access, *shard, *fault, options.within, stop.as_mut()).await?;
            report(&outcome);
            outcomes.push(outcome);
        }
    }
    Ok(outcomes)
}

fn name(cluster: &KvCluster) -> String {
    cluster.metadata.name.clone().unwrap_or_default()
}

/// A single fault test on one shard.
struct Struck<'a, G> {
    access: &'a Arc<G>,
    cluster: KvCluster,
    shard: u16,
    fault: Fault,
    /// When the canary writes began.
    began: Instant,
    canaries: Vec<(u16, Canaries)>,
}

async fn inflict<G: ClusterAccess>(
    access: &Arc<G>,
    shard: u16,
    fault: Fault,
    within: Option<Duration>,
    stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
) -> Result<Outcome, GameDayError> {
    let cluster = settled(&**access, |_| true).await?;
    let began = Instant::now();
    let run = format!("{:08x}", getrandom::u32().unwrap_or_default());
    let status = cluster.status.clone().unwrap_or_default();
    let of_shard = |shard: &ShardStatus| {
        let slots = SlotSet::try_from(shard.slots.clone()).unwrap_or_default();
        // The status of a large cluster does not show healthy nodes.
        let mut nodes: Vec<_> = shard.nodes.iter().map(|node| node.name.clone()).collect();
        nodes.extend(shard.master.clone().filter(|master| !nodes.contains(master)));
        Some((shard.index, Canaries::start(access, nodes, &canary::tag(&slots)?, &run, began)))
    };
    let canaries = status.shards.iter().filter_map(of_shard).collect();
    let struck = Struck { access, cluster, shard, fault, began, canaries };
    let outcome = tokio::select! {
        outcome = struck.watch(within) => outcome,
        () = stop => Err(GameDayError::Interrupted(Left::default())),
    };
    let left = struck.clean().await;
    match outcome {
        Err(GameDayError::Interrupted(_)) => Err(GameDayError::Interrupted(left)),
        Ok(mut outcome) if !left.0.is_empty() => {
            outcome.problems.push(format!("cleanup is incomplete{left}"));
            outcome.passed = false;
            Ok(outcome)
        }
        other => other,
    }
}

/// Waits until the cluster is ready, and `wanted` accepts its status.
async fn settled(
    access: &impl ClusterAccess,
    wanted: impl Fn(&KvClusterStatus) -> bool,
) -> Result<KvCluster, GameDayError> {
    let deadline = Instant::now() + SETTLE_WITHIN;
    loop {
        let cluster = access.cluster().await?;
        let status = cluster.status.clone().unwrap_or_default();
        let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready");
        if ready.is_some_and(|ready| ready.status == "True") && wanted(&status) {
            return Ok(cluster);
        }
        if Instant::now() > deadline {
            let why = ready.map_or_else(|| "it has no status".to_owned(), |ready| ready.message.clone());
            return Err(GameDayError::NotReady { name: name(&cluster), why });
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn of_shard(status: Option<&KvClusterStatus>, shard: u16) -> Option<&ShardStatus> {
    status?.shards.iter().find(|one| one.index == shard)
}

impl<G: ClusterAccess> Struck<'_, G> {
    /// Injects the fault, waits for it to end, and evaluates the impact.
    async fn watch(&self, within: Option<Duration>) -> Result<Outcome, GameDayError> {
        let before =
            of_shard(self.cluster.status.as_ref(), self.shard).ok_or(GameDayError::NoShard(self.shard))?;
        let node = before.master.clone().ok_or(GameDayError::NoShard(self.shard))?;
        self.writes_are_taken(Duration::ZERO, BEGIN_WITHIN).await?;
        let down_after = kv_api::duration(&self.cluster.spec.failover.down_after).unwrap_or_default();
        let lasts = if self.fault == Fault::Kill { Duration::ZERO } else { down_after + BEYOND };
        let struck = self.began.elapsed();
        self.strike(&node, lasts).await?;
        sleep(lasts).await;
        let another = |status: &KvClusterStatus| {
            of_shard(Some(status), self.shard).is_some_and(|shard| shard.epoch > before.epoch)
        };
        let after = settled(&**self.access, another).await;
        let settled = self.began.elapsed().saturating_sub(struck);
        let mut outcome = Outcome {
            shard: self.shard,
            fault: self.fault,
            node,
            successor: None,
            interrupted_ms: 0,
            others_interrupted_ms: 0,
            settled_ms: after.is_ok().then(|| millis(settled)),
            acknowledged: 0,
            lost: 0,
            passed: false,
            problems: Vec::new(),
        };
        let status = match after {
            Ok(cluster) => cluster.status,
            Err(error @ GameDayError::NotReady { .. }) => {
                outcome.problems.push(error.to_string());
                self.access.cluster().await?.status
            }
            Err(error) => return Err(error),
        };
        outcome.successor = of_shard(status.as_ref(), self.shard).and_then(|shard| shard.master.clone());
        self.judge(&mut outcome, struck, within.unwrap_or(down_after + BEYOND)).await;
        outcome.passed = outcome.problems.is_empty();
        Ok(outcome)
    }

    /// Adds the canary results to the outcome.
    async fn judge(&self, outcome: &mut Outcome, struck: Duration, limit: Duration) {
        // Ignore a timeout here: it shows up as write downtime.
        let _ = self.writes_are_taken(self.began.elapsed(), BEGIN_WITHIN).await;
        let now = self.began.elapsed();
        for (shard, canaries) in &self.canaries {
            let acks = canaries.acks();
            let interrupted_ms = millis(judge::interruption(&acks, struck, now));
            if *shard != self.shard {
                outcome.others_interrupted_ms = outcome.others_interrupted_ms.max(interrupted_ms);
                continue;
            }
            (outcome.interrupted_ms, outcome.acknowledged) = (interrupted_ms, acks.len());
            let rivals = judge::rivals(&acks);
            if rivals > 0 {
                outcome
                    .problems
                    .push(format!("{rivals} writes were acknowledged by a node other than the master"));
            }
            match self.missing(*shard, canaries, &acks).await {
                Ok(missing) => outcome.lost = missing,
                Err(error) => {
                    outcome.problems.push(format!("cannot verify the canary writes: {error}"));
                }
            }
        }
        if outcome.interrupted_ms > millis(limit) {
            outcome.problems.push(format!("writes were unavailable for more than {} ms", limit.as_millis()));
        }
        let promises = self.cluster.spec.replication.acknowledge.mode == AcknowledgeMode::Quorum;
        if promises && outcome.lost > 0 {
            let text = format!("{} writes acknowledged under Quorum were lost", outcome.lost);
            outcome.problems.push(text);
        }
    }

    /// Waits until every shard has acknowledged a write that was sent after `since`.
    async fn writes_are_taken(&self, since: Duration, within: Duration) -> Result<(), GameDayError> {
        let deadline = Instant::now() + within;
        while let Some((shard, _)) = self.canaries.iter().find(|(_, canaries)| !canaries.takes_writes(since))
        {
            if Instant::now() > deadline {
                return Err(GameDayError::NoCanary(*shard));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Tells a node to inject the fault. A frozen or killed node does not reply.
    async fn strike(&self, node: &str, lasts: Duration) -> Result<(), GameDayError> {
        let refused = |why: String| GameDayError::Refused { node: node.to_owned(), why };
        let mut connection =
            connect(&**self.access, node).await.map_err(|error| refused(error.to_string()))?;
        let mut command = redis::cmd("KVFAULT");
        match self.fault {
            Fault::Kill => command.arg("KILL"),
            Fault::Freeze => command.arg("FREEZE").arg(millis(lasts)),
            Fault::Isolate => command.arg("ISOLATE").arg(millis(lasts)),
        };
        match timeout(REFUSE_WITHIN, command.query_async::<()>(&mut connection)).await {
            Ok(Err(error)) if !error.is_io_error() && !error.is_connection_dropped() => {
                Err(refused(error.to_string()))
            }
            _ => Ok(()),
        }
    }

    async fn missing(&self, shard: u16, canaries: &Canaries, acks: &[judge::Ack]) -> Result<usize, Blind> {
        let mut master = self.master(shard, canaries).await?;
        Ok(canaries.missing(&mut master, acks).await?)
    }

    /// Connects to a shard's current master.
    async fn master(&self, shard: u16, canaries: &Canaries) -> Result<MultiplexedConnection, Blind> {
        let cluster = self.access.cluster().await?;
        let named = of_shard(cluster.status.as_ref(), shard).and_then(|shard| shard.master.clone());
        let name = named.or_else(|| canaries.nodes.first().cloned()).ok_or("the shard has no master")?;
        Ok(connect(&**self.access, &name).await?)
    }

    /// Deletes the canary keys. Returns the shards where this timed out, whose keys are left to expire.
    async fn clean(&self) -> Left {
        let deadline = Instant::now() + CLEAN_WITHIN;
        self.canaries.iter().for_each(|(_, canaries)| canaries.stop());
        // The last writes may still be in flight.
        sleep(POLL_INTERVAL).await;
        let mut left = Vec::new();
        for (shard, canaries) in &self.canaries {
            let cleaning = async {
                // The former master may be frozen.
                while !matches!(timeout(TRY_FOR, self.clean_shard(*shard, canaries)).await, Ok(Ok(()))) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if timeout_at(deadline, cleaning).await.is_err() {
                left.push(*shard);
            }
        }
        Left(left)
    }

    async fn clean_shard(&self, shard: u16, canaries: &Canaries) -> Result<(), Blind> {
        let mut master = self.master(shard, canaries).await?;
        Ok(canaries.clean(&mut master).await?)
    }
}
