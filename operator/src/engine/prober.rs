//! Asks every node for its report a few times a second, and wakes the engine when a report brings news.
//!
//! While a report is late, it asks for heartbeats over a second connection: the node may be busy, or a packet lost.
//!
//! A new prober knows the same as an old one after one round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kv_core::directive::SharedDirectives;
use kv_core::id::{ClusterUid, Epoch, NodeId};
use kv_core::key_groups::advice::Combination;
use kv_core::key_groups::protocol::{Order, Report};
use kv_core::plan::{NodeObserved, Presence, Site};
use kv_core::shard::NodeAddress;
use kv_core::shard::ShardConfig;
use kv_core::terms::TermHistory;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::{ClientError, NodeClient, Request};
use super::dialer::Dialer;
use super::seen::{PERIOD, Seen};
use crate::provider::SightedNode;
use crate::provider::tenure::Tenure;

/// Requests are sent at multiples of this time, so that one timer serves many nodes.
const GRID: Duration = Duration::from_millis(10);

/// The shortest time between two requests to a node that closes its connections.
const SOON: Duration = Duration::from_millis(20);

/// For how long the prober repeats a grant that the engine does not renew. So an engine that hangs or has ended stops
/// granting leases.
pub(super) const STANDS_FOR: Duration = Duration::from_secs(1);

/// The longest time between two heartbeats. A node closes a connection that is silent for a minute.
const KEEP_OPEN: Duration = Duration::from_secs(20);

/// The pause between two questions for the prefixes that clients combine.
const LISTING: Duration = Duration::from_secs(1);

/// No lease is longer than this.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// A node that can be called. Its answers also go to the prober.
#[derive(Clone)]
pub struct NodeHandle {
    client: Arc<NodeClient>,
    seen: Arc<Mutex<Seen>>,
    wake: Arc<Notify>,
    /// Notified when the node is to be asked at once.
    hurry: Arc<Notify>,
    /// Notified when a heartbeat is needed.
    late: Arc<Notify>,
    /// Notified when a report says that clients combine keys.
    combines: Arc<Notify>,
}

impl NodeHandle {
    /// Sends a request, and remembers the answer.
    ///
    /// # Errors
    /// Why no report arrived.
    pub async fn call(&self, request: &Request) -> Result<(), ClientError> {
        let outcome = self.client.call_with_terms(request).await;
        let error = outcome.as_ref().err().cloned();
        if lock(&self.seen).record_with_terms(outcome) {
            self.wake.notify_one();
        }
        error.map_or(Ok(()), Err)
    }

    /// Sends a request whose answer is no report.
    ///
    /// # Errors
    /// Why no answer arrived.
    pub async fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T, ClientError> {
        self.client.ask(request).await
    }

    /// See [`NodeClient::order_groups`].
    pub(super) async fn order_groups(&self, order: &Order) -> Result<Option<Report>, ClientError> {
        self.client.order_groups(order).await
    }

    /// See [`NodeClient::persist`].
    pub(super) async fn persist(&self) -> super::lifecycle::Save {
        self.client.persist().await
    }

    /// See [`NodeClient::cancel_persist`].
    pub(super) async fn cancel_persist(&self) -> Result<(), ClientError> {
        self.client.cancel_persist().await
    }

    /// See [`NodeClient::share_directives`].
    pub(super) async fn share_directives(
        &self,
        directives: &SharedDirectives,
    ) -> Result<Option<SharedDirectives>, ClientError> {
        self.client.share_directives(directives).await
    }

    /// See [`NodeClient::refuses_password`].
    pub(super) async fn refuses_password(&self, password: &[u8]) -> bool {
        self.client.refuses_password(password).await
    }

    /// See [`NodeClient::damage`].
    pub(super) async fn damage(&self) -> Result<Option<String>, ClientError> {
        self.client.damage().await
    }

