//! Injects one fault into one shard, and checks the cluster's reaction.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_api::{AcknowledgeMode, KvCluster, KvClusterStatus, NodeHealth, ShardStatus};
use kv_engine::millis;
use kv_types::slot::SlotSet;
use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::canary::{self, Canaries, connect};
use super::{
    Blind, ClusterAccess, Fault, GameDayError, Left, Outcome, PartialOutcome, down_after, judge, name,
};

/// How often the status is read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the cluster may take to become ready, before and after a fault.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);

/// Timeout for the first canary write to be acknowledged.
const BEGIN_WITHIN: Duration = Duration::from_secs(15);

/// Timeout for deleting the canary keys. A new master may have to be elected first.
const CLEAN_WITHIN: Duration = Duration::from_secs(15);

/// Timeout for a single attempt to delete the canary keys.
const TRY_FOR: Duration = Duration::from_secs(3);

/// How long to wait for a node to reject a fault.
const REFUSE_WITHIN: Duration = Duration::from_millis(500);

/// A single fault test on one shard.
struct Struck<'a, G> {
    access: &'a Arc<G>,
    cluster: KvCluster,
    shard: u16,
    fault: Fault,
    /// When the canary writes began.
    began: Instant,
    canaries: Vec<(u16, Canaries)>,
    /// The canaries that connect to the targeted shard after a partial failure has begun.
    newcomers: OnceLock<Canaries>,
}

