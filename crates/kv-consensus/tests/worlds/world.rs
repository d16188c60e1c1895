//! The simulated environment: time, the network, background activity of the nodes, and the replies that
//! clients received. All randomness derives from one seed.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::control::NodeState;
use kv_core::id::{ClusterUid, Epoch, NodeId};
use kv_core::plan::{ShardPlan, Vote};
use kv_core::shard::ShardConfig;
use kv_core::spec::PlannerSpec;

use crate::faults::Climate;
use crate::ledger::Ledger;
use crate::losses::LossOracle;
use crate::node::{Node, Place};
use crate::operator::{Late, Operator};

pub const TICK_MS: u64 = 50;

/// Logs an event if tracing is enabled for this simulation.
macro_rules! say {
    ($world:ident, $($text:tt)*) => {
        if $world.is_watched {
            let text = format!($($text)*);
            $world.note(&text);
        }
    };
}
pub(crate) use say;

pub struct World {
    pub spec: PlannerSpec,
    pub nodes: Vec<Node>,
    pub ledger: Ledger,
    pub losses: BTreeMap<u16, LossOracle>,
    pub climate: Climate,
    /// Whether faults are still being injected.
    pub faults: bool,
    pub rng: fastrand::Rng,
    pub uid: ClusterUid,
    pub now: u64,
    /// Directed links that drop all messages.
    pub cut: BTreeSet<(Place, Place)>,
    /// The running operators. The last is the leader; earlier ones may not have noticed yet that they were
    /// replaced.
    pub operators: Vec<Operator>,
    /// Whether the operator crashed during the current pass.
    pub operator_ends: bool,
    /// Nodes that the operators cannot reach.
    pub unseen: BTreeSet<Place>,
    /// Nodes that are still running but unknown to the provider, because their pods were force-deleted and
    /// are about to be replaced.
    pub forgotten: BTreeSet<Place>,
    /// The workloads: the desired node count of each shard.
    pub sets: BTreeMap<u16, u16>,
    /// Persistent storage for the operators' votes.
    pub votes: BTreeMap<u16, Vote>,
    /// The shards whose volumes predate their workload.
    pub retained: BTreeSet<u16>,
    /// The epoch of the config that a user abandoned by forcing recovery, per shard.
    pub forced: BTreeMap<u16, Epoch>,
    /// Retained volumes of removed nodes.
    pub volumes: BTreeMap<Place, Node>,
    /// Delayed messages.
    pub late: Vec<Late>,
    /// Whether the cluster matched its spec in the last pass.
    pub settled: bool,
    /// The plans from the last pass.
    pub plans: Vec<ShardPlan>,
    /// The current template version. Nodes started from another version are outdated.
    pub template: u32,
    /// The current version of the storage spec. Volumes of another version must be replaced.
    pub storage: u32,
    /// Nodes with this ordinal run on Kubernetes nodes that are being drained.
    pub draining: Option<u16>,
    pub next_key: u32,
    next_number: u64,
    /// Whether events are logged.
    pub is_watched: bool,
    log: Vec<String>,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let climate = Climate::draw(&mut rng);
        Self {
            spec: climate.first_spec(&mut rng),
            nodes: Vec::new(),
            ledger: Ledger::default(),
            losses: BTreeMap::new(),
            climate,
            faults: true,
            rng,
            uid: ClusterUid("sim".into()),
            now: 10_000,
            cut: BTreeSet::new(),
            operators: vec![Operator::new(0, BTreeSet::new())],
            operator_ends: false,
            unseen: BTreeSet::new(),
            forgotten: BTreeSet::new(),
            sets: BTreeMap::new(),
            votes: BTreeMap::new(),
            retained: BTreeSet::new(),
            forced: BTreeMap::new(),
            volumes: BTreeMap::new(),
            late: Vec::new(),
            settled: false,
            plans: Vec::new(),
            template: 0,
            storage: 0,
            draining: None,
            next_key: 0,
            next_number: 0,
            is_watched: std::env::var_os("WORLD").is_some(),
            log: Vec::new(),
        }
    }

    pub fn one_in(&mut self, n: u32) -> bool {
        self.rng.u32(0..n) == 0
    }

    pub fn note(&mut self, text: &str) {
        self.log.push(format!("{} {text}", self.now));
    }

    pub fn history(&self) -> String {
        let most = std::env::var("HISTORY").ok().and_then(|most| most.parse().ok()).unwrap_or(120);
        let from = self.log.len().saturating_sub(most);
        let nodes = self.nodes.iter().map(|node| node.to_string()).collect::<Vec<_>>();
        format!("{}\n{}", self.log[from..].join("\n"), nodes.join("\n"))
    }

    /// Advances the simulation by one tick. Returns whether the cluster matches its spec.
    pub fn tick(&mut self) -> bool {
        self.now += TICK_MS;
        if self.faults {
            self.inject();
        }
        self.provide();
        self.restart();
        self.read();
        self.write();
        self.ping();
        self.replicate();
        self.move_slots();
        self.acknowledge();
        self.answer_reads();
        self.propose();
        self.operate()
    }

    fn restart(&mut self) {
        for i in 0..self.nodes.len() {
            if self.nodes[i].running && self.nodes[i].leaving && self.one_in(30) {
                // The node shuts down cleanly, and restarts with the current template.
                let node = &mut self.nodes[i];
                node.synced = node.data.len();
                node.end_term();
                node.crash();
                if node.discards_volume {
                    self.lose_volume(i);
                }
                self.nodes[i].template = self.template;
            } else if !self.nodes[i].running && self.one_in(40) {
                let history = self.new_number();
                self.nodes[i].start(self.now, history);
            }
        }
    }

    /// Whether a message from one node reaches another.
    pub fn reaches(&mut self, from: usize, to: usize) -> bool {
        let lost = self.faults && self.one_in(20);
        let link = (self.nodes[from].place(), self.nodes[to].place());
        from == to || (!lost && !self.cut.contains(&link))
    }

    /// Whether both nodes are running and can reach each other.
    pub fn connected(&mut self, a: usize, b: usize) -> bool {
        let act = self.nodes[a].acts(self.now) && self.nodes[b].acts(self.now);
        act && self.reaches(a, b) && self.reaches(b, a)
    }

    pub fn index(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// The nodes in each shard probe each other, with simulated latency.
    fn ping(&mut self) {
        for i in 0..self.nodes.len() {
            let config = self.nodes[i].config.as_ref().filter(|_| self.nodes[i].acts(self.now));
            let Some(config) = config else { continue };
            let voters: Vec<NodeId> = config.electorates().flat_map(|electorate| electorate.voters).collect();
            let (master, epoch) = (config.master, config.epoch);
            let others: Vec<usize> =
                voters.into_iter().filter_map(|id| self.index(id)).filter(|j| *j != i).collect();
            for j in others {
                if !self.reaches(i, j) || !self.nodes[j].acts(self.now) {
                    continue;
                }
                // Some replies are delayed. The lease still counts from when the probe was sent.
                let slow = self.faults && self.one_in(8);
                let asked = self.now - self.rng.u64(if slow { 49..600 } else { 20..49 });
                let heard = self.rng.u64(asked..self.now);
                let of_master = |other: &ShardConfig| other.master == master && other.epoch == epoch;
                let same = self.nodes[j].config.as_ref().is_some_and(of_master)
                    && (self.nodes[j].promised == epoch || self.nodes[j].renewing);
                if same && master == self.nodes[i].id && self.nodes[i].state() != NodeState::Fenced {
                    self.nodes[j].heard_master = self.nodes[j].heard_master.max(heard);
                }
                if same && self.reaches(j, i) {
                    self.hear(i, j, asked);
                }
            }
        }
    }

    /// Node `i` receives the reply to its probe from node `j`.
    fn hear(&mut self, i: usize, j: usize, asked: u64) {
        let [node, other] = self.nodes.get_disjoint_mut([i, j]).expect("two nodes");
        let granted = node.granted.entry(other.id).or_default();
        *granted = asked.max(*granted);
        node.terms.merge(&other.terms);
        if other.state() == NodeState::Master {
            node.master_answered = node.master_answered.max(asked);
            node.note_caught_up((other.replid, other.data.len()), asked);
        }
    }

    pub fn replicate(&mut self) {
        for i in 0..self.nodes.len() {
            let parent = self.nodes[i].parent().and_then(|id| self.index(id));
            let Some(p) = parent.filter(|p| *p != i && self.nodes[i].acts(self.now)) else { continue };
            if !self.connected(i, p) {
                // The connection may be merely slow, in which case it resumes later.
                if self.one_in(3) || !self.nodes[p].running {
                    self.nodes[i].streaming = false;
                }
                continue;
            }
            let most = self.rng.usize(0..8);
            let [child, parent] = self.nodes.get_disjoint_mut([i, p]).expect("two nodes");
            child.follow(parent, most, self.now);
        }
        for i in 0..self.nodes.len() {
            // Without per-write fsync, sync occasionally, as with `appendfsync everysec`.
            if self.nodes[i].running && (self.climate.syncs || self.one_in(20)) {
                self.nodes[i].synced = self.nodes[i].data.len();
            }
        }
    }

    pub fn new_id(&mut self) -> NodeId {
        NodeId::from_bytes(std::array::from_fn(|_| self.rng.u8(..)))
    }

    pub fn new_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number
    }
}