    /// Whether the node is of a release that knows no heartbeats.
    pub(super) fn refuses_heartbeats(&self) -> bool {
        lock(&self.seen).refuses_heartbeats
    }

    /// Asks for reports, and for heartbeats by the second client.
    async fn watch(self, second: NodeClient) {
        tokio::join!(self.probe_forever(), self.beat_forever(&second), self.list_forever());
    }

    /// Asks which prefixes clients combine, while reports say that they do.
    async fn list_forever(&self) {
        loop {
            self.combines.notified().await;
            if let Some(list) = Box::pin(self.client.combinations()).await
                && std::mem::replace(&mut lock(&self.seen).combinations, list.clone()) != list
            {
                self.wake.notify_one();
            }
            sleep(LISTING).await;
        }
    }

    async fn beat_forever(&self, client: &NodeClient) {
        loop {
            let outcome = client.heartbeat().await;
            let is_broken = outcome.is_err();
            if lock(&self.seen).record_heartbeat(outcome) {
                self.wake.notify_one();
            }
            let period = lock(&self.seen).period();
            sleep(period).await;
            if !is_broken && !lock(&self.seen).needs_heartbeats() {
                let _ = timeout(KEEP_OPEN, self.late.notified()).await;
            }
        }
    }

    /// Waits while a report is under way: asks for heartbeats once it is late, and wakes the engine at the moment when the
    /// node begins to count as down.
    async fn mind_silence(&self, began: Instant) -> std::convert::Infallible {
        let period = lock(&self.seen).period();
        sleep_until(together(began + period)).await;
        lock(&self.seen).is_late = true;
        self.late.notify_one();
        let down_at = || lock(&self.seen).down_at().filter(|at| *at > Instant::now());
        while let Some(at) = down_at() {
            sleep_until(at).await;
            if down_at().is_none() {
                self.wake.notify_one();
            }
        }
        std::future::pending().await
    }

    async fn probe_forever(&self) {
        // Spreads the requests to nodes that were found at the same time.
        let mut early = PERIOD.mul_f64(share(self.client.address()));
        loop {
            let began = Instant::now();
            let request = lock(&self.seen).request(began);
            // `call` has remembered the outcome.
            tokio::select! {
                biased;
                _ = self.call(&request) => {}
                _ = self.mind_silence(began) => {}
            }
            if lock(&self.seen).has_combined_keys() {
                self.combines.notify_one();
            }
            let period = lock(&self.seen).period();
            let next = together(began + period.saturating_sub(std::mem::take(&mut early)));
            tokio::select! {
                () = sleep_until(next) => {}
                () = self.hurry.notified() => {}
                // As a rule the process has ended. The next request shows whether it has.
                () = self.client.hung_up() => sleep_until(next.min(began + SOON)).await,
            }
        }
    }
}

/// A number from 0 to 1 that differs between addresses.
fn share(address: &NodeAddress) -> f64 {
    let text = format!("{}:{}", address.ip, address.port);
    let sum = text.bytes().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    f64::from(sum % 100) / 100.0
}

/// The last multiple of [`GRID`] up to then, at which other nodes are asked as well: a timer for many costs no more
/// than a timer for one.
fn together(at: Instant) -> Instant {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let since = at.saturating_duration_since(*FIRST);
    at - Duration::from_nanos((since.as_nanos() % GRID.as_nanos()) as u64)
}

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

/// Probes the nodes of one cluster.
#[derive(Default)]
pub struct Prober {
    uid: ClusterUid,
    /// The present password, and the one before it.
    passwords: Vec<String>,
    /// The TLS for connections to the nodes.
    pub dialer: Dialer,
    wake: Arc<Notify>,
    tenure: Option<Arc<Tenure>>,
    /// The nodes of each shard, by name.
    shards: BTreeMap<u16, BTreeMap<String, Tracked>>,
    /// In which shard, and under which name, each node was last found.
    places: Mutex<BTreeMap<NodeId, (u16, String)>>,
    /// By shard: nodes that were granted a lease and are out of sight, and when. They may still run.
    former: BTreeMap<u16, BTreeMap<NodeId, Instant>>,
    /// For former lives of nodes: when they were last seen to take writes.
    served: BTreeMap<String, Instant>,
}