pub(super) async fn inflict<G: ClusterAccess>(
    access: &Arc<G>,
    shard: u16,
    fault: Fault,
    within: Option<Duration>,
    stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
) -> Result<Outcome, GameDayError> {
    let cluster = settled(&**access, |_| true).await?;
    let began = Instant::now();
    let shards = cluster.status.iter().flat_map(|status| &status.shards);
    let canaries = shards
        .filter_map(|shard| Some((shard.index, start_canaries(access, &cluster, shard, began)?)))
        .collect();
    let struck = Struck { access, cluster, shard, fault, began, canaries, newcomers: OnceLock::new() };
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

/// Starts writing to a shard's nodes. Returns `None` if the shard has no slots.
fn start_canaries<G: ClusterAccess>(
    access: &Arc<G>,
    cluster: &KvCluster,
    shard: &ShardStatus,
    began: Instant,
) -> Option<Canaries> {
    let run = format!("{:08x}", getrandom::u32().unwrap_or_default());
    let slots = SlotSet::try_from(shard.slots.clone()).unwrap_or_default();
    Some(Canaries::start(access, node_names(cluster, shard), &canary::tag(&slots)?, &run, began))
}

/// The names of a shard's nodes. The status of a large cluster does not list the healthy ones.
fn node_names(cluster: &KvCluster, shard: &ShardStatus) -> Vec<String> {
    let regular =
        (0..=cluster.counts().1).map(|ordinal| format!("{}-{}-{ordinal}", name(cluster), shard.index));
    let listed = shard.nodes.iter().map(|node| node.name.clone()).chain(shard.master.clone());
    regular.chain(listed).collect::<BTreeSet<_>>().into_iter().collect()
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
        let node = self.target(before).ok_or(GameDayError::NoShard(self.shard))?;
        self.writes_are_taken(Duration::ZERO, BEGIN_WITHIN).await?;
        let down_after = down_after(&self.cluster);
        let limit = within.unwrap_or(self.fault.limit(down_after));
        let lasts = self.fault.duration(down_after, limit);
        let struck = self.began.elapsed();
        self.strike(&node, lasts).await?;
        let ends = Instant::now() + lasts;
        let mut report = None;
        if self.fault.is_partial() {
            if let Some(canaries) = start_canaries(self.access, &self.cluster, before, self.began) {
                self.newcomers.get_or_init(|| canaries);
            }
            report = timeout_at(ends, self.first_report(&node)).await.ok();
        }
        sleep_until(ends).await;
        // If a partial failure has caused no failover by now, none will follow.
        let another = |status: &KvClusterStatus| {
            self.fault.is_partial()
                || of_shard(Some(status), self.shard).is_some_and(|shard| shard.epoch > before.epoch)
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
            partial: None,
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
        self.judge(&mut outcome, struck, limit).await;
        if self.fault.is_partial() {
            let partial = self.measure_partial(before, struck, report);
            outcome.problems.extend(judge::partial_problems(self.fault, &partial, limit));
            outcome.partial = Some(partial);
        }
        outcome.passed = outcome.problems.is_empty();
        Ok(outcome)
    }

    /// The master, or one of its direct replicas.
    fn target(&self, shard: &ShardStatus) -> Option<String> {
        if self.fault.hits_master() {
            return shard.master.clone();
        }
        let direct =
            shard.nodes.iter().find(|node| node.parent == shard.master).map(|node| node.name.clone());
        direct.or_else(|| {
            node_names(&self.cluster, shard).into_iter().find(|name| Some(name) != shard.master.as_ref())
        })
    }

    /// Waits until the status shows that the node is not healthy. Returns when that was, and the explanation.
    async fn first_report(&self, node: &str) -> (Duration, String) {
        loop {
            let status = self.access.cluster().await.ok().and_then(|cluster| cluster.status);
            let mut nodes = of_shard(status.as_ref(), self.shard).into_iter().flat_map(|shard| &shard.nodes);
            match nodes.find(|one| one.name == node) {
                Some(one) if one.problem.is_some() || one.state != NodeHealth::Ready => {
                    let text = one.problem.clone().unwrap_or_else(|| format!("its state is {:?}", one.state));
                    return (self.began.elapsed(), text);
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn measure_partial(
        &self,
        before: &ShardStatus,
        struck: Duration,
        report: Option<(Duration, String)>,
    ) -> PartialOutcome {
        let since_fault = |time: Duration| millis(time.saturating_sub(struck));
        let (reported, report) = report.unzip();
        let mut partial =
            PartialOutcome { reported_ms: reported.map(since_fault), report, ..PartialOutcome::default() };
        let Some((_, canaries)) = self.canaries.iter().find(|(shard, _)| *shard == self.shard) else {
            return partial;
        };
        let acks = canaries.acks();
        let by_successor = acks.iter().filter(|ack| canaries.nodes.get(ack.node) != before.master.as_ref());
        partial.failover_ms = by_successor.map(|ack| ack.answered).min().map(since_fault);
        let of_newcomers = self.newcomers.get().map(Canaries::acks).unwrap_or_default();
        partial.new_client_ms = of_newcomers.iter().map(|ack| ack.answered).min().map(since_fault);
        partial.slowest_write_ms =
            millis(acks.iter().map(|ack| ack.answered - ack.sent).max().unwrap_or_default());
        partial.errors = canaries.errors();
        partial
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
        } else if self.fault.is_partial() && outcome.lost > 0 {
            outcome.problems.push(format!(
                "{} writes were lost, although the replicas could reach the master",
                outcome.lost
            ));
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
        command.arg(self.fault.subcommand()).arg((self.fault != Fault::Kill).then(|| millis(lasts)));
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
        let established = self.canaries.iter().map(|(shard, canaries)| (*shard, canaries));
        let all: Vec<_> =
            established.chain(self.newcomers.get().map(|canaries| (self.shard, canaries))).collect();
        all.iter().for_each(|(_, canaries)| canaries.stop());
        // The last writes may still be in flight.
        sleep(POLL_INTERVAL).await;
        let mut left = Vec::new();
        for (shard, canaries) in all {
            let cleaning = async {
                // The former master may be frozen.
                while !matches!(timeout(TRY_FOR, self.clean_shard(shard, canaries)).await, Ok(Ok(()))) {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if timeout_at(deadline, cleaning).await.is_err() && !left.contains(&shard) {
                left.push(shard);
            }
        }
        Left(left)
    }

    async fn clean_shard(&self, shard: u16, canaries: &Canaries) -> Result<(), Blind> {
        let mut master = self.master(shard, canaries).await?;
        Ok(canaries.clean(&mut master).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_get_canaries_even_if_the_status_omits_them() {
        let head = "apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}";
        let cluster =
            kv_api::read(&format!("{{{head}, spec: {{shards: 200, replicasPerShard: 2}}}}")).unwrap();
        let shard = serde_json::from_str(r#"{"index": 7, "master": "a-7-1"}"#).unwrap();
        assert_eq!(node_names(&cluster, &shard), ["a-7-0", "a-7-1", "a-7-2"]);
    }
}
