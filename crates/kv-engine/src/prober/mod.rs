//! Polls every node for its report several times per second, and wakes the engine on significant changes.
//!
//! A new prober recovers the full state in one polling round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kv_plan::spec::NodeEvidence;
use kv_plan::{NodeObserved, Presence, Site};
use kv_protocol::max_lag::MaxLagReport;
use kv_protocol::shard::ShardConfig;
use kv_protocol::terms::TermHistory;
use kv_types::capacity::MemoryReports;
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::key_groups::advice::Observation;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::client::NodeClient;
use super::dialer::Dialer;
use super::seen::Seen;
use crate::provider::SightedNode;
use crate::provider::tenure::Tenure;

mod handle;

use handle::GRID;
pub use handle::NodeHandle;

/// How long the prober keeps renewing a master's lease without confirmation from the engine. This ensures that
/// a hung or stopped engine stops granting leases.
pub(super) const STANDS_FOR: Duration = Duration::from_secs(1);

/// Upper bound on the duration of a lease.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

struct Tracked {
    incarnation: String,
    handle: Option<NodeHandle>,
    seen: Arc<Mutex<Seen>>,
    task: Option<JoinHandle<()>>,
}

impl Tracked {
    fn stop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.handle = None;
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The nodes of a shard, by name. They are boxed because a map reserves space for 11 entries.
type Nodes = BTreeMap<String, Box<Tracked>>;

/// Probes the nodes of one cluster.
#[derive(Default)]
pub struct Prober {
    uid: ClusterUid,
    /// The current and previous passwords.
    passwords: Vec<String>,
    /// TLS configuration for connections to the nodes.
    pub dialer: Dialer,
    wake: Arc<Notify>,
    tenure: Option<Arc<Tenure>>,
    shards: BTreeMap<u16, Nodes>,
    /// The last known shard and name of each node.
    places: Mutex<BTreeMap<NodeId, (u16, String)>>,
    /// Last lease grant to each node that has since disappeared, by shard. These nodes may still be running.
    former: BTreeMap<u16, BTreeMap<NodeId, Instant>>,
    /// When each node's previous incarnation was last seen accepting writes.
    served: BTreeMap<String, Instant>,
}

impl Prober {
    /// Creates a prober with no nodes. It notifies `wake` on significant changes. `tenure` is the operator's
    /// leadership term, if leader election is used.
    #[must_use]
    pub fn new(uid: ClusterUid, password: String, wake: Arc<Notify>, tenure: Option<Arc<Tenure>>) -> Self {
        let passwords = vec![password];
        Self { uid, passwords, wake, tenure, ..Self::default() }
    }

    /// Sets the nodes to probe. A restarted node is treated as new, but a node that only changed its address
    /// keeps its reports.
    pub fn follow(&mut self, sighted: &[SightedNode]) {
        let lives: BTreeSet<(&str, &str)> =
            sighted.iter().map(|node| (node.name.as_str(), node.incarnation.as_str())).collect();
        self.former.values_mut().for_each(|former| former.retain(|_, at| at.elapsed() < LONGEST));
        for (shard, nodes) in &mut self.shards {
            for (name, gone) in nodes.extract_if(.., |name, node| !lives.contains(&(name, &node.incarnation)))
            {
                let seen = lock(&gone.seen);
                self.former.entry(*shard).or_default().extend(seen.granted);
                self.served.extend(seen.served.map(|served| (name, served)));
            }
        }
        for node in sighted {
            let nodes = self.shards.entry(node.shard).or_default();
            let tracked = nodes.entry(node.name.clone()).or_insert_with(|| {
                Box::new(Tracked {
                    incarnation: node.incarnation.clone(),
                    handle: None,
                    seen: Arc::new(Mutex::new(Seen::new(Instant::now(), self.tenure.clone()))),
                    task: None,
                })
            });
            let wanted = node.address.as_ref().filter(|_| node.presence != Presence::Exited);
            if tracked.handle.as_ref().map(|handle| handle.client.address()) == wanted {
                continue;
            }
            tracked.stop();
            if let Some(address) = wanted {
                let client = || {
                    NodeClient::new(
                        self.uid.clone(),
                        node.name.clone(),
                        address.clone(),
                        self.passwords.clone(),
                    )
                    .dialing(self.dialer.clone())
                };
                let handle = NodeHandle {
                    client: Arc::new(client()),
                    seen: Arc::clone(&tracked.seen),
                    wake: Arc::clone(&self.wake),
                    hurry: Arc::default(),
                    late: Arc::default(),
                    combines: Arc::default(),
                    suspected: Arc::default(),
                };
                tracked.task = Some(tokio::spawn(handle.clone().watch(Box::new(client()))));
                tracked.handle = Some(handle);
            }
        }
    }

