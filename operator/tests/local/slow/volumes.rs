//! Tests for lost node directories, corrupt files and rebuilds.

use std::process::{Command, Output, Stdio};

use redis::Commands;
use serde_json::Value;

use crate::harness::{Cluster, connect, eventually, master, signal};

fn cluster(replicas: u16) -> (Cluster, String) {
    let spec = format!(
        "{{shards: 1, replicasPerShard: {replicas}, storage: {{volume: {{size: 1Gi}}}}, failover: {{downAfter: 15s, lease: 1s}}, \
         proxy: {{replicas: 0}}}}"
    );
    let cluster = Cluster::ready(&spec);
    let master = master(&cluster.wait_ready(), 0);
    let mut connection = cluster.connect(&master);
    eventually("a write", || connection.set::<_, _, ()>("key", "x".repeat(1000)).ok());
    redis::cmd("WAIT").arg(replicas).arg(0).exec(&mut connection).unwrap();
    (cluster, master)
}

fn keys(cluster: &Cluster) -> u32 {
    redis::cmd("DBSIZE").query(&mut cluster.connect(&master(&cluster.wait_ready(), 0))).unwrap()
}

fn error(output: &Output) -> String {
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_shard_without_its_folders_waits_for_them_or_for_consent() {
    let (mut cluster, _) = cluster(0);
    assert!(error(&cluster.run(&["start-empty", "--shard", "0"])).contains("was not changed"));
    assert!(error(&cluster.run(&["rebuild", "shop-0-0"])).contains("the only copy"));
    assert!(cluster.stop_up());
    let (nodes, away) = (cluster.dir().join("nodes"), cluster.dir().join("away"));
    std::fs::rename(&nodes, &away).unwrap();
    cluster.up();
    assert!(
        cluster
            .wait_reason("Degraded", "VolumesLost")
            .contains("`kv-operator local start-empty --shard 0 --dir ")
    );
    assert!(cluster.stop_up());
    std::fs::remove_dir_all(&nodes).unwrap();
    std::fs::rename(&away, &nodes).unwrap();
    cluster.up();
    assert_eq!(keys(&cluster), 1);

    // A directory from an older release has no record of its shards.
    let mut object = cluster.status().unwrap()["cluster"].take();
    assert!(cluster.stop_up());
    object["metadata"].as_object_mut().unwrap().remove("annotations");
    object.as_object_mut().unwrap().remove("status");
    std::fs::write(cluster.dir().join("cluster.yaml"), object.to_string()).unwrap();
    std::fs::remove_dir_all(&nodes).unwrap();
    cluster.up();
    cluster.wait_reason("Degraded", "VolumesLost");
    assert!(cluster.run(&["start-empty", "--shard", "0"]).status.success());
    assert_eq!(keys(&cluster), 0);
    assert_eq!(cluster.receipts()[0]["lost"], "All");
    eventually("a warning", || cluster.said().contains("Warning StartedEmpty").then_some(()));
}

fn two_nodes(on_quorum_loss: &str) -> String {
    format!(
        "{{shards: 1, storage: {{volume: {{size: 1Gi}}}}, failover: {{onQuorumLoss: {on_quorum_loss}}}, proxy: {{replicas: 0}}}}"
    )
}

fn reattach(cluster: &mut Cluster, node: &str) {
    assert!(cluster.stop_up());
    let directory = cluster.dir().join("nodes").join(node);
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::rename(cluster.dir().join(node), directory).unwrap();
    cluster.up();
}

/// Loses both volumes of a shard, and reattaches that of `shop-0-1`, which has only one of the two keys. With
/// `is_early`, the operator never sees the shard without any volume.
fn with_older_volume_reattached(is_early: bool) -> Cluster {
    let mut cluster = Cluster::ready(&two_nodes("Abort"));
    let (dir, nodes) = (cluster.dir(), cluster.dir().join("nodes"));
    let write_and_stop = |cluster: &mut Cluster, key: &str| {
        let mut connection = cluster.connect(&master(&cluster.wait_ready(), 0));
        eventually("a write", || connection.set::<_, _, ()>(key, 1).ok());
        redis::cmd("WAIT").arg(1).arg(0).exec(&mut connection).unwrap();
        assert!(cluster.stop_up());
    };
    write_and_stop(&mut cluster, "old");
    assert!(Command::new("cp").arg("-a").arg(nodes.join("shop-0-1")).arg(&dir).status().unwrap().success());
    cluster.up();
    write_and_stop(&mut cluster, "new");
    std::fs::rename(nodes.join("shop-0-0"), dir.join("shop-0-0")).unwrap();
    std::fs::remove_dir_all(&nodes).unwrap();
    if is_early {
        std::fs::create_dir(&nodes).unwrap();
        std::fs::rename(dir.join("shop-0-1"), nodes.join("shop-0-1")).unwrap();
        cluster.up();
    } else {
        cluster.up();
        cluster.wait_reason("Degraded", "VolumesLost");
        reattach(&mut cluster, "shop-0-1");
    }
    eventually("the wait", || {
        cluster.wait_reason("Degraded", "VolumesLost").find("waiting for the volumes of shop-0-0")
    });
    cluster
}

#[test]
fn the_newest_reattached_volume_wins_even_if_it_returns_last() {
    let mut cluster = with_older_volume_reattached(true);
    reattach(&mut cluster, "shop-0-0");
    assert_eq!(keys(&cluster), 2);
}

/// Restores the volume of `shop-0-0` from the time when the shard had no replica and one of two keys.
fn with_volume_of_a_single_node_reattached() -> Cluster {
    let mut cluster =
        Cluster::ready(&two_nodes("Abort").replace("shards: 1", "shards: 1, replicasPerShard: 0"));
    let (dir, nodes) = (cluster.dir(), cluster.dir().join("nodes"));
    cluster.connect("shop-0-0").set::<_, _, ()>("old", 1).unwrap();
    assert!(cluster.stop_up());
    assert!(Command::new("cp").arg("-a").arg(nodes.join("shop-0-0")).arg(&dir).status().unwrap().success());
    cluster.up();
    assert!(cluster.apply(&two_nodes("Abort")).status.success());
    let mut connection = cluster.connect(&master(&cluster.wait_ready(), 0));
    eventually("a write", || connection.set::<_, _, ()>("new", 1).ok());
    redis::cmd("WAIT").arg(1).arg(0).exec(&mut connection).unwrap();
    assert!(cluster.stop_up());
    std::fs::rename(nodes.join("shop-0-1"), dir.join("shop-0-1")).unwrap();
    std::fs::remove_dir_all(&nodes).unwrap();
    cluster.up();
    cluster.wait_reason("Degraded", "VolumesLost");
    reattach(&mut cluster, "shop-0-0");
    eventually("the wait", || {
        cluster.wait_reason("Degraded", "VolumesLost").find("waiting for the volumes of shop-0-1")
    });
    cluster
}

#[test]
fn a_volume_from_before_the_first_replica_does_not_replace_newer_data() {
    let mut cluster = with_volume_of_a_single_node_reattached();
    let log = cluster.dir().join("nodes/shop-0-0/node.log");
    eventually("the node to wait", || std::fs::read_to_string(&log).ok()?.find("members that were added"));
    reattach(&mut cluster, "shop-0-1");
    assert_eq!(keys(&cluster), 2);
}

#[test]
fn a_volume_from_before_the_first_replica_is_used_after_a_forced_election() {
    let cluster = with_volume_of_a_single_node_reattached();
    assert!(cluster.apply(&two_nodes("ForceWithPossibleDataLoss")).status.success());
    assert_eq!(keys(&cluster), 1);
}

#[test]
fn a_master_that_restarts_with_all_its_data_does_not_wait_for_the_volume_of_a_replica() {
    let (cluster, master) = cluster(1);
    let replica = if master == "shop-0-0" { "shop-0-1" } else { "shop-0-0" };
    let pids = [master.as_str(), replica].map(|node| cluster.pid(node));
    pids.into_iter().for_each(|pid| signal(pid, "STOP"));
    std::fs::remove_dir_all(cluster.dir().join("nodes").join(replica).join("data")).unwrap();
    pids.into_iter().for_each(|pid| signal(pid, "KILL"));
    cluster.wait_for("an election", |status| status["cluster"]["status"]["failovers"][0].is_object());
    assert_eq!(keys(&cluster), 1);
}

fn no_answer_leaves_out_a_shard_without(folder: &str) {
    let mut cluster = Cluster::ready("{shards: 2, replicasPerShard: 0, storage: {volume: {size: 1Gi}}}");
    cluster.wait_for("both shards are recorded", |status| {
        let record = status["cluster"]["metadata"]["annotations"]["kvcluster.io/founded"].as_str();
        record.is_some_and(|record| record.contains("16383"))
    });
    assert!(cluster.stop_up());
    std::fs::remove_dir_all(cluster.dir().join(folder)).unwrap();
    cluster.up();
    cluster.wait_reason("Degraded", "VolumesLost");
    let port = cluster.base_port + 4500;
    eventually("the proxy listens", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    let mut proxy = connect(port);
    eventually("a write to shard 0", || proxy.set::<_, _, ()>("b", 1).ok());
    eventually("INFO says what it lacks", || {
        let info: String = redis::cmd("INFO").query(&mut proxy).ok()?;
        info.contains("kv_slots_left_out:8192").then_some(())
    });
    let cli = cluster.command(&["cli", "--", "DBSIZE"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let refusal = redis::cmd("DBSIZE").exec(&mut proxy).unwrap_err();
    assert_eq!(refusal.code(), Some("CLUSTERDOWN"), "{refusal}");
    assert!(redis::pipe().atomic().cmd("DBSIZE").exec(&mut proxy).is_err());
    assert!(error(&cli.unwrap().wait_with_output().unwrap()).contains("needs all masters"));
    assert!(cluster.run(&["start-empty", "--shard", "1", "--timeout", "600"]).status.success());
    assert_eq!(eventually("all shards", || redis::cmd("DBSIZE").query::<u32>(&mut connect(port)).ok()), 1);
}

#[test]
fn a_master_is_rebuilt_after_a_switchover_and_a_damaged_replica_heals() {
    let (mut cluster, old) = cluster(1);
    let data = cluster.dir().join("nodes").join(&old).join("data");
    std::fs::write(data.join("mark"), "").unwrap();
    let output = cluster.run(&["rebuild", &old]);
    assert!(output.status.success(), "{output:?}");
    assert!(!data.join("mark").exists());
    assert_ne!(master(&cluster.wait_ready(), 0), old);
    assert_eq!(keys(&cluster), 1);

    assert!(cluster.stop_up());
    std::fs::write(data.join("appendonlydir/appendonly.aof.manifest"), "nonsense").unwrap();
    cluster.up();
    assert_eq!(keys(&cluster), 1);
    eventually("a warning", || cluster.said().contains(&format!("DamagedFiles: {old}: ")).then_some(()));
}

#[test]
fn a_memory_limit_below_the_data_waits_until_they_fit() {
    let spec = |limit: &str| {
        format!(
            "{{shards: 1, replicasPerShard: 0, proxy: {{replicas: 0}}, resources: {{limits: {{memory: {limit}}}}}}}"
        )
    };
    let limit = |status: &Value| status["cluster"]["status"]["shards"][0]["usage"]["maxBytes"].as_u64();
    let cluster = Cluster::ready(&spec("256Mi"));
    let mut connection = cluster.connect("shop-0-0");
    eventually("a write", || connection.setrange::<_, _, ()>("large", 15 << 20, "x").ok());
    cluster.wait_for("the data are seen", |status| {
        status["cluster"]["status"]["shards"][0]["usage"]["usedBytes"].as_u64() > Some(15 << 20)
    });
    assert!(cluster.apply(&spec("16Mi")).status.success());
    assert!(
        cluster
            .wait_reason("Degraded", "MemoryLimitRefused")
            .contains("16Mi cannot be applied: it leaves 12Mi for data")
    );
    let _: () = connection.set("key", "value").unwrap();
    let _: () = connection.del("large").unwrap();
    cluster.wait_for("the lower limit", |status| limit(status).is_some_and(|bytes| bytes < 16 << 20));
}

mod long {
    use super::*;

    #[test]
    fn a_forced_election_gives_up_the_volumes_that_were_not_reattached() {
        let cluster = with_older_volume_reattached(false);
        assert!(cluster.apply(&two_nodes("ForceWithPossibleDataLoss")).status.success());
        assert_eq!(keys(&cluster), 1);
        assert!(
            cluster.said().contains("shards 0 are continuing"),
            "the nodes did not wait: {}",
            cluster.said()
        );
    }

    #[test]
    fn a_scale_in_finishes_after_the_removed_shard_has_lost_its_data() {
        for storage in ["", "storage: {volume: {size: 1Gi}}"] {
            let spec = |shards: u16, rate: &str| {
                format!(
                    "{{shards: {shards}, replicasPerShard: 0, proxy: {{replicas: 0}}, \
                     rebalance: {{batchSlots: 4096, maxBytesPerSecond: {rate}}}, {storage}}}"
                )
            };
            let mut cluster = Cluster::ready(&spec(2, "64Ki"));
            cluster.connect("shop-0-0").set::<_, _, ()>("b", 1).unwrap();
            let mut removed = cluster.connect("shop-1-0");
            for key in 0..1000 {
                let value: String = (0..1000).map(|number| (number * key).to_string()).collect();
                removed.set::<_, _, ()>(format!("{{foo}}{key}"), value).unwrap();
            }
            assert!(cluster.apply(&spec(1, "64Ki")).status.success());
            eventually("the first batch", || {
                cluster.status().filter(|it| it["cluster"]["status"]["moved"] == "4096/8192")
            });
            assert!(cluster.stop_up());
            std::fs::remove_dir_all(cluster.dir().join("nodes/shop-1-0")).unwrap();
            cluster.up();
            if !storage.is_empty() {
                cluster.wait_reason("Degraded", "VolumesLost");
                let output = cluster.run(&["start-empty", "--shard", "1"]);
                assert!(output.status.success(), "{output:?}");
            }
            cluster.wait_for("one shard", |status| {
                status["cluster"]["status"]["shards"][0]["slots"][0] == "0-16383"
            });
            assert_eq!(keys(&cluster), u32::from(!storage.is_empty()));
        }
    }

    #[test]
    fn no_answer_for_all_shards_leaves_a_lost_one_out() {
        no_answer_leaves_out_a_shard_without("nodes/shop-1-0");
    }

    #[test]
    fn no_answer_for_all_shards_leaves_one_out_that_has_lost_only_its_data_files() {
        no_answer_leaves_out_a_shard_without("nodes/shop-1-0/data/appendonlydir");
    }
}
