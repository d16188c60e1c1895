//! Point-in-time recovery to random times across failovers, slot migrations and `kv-backup` crashes. `SEED`
//! determines the faults and times.

use std::time::Duration;

use fastrand::Rng;
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, manifest, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size, median, settled};
use kv_e2e::store::Store;
use kv_testkit::short_or_long;
use serde_json::{Value, json};

use super::ledger::Writers;
use super::model::writes_in;
use super::restored::{self, Restored, shown, times_in};
use super::{NAME, PAUSE, backup, finish, kill_backup, now_ms};

/// One in this many restores creates a new cluster. The rest are exports loaded by a single node.
const NEW_CLUSTER_EVERY: usize = 10;

/// Duration of a partition, which exceeds the failure detection timeout.
const CUT_OFF: Duration = Duration::from_millis(3500);

/// How much older than the requested time a restore may be. A longer interval without recovery points is a gap.
const MAX_AGE_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillMaster,
    /// The master is partitioned, but still reachable by clients.
    CutOffMaster,
    /// The master accepts writes and records recovery point marks while its replicas are partitioned, then freezes
    /// before they reconnect.
    DiscardTail,
    /// A shard is added, or removed again, while the next fault is injected.
    Reshard,
    KillBackup,
    /// Not a fault. Makes later recovery points start from snapshots taken under write load.
    Backup,
}

struct Trial {
    store: Store,
    mode: &'static str,
    /// Whether to use a long failure timeout, so that a slow master on a busy host is not replaced. Set if no
    /// fault relies on that timeout.
    is_patient: bool,
    first: Size,
    size: Size,
    random: Rng,
    /// Recovery points that the running cluster has reported, in ascending order.
    points: Vec<u64>,
}

impl Trial {
    fn manifest(&self) -> Value {
        let rest = json!({
            "replication": {"acknowledge": {"mode": self.mode}},
            "failover": {"gameDays": "Allowed"},
            "rebalance": {"batchSlots": short_or_long(8192, 512)},
            "backup": backup(&self.store, json!({})),
        });
        let manifest = if self.is_patient { patient_manifest } else { manifest };
        manifest(NAME, self.size.shards, self.size.nodes - 1, &rest)
    }

    async fn inflict(&mut self, local: &mut Local, fault: Fault) -> Result<()> {
        let shard = self.random.usize(..self.first.shards);
        let before = local.wait("a master", SETTLE_WITHIN, |view| view.master(shard).is_some()).await?;
        let master = before.master(shard).unwrap();
        println!("{}: {fault:?}, shard {shard}", shown(now_ms()));
        let cut_off = ["KVFAULT", "ISOLATE", &CUT_OFF.as_millis().to_string()];
        // A master that recovers before the election legitimately keeps its role.
        let is_replaced = |view: &View| view.master(shard).is_some_and(|other| other != master);
        match fault {
            Fault::KillMaster => local.kill(master).await?,
            Fault::CutOffMaster => {
                local.run(master, &cut_off).await?;
                drop(local.wait("another master", CUT_OFF, is_replaced).await);
            }
            Fault::DiscardTail => {
                for replica in before.status.shards[shard].nodes.iter().filter(|node| node.name != master) {
                    local.run(&replica.name, &cut_off).await?;
                }
                tokio::time::sleep(CUT_OFF / 2).await; // accumulates unreplicated writes
                local.freeze(master).await?;
                drop(local.wait("another master", 3 * CUT_OFF, is_replaced).await);
                local.thaw(master).await?;
            }
            Fault::Reshard => {
                self.size.shards = self.first.shards + usize::from(self.size == self.first);
                local.apply(&self.manifest()).await?;
                tokio::time::sleep(Duration::from_millis(self.random.u64(..3000))).await; // randomizes the next fault's timing
                return Ok(());
            }
            Fault::KillBackup => drop(kill_backup(local).await),
            Fault::Backup => drop(local.json("backup").await?),
        }
        settled(&*local, self.size).await?;
        self.points.push(local.archived().await?);
        Ok(())
    }

    /// Restores to `time_ms`. Returns `None` if that time is in a gap between recovery windows.
    async fn restore(&mut self, number: usize, time_ms: u64) -> Result<Option<Restored>> {
        let time = shown(time_ms);
        let exported = match restored::export(&self.store, &["--time", &time]) {
            Err(error) if error.to_string().contains("there is no recovery point between") => {
                return Ok(None);
            }
            exported => exported?,
        };
        if number % NEW_CLUSTER_EVERY != NEW_CLUSTER_EVERY - 1 {
            return Ok(Some(exported));
        }
        let size = Size { shards: self.random.usize(1..=5), nodes: 1 };
        let local = Local::up(&restored::restoring(&self.store, size, json!({"time": time}))).await?;
        restored::of_cluster(&local, size).await.map(Some)
    }
}

