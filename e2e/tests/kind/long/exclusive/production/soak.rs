//! Repeats a cycle of crashes, partial failures and autoscaling steps under writes, for `KV_E2E_SOAK_MINUTES` and at least six times.
//!
//! Each cycle ends with the same data and size, so resource usage must level off. A restart would hide a leak.
//! The nodes of shard 0 are therefore never restarted, and the other components only in the first cycle.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, ListParams};
use kv_e2e::cluster::kind::faults::Fault;
use kv_e2e::cluster::kind::{Kind, OPERATOR_NAMESPACE};
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::scenario::{self, SETTLE_WITHIN};
use serde_json::{Value, json};

use super::Production;
use super::growth::{History, MIN_SAMPLES};
use crate::long::backup::plugin;
use crate::plain::Clients;

/// Deletes the keys of the test clients from a master.
const CLEAN_UP: &str = "#!lua flags=allow-cross-slot-keys
    local page = redis.call('SCAN', ARGV[1], 'COUNT', 2000)
    for _, key in ipairs(page[2]) do
        if key:find('^ledger%-') or key:find('^plain:') then redis.call('UNLINK', key) end
    end
    return page[1]";

/// How long each partial failure lasts.
const PARTIAL_FAILURE: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, Debug)]
enum Step {
    RestartServices,
    KillMaster,
    FreezeMaster,
    ScaleOut,
    PartitionMaster,
    ForceDeleteMaster,
    FreezeStore,
    ScaleIn,
    KillStandbyNode,
    Drill,
    SlowMaster,
    MasterAcceptsNoConnections,
    FailMasterDisk,
    StallReplica,
    LosePackets,
}

const CYCLE: [Step; 14] = {
    use Step::*;
    [
        KillMaster,
        SlowMaster,
        FreezeMaster,
        ScaleOut,
        FailMasterDisk,
        PartitionMaster,
        StallReplica,
        ForceDeleteMaster,
        FreezeStore,
        MasterAcceptsNoConnections,
        ScaleIn,
        LosePackets,
        KillStandbyNode,
        Drill,
    ]
};

/// Bounds that make the autoscaler choose this size.
fn bounds(shards: usize, memory: &str) -> Value {
    json!({"shards": {"min": shards, "max": shards}, "memory": {"min": memory, "max": memory}, "scaleInAfter": "10s"})
}

async fn failover(kind: &Kind, before: &View, shard: usize) -> Result<()> {
    let is_replaced = |view: &View| view.master(shard).is_some() && view.epoch(shard) > before.epoch(shard);
    kind.wait("a failover", SETTLE_WITHIN, is_replaced).await.map(drop)
}

/// Injects a partial failure with `KVFAULT`, and returns when the failure has ended. The cluster must react before that.
async fn impair(kind: &Kind, node: &str, fault: &str, has_reacted: impl Fn(&View) -> bool) -> Result<()> {
    kind.query(node, &["KVFAULT", fault, &PARTIAL_FAILURE.as_millis().to_string()]).await?;
    let end = tokio::time::sleep(PARTIAL_FAILURE);
    kind.wait(&format!("a reaction to {fault} on {node}"), PARTIAL_FAILURE, has_reacted).await?;
    end.await;
    Ok(())
}

/// The master must be replaced, unless failovers are backing off or a busy host slows down the replicas too.
async fn impair_master(kind: &Kind, before: &View, shard: usize, fault: &str) -> Result<()> {
    let master = before.master(shard).unwrap();
    let is_decided = |view: &View| {
        view.master(shard).is_some_and(|other| other != master)
            || view.reports(master, "the last failover was too recent")
            || view.reports(master, "no replica is healthier")
    };
    impair(kind, master, fault, is_decided).await
}

