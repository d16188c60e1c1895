//! Injects faults, and tells the model which writes each fault is allowed to lose.

use std::cell::RefCell;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::timeout;

use super::client::{Client, Route};
use super::failure::{Failure, Result, eventually, pending, stretched};
use super::feature::{Feature, PARTIAL_FAILURES};
use super::model::Model;
use super::now;
use super::site::Site;
use super::workload::Workload;
use crate::cluster::containers::Containers;
use crate::cluster::view::{Shard, View};
use crate::cluster::{Cluster, info_number};

/// How long `Ready` may stay true during an outage: the promised 5 seconds, plus a margin for a busy host.
const READY_WITHIN: Duration = Duration::from_secs(15);

/// Whether the fault is detected by a timeout, and therefore needs a short `downAfter`.
pub(super) fn needs_detection(fault: Feature) -> bool {
    matches!(fault, Feature::FreezeMaster | Feature::Partition | Feature::FreezeShard)
        || PARTIAL_FAILURES.contains(&fault)
}

/// Allows what failovers of any shard may lose from now on: nothing under Quorum, and otherwise later writes.
pub(super) async fn allow_failovers(site: &Site, model: &RefCell<Model>) -> Result<()> {
    let (mut client, since) = (Client::new(&site.endpoint, Route::Masters), now());
    for shard in &site.settled().await?.status.shards {
        let info = master_info(&mut client, shard).await?;
        if !info.contains("kv_acknowledge:Quorum") {
            replicated(&mut client, shard, &info).await?;
            model.borrow_mut().allow_loss(since);
        }
    }
    Ok(())
}

/// Waits until all nodes of the shard that `target` selects are ready.
async fn ready_shard(site: &Site, target: u8) -> Result<Shard> {
    let index = usize::from(target) % site.shards();
    let is_ready = |shard: &Shard| {
        shard.master.is_some()
            && shard.nodes.iter().filter(|node| node.state == "Ready").count() > site.replicas()
    };
    let before =
        site.wait("a ready shard", |view| view.status.shards.get(index).is_some_and(is_ready)).await?;
    Ok(before.status.shards.get(index).cloned().unwrap_or_default())
}

/// Injects a fault into a shard, and returns once the status shows its effect.
pub(super) async fn inject(site: &Site, fault: Feature, target: u8, workload: &Workload<'_>) -> Result<()> {
    let shard = ready_shard(site, target).await?;
    let index = usize::from(shard.index);
    let (local, master) = (&site.local, shard.master.as_deref().unwrap_or_default());
    let is_replaced = |view: &View| view.master(index).is_some_and(|other| other != master);
    match fault {
        Feature::FreezeMaster => {
            local.freeze(master).await?;
            site.wait("a failover", is_replaced).await?;
            Ok(local.thaw(master).await?)
        }
        Feature::Partition => {
            let (mut client, port) =
                (Client::new(&site.endpoint, Route::Masters), site.endpoint.port(master)?);
            let isolate = ["KVFAULT", "ISOLATE", "4000"];
            let failover = eventually("a failover", async || {
                match timeout(Duration::from_secs(3), site.wait("a failover", is_replaced)).await {
                    Ok(view) => view.map(drop),
                    Err(_) => client
                        .query::<()>(port, 0, &isolate)
                        .await
                        .and(Err(pending("the master is unchanged"))),
                }
            });
            futures::future::try_join(workload.write_behind(&site.endpoint, port, &isolate), failover)
                .await
                .map(drop)
        }
        Feature::FreezeShard => freeze_shard(site, &shard).await,
        Feature::SlowMaster => impair_master(site, &shard, "SLOW").await,
        Feature::NoAccept => impair_master(site, &shard, "NOACCEPT").await,
        Feature::DiskErrors => impair_master(site, &shard, "DISK").await,
        Feature::StalledReplica => stall_replica(site, &shard).await,
        _ => restart_master(site, &shard, fault, &workload.model).await,
    }
}

/// Sends SIGTERM to a master whose replicas are partitioned. They recover before the master does, and must not
/// be elected without its last writes.
pub(super) async fn stop_master_without_replicas(
    site: &Site,
    target: u8,
    workload: &Workload<'_>,
) -> Result<()> {
    let shard = ready_shard(site, target).await?;
    let master = shard.master.as_deref().unwrap_or_default();
    let (old, mut client) = (site.local.process(master).await?, Client::new(&site.endpoint, Route::Masters));
    let mut isolate = async |millis: &str| {
        for replica in shard.nodes.iter().filter(|node| node.name != master) {
            client
                .query::<()>(site.endpoint.port(&replica.name)?, 0, &["KVFAULT", "ISOLATE", millis])
                .await?;
        }
        Ok::<_, Failure>(())
    };
    isolate("60000").await?;
    workload.write_behind(&site.endpoint, old.port, &["PING"]).await?;
    signal(old.pid, Signal::SIGTERM);
    let new = eventually(&format!("{master} to restart"), async || {
        let new = site.local.process(master).await.map_err(pending)?;
        (new.pid != old.pid).then_some(new).ok_or_else(|| pending("the old process is still running"))
    })
    .await?;
    signal(new.pid, Signal::SIGSTOP);
    isolate("1").await?;
    let index = usize::from(shard.index);
    let is_decided = |view: &View| {
        let waits = view.status.conditions.iter().any(|one| one.message.contains("whose volume has writes"));
        waits || view.epoch(index) > shard.epoch
    };
    site.wait("a new master, or a wait for the old one", is_decided).await?;
    signal(new.pid, Signal::SIGCONT);
    site.wait("a new epoch", |view| view.epoch(index) > shard.epoch).await.map(drop)
}