/// Returns the number of acknowledged writes that failovers have discarded.
async fn restores_are_allowed(
    mode: &'static str,
    size: Size,
    faults: &[Fault],
    restores: usize,
) -> Result<usize> {
    let seed = scenario::number("SEED", 1)?;
    println!("SEED={seed}");
    let is_patient = !faults.iter().any(|fault| matches!(fault, Fault::CutOffMaster | Fault::DiscardTail));
    let mut trial = Trial {
        store: Store::folder()?,
        mode,
        is_patient,
        first: size,
        size,
        random: Rng::with_seed(seed),
        points: Vec::new(),
    };
    let mut local = Local::up(&trial.manifest()).await?;
    settled(&local, size).await?;
    let writers = Writers::start(&local, short_or_long(4 * PAUSE, PAUSE / 2)).await?;
    let from_ms = local.archived().await?;
    trial.points.push(from_ms);
    for fault in faults {
        trial.inflict(&mut local, *fault).await?;
    }
    let until_ms = now_ms();
    let mut ledger = finish(&local, writers).await?;
    settled(&local, trial.size).await?;
    let kept = writes_in(&restored::data_of(&local).await?).unwrap();
    let discarded = ledger.discard_all_but(&kept);
    let listed = local.json("backups").await?["gaps"].to_string();
    let gaps: Vec<_> = times_in(&listed.replace('"', " ")).chunks(2).map(|ends| ends[0]..ends[1]).collect();
    assert!(gaps.len() <= faults.len(), "there are more gaps than faults: {listed}");
    drop(local);

    let (mut ages, mut in_gaps) = (Vec::new(), 0);
    while ages.len() < restores {
        // The first restore must be exactly the recovery point that followed the last fault.
        let last = trial.points.last().copied().filter(|_| ages.is_empty());
        let time_ms = last.unwrap_or_else(|| trial.random.u64(from_ms..=until_ms));
        let known_ms = *trial.points.iter().rfind(|point| **point <= time_ms).unwrap();
        let Some(restored) = trial.restore(ages.len(), time_ms).await? else {
            in_gaps += 1;
            let is_in_gap =
                gaps.iter().any(|gap| (gap.start.max(known_ms) + MAX_AGE_MS..gap.end).contains(&time_ms));
            assert!(is_in_gap, "{} was refused, but the reported gaps are {listed}", shown(time_ms));
            assert!(in_gaps <= restores.max(20), "most times cannot be restored: {listed}");
            continue;
        };
        let writes = ledger
            .allows(&restored.data, restored.time_ms)
            .unwrap_or_else(|why| panic!("{}: {why}", shown(time_ms)));
        assert_eq!(
            writes.difference(&kept).next(),
            None,
            "{} has a write that was discarded",
            shown(time_ms)
        );
        let allowed = known_ms.max(time_ms - MAX_AGE_MS)..=time_ms;
        assert!(
            allowed.contains(&restored.time_ms),
            "{} was restored to {}",
            shown(time_ms),
            shown(restored.time_ms)
        );
        ages.push((time_ms - restored.time_ms) as f64);
    }
    println!(
        "{mode}: {restores} restores are allowed, and {in_gaps} times were refused as gaps; the moments lie {} ms before their times in \
         the median, and {} ms at most; {} faults in {} s; {} writes are kept, and {discarded} acknowledged ones were discarded",
        median(&ages),
        ages.iter().copied().fold(0.0, f64::max),
        faults.len(),
        (until_ms - from_ms) / 1000,
        kept.len(),
    );
    Ok(discarded)
}

/// Each fault three times, with a reshard before every third.
fn many_faults() -> Result<Vec<Fault>> {
    use Fault::{Backup, CutOffMaster, DiscardTail, KillBackup, KillMaster, Reshard};
    let mut faults = [KillMaster, CutOffMaster, DiscardTail, KillBackup, Backup].repeat(3);
    Rng::with_seed(scenario::number("SEED", 1)?).shuffle(&mut faults);
    Ok(faults.chunks(3).flat_map(|some| [Reshard].into_iter().chain(some.iter().copied())).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_follow_a_failover_and_a_move() -> Result<()> {
    let faults = [Fault::Reshard, Fault::KillBackup, Fault::KillMaster];
    restores_are_allowed("Async", Size { shards: 1, nodes: 2 }, &faults, 3).await.map(drop)
}

mod long {
    use super::*;

    mod exclusive {
        use super::*;

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn many_restores_under_async_have_no_discarded_write() -> Result<()> {
            let discarded =
                restores_are_allowed("Async", Size { shards: 3, nodes: 2 }, &many_faults()?, 50).await?;
            assert!(discarded > 0, "no failover has discarded a tail, so the test shows too little");
            Ok(())
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn many_restores_under_quorum_have_each_acknowledged_write() -> Result<()> {
            assert_eq!(
                restores_are_allowed("Quorum", Size { shards: 2, nodes: 3 }, &many_faults()?, 50).await?,
                0
            );
            Ok(())
        }
    }
}