impl Prober {
    /// A prober without nodes. It notifies `wake` when a report brings news. `tenure` is that of the operator, if there
    /// may be several.
    #[must_use]
    pub fn new(uid: ClusterUid, password: String, wake: Arc<Notify>, tenure: Option<Arc<Tenure>>) -> Self {
        let passwords = vec![password];
        Self { uid, passwords, wake, tenure, ..Self::default() }
    }

    /// Asks exactly these nodes from now on. A node that was restarted is a new one; if only its address changed, its
    /// reports are kept.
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
            let tracked = nodes.entry(node.name.clone()).or_insert_with(|| Tracked {
                incarnation: node.incarnation.clone(),
                handle: None,
                seen: Arc::new(Mutex::new(Seen::new(Instant::now(), self.tenure.clone()))),
                task: None,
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
                };
                tracked.task = Some(tokio::spawn(handle.clone().watch(client())));
                tracked.handle = Some(handle);
            }
        }
    }

    /// Tries this password first after the next [`Prober::follow`]. Nodes that are already running have the password
    /// before it.
    pub fn log_in_with(&mut self, password: &str) {
        self.passwords.insert(0, password.to_owned());
        self.passwords.truncate(2);
        self.shards.values_mut().flat_map(BTreeMap::values_mut).for_each(Tracked::stop);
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
            lock(&tracked.seen).tell(&mut observed);
        }
        observed
    }

    fn all(&self) -> impl Iterator<Item = &Tracked> {
        self.shards.values().flat_map(BTreeMap::values)
    }

    /// The node with this id, if it has ever answered and can be called.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<NodeHandle> {
        let mut places = lock(&self.places);
        let at = |(shard, name): &(u16, String)| self.shards.get(shard)?.get(name);
        let is_there = |node: &&Tracked| lock(&node.seen).id() == Some(id);
        if let Some(node) = places.get(&id).and_then(at).filter(is_there) {
            return node.handle.clone();
        }
        let named = self.shards.iter().flat_map(|(shard, nodes)| nodes.iter().map(move |node| (shard, node)));
        let place = |(shard, (name, node)): (&u16, (&String, &Tracked))| {
            Some((lock(&node.seen).id()?, (*shard, name.clone())))
        };
        *places = named.filter_map(place).collect();
        places.get(&id).and_then(at)?.handle.clone()
    }

    /// Grants leases to exactly these masters, each under its epoch, until [`STANDS_FOR`] has passed without another
    /// call. Former grants stay binding, see [`Prober::bound`]. A master with a new epoch is asked at once, since it
    /// waits for its lease.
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

    /// The nodes of this shard whose leases may still run, and for how long.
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

    /// When the node of this name was last seen to take writes.
    #[must_use]
    pub fn served(&self, name: &str) -> Option<Instant> {
        let mut nodes = self.shards.values().filter_map(|nodes| nodes.get(name));
        let present = nodes.next().and_then(|tracked| lock(&tracked.seen).served);
        present.or_else(|| self.served.get(name).copied())
    }

    /// The nodes that are busy, by their names, each with the rest of a sentence that says with what.
    pub(super) fn busy(&self) -> BTreeMap<String, String> {
        let nodes = self.shards.values().flatten();
        nodes.filter_map(|(name, node)| lock(&node.seen).busy().map(|text| (name.clone(), text))).collect()
    }

    /// The prefixes that clients combine at a master that has all slots.
    pub(super) fn combinations(&self) -> Vec<Combination> {
        let seen = self.all().map(|node| lock(&node.seen));
        seen.filter(|seen| seen.has_combined_keys()).flat_map(|seen| seen.combinations.clone()).collect()
    }

    /// All nodes that can be called.
    #[must_use]
    pub fn handles(&self) -> Vec<NodeHandle> {
        self.all().filter_map(|tracked| tracked.handle.clone()).collect()
    }

    /// Asks all nodes for their reports now.
    pub(super) fn hurry(&self) {
        self.all().filter_map(|tracked| tracked.handle.as_ref()).for_each(|handle| handle.hurry.notify_one());
    }
}

