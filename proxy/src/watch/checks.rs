//! Probes a KvCluster's nodes as a new client would. The operator reads the verdicts from `PROXY INFO`. See
//! [`kv_protocol::health`].
//!
//! Masters are probed all the time. Replicas matter only as successors, so they are probed only while the master or
//! the replica itself is suspected. The nodes come from the operator's map, so a standalone proxy sends no probes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kv_protocol::health::{Outcome, PAYLOAD, Probe, Score, Strain, Verdict, probe_timeout};
use kv_protocol::shard::ClusterMap;
use kv_types::id::NodeId;
use kv_wire::client::{Client, Error, Options};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::layout::Address;
use crate::shared::{Shared, lock};
use crate::wire;

/// Each shard adds this much to the interval between probes of a healthy master, which limits a proxy's rate of
/// TLS handshakes in a large cluster.
const INTERVAL_PER_SHARD: Duration = Duration::from_millis(50);

/// How often the task of a replica checks whether probes are needed.
const IDLE: Duration = Duration::from_secs(1);

/// A node and its recent probes.
#[derive(Clone)]
struct Target {
    address: Address,
    master: NodeId,
    down_after_ms: u64,
    score: Score,
}

/// Decides which nodes to probe, and scores the results. Performs no I/O.
#[derive(Default)]
struct Targets {
    nodes: BTreeMap<NodeId, Target>,
    /// The minimum interval between probes of a master that is not suspected.
    routine: Duration,
}

impl Targets {
    /// Takes the nodes from `map`. A node that was down, or that has a new address, starts with an empty score.
    fn follow(&mut self, map: &ClusterMap) {
        let before = std::mem::take(&mut self.nodes);
        for shard in &map.shards {
            for id in shard.members.iter().map(|member| member.id).filter(|id| !map.down.contains(id)) {
                let Some(address) = map.addresses.get(&id).and_then(Address::of) else { continue };
                let score = before.get(&id).filter(|old| old.address == address).map(|old| old.score);
                let (score, down_after_ms) = (score.unwrap_or_default(), shard.failover.down_after_ms);
                self.nodes.insert(id, Target { address, master: shard.master, down_after_ms, score });
            }
        }
        self.routine = INTERVAL_PER_SHARD * u32::try_from(map.shards.len()).unwrap_or(0);
    }

    /// Whether the node or its master is suspected.
    fn is_of_interest(&self, target: &Target) -> bool {
        target.score.verdict().is_notable()
            || self.nodes.get(&target.master).is_some_and(|master| master.score.verdict().is_notable())
    }

    /// The node, if it should be probed now. Otherwise its verdict expires.
    fn start_probe(&mut self, id: NodeId) -> Option<Target> {
        let target = self.nodes.get(&id)?;
        if target.master == id || self.is_of_interest(target) {
            return Some(target.clone());
        }
        self.nodes.entry(id).and_modify(|target| target.score = target.score.reset());
        None
    }

    /// Scores a probe, and returns the interval until the next one.
    fn record(&mut self, id: NodeId, address: &Address, probe: &Probe) -> Duration {
        let Some(target) = self.nodes.get_mut(&id).filter(|target| target.address == *address) else {
            return IDLE;
        };
        // A proxy receives no heartbeats, so it attributes slow replies to load. The planner rules out load as the
        // cause of failed probes.
        let strain = (probe.outcome == Outcome::Served).then_some((probe.ended, Strain::UNKNOWN));
        target.score.record(probe, strain, target.down_after_ms);
        let is_routine = target.master == id && !target.score.verdict().is_notable();
        target.score.interval().max(if is_routine { self.routine } else { Duration::ZERO })
    }

    fn verdicts(&self) -> BTreeMap<NodeId, Verdict> {
        let of_interest = self.nodes.iter().filter(|(_, target)| self.is_of_interest(target));
        of_interest.map(|(id, target)| (*id, target.score.verdict())).collect()
    }
}

/// The health checks, with one task per node.
#[derive(Default)]
pub struct Checks {
    targets: Arc<Mutex<Targets>>,
    tasks: BTreeMap<NodeId, JoinHandle<()>>,
}

impl Checks {
    /// Starts and stops tasks to match the operator's map.
    pub fn follow(&mut self, shared: &Arc<Shared>, map: &ClusterMap) {
        let mut targets = lock(&self.targets);
        targets.follow(map);
        self.tasks.extract_if(.., |id, _| !targets.nodes.contains_key(id)).for_each(|(_, task)| task.abort());
        for &id in targets.nodes.keys() {
            let start = || tokio::spawn(check(Arc::clone(shared), Arc::clone(&self.targets), id));
            self.tasks.entry(id).or_insert_with(start);
        }
    }

    /// The verdicts on the suspected nodes, and on the replicas of suspected masters.
    pub fn verdicts(&self) -> BTreeMap<NodeId, Verdict> {
        lock(&self.targets).verdicts()
    }
}

