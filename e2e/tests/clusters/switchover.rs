//! User-requested switchovers add latency, but cause no client errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use redis::{RedisResult, cmd, pipe};
use serde_json::json;

const SHARDS: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_is_changed_again_and_again_without_a_refused_write() -> Result<()> {
    let size = Size { shards: SHARDS, nodes: 3 };
    let local = Local::up(&patient_manifest("shop", SHARDS, 2, &json!({}))).await?;
    let before = scenario::settled(&local, size).await?;
    let syncs = scenario::full_syncs(&local, &before).await?;
    let mut ledger = local.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let mut held = Vec::new();
    for round in 0..kv_testkit::short_or_long(3, 10) {
        let shard = round % SHARDS;
        let view = local.view().await?;
        let master = view.master(shard).expect("a master").to_owned();
        let since = ledger.now_us().await?;
        if round % 3 == 2 {
            // Request the switchover the way Redis Cluster tools do.
            let replica = view.nodes().find(|node| view.parents().get(&*node.name) == Some(&&*master));
            let replica = replica.expect("a replica").name.clone();
            local.run(&replica, &["CLUSTER", "FAILOVER"]).await?;
            let leads = format!("{replica} leads");
            local.wait(&leads, SETTLE_WITHIN, |view| view.master(shard) == Some(&replica)).await?;
        } else {
            let printed = local.switchover(shard, None).await?;
            assert!(printed.contains("is the master") && !printed.contains(&master), "{printed}");
        }
        ledger.acknowledged(SETTLE_WITHIN).await?;
        held.push(ledger.longest_ms(shard, since).await?);
        scenario::settled(&local, size).await?;
    }
    let after = local.view().await?;
    assert_eq!(scenario::full_syncs(&local, &after).await?, syncs, "all go on where they stand");
    let report = ledger.finish(Duration::from_secs(60)).await?;
    held.sort_by(f64::total_cmp);
    println!(
        "switchover: writes held for {} ms (median), {} ms (worst of {}); {report}",
        scenario::median(&held).round(),
        held.last().copied().unwrap_or_default().round(),
        held.len()
    );
    assert!(report.tally().only_redirected(), "{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}

/// Creates keys with `WATCH`, as arq does for its jobs, until `stop` is set. Returns how many transactions were aborted.
fn create_watched_keys(address: &str, prefix: usize, stop: &AtomicBool) -> RedisResult<usize> {
    /// How long the master waits. On a busy host, a transaction may take longer, and is then not counted.
    const TIMEOUT: Duration = Duration::from_millis(250);
    let connection = &mut redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    let mut aborted = 0;
    for key in (0_u64..).map(|number| format!("{prefix}:{number}")).take_while(|_| !stop.load(Relaxed)) {
        let began = Instant::now();
        cmd("WATCH").arg(&key).exec(connection)?;
        assert!(!cmd("EXISTS").arg(&key).query::<bool>(connection)?);
        let replies: Option<(String,)> = pipe().atomic().set(&key, 1).query(connection)?;
        aborted += usize::from(replies.is_none() && began.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(aborted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_aborts_no_watched_transaction() -> Result<()> {
    let local = Local::up(&patient_manifest("shop", 1, 1, &json!({"proxy": {}}))).await?;
    let size = Size { shards: 1, nodes: 2 };
    scenario::settled(&local, size).await?;
    let (address, stop) = (local.proxy().await?, Arc::new(AtomicBool::new(false)));
    let clients = [0, 1, 2, 3].map(|prefix| {
        let (address, stop) = (address.clone(), Arc::clone(&stop));
        std::thread::spawn(move || create_watched_keys(&address, prefix, &stop))
    });
    for _ in 0..kv_testkit::short_or_long(3, 20) {
        local.switchover(0, None).await?;
        scenario::settled(&local, size).await?;
    }
    stop.store(true, Relaxed);
    assert_eq!(clients.map(|client| client.join().unwrap().unwrap()), [0; 4]);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn who_cannot_lead_is_not_waited_for_and_writes_go_on() -> Result<()> {
        let local = Local::up(&patient_manifest("shop", 1, 1, &json!({}))).await?;
        let size = Size { shards: 1, nodes: 2 };
        scenario::settled(&local, size).await?;
        let error = local.switchover(0, Some("shop-0-9")).await.unwrap_err().to_string();
        assert!(error.contains("shard 0 has no node shop-0-9; it has shop-0-0, shop-0-1"), "{error}");
        let error = local.switchover(7, None).await.unwrap_err().to_string();
        assert!(error.contains("there is no shard 7"), "{error}");
        let master = local.view().await?.master(0).expect("a master").to_owned();
        let printed = local.switchover(0, Some(&master)).await?;
        assert!(printed.contains(&format!("{master} is the master")), "{printed}");

        // With a frozen target, the request is eventually withdrawn and never pauses writes.
        let replica = if master == "shop-0-0" { "shop-0-1" } else { "shop-0-0" };
        let mut ledger = local.patient_ledger().await?;
        local.freeze(replica).await?;
        let error = local.switchover_within(0, Some(replica), 5).await.unwrap_err().to_string();
        assert!(error.contains("did not become master of shard 0 within 5 s"), "{error}");
        let is_requested = |view: &kv_e2e::cluster::view::View| {
            view.condition("Ready").is_some_and(|ready| ready.message.contains("was asked to take over"))
        };
        local.wait("the operator has seen that", SETTLE_WITHIN, |view| !is_requested(view)).await?;
        local.thaw(replica).await?;
        scenario::settled(&local, size).await?;
        assert_eq!(local.view().await?.master(0), Some(&*master), "the wish was taken back");
        ledger.acknowledged(SETTLE_WITHIN).await?;
        let report = ledger.finish(Duration::from_secs(60)).await?;
        assert!(report.verdict.clean(), "{report}");
        Ok(())
    }
}
