use kv_api::testing::cluster;
use serde_json::{Value, json};

use super::*;

const SWITCHOVER: &str = "kvcluster.io/switchover-0";
const REBUILD: &str = "kvcluster.io/rebuild-0";

/// A cluster with one shard, and its operations. The tests play the engine.
struct World {
    seen: Observation,
    operations: Vec<KvOperation>,
    now: Timestamp,
}

impl World {
    fn new(tasks: &[Value]) -> Self {
        let operation = |(index, task): (usize, &Value)| {
            let (name, mut spec) = (format!("op{index:03}"), task.clone());
            spec["cluster"] = json!("shop");
            serde_json::from_value(json!({ "metadata": { "name": name, "uid": name }, "spec": spec }))
                .unwrap()
        };
        let instance = Instance { started: Timestamp::UNIX_EPOCH, is_ready: true };
        let instances = ["shop-0-0", "shop-0-1"].map(|name| (name.to_owned(), instance)).into();
        let seen =
            Observation { cluster: cluster("replicasPerShard: 1"), instances, backups: Err("down".into()) };
        let operations = tasks.iter().enumerate().map(operation).collect();
        let mut world = Self { seen, operations, now: Timestamp::from_second(1000).unwrap() };
        world.set_nodes(0, "old");
        world
    }

    fn set_nodes(&mut self, master: u8, id: &str) {
        let node = |ordinal: u8| {
            let role = if ordinal == master { "Master" } else { "Replica" };
            json!({ "name": format!("shop-0-{ordinal}"), "id": id, "role": role, "state": "Ready" })
        };
        let shard = json!({ "index": 0, "master": format!("shop-0-{master}"), "nodes": [node(0), node(1)] });
        self.seen.cluster.status = serde_json::from_value(json!({ "shards": [shard] })).unwrap();
    }

    /// Carries out a few plans. Without `writes_statuses`, the operator stops each time before it writes a status.
    fn run(&mut self, writes_statuses: bool) {
        for _ in 0..4 {
            let operations = self.operations.clone();
            let plan = plan(&operations.iter().collect::<Vec<_>>(), Some(&self.seen), self.now);
            for (name, value) in plan.annotations {
                let all = self.seen.cluster.metadata.annotations.get_or_insert_default();
                all.remove(&name);
                all.extend(value.map(|value| (name, value)));
            }
            for (operation, status) in plan.statuses.into_iter().filter(|_| writes_statuses) {
                let stored = self.operations.iter_mut().find(|stored| stored.metadata == operation.metadata);
                stored.unwrap().status = Some(status);
            }
        }
    }

    fn consume(&mut self, name: &str) -> Option<String> {
        self.seen.cluster.metadata.annotations.as_mut()?.remove(name)
    }

    fn reasons(&self) -> Vec<&str> {
        self.operations
            .iter()
            .map(|operation| operation.status.as_ref().unwrap().conditions[0].reason.as_str())
            .collect()
    }

    fn is_clean(&self) -> bool {
        self.seen.cluster.metadata.annotations.as_ref().is_none_or(BTreeMap::is_empty)
    }
}

fn switchover() -> Value {
    json!({ "switchover": { "shard": 0 } })
}

#[test]
fn a_request_is_submitted_once_even_if_no_status_was_written() {
    let mut world = World::new(&[switchover()]);
    world.run(false);
    assert_eq!(world.consume(SWITCHOVER).unwrap(), "shop-0-1");
    world.set_nodes(1, "old");
    world.run(false);
    assert_eq!(world.consume(SWITCHOVER), None);
    world.run(true);
    assert_eq!(world.reasons(), ["OperationCompleted"]);
    assert!(world.is_clean());
}

#[test]
fn a_master_is_switched_over_and_then_rebuilt_once() {
    let mut world = World::new(&[json!({ "rebuild": { "node": "shop-0-0" } })]);
    world.run(true);
    assert_eq!((world.consume(REBUILD), world.consume(SWITCHOVER)), (None, Some("shop-0-1".into())));
    world.set_nodes(1, "old");
    world.run(false);
    assert_eq!(world.consume(REBUILD).unwrap(), "shop-0-0");
    world.run(true);
    assert_eq!((world.consume(REBUILD), world.reasons()), (None, vec!["OperationInProgress"]));
    world.set_nodes(1, "new");
    world.run(true);
    assert_eq!(world.reasons(), ["OperationCompleted"]);
}

