//! Finds the hosts on which a node would not crowd the other nodes of its shard.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kv_engine::lock;
use kv_engine::provider::SightedNode;
use kv_plan::condition::{Condition, ConditionType};

use super::build::DesiredCluster;
use super::machines::Machine;
use super::names;
use super::stores::Stores;

const CACHED: Duration = Duration::from_secs(30);

/// Kubernetes nodes with their names.
type Hosts = Vec<(String, Machine)>;

/// The scheduled nodes of one shard, without a temporary node.
pub(super) struct Placement<'a>(Vec<&'a SightedNode>);

impl<'a> Placement<'a> {
    pub fn of(cluster: &DesiredCluster, nodes: &'a [SightedNode], shard: u16) -> Self {
        let is_regular =
            |node: &&SightedNode| node.shard == shard && node.ordinal <= cluster.spec.replicas_per_shard;
        Self(nodes.iter().filter(is_regular).filter(|node| node.machine.is_some()).collect())
    }

    pub fn in_zone(&self, zone: Option<&str>) -> usize {
        self.0.iter().filter(|node| node.zone.as_deref() == zone).count()
    }

    fn on_host(&self, host: Option<&str>) -> usize {
        self.0.iter().filter(|node| node.machine.as_deref() == host).count()
    }

    /// Whether one of the [`eligible_hosts`] runs none of the nodes, and is in a zone that has at most `most` of them.
    pub fn has_free_host(&self, hosts: &[(String, Machine)], most: usize) -> bool {
        hosts
            .iter()
            .any(|(name, host)| self.on_host(Some(name)) == 0 && self.in_zone(host.zone.as_deref()) <= most)
    }
}

/// The hosts on which the scheduler may place the cluster's nodes. Of each zone, only one more host than a shard has
/// nodes is returned, which is enough to find a free one.
pub(super) fn eligible_hosts(cluster: &DesiredCluster, stores: &Stores) -> Hosts {
    let Some(pod) = cluster.pod_spec() else { return Vec::new() };
    let names =
        stores.machines.schedulable(|name, host| host.is_eligible(name, &pod).then(|| name.to_owned()));
    let mut counts = BTreeMap::<_, u16>::new();
    let is_needed = |(_, host): &(String, Machine)| {
        let count = counts.entry(host.zone.clone()).or_default();
        *count = count.saturating_add(1);
        *count <= cluster.spec.replicas_per_shard + 2
    };
    names
        .into_iter()
        .filter_map(|name| stores.machines.get(&name).map(|host| (name, host)))
        .filter(is_needed)
        .collect()
}

/// Caches the [`eligible_hosts`], because a cluster in a single zone needs them in every pass.
#[derive(Debug, Default)]
pub(super) struct FreeHosts(Mutex<Option<(Instant, Hosts)>>);

impl FreeHosts {
    /// Adds a command to the `Spread` condition if one host or zone has most of a shard's nodes, and a better host is free.
    pub fn remedy(
        &self,
        cluster: &DesiredCluster,
        stores: &Stores,
        nodes: &[SightedNode],
    ) -> Option<Condition> {
        remedy(cluster, stores, nodes, || {
            let mut cached = lock(&self.0);
            cached.take_if(|(at, _)| at.elapsed() >= CACHED);
            cached.get_or_insert_with(|| (Instant::now(), eligible_hosts(cluster, stores))).1.clone()
        })
    }
}

fn remedy(
    cluster: &DesiredCluster,
    stores: &Stores,
    nodes: &[SightedNode],
    hosts: impl FnOnce() -> Hosts,
) -> Option<Condition> {
    let size = usize::from(cluster.spec.replicas_per_shard) + 1;
    // The planner does not judge the spread while a pod has no host, and it counts temporary nodes.
    if nodes.len() != size * usize::from(cluster.spec.shards)
        || nodes.iter().any(|node| node.machine.is_none())
    {
        return None;
    }
    let hosts = std::cell::LazyCell::new(hosts);
    let is_replica = |node: &&&SightedNode| {
        let pod = stores.pods.get(&cluster.namespace, &node.name);
        pod.is_some_and(|pod| {
            pod.metadata.labels.iter().flatten().any(|(name, role)| name == names::ROLE && role == "replica")
        })
    };
    let mut sorted: Vec<_> = nodes.iter().collect();
    sorted.sort_by_key(|node| node.shard);
    let (reason, node) = sorted.chunk_by(|one, other| one.shard == other.shard).find_map(|shard| {
        let placement = Placement(shard.to_vec());
        let reason = |node: &SightedNode| {
            let (on_host, in_zone) =
                (placement.on_host(node.machine.as_deref()), placement.in_zone(node.zone.as_deref()));
            let are_zones_known = || shard.iter().all(|node| node.zone.is_some());
            if 2 * on_host > size {
                placement.has_free_host(&hosts, in_zone).then_some("SharedMachine")
            } else {
                let is_crowded = 2 * in_zone > size && are_zones_known();
                (is_crowded && placement.has_free_host(&hosts, in_zone.checked_sub(2)?))
                    .then_some("SharedZone")
            }
        };
        shard.iter().filter(is_replica).find_map(|node| Some((reason(node)?, &node.name)))
    })?;
    let command = if cluster.volume().is_some() { "kubectl kv rebuild" } else { "kubectl delete pod" };
    let message =
        format!("a better Kubernetes node is available: run `{command} -n {} {node}`", cluster.namespace);
    Some(Condition::new(ConditionType::Spread, false, reason, message))
}
