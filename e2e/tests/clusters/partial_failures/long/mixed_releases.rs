//! Current nodes share a shard with nodes of the last release, which have no health checks.

use std::time::Duration;

use kv_e2e::cluster::{Cluster, Programs, Result, eventually};
use kv_e2e::sandbox::{Fault, Host, Sandbox};
use kv_e2e::sentinel::writer::{Workload, Writer};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{Operator, Shard};

/// Version 0.3.0.
const RELEASE: &str = "b2b35d62";

/// Longer than a failover takes.
const FAULT_LASTS: Duration = Duration::from_secs(15);

/// Whether each node runs the release. The first is the master.
type Mix = [bool; 3];
const RELEASE_ONLY: Mix = [true; 3];
const MIXES: [Mix; 3] = [[true, false, false], [false, true, true], [false, false, true]];

/// Runs `trial` on a new shard with this acknowledgement `mode`.
fn with_shard<T: Send>(
    mix: Mix,
    mode: &str,
    trial: impl AsyncFnOnce(&Sandbox, Shard) -> Result<T> + Send,
) -> Result<T> {
    // The build may download crates, which is impossible in the sandbox.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let release = runtime.block_on(Programs::node_of_commit(RELEASE))?.canonicalize()?;
    Sandbox::run(async |sandbox| {
        for ordinal in (0..mix.len()).filter(|ordinal| mix[*ordinal]) {
            sandbox.choose_binary(&format!("shop-0-{ordinal}"), &release)?;
        }
        sandbox.enable_volumes()?;
        let acknowledge = json!({"mode": mode});
        let shard = Shard::start(sandbox, 2, json!({"replication": {"acknowledge": acknowledge}})).await?;
        let binary = |host: &Host| std::fs::read_link(format!("/proc/{}/exe", host.pid));
        let runs_release = |(_, host): &(_, Host)| binary(host).is_ok_and(|it| it == release);
        assert_eq!(shard.nodes.iter().map(runs_release).collect::<Vec<_>>(), mix);
        trial(sandbox, shard).await
    })
}

/// Runs `trial` for each mix in parallel.
fn for_mixes<T: Send>(mixes: &[Mix], trial: impl Fn(Mix) -> Result<T> + Sync) -> Result<Vec<T>> {
    let trial = &trial;
    std::thread::scope(|scope| {
        let spawn = |&mix: &Mix| {
            std::thread::Builder::new().name(format!("{mix:?}")).spawn_scoped(scope, move || trial(mix))
        };
        let threads = mixes.iter().map(spawn).collect::<std::io::Result<Vec<_>>>()?;
        threads.into_iter().map(|thread| thread.join().expect("a trial that passes")).collect()
    })
}

async fn writers(shard: &Shard) -> Result<[Writer; 2]> {
    Ok([shard.writer(Workload::POOLED).await?, shard.writer(Workload::RECONNECTING).await?])
}

async fn assert_no_loss(shard: &Shard, writers: &[Writer]) -> Result<()> {
    for writer in writers {
        assert_eq!(writer.lost().await?, 0, "{}", shard.cluster.local.log());
    }
    Ok(())
}

/// What clients experience while a fault lasts.
#[derive(Debug)]
struct Outcome {
    /// Whether each of the [`writers`] can write again.
    can_write: Vec<bool>,
    has_failed_over: bool,
}

/// Injects a fault into the master. Fails if an acknowledged write is lost, or the shard does not heal afterwards.
fn outcome(mix: Mix, fault: Fault) -> Result<Outcome> {
    // With Quorum, no release can write while its streams are dropped, so there would be nothing to compare.
    let mode = if fault == Fault::DroppedStreams { "Async" } else { "Quorum" };
    with_shard(mix, mode, async |sandbox, shard| {
        let writers = writers(&shard).await?;
        let injected = sandbox.inject(shard.master(), fault)?;
        sleep(FAULT_LASTS).await;
        let can_write = async |writer: &Writer| timeout(FAULT_LASTS, writer.wait_for_more(10)).await.is_ok();
        let can_write = futures::future::join_all(writers.iter().map(can_write)).await;
        let has_failed_over = shard.cluster.local.view().await?.master(0) != Some(shard.name(0));
        if fault == Fault::ReadOnlyVolume {
            shard.cluster.local.kill(shard.name(0)).await.unwrap_or_default();
        } else {
            shard.heal(injected).await?;
        }
        assert_no_loss(&shard, &writers).await?;
        Ok(Outcome { can_write, has_failed_over })
    })
}