/// Returns once the step has had its effect, and any fault has ended.
async fn take(step: Step, production: &mut Production) -> Result<()> {
    let before = production.healthy().await?;
    let (kind, standby) = (&production.primary.kind, &production.standby.kind);
    let master = |shard| before.master(shard).unwrap();
    match step {
        Step::RestartServices => {
            let backup = ListParams::default().labels("kvcluster.io/backup-of");
            for site in [kind, standby] {
                site.api::<Pod>()
                    .delete_collection(&DeleteParams::default().grace_period(0), &backup)
                    .await?;
            }
            kind.delete_pod(&before.status.proxy.as_ref().unwrap().instances[0].name, None).await?;
            kind.kill_operator().await
        }
        Step::KillMaster => {
            kind.kill(master(1)).await?;
            failover(kind, &before, 1).await
        }
        Step::FreezeMaster => {
            kind.freeze(master(0)).await?;
            failover(kind, &before, 0).await?;
            kind.thaw(master(0)).await
        }
        Step::PartitionMaster => {
            let _partition = Fault::cut_off_pod(&kind.pod(master(0)).await?).await?;
            failover(kind, &before, 0).await
        }
        Step::ForceDeleteMaster => {
            kind.delete_pod(master(1), Some(0)).await?;
            failover(kind, &before, 1).await
        }
        Step::SlowMaster => impair_master(kind, &before, 0, "SLOW").await,
        Step::MasterAcceptsNoConnections => impair_master(kind, &before, 1, "NOACCEPT").await,
        Step::FailMasterDisk => impair_master(kind, &before, 1, "DISK").await,
        Step::StallReplica => {
            let replica = before.status.shards[0].nodes.iter().find(|node| node.name != master(0)).unwrap();
            let is_reported =
                |view: &View| view.reports(&replica.name, "is not receiving the replication stream");
            impair(kind, &replica.name, "STALL", is_reported).await
        }
        Step::LosePackets => {
            let _loss = Fault::packet_loss(&kind.pod(master(0)).await?, 20).await?;
            // The loss is random, so a failover is possible but not required.
            tokio::time::sleep(PARTIAL_FAILURE).await;
            Ok(())
        }
        Step::FreezeStore => {
            let _outage = Fault::frozen_machine(production.s3.container()).await?;
            tokio::time::sleep(Duration::from_secs(40)).await; // longer than kv-backup waits for a response
            Ok(())
        }
        Step::KillStandbyNode => {
            // Always the same node, so that the other one keeps running.
            if standby.view().await?.master(0) != Some("shop-0-0") {
                standby.switchover(0, Some("shop-0-0")).await?;
            }
            let before = production.standby.settled(&[]).await?;
            standby.delete_pod("shop-0-0", Some(0)).await?;
            failover(standby, &before, 0).await
        }
        Step::Drill => plugin(kind, "drill", &[]).map(drop),
        Step::ScaleOut => production.primary.set(&json!({"autoscaling": bounds(3, "128Mi")})).await,
        Step::ScaleIn => production.primary.set(&json!({"autoscaling": bounds(2, "128Mi")})).await,
    }
}

async fn cycle(production: &mut Production, steps: impl Iterator<Item = Step>) -> Result<()> {
    let mut ledger = production.primary.kind.ledger().await?;
    let mut clients = Clients::start(&production.primary.kind, "shop-proxy").await?;
    for step in steps {
        let began = Instant::now();
        take(step, production).await?;
        production.healthy().await?;
        ledger.acknowledged(SETTLE_WITHIN).await?;
        clients.go_on(&format!("{step:?} took {:.0?}", began.elapsed())).await?;
    }
    let (through_proxy, report) = (clients.finish().await?, ledger.finish(SETTLE_WITHIN).await?);
    println!("{report}");
    assert!(report.verdict.clean(), "{report}");
    assert_eq!(through_proxy.wrong, 0, "{through_proxy:#?}");

    for shard in production.healthy().await?.status.shards {
        let (master, mut cursor) = (shard.master.unwrap(), "0".to_owned());
        loop {
            cursor = production.primary.kind.query(&master, &["EVAL", CLEAN_UP, "0", cursor.trim()]).await?;
            if cursor.trim() == "0" {
                break;
            }
        }
    }
    production.verify(&production.primary).await?;
    // Overwriting the data creates garbage, which tiering must reclaim.
    production.primary.dataset("fill", production.megabytes).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_faults_lose_no_write_and_leak_nothing() -> Result<()> {
    let duration = Duration::from_secs(60 * scenario::number("KV_E2E_SOAK_MINUTES", 90)?);
    let fields = json!({
        "resources": {"limits": {"memory": "96Mi"}},
        "autoscaling": bounds(2, "96Mi"),
        "failover": {"gameDays": "Allowed"},
    });
    let mut production = Production::start("soak", 240, &fields).await?;
    let operators = Api::<Pod>::namespaced(production.primary.kind.client(), OPERATOR_NAMESPACE);
    let (began, mut history) = (Instant::now(), History::default());
    let mut once = Some(Step::RestartServices);
    for _ in (0..).take_while(|cycles| *cycles < MIN_SAMPLES || began.elapsed() < duration) {
        // A panic prints the status, events and logs.
        cycle(&mut production, once.take().into_iter().chain(CYCLE)).await.unwrap();
        production.healthy().await?;
        let mut pods = operators.list(&ListParams::default()).await?.items;
        for site in production.sites() {
            pods.extend(site.pods().await?);
        }
        println!("resource usage after {:.0?}:", began.elapsed());
        history.sample(&pods).await?;
    }
    production.verify_copies().await?;
    history.assert_no_growth();
    Ok(())
}
