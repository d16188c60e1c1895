//! Checks that no acknowledged write is lost in an election. Each seeded simulation (a *world*) randomly
//! partitions, restarts and elects the nodes of a Quorum shard. Replication and resync decisions use the
//! node's real code ([`History`] and its backlog). Acknowledgements and elections use kv-core
//! ([`ShardConfig::durable`], `plan::plan_failover`).
//!
//! A restarted node loses its unsaved data. Fewer than `copies` nodes do so at a time, because that is the
//! limit of the durability guarantee. Leases and clocks are covered by the kv-core simulation
//! (`crates/kv-consensus/tests/worlds`).
//!
//! `WORLD=7 cargo test -p kv-node --test node shard::acknowledged::` replays one world, and `SEEDS=1000000` runs
//! more of them.

use std::collections::BTreeMap;

use kv_core::control::{Consent, DataState, NodeReport, NodeState};
use kv_core::id::{ClusterUid, Epoch, NodeId};
use kv_core::plan::{
    Action, NodeObserved, Observed, Presence, ShardObserved, Site, Step, Template, plan_failover,
};
use kv_core::quorum::Acknowledge;
use kv_core::rebalance::Rebalance;
use kv_core::shard::{Member, Role, ShardConfig};
use kv_core::slot::SlotSet;
use kv_core::spec::PlannerSpec;
use kv_core::topology::Topology;
use kv_node::replication::{History, ResyncVerdict};

const STEPS: usize = 200;
const BACKLOG: usize = 1;

/// A node's entire replication stream, whose length is its offset, and the positions at which epochs began.
#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    barriers: Vec<(usize, Epoch)>,
}

impl Content {
    fn write_epoch(&self) -> Epoch {
        self.barriers.last().map_or(Epoch(0), |(_, epoch)| *epoch)
    }

    /// Appends the next bytes of a stream, along with the barriers that fall within them.
    fn take(&mut self, bytes: &[u8], barriers: &[(usize, Epoch)]) {
        let range = self.bytes.len()..self.bytes.len() + bytes.len();
        self.bytes.extend_from_slice(bytes);
        self.barriers.extend(barriers.iter().filter(|(at, _)| range.contains(at)));
    }
}

struct Node {
    id: NodeId,
    name: String,
    // Persistent state.
    promised: Epoch,
    config: ShardConfig,
    saved: Option<(Content, String)>,
    // Volatile state.
    running: bool,
    confirmed: bool,
    history: History,
    content: Content,
    data: DataState,
    /// The connected upstream.
    fed_by: Option<usize>,
    /// Whether the node's data becomes live once it has caught up with its master.
    catching_up: bool,
    /// The offset that each replica has acknowledged, and at which epoch.
    acked: BTreeMap<NodeId, (u64, Epoch)>,
    /// The end offset of the current epoch's barrier.
    barrier: u64,
}

impl Node {
    fn state(&self) -> NodeState {
        match self.config.role(self.id) {
            None => NodeState::Blank,
            Some(_) if self.promised > self.config.epoch => NodeState::Fenced,
            Some(Role::Replica) => NodeState::Replica,
            Some(Role::Master) if self.confirmed => NodeState::Master,
            Some(Role::Master) => NodeState::Joining,
        }
    }

    fn leads(&self) -> bool {
        self.running && self.state() == NodeState::Master
    }

    fn report(&self) -> NodeReport {
        NodeReport {
            promised: self.promised,
            config: Some(self.config.clone()),
            state: self.state(),
            replid: self.history.replid.clone(),
            offset: self.history.offset(),
            data: self.data,
            write_epoch: self.content.write_epoch(),
            ..NodeReport::blank(self.id, self.name.clone(), self.config.uid.clone(), 0)
        }
    }
}

