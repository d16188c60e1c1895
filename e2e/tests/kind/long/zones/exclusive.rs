//! Valkey GLIDE with AZ affinity, against a cluster that has one node of each shard in each of three zones.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kv_e2e::clients::{self, Client, Program, Settings};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::faults::CutOff;
use kv_e2e::cluster::{Cluster, Result, eventually, manifest};
use kv_e2e::scenario::{Size, settled};
use serde_json::json;

use crate::long::volumes::run;

const SIZE: Size = Size { shards: 2, nodes: 3 };
const ZONE: &str = "topology.kubernetes.io/zone";
const WITHIN: Duration = Duration::from_secs(90);

/// Removes the zone labels, which other tests do not expect.
struct Labels;

impl Drop for Labels {
    fn drop(&mut self) {
        let unlabel = ["label", "nodes", "--all", &format!("{ZONE}-")];
        let _tried = std::process::Command::new("kubectl").args(unlabel).output();
    }
}

/// The host of each node, by name.
async fn hosts(kind: &Kind) -> Result<BTreeMap<String, String>> {
    let pods = kind.pods().await?.into_iter().filter(|pod| pod.labels().contains_key("kvcluster.io/shard"));
    Ok(pods.filter_map(|pod| Some((pod.name_any(), pod.spec?.node_name?))).collect())
}

/// Puts the workers into the zones `a`, `b` and `c`, and waits until every node reports the zone of its host.
async fn label(kind: &Kind, workers: [&str; 3]) -> Result<()> {
    let zones: BTreeMap<_, _> = workers.into_iter().zip(["a", "b", "c"]).collect();
    for (worker, zone) in &zones {
        run(&["kubectl", "label", "node", "--overwrite", worker, &format!("{ZONE}={zone}")]).await?;
    }
    for (node, host) in hosts(kind).await? {
        let expected = format!("availability_zone:{}", zones[host.as_str()]);
        eventually(&format!("{node} has its zone"), WITHIN, async || {
            let info = kind.query(&node, &["INFO", "server"]).await?;
            Ok(if info.lines().any(|line| line == expected) { Ok(()) } else { Err(info) })
        })
        .await?;
    }
    Ok(())
}

/// The number of `GET` commands that the nodes on `host` have served, and the number on all nodes.
async fn reads(kind: &Kind, host: &str) -> Result<(f64, f64)> {
    let (mut local, mut all) = (0.0, 0.0);
    for (node, place) in hosts(kind).await? {
        let info = kind.query(&node, &["INFO", "commandstats"]).await?;
        let calls = info.lines().find_map(|line| line.strip_prefix("cmdstat_get:calls=")?.split(',').next());
        let calls: f64 = calls.map_or(0.0, |calls| calls.parse().unwrap());
        local += if place == host { calls } else { 0.0 };
        all += calls;
    }
    Ok((local, all))
}

/// The percentage of the client's next 1000 or more reads that go to `host`.
async fn local_share(kind: &Kind, client: &Client, host: &str) -> Result<f64> {
    let before = reads(kind, host).await?;
    client.wait_for_more(100).await?;
    let after = reads(kind, host).await?;
    Ok(100.0 * (after.0 - before.0) / (after.1 - before.1))
}

async fn reads_become_local(kind: &Kind, client: &Client, host: &str, after: &str) -> Result<()> {
    settled(kind, SIZE).await?;
    let share = eventually(&format!("reads are local after {after}"), WITHIN, async || {
        let share = local_share(kind, client, host).await?;
        Ok(if share > 95.0 { Ok(share) } else { Err(format!("{share:.1} %")) })
    })
    .await?;
    println!("after {after}: {share:.1} % local reads, {} errors so far", client.errors().len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn glide_reads_from_its_own_zone_and_continues_when_that_zone_is_lost() -> Result<()> {
    let (mut kind, _labels) = (Kind::new("zones").await?, Labels);
    let apart = json!({"topologyKey": "kubernetes.io/hostname", "maxSkew": 1, "minDomains": 3,
        "whenUnsatisfiable": "DoNotSchedule"});
    // Without volumes, a new pod starts without a zone.
    let fields = json!({"storage": {}, "podTemplate": {"spec": {"topologySpreadConstraints": [apart]}}});
    kind.apply(&manifest("shop", SIZE.shards, SIZE.nodes - 1, &fields)).await?;
    let view = settled(&kind, SIZE).await?;
    let placement = hosts(&kind).await?;
    let own = placement[view.master(0).unwrap()].as_str();
    let others: Vec<_> = placement.values().take(SIZE.nodes).filter(|host| *host != own).collect();
    // The client claims to be in zone `a`, but must survive the loss of that zone.
    kind.start_client_on(others[0]).await?;
    label(&kind, [own, others[0], others[1]]).await?;

    let secret = kind.api::<Secret>().get("shop-connection").await?.data.unwrap();
    let password = String::from_utf8(secret["password"].0.clone()).unwrap();
    let wrapper = [kind.client_network().await?, vec!["env".into(), "KV_ZONE=a".into()]].concat();
    let settings = Settings { password, wrapper, ..Settings::default() };
    let client =
        clients::start_with(&settings, &[Program("python", "glide_zone")], "shop:6379", "").await?.remove(0);
    client.wait_for_more(1).await?;
    let share = local_share(&kind, &client, own).await?;
    println!("at first: {share:.1} % local reads");
    assert!(share > 95.0);

    let (before, lost) = (client.count(), CutOff::begin(own).await?);
    client.wait_for_more(200).await?;
    let (longest, errors) = (client.longest_ms(before.saturating_sub(1)), client.errors().len());
    println!("while the zone is lost: longest wait {longest:.0} ms, {errors} errors");
    client.wait_for_more(200).await?;
    assert_eq!(client.errors().split_off(errors), [""; 0], "the errors have not stopped");
    lost.heal().await?;
    reads_become_local(&kind, &client, own, "the zone has returned").await?;

    for (node, _) in placement.iter().filter(|(_, host)| *host == own) {
        let old = kind.pod(node).await?.uid();
        kind.delete_pod(node, None).await?;
        eventually("the pod is replaced", WITHIN, async || {
            let is_new = kind.pod(node).await?.uid() != old && kind.query(node, &["PING"]).await.is_ok();
            Ok(if is_new { Ok(()) } else { Err(node.clone()) })
        })
        .await?;
    }
    reads_become_local(&kind, &client, own, "the zone's pods were replaced").await?;

    label(&kind, [others[0], own, others[1]]).await?;
    reads_become_local(&kind, &client, others[0], "the nodes have changed zones").await?;
    client.finish().await.map(drop)
}
