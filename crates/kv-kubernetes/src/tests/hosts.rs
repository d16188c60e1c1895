//! Tests which nodes `onHostLoss` rebuilds.

use super::*;

const REBUILD: &str = "onHostLoss: Rebuild";

/// Parses `NAME[:ZONE][!][?]`, where `!` means cordoned and `?` means `NotReady`.
fn host(text: &str) -> Value {
    let plain = text.trim_end_matches(['!', '?']);
    let (name, zone) = plain.split_once(':').unwrap_or((plain, ""));
    let ready = if text.contains('?') { "Unknown" } else { "True" };
    json!({
        "metadata": { "name": name, "labels": { "host": name, machines::ZONE: zone } },
        "spec": { "unschedulable": text.contains('!') },
        "status": { "conditions": [{ "type": "Ready", "status": ready }] },
    })
}

/// Observes a shard whose first two nodes run on the hosts `a` and `b`. The third has been unschedulable for `seconds`, and
/// `volume` is the response for its PersistentVolume.
async fn observe(policy: &str, hosts: &str, seconds: i64, volume: (u16, Value)) -> Inventory {
    let server =
        Server::start(move |_, path| path.ends_with("persistentvolumes/pv").then(|| volume.clone())).await;
    let mut pods = [0, 1, 2].map(|ordinal| pod(ordinal, &labels("new"), "True"));
    (pods[0]["spec"]["nodeName"], pods[1]["spec"]["nodeName"]) = (json!("a"), json!("b"));
    let since = Timestamp::from_second(Timestamp::now().as_second() - seconds).unwrap().to_string();
    pods[2]["status"] = json!({ "phase": "Pending", "conditions": [
        { "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "lastTransitionTime": since,
          "message": "0/3 nodes are available: 2 Insufficient memory." },
    ] });
    pods[2]["metadata"]["creationTimestamp"] = json!(since);
    let mut provider = provider(&server, &[set()], &pods);
    provider.stores.machines = machines::Machines::made_up(&Vec::from_iter(hosts.split(' ').map(host)));
    provider.stores.claims = store(&[json!({
        "metadata": { "name": "data-shop-0-2", "namespace": "market", "labels": labels("new"),
            "annotations": hosts.contains(':').then(|| json!({ "kvcluster.io/zone": "3" })) },
        "spec": { "volumeName": "pv" },
    })]);
    let fields = format!("replicasPerShard: 2, storage: {{volume: {{size: 1Gi, {policy}}}}}");
    provider.set_desired(DesiredCluster { uid: UID.into(), ..shop(testing::cluster(&fields)) });
    provider.apply(&WORKLOADS).await;
    provider.observe().await.unwrap()
}