/// Keeps renewing a partial failure until the master has been replaced, or is kept because of the failover backoff.
async fn impair_master(site: &Site, shard: &Shard, how: &str) -> Result<()> {
    let master = shard.master.as_deref().unwrap_or_default();
    let (mut client, port) = (Client::new(&site.endpoint, Route::Masters), site.endpoint.port(master)?);
    let is_decided = |view: &View| {
        view.master(shard.index.into()).is_some_and(|other| other != master)
            || view.reports(master, "the last failover was too recent")
    };
    eventually(&format!("a failover after KVFAULT {how}"), async || {
        client.query::<()>(port, 0, &["KVFAULT", how, "5000"]).await?;
        let decided = timeout(Duration::from_secs(1), site.wait("a failover", is_decided)).await;
        decided.map_err(|_| pending(site.endpoint.view().map(|view| view.summary()).unwrap_or_default()))?
    })
    .await
    .map(drop)
}

async fn stall_replica(site: &Site, shard: &Shard) -> Result<()> {
    let replica = shard.nodes.iter().map(|node| &node.name).find(|name| Some(*name) != shard.master.as_ref());
    let replica = replica.map_or("", String::as_str);
    let (mut client, port) = (Client::new(&site.endpoint, Route::Masters), site.endpoint.port(replica)?);
    client.query::<()>(port, 0, &["KVFAULT", "STALL", "60000"]).await?;
    let is_reported = |view: &View| view.reports(replica, "is not receiving the replication stream");
    site.wait(&format!("a report that {replica} has stalled"), is_reported).await?;
    // A partial failure replaces the previous one.
    client.query(port, 0, &["KVFAULT", "SLOW", "0"]).await
}

async fn freeze_shard(site: &Site, shard: &Shard) -> Result<()> {
    for node in &shard.nodes {
        site.local.freeze(&node.name).await?;
    }
    // A new shard without slots does not affect clients.
    let reported = site.wait("Ready to be false", |view| !view.ready() || shard.slots.is_empty());
    timeout(stretched(READY_WITHIN), reported).await.map_err(|_| {
        Failure::Condition(format!(
            "Ready is true although shard {} has been frozen for over {READY_WITHIN:?}",
            shard.index
        ))
    })??;
    for node in &shard.nodes {
        site.local.thaw(&node.name).await?;
    }
    Ok(())
}

async fn restart_master(site: &Site, shard: &Shard, fault: Feature, model: &RefCell<Model>) -> Result<()> {
    let master = shard.master.as_deref().unwrap_or_default();
    let (process, mut client) =
        (site.local.process(master).await?, Client::new(&site.endpoint, Route::Masters));
    if fault == Feature::StopMaster {
        signal(process.pid, Signal::SIGTERM);
    } else {
        let (since, info) = (now(), master_info(&mut client, shard).await?);
        if info.contains("kv_acknowledge:Async")
            || (info.contains("kv_acknowledge:SemiSync") && info.contains("kv_degraded:1"))
        {
            replicated(&mut client, shard, &info).await?;
            model.borrow_mut().allow_loss(since);
        }
        if fault == Feature::WipeMaster {
            signal(process.pid, Signal::SIGSTOP);
            let data = site.local.dir().join("nodes").join(master).join("data");
            std::fs::rename(&data, site.local.dir().with_file_name(format!("wiped-{}", process.pid)))?;
            std::fs::create_dir(&data)?;
        }
        signal(process.pid, Signal::SIGKILL);
    }
    eventually(&format!("{master} to restart"), async || {
        let info: String = client.query(process.port, 0, &["INFO", "server"]).await?;
        let is_new = info_number(&info, "process_id") != u64::try_from(process.pid).ok();
        is_new.then_some(()).ok_or_else(|| pending("the old process is still running"))
    })
    .await?;
    site.wait("a new epoch", |view| view.epoch(shard.index.into()) > shard.epoch).await.map(drop)
}

async fn master_info(client: &mut Client, shard: &Shard) -> Result<String> {
    let port = client.endpoint.port(shard.master.as_deref().unwrap_or_default())?;
    eventually("the master's offset", async || client.query(port, 0, &["INFO", "replication"]).await).await
}

/// Waits until all nodes of a shard have reached the offset in the master's `info`.
async fn replicated(client: &mut Client, shard: &Shard, info: &str) -> Result<()> {
    for node in &shard.nodes {
        eventually(&format!("{} to catch up", node.name), async || {
            let own: String =
                client.query(client.endpoint.port(&node.name)?, 0, &["INFO", "replication"]).await?;
            let has_caught_up =
                info_number(&own, "master_repl_offset") >= info_number(info, "master_repl_offset");
            has_caught_up.then_some(()).ok_or_else(|| pending(own))
        })
        .await?;
    }
    Ok(())
}

/// Kills every proxy and `kv-backup` and one site's operator, then restarts that operator.
pub(super) async fn kill_services(site: &mut Site, containers: &Containers) -> Result<()> {
    let old = site.endpoint.status_writer()?;
    site.local.kill_operator().await?;
    for service in containers.usage().iter().filter(|usage| !usage.exited && usage.binary != "kv-node") {
        signal(service.pid, Signal::SIGKILL);
    }
    site.start_operator(old).await
}

fn signal(pid: i32, signal: Signal) {
    if pid > 1 {
        let _already_exited = kill(Pid::from_raw(pid), signal);
    }
}