    /// Tries this password first after the next [`Prober::follow`]. Nodes that are already running still use
    /// the previous one.
    pub fn log_in_with(&mut self, password: &str) {
        self.passwords.insert(0, password.to_owned());
        self.passwords.truncate(2);
        self.shards.values_mut().flat_map(BTreeMap::values_mut).for_each(|tracked| tracked.stop());
    }

    /// Combines what the provider sees of a node with what the node reported.
    #[must_use]
    pub fn observe(&self, node: &SightedNode) -> NodeObserved {
        let mut observed = NodeObserved {
            name: node.name.clone(),
            ordinal: node.ordinal,
            presence: node.presence,
            report: None,
            silent_ms: 0,
            address: node.address.clone(),
            template: node.template,
            site: Site {
                machine: node.machine.clone(),
                renewed: node.renewed,
                zone: node.zone.clone(),
                draining: node.draining,
                machine_silent: node.machine_silent,
                sidecar_down: node.sidecar_down,
                ..Site::default()
            },
        };
        let nodes = self.shards.get(&node.shard);
        if let Some((nodes, tracked)) = nodes.and_then(|nodes| Some((nodes, nodes.get(&node.name)?))) {
            observed.presence = presence(nodes, tracked, node.presence);
            lock(&tracked.seen).fill(&mut observed);
        }
        observed
    }

    fn all(&self) -> impl Iterator<Item = &Tracked> {
        self.shards.values().flat_map(BTreeMap::values).map(Box::as_ref)
    }

    /// Returns a handle for the node with this ID, if it has ever replied and is still being probed.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<NodeHandle> {
        let mut places = lock(&self.places);
        let at = |(shard, name): &(u16, String)| self.shards.get(shard)?.get(name).map(Box::as_ref);
        let is_there = |node: &&Tracked| lock(&node.seen).id() == Some(id);
        if let Some(node) = places.get(&id).and_then(at).filter(is_there) {
            return node.handle.clone();
        }
        let named = self.shards.iter().flat_map(|(shard, nodes)| nodes.iter().map(move |node| (shard, node)));
        *places = named
            .filter_map(|(shard, (name, node))| Some((lock(&node.seen).id()?, (*shard, name.clone()))))
            .collect();
        places.get(&id).and_then(at)?.handle.clone()
    }

    /// Grants leases to exactly these masters, each for its epoch, until [`STANDS_FOR`] passes without
    /// another call. Earlier grants remain binding; see [`Prober::bound`]. A master with a new epoch is
    /// probed immediately, because it is waiting for its lease.
    pub fn grant(&self, masters: &BTreeMap<NodeId, Epoch>) {
        let until = Instant::now() + STANDS_FOR;
        for tracked in self.all() {
            let mut seen = lock(&tracked.seen);
            let epoch = seen.id().and_then(|id| masters.get(&id)).copied();
            if seen.grant(epoch, until) {
                tracked.handle.iter().for_each(|handle| handle.hurry.notify_one());
            }
        }
    }

    /// The shard's nodes whose leases may still be valid, with the remaining time.
    #[must_use]
    pub fn bound(&self, shard: u16, lease: Duration) -> BTreeMap<NodeId, Duration> {
        let of_shard = self.shards.get(&shard).into_iter().flat_map(BTreeMap::values);
        let granted = of_shard.filter_map(|tracked| lock(&tracked.seen).granted);
        let former = self.former.get(&shard).into_iter().flatten().map(|(id, at)| (*id, *at));
        let mut bound = BTreeMap::new();
        for (id, at) in former.chain(granted) {
            let left = lease.saturating_sub(at.elapsed());
            if left > Duration::ZERO {
                let longest: &mut Duration = bound.entry(id).or_default();
                *longest = left.max(*longest);
            }
        }
        bound
    }

    /// The results of the health checks, by node.
    pub(super) fn evidence(&self) -> BTreeMap<NodeId, NodeEvidence> {
        self.all().filter_map(|tracked| lock(&tracked.seen).evidence()).collect()
    }