fn volume_on(hosts: &[&str]) -> (u16, Value) {
    let term = json!({ "matchExpressions": [{ "key": "host", "operator": "In", "values": hosts }] });
    (
        200,
        json!({ "metadata": {}, "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } }),
    )
}

#[tokio::test]
async fn a_node_is_rebuilt_only_if_its_host_is_gone_and_a_suitable_one_is_free() {
    let (rebuilt, kept, postponed) = ((true, false), (false, false), (false, true));
    for (policy, hosts, seconds, expected) in [
        (REBUILD, "a b d", 300, rebuilt),
        (REBUILD, "a b c! d", 300, rebuilt),
        (REBUILD, "a:1 b:2 c:3! d:3", 300, rebuilt),
        ("onHostLoss: Rebuild, rebuildAfter: 1m", "a b d", 60, rebuilt),
        (REBUILD, "a b d", 200, kept),
        ("onHostLoss: Wait", "a b d", 300, kept),
        ("", "a b d", 300, kept),
        (REBUILD, "a b c d", 300, kept),
        (REBUILD, "a b c? d", 300, kept),
        (REBUILD, "a b c!", 300, postponed),
        (REBUILD, "a b d!", 300, postponed),
        (REBUILD, "a:1 b:2 c:3! d:2", 300, postponed),
        (REBUILD, "a:1 b:2 d:3", 300, rebuilt),
        (REBUILD, "a:1 b:2 d:4", 300, rebuilt),
        (REBUILD, "a:1 b:2 d:2", 300, postponed),
        (REBUILD, "a b? d", 300, postponed),
        (REBUILD, "a d", 300, postponed),
    ] {
        let inventory = observe(policy, hosts, seconds, volume_on(&["c"])).await;
        let is_postponed = inventory.advice.iter().any(|advice| advice.reason == "RebuildPostponed");
        assert_eq!((inventory.stranded.contains("shop-0-2"), is_postponed), expected, "{policy}: {hosts}");
    }
}

#[tokio::test]
async fn full_hosts_are_blamed_only_if_one_of_them_has_access_to_the_volume() {
    for (hosts, has_access) in [("a b c", true), ("a b", false), ("a b c!", false), ("a b c?", false)] {
        let inventory = observe("", hosts, 600, volume_on(&["c"])).await;
        let message = &inventory.problems[0].message;
        assert_eq!(message.ends_with("`kubectl kv rebuild -n market shop-0-2`"), !has_access, "{message}");
        assert_eq!(message.contains("another Kubernetes node has capacity"), !has_access, "{message}");
        assert_eq!(inventory.stuck[0].lacks_memory, has_access, "{hosts}");
    }
}

#[tokio::test]
async fn a_volume_that_is_accessible_elsewhere_or_cannot_be_read_is_kept() {
    let zonal = volume_on(&["3"]).1.to_string().replace("\"host\"", "\"topology.ebs.csi.aws.com/zone\"");
    for (volume, is_reported) in [
        ((200, serde_json::from_str(&zonal).unwrap()), false),
        (volume_on(&["c", "d"]), false),
        ((200, json!({ "metadata": {}, "spec": {} })), false),
        (refusal(403, "cannot get persistentvolumes"), true),
    ] {
        let inventory = observe(REBUILD, "a b d", 300, volume).await;
        assert!(inventory.stranded.is_empty());
        assert_eq!(
            inventory.problems.iter().any(|problem| problem.reason == "HostLossNotDetected"),
            is_reported
        );
    }
}

#[tokio::test]
async fn a_crowded_shard_gets_a_command_only_if_a_better_host_is_free() {
    let server = Server::start(|_, _| None).await;
    for (hosts, places, expected) in [
        ("a b c", ["a", "a", "b"], Some("SharedMachine")),
        ("a b c!", ["a", "a", "b"], None),
        ("a b c d", ["a", "b", "c"], None),
        ("a:1 b:1 c:2 d:3", ["a", "b", "c"], Some("SharedZone")),
        ("a:1 b:1 c:2 d:2", ["a", "b", "c"], None),
    ] {
        let pods = [0, 1, 2].map(|ordinal| {
            let mut pod = pod(ordinal, &labels("new"), "True");
            pod["metadata"]["labels"][names::ROLE] = json!(if ordinal == 0 { "master" } else { "replica" });
            pod["spec"]["nodeName"] = json!(places[usize::from(ordinal)]);
            pod
        });
        let mut provider = provider(&server, &[set()], &pods);
        provider.stores.machines = machines::Machines::made_up(&Vec::from_iter(hosts.split(' ').map(host)));
        let fields = "replicasPerShard: 2, storage: {volume: {size: 1Gi}}";
        provider.set_desired(DesiredCluster { uid: UID.into(), ..shop(testing::cluster(fields)) });
        provider.apply(&WORKLOADS).await;
        let remedy = provider.observe().await.unwrap().conditions.pop();
        assert_eq!(remedy.as_ref().map(|remedy| remedy.reason.as_str()), expected, "{hosts}");
        assert!(
            remedy.is_none_or(|remedy| remedy.message.ends_with("`kubectl kv rebuild -n market shop-0-1`"))
        );
    }
}