async fn check(shared: Arc<Shared>, targets: Arc<Mutex<Targets>>, id: NodeId) {
    let stagger = lock(&targets).routine.mul_f64(fastrand::f64());
    sleep(stagger).await;
    loop {
        let (started, sent) = (Instant::now(), shared.now() / 1000);
        let target = lock(&targets).start_probe(id);
        let mut interval = IDLE;
        if let Some(Target { address, down_after_ms, .. }) = target
            && let Some(outcome) = Box::pin(probe(&shared, &address, probe_timeout(down_after_ms))).await
        {
            let probe = Probe { sent, ended: shared.now() / 1000, outcome, own_cpu_percent: 0 };
            interval = lock(&targets).record(id, &address, &probe);
        }
        sleep_until(started + interval).await;
    }
}

/// Sends one probe, or returns `None` if the proxy's own settings prevent that. It uses `PING`, because the proxy's
/// user may not run `KV PROBE`.
async fn probe(shared: &Shared, address: &Address, timeout: Duration) -> Option<Outcome> {
    let (login, tls) = (&shared.config.login, lock(&shared.tls).toward(&address.host).ok()?);
    let password = login.password().ok()?;
    let exchange = async {
        let options = Options { tls, timeout, most_bytes: 2 * PAYLOAD.len() };
        let client = Client::connect(address.socket, options).await?;
        if let Some(password) = password {
            client.log_in(login.user.as_deref().unwrap_or("default"), password.as_bytes(), timeout).await?;
        }
        // `CLIENT PAUSE` holds even a small request, but not `AUTH`.
        match client.call(&wire::request(&[b"PING"]), timeout).await {
            Err(Error::ReplyTimeout(_)) => return Ok(Outcome::Full),
            reply => reply?,
        };
        client.call(&wire::request(&[b"PING", PAYLOAD]), timeout).await.map(|_| Outcome::Served)
    };
    Some(exchange.await.unwrap_or_else(|error| match error {
        Error::Refused(text) => Outcome::of_error(&text),
        // The proxy's own connections to this node use all local ports.
        Error::Connect(error) if error.kind() == ErrorKind::AddrNotAvailable => Outcome::Full,
        Error::ConnectTimeout(_) | Error::TlsTimeout(_) => Outcome::ConnectTimeout,
        Error::ReplyTimeout(_) => Outcome::ReplyTimeout,
        _ => Outcome::Disconnected,
    }))
}

#[cfg(test)]
mod tests {
    use kv_protocol::health::Symptom;

    use super::*;

    const MASTER: NodeId = NodeId::from_bytes([1; 20]);
    const REPLICA: NodeId = NodeId::from_bytes([2; 20]);

    struct Scene {
        targets: Targets,
        now: u64,
    }

    impl Scene {
        fn new() -> Self {
            let address = Address { socket: ([127, 0, 0, 1], 1).into(), host: String::new() };
            let target = Target { address, master: MASTER, down_after_ms: 2000, score: Score::default() };
            let nodes = [(MASTER, target.clone()), (REPLICA, target)].into();
            let mut scene = Self { targets: Targets { nodes, routine: Duration::ZERO }, now: 0 };
            scene.run([(Outcome::Served, 1); 2]);
            scene
        }

        /// Runs ten rounds in which probes of the master and the replica have these outcomes and durations.
        /// Returns the nodes that were probed in the last round.
        fn run(&mut self, results: [(Outcome, u64); 2]) -> Vec<NodeId> {
            let mut probed = Vec::new();
            for _ in 0..10 {
                probed.clear();
                self.now += 2000;
                for (id, (outcome, took_ms)) in [MASTER, REPLICA].into_iter().zip(results) {
                    let Some(target) = self.targets.start_probe(id) else { continue };
                    let probe =
                        Probe { sent: self.now, ended: self.now + took_ms, outcome, own_cpu_percent: 0 };
                    self.targets.record(id, &target.address, &probe);
                    probed.push(id);
                }
            }
            probed
        }
    }

    #[test]
    fn replicas_are_probed_and_reported_only_while_something_is_suspected() {
        let (good, bad) = ((Outcome::Served, 1), (Outcome::ReplyTimeout, 1000));
        let failing = Verdict::Unhealthy(Symptom::Unresponsive);
        let mut scene = Scene::new();
        assert_eq!((scene.run([good, bad]), scene.targets.verdicts()), (vec![MASTER], [].into()));
        assert_eq!(scene.run([bad, good]), [MASTER, REPLICA]);
        assert_eq!(scene.targets.verdicts(), [(MASTER, failing), (REPLICA, Verdict::Healthy)].into());
        scene.run([bad, bad]);
        assert_eq!(scene.run([good, bad]), [MASTER, REPLICA]);
        assert_eq!(scene.targets.verdicts(), [(REPLICA, failing)].into());
        assert_eq!((scene.run([good, good]), scene.targets.verdicts()), (vec![MASTER], [].into()));
    }

    #[test]
    fn a_slow_or_full_master_is_not_failing() {
        for result in [(Outcome::Served, 1900), (Outcome::Full, 1000)] {
            let mut scene = Scene::new();
            scene.run([result, (Outcome::Served, 1)]);
            assert_eq!(scene.targets.verdicts()[&MASTER], Verdict::Unhealthy(Symptom::Overloaded));
        }
    }
}