struct World {
    nodes: Vec<Node>,
    rng: fastrand::Rng,
    copies: usize,
    /// Event log, printed on failure.
    told: Vec<String>,
    /// The longest fully acknowledged stream prefix.
    acknowledged: Vec<u8>,
    /// Number of masters elected since the last acknowledged write.
    elected: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let count = rng.u8(2..6);
        let copies = rng.u16(2..=u16::from(count));
        let id = |n: u8| NodeId::from_bytes([n; 20]);
        let member = |n: u8| Member { id: id(n), name: format!("a-0-{n}"), parent: (n > 0).then_some(id(0)) };
        let topology = [Topology::Star, Topology::Chain, Topology::Tree { fanout: 2 }][rng.usize(..3)];
        let config = ShardConfig {
            acknowledge: Acknowledge::Quorum { copies, timeout_ms: 1000 },
            topology,
            ..ShardConfig::new(
                ClusterUid("a".into()),
                0,
                Epoch(1),
                id(0),
                (0..count).map(member).collect(),
                SlotSet::all(),
            )
        };
        let nodes = (0..count).map(|n| Node {
            id: id(n),
            name: format!("a-0-{n}"),
            promised: Epoch(1),
            config: config.clone(),
            saved: None,
            running: true,
            confirmed: true,
            history: History::new(&mut rng, BACKLOG),
            content: Content::default(),
            data: DataState::Live,
            fed_by: None,
            catching_up: false,
            acked: BTreeMap::new(),
            barrier: 0,
        });
        let nodes = nodes.collect();
        let mut world = Self {
            nodes,
            rng,
            copies: usize::from(copies),
            told: vec![format!("{count} nodes, {copies} copies, {topology:?}")],
            acknowledged: Vec::new(),
            elected: 0,
        };
        world.begin_epoch(0);
        world
    }

    fn step(&mut self) {
        let node = self.rng.usize(..self.nodes.len());
        match self.rng.u8(..24) {
            0..=3 => (0..self.nodes.len()).for_each(|at| self.write(at)),
            4..=7 => self.feed(node),
            8..=11 => {
                self.feed(node);
                self.acknowledge(node);
            }
            12..=16 => (0..self.nodes.len()).for_each(|at| self.attach(at)),
            17 => self.nodes[node].fed_by = None,
            18 => self.save(node),
            19 => self.crash(node),
            20 | 21 => self.start(node),
            _ => self.elect(node),
        }
    }

    fn write(&mut self, at: usize) {
        let bytes: Vec<u8> = (0..self.rng.usize(1..60)).map(|_| self.rng.u8(..)).collect();
        if self.nodes[at].leads() {
            self.append(at, &bytes);
        }
    }

    fn append(&mut self, at: usize, bytes: &[u8]) {
        let node = &mut self.nodes[at];
        node.history.record();
        node.history.backlog.append(bytes);
        node.content.bytes.extend_from_slice(bytes);
    }

    /// Starts the node's epoch by writing a barrier.
    fn begin_epoch(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.content.barriers.push((node.content.bytes.len(), node.config.epoch));
        self.append(at, b"barrier");
        self.nodes[at].barrier = self.nodes[at].history.offset();
    }

    /// Delivers more of the upstream's stream to a node.
    fn feed(&mut self, at: usize) {
        let Some(parent) = self.nodes[at].fed_by else { return };
        let position = self.nodes[at].history.offset();
        let bytes = self.nodes[parent].history.backlog.read(position).expect("what it needs is kept");
        let len = if self.rng.bool() { bytes.len() } else { bytes.len().min(self.rng.usize(1..80)) };
        let bytes = bytes[..len].to_vec();
        let barriers = self.nodes[parent].content.barriers.clone();
        let node = &mut self.nodes[at];
        node.history.backlog.append(&bytes);
        node.content.take(&bytes, &barriers);
    }

    /// A node acknowledges its offset to its upstream, and the master releases the replies that were waiting
    /// for it.
    fn acknowledge(&mut self, at: usize) {
        let Some(parent) = self.nodes[at].fed_by else { return };
        let node = &self.nodes[at];
        let (id, acked) = (node.id, (node.history.offset(), node.config.epoch));
        self.nodes[parent].acked.insert(id, acked);
        self.catch_up(at);
        let master = &self.nodes[parent];
        if !master.leads() {
            return;
        }
        let (me, epoch) = (master.id, master.config.epoch);
        let durable = master.config.durable(|id| match master.acked.get(&id) {
            _ if id == me => Some(master.history.offset()),
            Some((offset, of)) if *of == epoch => Some(*offset),
            _ => None,
        });
        if durable >= master.barrier {
            let durable = master.content.bytes[..durable as usize].to_vec();
            let common = self.acknowledged.len().min(durable.len());
            assert!(self.acknowledged[..common] == durable[..common], "two masters acknowledge");
            if durable.len() > common {
                self.acknowledged = durable;
                self.elected = 0;
                self.tell(format!("{parent}'s clients are told of {}", self.acknowledged.len()));
            }
        }
    }

    /// Marks restored data as live once the node has caught up with its master.
    fn catch_up(&mut self, at: usize) {
        if self.nodes[at].catching_up && self.has_all(at) {
            (self.nodes[at].catching_up, self.nodes[at].data) = (false, DataState::Live);
        }
    }

    /// Whether a node has caught up with its master.
    fn has_all(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        let master = &self.nodes[self.place(node.config.master)];
        master.leads()
            && master.config.epoch == node.config.epoch
            && master.history.replid == node.history.replid
            && master.history.offset() <= node.history.offset()
    }

    /// A node attaches to its upstream with a partial or full resync.
    fn attach(&mut self, at: usize) {
        let node = &self.nodes[at];
        let parent = node.config.member(node.id).and_then(|member| member.parent);
        let Some(parent) = self.nodes.iter().position(|other| Some(other.id) == parent) else { return };
        let feeder = &self.nodes[parent];
        let replicates = node.running && node.state() == NodeState::Replica && node.fed_by.is_none();
        let feeds = feeder.running
            && feeder.data == DataState::Live
            && matches!(feeder.state(), NodeState::Master | NodeState::Replica)
            && (feeder.state() == NodeState::Master || feeder.fed_by.is_some());
        // Configurations with the same epoch agree on the upstream. A node at a newer epoch waits for its
        // upstream to catch up.
        if !replicates || !feeds || node.config.epoch > feeder.config.epoch {
            return;
        }
        self.nodes[parent].history.record();
        let asks = match &self.nodes[at].history {
            history if history.is_recorded() => (history.replid.clone(), history.offset()),
            _ => ("?".to_owned(), 0),
        };
        let history = &self.nodes[parent].history;
        let (replid, previous) = (history.replid.clone(), history.previous.clone());
        let verdict = history.resync(&asks.0, asks.1);
        self.tell(format!("{at} asks {parent}: {verdict:?}"));
        match verdict {
            ResyncVerdict::Ahead(_) if self.nodes[parent].fed_by.is_some() => return,
            ResyncVerdict::Continue(_) => {
                let node = &mut self.nodes[at];
                if replid != node.history.replid {
                    let switch = previous
                        .filter(|(id, _)| *id == node.history.replid)
                        .map_or(node.history.offset(), |(_, switch)| switch);
                    node.history.rename(replid, switch);
                    self.drop_replicas(at);
                }
            }
            // A relay serves no full resync until it has caught up with its master.
            _ if !self.has_all(parent) => return,
            ResyncVerdict::Ahead(_) | ResyncVerdict::Full => {
                let content = self.nodes[parent].content.clone();
                self.drop_replicas(at);
                let node = &mut self.nodes[at];
                node.history.adopt(replid, content.bytes.len() as u64);
                (node.content, node.data) = (content, DataState::Live);
            }
        }
        let node = &mut self.nodes[at];
        (node.fed_by, node.catching_up) = (Some(parent), node.data != DataState::Live);
        let (id, offset) = (node.id, node.history.offset());
        self.nodes[parent].acked.insert(id, (offset, Epoch(0)));
    }

    fn drop_replicas(&mut self, at: usize) {
        self.nodes[at].acked.clear();
        self.nodes.iter_mut().filter(|node| node.fed_by == Some(at)).for_each(|node| node.fed_by = None);
    }

    fn save(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.running && node.history.is_recorded() {
            node.saved = Some((node.content.clone(), node.history.replid.clone()));
        }
    }

    /// Crashes a node, losing its unsaved data.
    fn crash(&mut self, at: usize) {
        let whole = |node: &&Node| node.running && node.data == DataState::Live;
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != at);
        let lost = others.filter(|(_, node)| !whole(node)).count() + 1;
        if self.nodes[at].running && lost < self.copies {
            self.tell(format!("{at} ends"));
            self.drop_replicas(at);
            (self.nodes[at].running, self.nodes[at].fed_by) = (false, None);
        }
    }

    fn start(&mut self, at: usize) {
        if self.nodes[at].running {
            return;
        }
        let mut history = History::new(&mut self.rng, BACKLOG);
        let node = &mut self.nodes[at];
        let (content, data) = match node.saved.clone() {
            Some((content, replid)) => {
                history.restore(Some(replid), content.bytes.len() as u64);
                (content, DataState::Restored)
            }
            None => (Content::default(), DataState::Empty),
        };
        if node.config.role(node.id) == Some(Role::Replica) {
            history.resume(0);
        }
        (node.running, node.confirmed, node.catching_up) = (true, false, false);
        (node.history, node.content, node.data) = (history, content, data);
        self.tell(format!("{at} starts with {}", self.nodes[at].content.bytes.len()));
    }

    /// Runs an election from a node that has lost contact with its master and can reach only some of the
    /// others.
    fn elect(&mut self, proposer: usize) {
        if !self.nodes[proposer].running {
            return;
        }
        // The master is the most likely node to be unreachable.
        let chance = |node: &Node| if node.leads() { 0.3 } else { 0.9 };
        let chances: Vec<_> = self.nodes.iter().map(|node| (node.running, chance(node))).collect();
        let mut reached: Vec<_> =
            chances.into_iter().map(|(runs, chance)| runs && self.rng.f64() < chance).collect();
        reached[proposer] = true;
        for _ in 0..6 {
            let Some(Step::Do(action, _)) = self.plan(&reached) else { return };
            match action {
                Action::Prepare { epoch, nodes, consent } => {
                    nodes.iter().for_each(|id| self.promise(*id, epoch, consent));
                }
                Action::Accept { config, first, then } => {
                    if self.accept(first, &config) {
                        then.iter().for_each(|id| _ = self.accept(*id, &config));
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }

    fn plan(&self, reached: &[bool]) -> Option<Step> {
        let known = self.nodes.iter().zip(reached).filter(|(_, reached)| **reached);
        let config = known.map(|(node, _)| &node.config).max_by_key(|config| config.epoch)?;
        let spec = PlannerSpec {
            shards: 1,
            replicas_per_shard: self.nodes.len() as u16 - 1,
            topology: config.topology,
            acknowledge: config.acknowledge,
            failover: config.failover,
            preferred: None,
            source: None,
            rebalance: Rebalance::default(),
            durable: true,
            volumes: Default::default(),
            stops: Default::default(),
            key_groups: Default::default(),
            config: BTreeMap::new(),
        };
        let nodes = (0..).zip(&self.nodes).zip(reached).map(|((ordinal, node), reached)| NodeObserved {
            name: node.name.clone(),
            ordinal,
            presence: Presence::Running,
            report: reached.then(|| node.report()),
            silent_ms: if *reached { 0 } else { u64::MAX },
            address: None,
            template: Template::Current,
            site: Site::default(),
        });
        let shard = ShardObserved {
            index: 0,
            workload_nodes: None,
            nodes: nodes.collect(),
            bound_ms: None,
            bound_to: None,
            witness: None,
            wish: None,
            forced: None,
            is_new: false,
            is_settling: false,
        };
        plan_failover(&spec, &Observed { uid: config.uid.clone(), name: "a".into(), shards: vec![shard] }, 0)
    }

    fn place(&self, id: NodeId) -> usize {
        self.nodes.iter().position(|node| node.id == id).expect("a node")
    }

    fn promise(&mut self, id: NodeId, epoch: Epoch, consent: Consent) {
        assert!(!matches!(consent, Consent::Renewal(_)), "nobody changes the members");
        let at = self.place(id);
        let node = &mut self.nodes[at];
        // Some requests are lost.
        if epoch > node.promised && self.rng.u8(..10) > 0 {
            (node.promised, node.fed_by) = (epoch, None);
        }
    }

    fn accept(&mut self, id: NodeId, config: &ShardConfig) -> bool {
        let at = self.place(id);
        let node = &mut self.nodes[at];
        if config.epoch < node.promised || self.rng.u8(..10) == 0 {
            return false;
        }
        if node.config == *config && node.confirmed {
            return true;
        }
        assert!(node.config.epoch <= config.epoch, "an epoch has one config");
        (node.promised, node.config, node.confirmed) = (config.epoch, config.clone(), true);
        node.fed_by = None;
        if config.master == id {
            self.lead(at);
        }
        true
    }

    fn lead(&mut self, at: usize) {
        self.tell(format!("{at} leads with {}", self.nodes[at].content.bytes.len()));
        self.drop_replicas(at);
        let node = &mut self.nodes[at];
        (node.data, node.catching_up) = (DataState::Live, false);
        node.history.fork(&mut self.rng);
        let kept = node.content.bytes.starts_with(&self.acknowledged);
        assert!(kept, "an acknowledged write is missing");
        self.begin_epoch(at);
        self.elected += u64::from(!self.acknowledged.is_empty());
    }

    fn tell(&mut self, what: String) {
        self.told.push(what);
    }
}

/// Runs a simulation and returns the number of elections that followed an acknowledged write.
fn run(seed: u64) -> u64 {
    let ran = std::panic::catch_unwind(|| {
        let mut world = World::new(seed);
        let mut elected = 0;
        let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for _ in 0..STEPS {
                let before = world.elected;
                world.step();
                elected += world.elected.saturating_sub(before);
            }
        }));
        if told.is_err() {
            eprintln!("WORLD={seed}\n{}", world.told.join("\n"));
        }
        assert!(told.is_ok());
        elected
    });
    ran.unwrap_or_else(|_| panic!("WORLD={seed}"))
}

#[test]
fn whoever_is_elected_has_every_acknowledged_write() {
    if let Ok(seed) = std::env::var("WORLD") {
        run(seed.parse().expect("WORLD is a number"));
        return;
    }
    let seeds = std::env::var("SEEDS").map_or(2000, |seeds| seeds.parse().expect("SEEDS is a number"));
    let began = std::env::var("FROM").map_or(0, |first| first.parse().expect("FROM is a number"));
    let elected: u64 = (began..began + seeds).map(run).sum();
    // Guard against a vacuous pass.
    assert!(elected > seeds, "{elected} elections after an acknowledged write in {seeds} worlds");
}
