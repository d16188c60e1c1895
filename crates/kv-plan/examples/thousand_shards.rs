//! Measures the duration of a planner pass over a thousand shards:
//! `cargo run --release --example thousand_shards`.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a benchmark may panic on unexpected results"
)]

use std::collections::BTreeMap;
use std::time::Instant;

use kv_plan::spec::PlannerSpec;
use kv_plan::{NodeObserved, Observed, Presence, ShardObserved, Site, Template, plan_cluster};
use kv_protocol::control::NodeReport;
use kv_protocol::shard::{Member, ShardConfig};
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::slot::even_share;
use serde_json::json;

const PASSES: usize = 21;

fn id(shard: u16, node: u8) -> NodeId {
    let mut bytes = [node; 20];
    bytes[..2].copy_from_slice(&shard.to_be_bytes());
    NodeId::from_bytes(bytes)
}

/// Builds a healthy shard with a master and a replica. The slots are split evenly across the first `shards`
/// shards.
fn shard(index: u16, shards: u16) -> ShardObserved {
    let name = |node: u8| format!("a-{index}-{node}");
    let master = id(index, 0);
    let member =
        |node: u8| Member { id: id(index, node), name: name(node), parent: (node > 0).then_some(master) };
    let members = (0..2).map(member).collect();
    let uid = ClusterUid("u".into());
    let config = ShardConfig::new(uid, index, Epoch(1), master, members, even_share(index, shards));
    let node = |node: u8| {
        let link = json!({"parent": master, "state": "Streaming", "silentMs": 0});
        let (state, link) = if node == 0 { ("Master", None) } else { ("Replica", Some(link)) };
        let report = json!({
            "id": id(index, node), "name": name(node), "runId": "r", "version": "1", "uid": "u", "shard": index,
            "promised": 1, "config": config, "state": state, "link": link, "replid": "history", "offset": 1,
            "data": "Live", "writeEpoch": 1, "keys": 1, "replicas": [], "paused": false, "leaving": false,
            "mapDigest": "", "configDigest": "", "fullSyncs": 0, "partialSyncs": 0, "uptimeMs": 1, "bound": node == 0,
        });
        let report: NodeReport = serde_json::from_value(report).expect("a report");
        NodeObserved {
            name: name(node),
            ordinal: node.into(),
            presence: Presence::Running,
            report: Some(report),
            silent_ms: 0,
            address: None,
            template: Template::Current,
            site: Site::default(),
        }
    };
    ShardObserved {
        index,
        workload_nodes: Some(2),
        nodes: (0..2).map(node).collect(),
        witness: None,
        wish: None,
        forced: None,
        is_new: false,
        is_settling: false,
        bound_ms: Some(0),
        bound_to: None,
    }
}

fn main() {
    for (from, to) in [(1000, 1000), (999, 1000), (500, 1000), (1000, 500)] {
        let shards = (0..from.max(to)).map(|index| shard(index, from)).collect();
        let observed = Observed { uid: ClusterUid("u".into()), name: "a".into(), shards };
        let spec = PlannerSpec {
            shards: to,
            replicas_per_shard: 1,
            topology: Default::default(),
            acknowledge: Default::default(),
            failover: Default::default(),
            preferred: None,
            source: None,
            rebalance: Default::default(),
            durable: true,
            volumes: Default::default(),
            stops: Default::default(),
            health: Default::default(),
            key_groups: Default::default(),
            config: BTreeMap::new(),
        };
        let mut times: Vec<_> = std::iter::repeat_with(|| {
            let start = Instant::now();
            let moves = plan_cluster(&spec, &observed).moves.len();
            (start.elapsed(), moves)
        })
        .take(PASSES)
        .collect();
        times.sort();
        let (median, moves) = times[PASSES / 2];
        println!("{from} shards to {to}: {median:.1?}, {moves} moves");
    }
}