#[test]
fn deleting_an_operation_withdraws_its_request_and_starts_the_next() {
    let mut world = World::new(&[switchover(), json!({ "restart": { "node": "shop-0-1" } })]);
    world.run(true);
    assert_eq!(world.reasons(), ["OperationInProgress", "Queued"]);
    world.operations.remove(0);
    world.run(true);
    assert_eq!(world.consume(SWITCHOVER), None);
    assert_eq!(annotation(&world.seen.cluster, "kvcluster.io/restarted-0-1"), Some("1970-01-01T00:00:00Z"));
    world.seen.instances.insert("shop-0-1".into(), Instance { started: world.now, is_ready: true });
    world.run(true);
    assert_eq!(world.reasons(), ["OperationCompleted"]);
    assert!(world.is_clean());
}

#[test]
fn an_operation_fails_if_its_request_is_lost_or_ignored() {
    let mut lost = World::new(&[switchover()]);
    lost.run(true);
    lost.seen.cluster.metadata.annotations = None;
    let mut ignored = World::new(&[switchover()]);
    ignored.run(true);
    ignored.now = Timestamp::from_second(2000).unwrap();
    for (mut world, reason) in [(lost, "RequestLost"), (ignored, "TimedOut")] {
        world.run(true);
        assert_eq!(world.reasons(), [reason]);
        assert!(world.is_clean());
    }
}

#[test]
fn impossible_operations_fail_without_a_request() {
    for (task, reason) in [
        (json!({}), "InvalidSpec"),
        (json!({ "switchover": { "shard": 7 } }), "OperationRefused"),
        (json!({ "switchover": { "shard": 0, "to": "other-0-1" } }), "OperationRefused"),
        (json!({ "restart": { "node": "shop-0-1/x" } }), "OperationRefused"),
        (json!({ "rebuild": { "node": "other-0-1" } }), "OperationRefused"),
        (json!({ "drill": {} }), "NoStore"),
    ] {
        let mut world = World::new(std::slice::from_ref(&task));
        world.run(true);
        assert_eq!((world.reasons(), world.operations[0].phase()), (vec![reason], Phase::Failed), "{task}");
        assert!(world.is_clean());
    }
}

#[test]
fn the_queue_has_a_limit() {
    let mut world = World::new(&vec![switchover(); MAX_UNFINISHED + 1]);
    world.run(true);
    assert_eq!(world.reasons()[MAX_UNFINISHED - 1..], ["Queued", "TooManyOperations"]);
}

#[test]
fn only_a_finished_operation_with_a_ttl_expires() {
    let drill = json!({ "drill": {}, "ttlAfterFinished": "1h" });
    let waiting = json!({ "switchover": { "shard": 0 }, "ttlAfterFinished": "1h" });
    let mut world = World::new(&[drill, json!({ "drill": {} }), waiting]);
    world.run(true);
    let expired = |second| {
        let now = Timestamp::from_second(second).unwrap();
        world.operations.iter().map(|operation| operation.is_expired(now)).collect::<Vec<_>>()
    };
    assert_eq!((expired(4599), expired(4600)), (vec![false; 3], vec![true, false, false]));
}

#[test]
fn a_stuck_restart_can_be_cancelled_and_does_not_leave_a_rebuild_queued_forever() {
    let node = json!({ "node": "shop-0-1" });
    let mut world = World::new(&[json!({ "restart": node }), json!({ "rebuild": node })]);
    for operation in &mut world.operations {
        operation.metadata.creation_timestamp =
            serde_json::from_value(json!("1970-01-01T00:16:40Z")).unwrap();
    }
    world.run(true);
    assert_eq!(world.reasons(), ["OperationInProgress", "Queued"]);
    world.now = Timestamp::from_second(5000).unwrap();
    world.run(true);
    assert_eq!(world.reasons(), ["OperationInProgress", "TimedOut"]);
    world.consume("kvcluster.io/restarted-0-1").unwrap();
    world.run(true);
    assert_eq!(world.reasons(), ["RequestLost", "TimedOut"]);
}

#[test]
fn a_paused_cluster_is_not_rebuilt() {
    let mut world = World::new(&[json!({ "rebuild": { "node": "shop-0-1" } })]);
    world.seen.cluster.spec.state = kv_api::WantedState::Paused;
    world.run(true);
    assert_eq!(world.reasons(), ["OperationRefused"]);
    assert!(world.is_clean());
}