fn is_no_worse_than_the_release(fault: Fault) -> Result<()> {
    if !Sandbox::is_available_or_skip() {
        return Ok(());
    }
    let mut outcomes = for_mixes(&[&MIXES[..], &[RELEASE_ONLY]].concat(), |mix| outcome(mix, fault))?;
    let release = outcomes.pop().unwrap();
    println!("{fault:?}, release only: {release:?}");
    for (mix, mixed) in MIXES.iter().zip(outcomes) {
        let context = format!("{fault:?}, {mix:?}: {mixed:?}");
        println!("{context}");
        assert!(
            mixed.can_write.iter().zip(&release.can_write).all(|(now, before)| now >= before),
            "{context}"
        );
        let is_failover_needless = !release.has_failed_over && !release.can_write.contains(&false);
        assert!(!(mixed.has_failed_over && is_failover_needless), "{context}");
    }
    Ok(())
}

/// Runs `trial` on a shard of each of the [`MIXES`].
fn each_mix(trial: impl AsyncFn(&Sandbox, Shard) -> Result<()> + Sync) -> Result<()> {
    if !Sandbox::is_available_or_skip() {
        return Ok(());
    }
    for_mixes(&MIXES, |mix| with_shard(mix, "Quorum", &trial)).map(drop)
}

fn a_crashed_master_is_replaced(operator: Operator) -> Result<()> {
    each_mix(async |_, mut shard| {
        let writers = writers(&shard).await?;
        if operator == Operator::Killed {
            shard.cluster.local.kill_operator().await?;
        }
        shard.cluster.local.kill(shard.name(0)).await?;
        shard.replaced(&writers[0]).await?;
        if operator == Operator::Killed {
            shard.cluster.local.start_operator()?;
        }
        eventually("a restarted node", kv_testkit::timeout(), async || {
            let is_new = shard.cluster.local.process(shard.name(0)).await?.pid != shard.master().pid;
            Ok(if is_new { Ok(()) } else { Err("the PID is unchanged".to_owned()) })
        })
        .await?;
        shard.cluster.nodes().await?;
        assert_no_loss(&shard, &writers).await
    })
}

mod exclusive {
    use super::*;

    #[test]
    fn a_crash_loses_no_write() -> Result<()> {
        [Operator::Running, Operator::Killed].into_iter().try_for_each(a_crashed_master_is_replaced)
    }

    #[test]
    fn a_healthy_master_stays_whichever_observer_cannot_reach_it() -> Result<()> {
        each_mix(async |sandbox, shard| {
            let writers = writers(&shard).await?;
            for observer in [Host::OPERATOR, shard.nodes[1].1.port, shard.nodes[2].1.port] {
                let fault = sandbox.inject(shard.master(), Fault::UnreachableFrom(observer))?;
                sleep(FAULT_LASTS).await;
                shard.heal(fault).await?;
                writers[0].wait_for_more(250).await?;
                shard.assert_no_failover().await?;
            }
            assert_no_loss(&shard, &writers).await
        })
    }

    #[test]
    fn blocked_connections_are_no_worse_than_with_the_release() -> Result<()> {
        let faults = [Fault::NoInbound, Fault::NoNewConnections, Fault::NoOutbound];
        faults.into_iter().try_for_each(is_no_worse_than_the_release)
    }

    #[test]
    fn dropped_packets_are_no_worse_than_with_the_release() -> Result<()> {
        [Fault::DroppedStreams, Fault::LargePacketsDropped]
            .into_iter()
            .try_for_each(is_no_worse_than_the_release)
    }

    #[test]
    fn a_failed_volume_is_no_worse_than_with_the_release() -> Result<()> {
        is_no_worse_than_the_release(Fault::ReadOnlyVolume)
    }
}
