//! Limits the size of a large cluster's status. The API server stores at most 1.5 MiB per object, and
//! `managedFields` takes as much space as the status itself.

use kv_api::{KvClusterStatus, NodeHealth, NodeStatus};
use kv_protocol::shard::Role;

/// Up to this number of nodes, the status shows all of them.
const MANY: usize = 1000;

/// Maximum number of nodes listed in the status of a larger cluster.
const LINES: usize = 200;

/// Removes healthy nodes from the status of a large cluster and caps the number of unhealthy ones. Each shard
/// keeps its master's name, and counts and conditions still cover all nodes.
pub fn fit(status: &mut KvClusterStatus) {
    if status.shards.iter().map(|shard| shard.nodes.len()).sum::<usize>() <= MANY {
        return;
    }
    let is_well = |node: &NodeStatus| node.state == NodeHealth::Ready && node.problem.is_none();
    let mut left = LINES;
    for shard in &mut status.shards {
        shard.nodes.retain(|node| !is_well(node));
        shard.nodes.truncate(left);
        left -= shard.nodes.len();
    }
}

/// Whether [`fit`] omitted nodes, all of which were healthy.
pub fn lacks_only_healthy(status: &KvClusterStatus) -> bool {
    let wanted = status.ready.split_once('/').and_then(|(_, all)| all.parse::<usize>().ok());
    let listed: usize = status.shards.iter().map(|shard| shard.nodes.len()).sum();
    // If the list is full, unhealthy nodes may have been omitted too.
    wanted.is_some_and(|wanted| wanted.max(status.ready_nodes as usize) > MANY) && listed < LINES
}

/// Restores the healthy nodes that [`fit`] omitted. `running` yields the shard and name of each node whose
/// pod is ready. Their lag remains unknown, as does their upstream unless the topology is a star.
pub fn fill<'a>(status: &mut KvClusterStatus, running: impl Iterator<Item = (u16, &'a str)>) {
    if !lacks_only_healthy(status) {
        return;
    }
    let masters = status.shards.iter().filter_map(|shard| Some((shard.index, shard.master.clone()?)));
    let nodes: Vec<_> = masters.chain(running.map(|(shard, name)| (shard, name.to_owned()))).collect();
    for (index, name) in nodes {
        let place = status.shards.binary_search_by_key(&index, |shard| shard.index).ok();
        let Some(shard) = place.and_then(|place| status.shards.get_mut(place)) else { continue };
        if shard.nodes.iter().all(|node| node.name != name) {
            let is_master = shard.master.as_ref() == Some(&name);
            shard.nodes.push(NodeStatus {
                name,
                id: None,
                role: Some(if is_master { Role::Master } else { Role::Replica }),
                parent: shard.master.clone().filter(|_| !is_master && status.topology == "Star"),
                external: None,
                state: NodeHealth::Ready,
                problem: None,
                offset: None,
                lag_bytes: None,
                lag: None,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_api::{ShardStatus, ShardUsage};

    use super::*;

    fn status(shards: u16, nodes: u16, state: NodeHealth) -> KvClusterStatus {
        let name = "a-cluster-with-a-name-of-forty-letters-in";
        let node = |shard, ordinal| NodeStatus {
            external: None,
            name: format!("{name}-{shard}-{ordinal}"),
            id: Some("0".repeat(40)),
            role: Some(if ordinal == 0 { Role::Master } else { Role::Replica }),
            parent: (ordinal > 0).then(|| format!("{name}-{shard}-0")),
            state,
            problem: (state != NodeHealth::Ready).then(|| "x".repeat(200)),
            offset: Some(1 << 40),
            lag_bytes: Some(1 << 30),
            lag: Some("1234ms".into()),
        };
        let usage = ShardUsage {
            keys: 1 << 40,
            data_bytes: 1 << 40,
            used_bytes: 1 << 40,
            max_bytes: Some(1 << 40),
            commands_per_second: 1 << 20,
        };
        let shard = |index| ShardStatus {
            index,
            epoch: 1 << 30,
            master: Some(format!("{name}-{index}-0")),
            slots: vec!["10000-10015".into()],
            usage: Some(usage.clone()),
            source: None,
            nodes: (0..nodes).map(|ordinal| node(index, ordinal)).collect(),
        };
        KvClusterStatus { shards: (0..shards).map(shard).collect(), ..KvClusterStatus::default() }
    }

    #[test]
    fn the_largest_cluster_leaves_room_for_as_much_again() {
        for state in [NodeHealth::Ready, NodeHealth::Down] {
            let mut status = status(1024, 4, state);
            fit(&mut status);
            let size = serde_json::to_vec(&status).unwrap().len();
            assert!(size < 500_000, "{size} bytes with nodes that are {state:?}");
            assert!(status.shards.iter().all(|shard| shard.master.is_some()));
        }
    }

    #[test]
    fn nodes_that_were_left_out_count_as_well_only_if_all_faulty_ones_are_shown() {
        for (state, filled) in [(NodeHealth::Ready, 2), (NodeHealth::Down, 0)] {
            let mut status = KvClusterStatus { ready: "0/1002".into(), ..status(501, 2, state) };
            let replica = status.shards[500].nodes[1].name.clone();
            fit(&mut status);
            fill(&mut status, [(500, replica.as_str())].into_iter());
            assert_eq!(status.shards[500].nodes.len(), filled, "{state:?}");
        }
    }

    #[test]
    fn a_large_cluster_shows_the_nodes_that_are_not_well() {
        let mut small = status(250, 4, NodeHealth::Ready);
        let all = small.clone();
        fit(&mut small);
        assert_eq!(small, all);
        assert!(serde_json::to_vec(&small).unwrap().len() < 700_000);

        let mut large = status(251, 4, NodeHealth::Ready);
        large.shards[7].nodes[2].state = NodeHealth::Syncing;
        large.shards[9].nodes[0].problem = Some("its disk is full".into());
        let expected = [large.shards[7].nodes[2].clone(), large.shards[9].nodes[0].clone()];
        fit(&mut large);
        let shown: Vec<_> = large.shards.into_iter().flat_map(|shard| shard.nodes).collect();
        assert_eq!(shown, expected);
    }
}
