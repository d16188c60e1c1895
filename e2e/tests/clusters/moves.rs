//! Resharding local clusters under load, with and without faults. Set `SEED` to the printed seed to replay
//! the faults and their timing. `KV_E2E_MOVES` sets the number of rounds.

use std::time::Duration;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, info_number, manifest, patient_manifest};
use kv_e2e::{reshard, scenario};
use kv_types::slot::{SlotSet, key_slot};
use serde_json::{Value, json};

fn with(shards: usize, rest: &Value) -> Value {
    patient_manifest("moves", shards, 1, rest)
}

async fn settled(local: &Local, shards: usize) -> Result<View> {
    let what = format!("{shards} shards, all as specified,");
    local.wait(&what, scenario::SETTLE_WITHIN, |view| view.settled(shards, 2)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_come_and_go_without_a_lost_or_a_refused_write() -> Result<()> {
    let rest = kv_testkit::short_or_long(json!({"rebalance": {"batchSlots": 2048}}), json!({}));
    let mut local = Local::up(&with(3, &rest)).await?;
    settled(&local, 3).await?;
    let access = local.access().await?;
    let keys = kv_testkit::short_or_long(2000, 20_000);
    assert_eq!(scenario::write_and_read(&access, keys).await?, keys);
    let stock = local.stock(true).await?;
    let mut ledger = local.patient_ledger().await?;
    for shards in kv_testkit::short_or_long(vec![2, 4], vec![5, 3, 1, 4]) {
        local.apply(&with(shards, &rest)).await?;
        settled(&local, shards).await?;
        ledger.acknowledged(scenario::SETTLE_WITHIN).await?;
        println!("{shards} shards: settled");
    }
    let report = ledger.finish(Duration::from_secs(60)).await?;
    println!("moves: {report}");
    // Connections to a removed shard may fail, but MOVED is the only error that servers may return.
    let tally = report.tally();
    let mut said = tally.errors.keys().filter(|code| code.chars().all(|c| c.is_ascii_uppercase()));
    assert!(said.all(|code| code == "MOVED"), "{report}");
    assert!(report.verdict.clean(), "{report}");
    assert_eq!(local.stock(false).await?, stock, "keys of some type, or their times, are not what they were");
    let mut sizes = Vec::new();
    for node in settled(&local, 4).await?.nodes().filter(|node| node.role.as_deref() == Some("Master")) {
        let info = local.info(&node.name).await?;
        sizes.push(info.lines().any(|line| line.starts_with("db0:keys=")));
        assert!(info_number(&info, "connected_slaves") == Some(1), "{info}");
    }
    assert_eq!(sizes, [true; 4], "each shard has keys");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn moves_wait_while_they_are_paused_and_then_run_beside_each_other() -> Result<()> {
        let rest = |paused: bool| {
            // Slow enough to observe both migrations at once.
            let pace = json!({"batchSlots": 1500, "maxConcurrentMoves": 2, "maxBytesPerSecond": "100Ki", "paused": paused});
            json!({ "rebalance": pace })
        };
        let mut local = Local::up(&with(2, &rest(false))).await?;
        settled(&local, 2).await?;
        let access = local.access().await?;
        assert_eq!(scenario::write_and_read(&access, 20_000).await?, 20_000);
        let mut ledger = local.patient_ledger().await?;
        local.apply(&with(4, &rest(true))).await?;
        let paused = |view: &View| {
            let waits = view.condition("Rebalancing").is_some_and(|condition| {
                condition.status == "False" && condition.reason == "RebalancingPaused"
            });
            waits && view.status.shards.iter().filter(|shard| shard.master.is_some()).count() == 4
        };
        let view = local.wait("slots wait,", scenario::SETTLE_WITHIN, paused).await?;
        let served: Vec<bool> = view.status.shards.iter().map(|shard| !shard.slots.is_empty()).collect();
        assert_eq!(served, [true, true, false, false]);
        assert_eq!(view.status.moved.as_deref(), Some("0/8192"));
        local.apply(&with(4, &rest(false))).await?;
        let both = |view: &View| view.status.moves.iter().filter(|one| one.state != "Done").count() == 2;
        local.wait("two moves at a time,", scenario::SETTLE_WITHIN, both).await?;
        let view = settled(&local, 4).await?;
        ledger.acknowledged(scenario::SETTLE_WITHIN).await?;
        assert_eq!(view.status.moved, None);
        let over: Vec<_> = view.status.moves.iter().filter(|one| one.state == "Done").collect();
        assert!(!over.is_empty() && over.iter().all(|one| one.pause.is_some()), "{over:?}");
        println!(
            "writes waited for {:?}",
            over.iter().filter_map(|one| one.pause.as_ref()).collect::<Vec<_>>()
        );
        let report = ledger.finish(Duration::from_secs(60)).await?;
        assert!(report.verdict.clean(), "{report}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn shards_get_their_shares_by_weight_and_by_memory() -> Result<()> {
        let shares = |view: &View| -> Vec<usize> {
            let slots = view.status.shards.iter().map(|shard| SlotSet::try_from(shard.slots.clone()));
            slots.map(|slots| slots.expect("slots").len()).collect()
        };
        let mut local = Local::up(&with(2, &json!({"rebalance": {"weights": {"1": 3}}}))).await?;
        assert_eq!(shares(&settled(&local, 2).await?), [4096, 12288]);
        // With no data, balancing by memory is the same as balancing by slots.
        local.apply(&with(2, &json!({"rebalance": {"strategy": "Memory"}}))).await?;
        let even = |view: &View| view.settled(2, 2) && shares(view) == [8192, 8192];
        let view = local.wait("even shares,", scenario::SETTLE_WITHIN, even).await?;
        let master = view.master(0).expect("a master");
        let low = (0..).map(|n| format!("key:{n}")).filter(|key| key_slot(key.as_bytes()) < 4096);
        for key in low.take(100) {
            local.run(master, &["SETRANGE", &key, "1000000", "x"]).await?;
        }
        let fair = |view: &View| view.settled(2, 2) && shares(view)[0] < 7500;
        let view =
            local.wait("slots without data leave those with data,", scenario::SETTLE_WITHIN, fair).await?;
        println!("shares by memory: {:?}", shares(&view));
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_change_of_mind_and_the_loss_of_masters_and_operator_lose_nothing() -> Result<()> {
        let seed = scenario::number("SEED", 1)?;
        let rounds = scenario::number("KV_E2E_MOVES", kv_testkit::short_or_long(1, 4))?;
        println!("SEED={seed} KV_E2E_MOVES={rounds}");
        let rest = json!({"replication": {"acknowledge": {"mode": "Quorum", "copies": 2}}});
        let manifest = |shards: usize| manifest("moves", shards, 1, &rest);
        let mut local = Local::up(&manifest(reshard::FIRST)).await?;
        let kill_operator = async |local: &mut Local| {
            local.kill_operator().await?;
            local.start_operator()
        };
        let faults = (fastrand::Rng::with_seed(seed), usize::try_from(rounds).unwrap());
        let report = reshard::rounds(&mut local, 2, manifest, kill_operator, faults).await?;
        println!("moves: {report}");
        assert!(report.verdict.clean(), "{report}");
        Ok(())
    }
}