    /// Probes all nodes of each shard that may be unhealthy, and returns whether there is one. Nodes probe each other
    /// all the time, but new connections to thousands of nodes would cost the operator too much.
    pub(super) fn probe_suspects(&self) -> bool {
        let mut has_suspects = false;
        for nodes in self.shards.values() {
            let is_suspect = nodes.values().any(|tracked| lock(&tracked.seen).calls_for_probes());
            has_suspects |= is_suspect;
            for tracked in nodes.values() {
                let mut seen = lock(&tracked.seen);
                if seen.set_probed(is_suspect) {
                    tracked.handle.iter().for_each(|handle| handle.suspected.notify_one());
                }
            }
        }
        has_suspects
    }

    /// Probes a shard's nodes more often for a while, because its slot migration waits for their reports.
    pub(super) fn note_migration_step(&self, shard: u16, now: Instant) {
        for tracked in self.shards.get(&shard).into_iter().flat_map(BTreeMap::values) {
            let mut seen = lock(&tracked.seen);
            let before = seen.pause(now).max(GRID);
            seen.migration_step = Some(now);
            let is_sooner = seen.pause(now).max(GRID) < before;
            tracked.handle.iter().filter(|_| is_sooner).for_each(|handle| handle.hurry.notify_one());
        }
    }

    /// The interval between a shard's probes, if it is still shortened by [`Self::note_migration_step`].
    pub(super) fn migration_pause(&self, shard: u16, now: Instant) -> Option<Duration> {
        let pauses = self.shards.get(&shard)?.values().filter_map(|tracked| {
            let seen = lock(&tracked.seen);
            Some(seen.pause(now)).filter(|pause| *pause < seen.period())
        });
        pauses.min().map(|pause| pause.max(GRID))
    }

    /// The term history of a shard, merged from the last reports of its voters.
    pub(super) fn terms(&self, config: &ShardConfig) -> TermHistory {
        let mut history = TermHistory::default();
        for node in self.shards.get(&config.shard).into_iter().flat_map(BTreeMap::values) {
            let seen = lock(&node.seen);
            if config.voters().any(|voter| Some(voter.id) == seen.id()) {
                history.merge(&seen.terms);
            }
        }
        history
    }

    /// What the responsive nodes have reported about their memory.
    pub(super) fn memory_reports(&self) -> MemoryReports {
        let mut reports = MemoryReports::default();
        for (&shard, nodes) in &self.shards {
            let responsive =
                || nodes.values().map(|node| lock(&node.seen)).filter(|seen| seen.error.is_none());
            reports.pinned.extend(responsive().find_map(|seen| Some((shard, seen.pinned.clone()?))));
            reports
                .estimated
                .extend(responsive().filter_map(|seen| Some((shard, seen.estimated_capacity?))).min());
        }
        reports
    }

    /// The name of each responsive node, and what it has reported about `maxLag`.
    pub(super) fn max_lag_reports(&self) -> Vec<(String, Option<MaxLagReport>)> {
        let nodes = self.shards.values().flatten().map(|(name, node)| (name, lock(&node.seen)));
        let responsive = nodes.filter(|(_, seen)| seen.id().is_some() && seen.error.is_none());
        responsive.map(|(name, seen)| (name.clone(), seen.max_lag)).collect()
    }

    /// Whether a responsive master has reported that this standby site has not completed its initial sync.
    pub(super) fn awaits_initial_sync(&self) -> bool {
        let mut all = self.shards.values().flat_map(|nodes| nodes.values()).map(|node| lock(&node.seen));
        all.any(|seen| seen.error.is_none() && seen.awaits_initial_sync)
    }

    /// When the named node was last seen accepting writes.
    #[must_use]
    pub fn served(&self, name: &str) -> Option<Instant> {
        let mut nodes = self.shards.values().filter_map(|nodes| nodes.get(name));
        let present = nodes.next().and_then(|tracked| lock(&tracked.seen).served);
        present.or_else(|| self.served.get(name).copied())
    }

    /// Maps the name of each busy node to a phrase describing what it is busy with.
    pub(super) fn busy(&self) -> BTreeMap<String, String> {
        let nodes = self.shards.values().flatten();
        nodes.filter_map(|(name, node)| lock(&node.seen).busy().map(|text| (name.clone(), text))).collect()
    }

