//! Tests of the capacity check for shards without `maxmemory`.

use kv_plan::{GroupsAnswers, Reason, plan_with_key_groups};
use kv_types::capacity::MemoryReports;

use crate::scene::Scene;

#[test]
fn without_maxmemory_only_a_scale_in_must_fit_the_estimated_capacity() {
    for (change, megabytes, expected) in [
        ("shards=1", 150, Some(Reason::NoRoom { shard: 0, megabytes: 60 })),
        ("shards=1", 210, None),
        ("weights=0:9", 150, None),
    ] {
        let mut scene = Scene::default();
        let shard = "workload=1\nconfig 1: 0\nnode 0 state=master memory=100:110:0";
        scene.run(&format!("spec shards=2 replicas=0\nshard 0 {shard}\nshard 1 {shard}\nspec {change}"));
        // An eviction policy has no effect without `maxmemory`.
        scene.observed.shards[0].nodes[0].report.as_mut().expect("a report").usage.evicts = true;
        let memory = MemoryReports { estimated: [(0, megabytes << 20)].into(), ..MemoryReports::default() };
        let (plan, _) =
            plan_with_key_groups(&scene.spec, &scene.observed, &GroupsAnswers::new(), &memory, &[]);
        assert_eq!((plan.under_way.is_empty(), plan.hindrance), (expected.is_some(), expected));
    }
}
