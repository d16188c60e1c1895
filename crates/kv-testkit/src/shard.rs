//! Shard fixtures of managed nodes, with the test acting as the operator.

use std::collections::BTreeMap;

use kv_protocol::control::{LinkState, NodeState};
use kv_protocol::shard::{ClusterMap, Member, NodeAddress, ShardConfig};
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::slot::SlotSet;

use rustix::process::Signal;

use crate::{Process, until};

pub fn config(epoch: u64, master: &Process, replicas: &[&Process]) -> ShardConfig {
    let id = |node: &Process| node.report().id;
    let member =
        |node: &Process, parent: Option<NodeId>| Member { id: id(node), name: node.report().name, parent };
    let mut members = vec![member(master, None)];
    members.extend(replicas.iter().map(|node| member(node, Some(id(master)))));
    ShardConfig::new(ClusterUid("uid".into()), 0, Epoch(epoch), id(master), members, SlotSet::all())
}

/// Sets a lease that outlasts the test, even if the replicas that grant it are frozen.
pub fn long_lease(config: &mut ShardConfig) {
    (config.failover.lease_ms, config.failover.down_after_ms) = (300_000, 400_000);
}

pub fn accept(node: &Process, config: &ShardConfig) -> redis::RedisResult<kv_protocol::control::NodeReport> {
    node.control(&["ACCEPT", &serde_json::to_string(config).unwrap()])
}

/// Makes `new` the master at epoch 2.
pub fn switch_over(old: &Process, new: &Process) {
    for node in [old, new] {
        node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    }
    let second = config(2, new, &[old]);
    accept(new, &second).unwrap();
    accept(old, &second).unwrap();
}

pub fn address(node: &Process) -> NodeAddress {
    NodeAddress {
        ip: "127.0.0.1".into(),
        hostname: String::new(),
        port: node.port,
        bus_port: node.port + 10_000,
        external: None,
    }
}

pub fn send_map(nodes: &[&Process], config: &ShardConfig) {
    send_map_at(nodes, config, &[]);
}

/// Sends the nodes a cluster map in which some ports are overridden.
pub fn send_map_at(nodes: &[&Process], config: &ShardConfig, ports: &[(NodeId, u16)]) {
    let mut addresses: BTreeMap<_, _> = nodes.iter().map(|node| (node.report().id, address(node))).collect();
    for &(id, port) in ports {
        let at = addresses.entry(id).or_insert_with(|| NodeAddress {
            ip: "127.0.0.1".into(),
            hostname: String::new(),
            port,
            bus_port: port,
            external: None,
        });
        at.port = port;
    }
    let map = ClusterMap { uid: config.uid.clone(), shards: vec![config.clone()], addresses, down: vec![] };
    for node in nodes {
        node.control(&["MAP", &serde_json::to_string(&map).unwrap()]).unwrap();
    }
}

pub fn streaming(node: &Process) -> bool {
    node.report().link.is_some_and(|link| link.state == LinkState::Streaming)
}

/// A shard of managed nodes. The first node is the initial master.
pub struct Shard {
    pub nodes: Vec<Process>,
    pub config: ShardConfig,
}

impl Shard {
    /// Creates a shard at epoch 1. `adapt` customizes its configuration.
    pub fn new(replicas: usize, adapt: impl FnOnce(&mut ShardConfig)) -> Self {
        Self::with(&[], replicas, adapt)
    }

    /// Creates a shard whose nodes are started with `args`.
    pub fn with(args: &[&str], replicas: usize, adapt: impl FnOnce(&mut ShardConfig)) -> Self {
        let nodes: Vec<_> = (0..=replicas).map(|n| Process::managed(&format!("s-0-{n}"), args)).collect();
        let others: Vec<_> = nodes.iter().skip(1).collect();
        let mut config = config(1, &nodes[0], &others);
        adapt(&mut config);
        let shard = Self { nodes, config };
        shard.accept();
        send_map(&shard.nodes.iter().collect::<Vec<_>>(), &shard.config);
        until("the replicas stream", || shard.nodes.iter().skip(1).all(streaming));
        shard
    }

    pub fn master(&self) -> &Process {
        &self.nodes[0]
    }

    /// Sends the configuration to all nodes.
    pub fn accept(&self) {
        self.nodes.iter().for_each(|node| drop(accept(node, &self.config).unwrap()));
    }

    pub fn signal(&self, nodes: &[usize], signal: Signal) {
        nodes.iter().for_each(|&node| self.nodes[node].signal(signal));
    }

    /// The node in `among` that reports being the serving master.
    pub fn leader(&self, among: &[usize]) -> Option<usize> {
        among.iter().copied().find(|&node| self.nodes[node].report().state == NodeState::Master)
    }
}