    /// The key prefixes that clients use together on a master that owns all slots.
    pub(super) fn combinations(&self) -> Vec<Observation> {
        let seen = self.all().map(|node| lock(&node.seen));
        seen.filter(|seen| seen.has_combined_keys()).flat_map(|seen| seen.combinations.clone()).collect()
    }

    /// Handles for all nodes that are being probed.
    #[must_use]
    pub fn handles(&self) -> Vec<NodeHandle> {
        self.all().filter_map(|tracked| tracked.handle.clone()).collect()
    }

    /// Asks all nodes for their reports now.
    pub(super) fn hurry(&self) {
        self.all().filter_map(|tracked| tracked.handle.as_ref()).for_each(|handle| handle.hurry.notify_one());
    }
}

/// Returns the provider's view of a node, except that a running process is considered exited if it refuses
/// connections and no other responsive node in the shard disagrees.
fn presence(shard: &Nodes, node: &Tracked, record_probe: Presence) -> Presence {
    let refuses = lock(&node.seen).refuses().filter(|_| record_probe == Presence::Running);
    let Some(id) = refuses else { return record_probe };
    match shard.values().any(|other| lock(&other.seen).contradicts(id)) {
        true => record_probe,
        false => Presence::Exited,
    }
}

/// Locks a mutex, ignoring poisoning.
pub fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientError;
    use crate::seen::tests::report;
    use crate::testing::sighted;
    use kv_protocol::control::NodeReport;
    use kv_protocol::opinion::{Opinion, Trouble};
    use kv_protocol::pulse::Answer;

    fn refused() -> Result<Answer, ClientError> {
        Err(ClientError::Refused { node: "a-0-0".into(), address: "x".into() })
    }

    /// A prober that tracks two nodes of a shard without probing them.
    fn prober() -> Prober {
        let mut prober = Prober::new(ClusterUid("u".into()), String::new(), Arc::new(Notify::new()), None);
        prober.follow(&[sighted("a-0-0"), sighted("a-0-1")]);
        prober
    }

    impl Prober {
        fn record_probe(&self, name: &str, outcome: Result<Answer, ClientError>) {
            lock(&self.shards[&0][name].seen).record(outcome);
        }

        fn seen_as(&self, record_probe: Presence) -> Presence {
            self.observe(&SightedNode { presence: record_probe, ..sighted("a-0-0") }).presence
        }
    }

    #[tokio::test]
    async fn who_refuses_connections_after_having_answered_has_exited() {
        let prober = prober();
        for _ in 0..3 {
            prober.record_probe("a-0-0", refused());
        }
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
        prober.record_probe("a-0-0", Ok(report(1).into()));
        prober.record_probe("a-0-0", refused());
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
        prober.record_probe("a-0-0", refused());
        assert_eq!(prober.seen_as(Presence::Running), Presence::Exited);
        assert_eq!(prober.seen_as(Presence::Leaving), Presence::Leaving);
        prober.record_probe("a-0-0", Ok(report(2).into()));
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
    }

    #[tokio::test]
    async fn who_refuses_the_operator_alone_is_behind_a_firewall() {
        let prober = prober();
        prober.record_probe("a-0-0", Ok(report(1).into()));
        (0..2).for_each(|_| prober.record_probe("a-0-0", refused()));
        for (trouble, presence) in [
            (None, Presence::Running),
            (Some(Trouble::Rejected), Presence::Running),
            (Some(Trouble::Ended), Presence::Exited),
        ] {
            let peers = vec![Opinion { id: report(1).id, down: false, trouble }];
            let id = NodeId::from_bytes([1; 20]);
            prober.record_probe("a-0-1", Ok(NodeReport { id, peers, ..report(2) }.into()));
            assert_eq!(prober.seen_as(Presence::Running), presence, "{trouble:?}");
        }
        // Peer health reported by an unresponsive node is ignored.
        let peers = vec![Opinion { id: report(1).id, down: false, trouble: None }];
        prober.record_probe(
            "a-0-1",
            Ok(NodeReport { id: NodeId::from_bytes([1; 20]), peers, ..report(3) }.into()),
        );
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
        prober.record_probe("a-0-1", refused());
        assert_eq!(prober.seen_as(Presence::Running), Presence::Exited);
    }
}