/// What the provider says, with one exception: a running process counts as ended if it refuses connections, and no
/// other node of the shard that answers contradicts.
fn presence(shard: &BTreeMap<String, Tracked>, node: &Tracked, told: Presence) -> Presence {
    let refuses = lock(&node.seen).refuses().filter(|_| told == Presence::Running);
    let Some(id) = refuses else { return told };
    match shard.values().any(|other| lock(&other.seen).contradicts(id)) {
        true => told,
        false => Presence::Exited,
    }
}

/// Locks a mutex, also after a panic of another thread.
pub(crate) fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::seen::tests::report;
    use crate::testing::sighted;
    use kv_core::control::NodeReport;
    use kv_core::opinion::{Opinion, Trouble};
    use kv_core::pulse::Answer;

    fn refused() -> Result<Answer, ClientError> {
        Err(ClientError::Refused { node: "a-0-0".into(), address: "x".into() })
    }

    /// A prober that follows two nodes of a shard, and asks neither.
    fn prober() -> Prober {
        let mut prober = Prober::new(ClusterUid("u".into()), String::new(), Arc::new(Notify::new()), None);
        prober.follow(&[sighted("a-0-0"), sighted("a-0-1")]);
        prober
    }

    impl Prober {
        fn told(&self, name: &str, outcome: Result<Answer, ClientError>) {
            lock(&self.shards[&0][name].seen).record(outcome);
        }

        fn seen_as(&self, told: Presence) -> Presence {
            self.observe(&SightedNode { presence: told, ..sighted("a-0-0") }).presence
        }
    }

    #[tokio::test]
    async fn who_refuses_connections_after_having_answered_has_exited() {
        let prober = prober();
        for _ in 0..3 {
            prober.told("a-0-0", refused());
        }
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
        prober.told("a-0-0", Ok(report(1).into()));
        prober.told("a-0-0", refused());
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
        prober.told("a-0-0", refused());
        assert_eq!(prober.seen_as(Presence::Running), Presence::Exited);
        assert_eq!(prober.seen_as(Presence::Leaving), Presence::Leaving);
        prober.told("a-0-0", Ok(report(2).into()));
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
    }

    #[tokio::test]
    async fn who_refuses_the_operator_alone_is_behind_a_firewall() {
        let prober = prober();
        prober.told("a-0-0", Ok(report(1).into()));
        (0..2).for_each(|_| prober.told("a-0-0", refused()));
        for (trouble, presence) in [
            (None, Presence::Running),
            (Some(Trouble::Rejected), Presence::Running),
            (Some(Trouble::Ended), Presence::Exited),
        ] {
            let peers = vec![Opinion { id: report(1).id, down: false, trouble }];
            let id = NodeId::from_bytes([1; 20]);
            prober.told("a-0-1", Ok(NodeReport { id, peers, ..report(2) }.into()));
            assert_eq!(prober.seen_as(Presence::Running), presence, "{trouble:?}");
        }
        // The opinion of a node that no longer answers does not count.
        let peers = vec![Opinion { id: report(1).id, down: false, trouble: None }];
        prober.told("a-0-1", Ok(NodeReport { id: NodeId::from_bytes([1; 20]), peers, ..report(3) }.into()));
        assert_eq!(prober.seen_as(Presence::Running), Presence::Running);
        prober.told("a-0-1", refused());
        assert_eq!(prober.seen_as(Presence::Running), Presence::Exited);
    }
}
