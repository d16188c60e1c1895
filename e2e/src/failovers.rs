//! Repeated failovers on a local cluster. In each round, every shard loses its master to a random fault while
//! the ledger writes. Random choices derive from a seed.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use fastrand::Rng;
use serde_json::json;

use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Error, Ledger, Result, manifest};
use crate::ledger::{Options, Report, Session};
use crate::scenario::{self, Loss, SETTLE_WITHIN, Size};

/// Enough nodes to hold elections without the operator, and enough shards to run many failovers quickly.
const SIZE: Size = Size { shards: 4, nodes: 3 };

/// Interval between writes to a shard, long enough to leave CPU time for elections.
const PACE: Duration = Duration::from_millis(5);

/// Duration of a partition, which exceeds the failure detection timeout.
const CUT_OFF_MS: u64 = 3500;

/// Delay before partitioning a surviving master again, up to `CUTS` times.
const CUT_ANEW_AFTER: Duration = Duration::from_secs(8);
const CUTS: usize = 5;

/// How a master is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, followed by SIGCONT once there is a new master.
    Freeze,
    /// Partitioned from other nodes and the operator, but still reachable by clients.
    CutOff,
}

const FAULTS: [Fault; 3] = [Fault::Kill, Fault::Freeze, Fault::CutOff];

/// The results of a series of rounds.
pub struct Run {
    /// The acknowledgment mode: `Quorum` or `Async`.
    pub mode: &'static str,
    /// Each lost master, and how it was lost.
    pub losses: Vec<(Fault, Loss)>,
    /// The ledger's consistency report.
    pub report: Report,
}

/// Number of failovers per round.
#[must_use]
pub const fn a_round() -> usize {
    SIZE.shards
}

/// Runs the given number of rounds.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(mode: &'static str, rounds: usize, seed: u64) -> Result<Run> {
    let mut random = Rng::with_seed(seed);
    let rest = json!({"replication": {"acknowledge": {"mode": mode}}, "failover": {"gameDays": "Allowed"}});
    let local = Local::up(&manifest("failovers", SIZE.shards, SIZE.nodes - 1, &rest)).await?;
    scenario::settled(&local, SIZE).await?;
    let options = Options { pace: PACE, ..Options::new(local.access().await?) };
    let mut ledger = Ledger::Here(Box::new(Session::start(options).await?));
    let mut losses = Vec::new();
    for round in 0..rounds {
        let faults: Vec<Fault> =
            (0..SIZE.shards).map(|_| *random.choice(&FAULTS).unwrap_or(&Fault::Kill)).collect();
        let lost = lose_all(&local, &mut ledger, &faults).await?;
        let descriptions: Vec<_> =
            lost.iter().map(|(fault, loss)| format!("{fault:?} {:.0} ms", loss.refused_ms)).collect();
        eprintln!("{mode}, round {} of {rounds}: {}", round + 1, descriptions.join(", "));
        losses.extend(lost);
    }
    if let Some(lie) = scenario::lies_of(&local, &mut ledger).await?.first() {
        return Err(Error::Unexpected(format!("Ready was true though writes failed: {lie:?}")));
    }
    Ok(Run { mode, losses, report: ledger.finish(SETTLE_WITHIN).await? })
}

/// Fails the master of every shard, and waits for the cluster to converge.
async fn lose_all(local: &Local, ledger: &mut Ledger, faults: &[Fault]) -> Result<Vec<(Fault, Loss)>> {
    let before = scenario::settled(local, SIZE).await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let (mut struck, mut struck_us) = (Vec::new(), Vec::new());
    for (shard, fault) in faults.iter().enumerate() {
        let master = before.master(shard).unwrap_or_default().to_owned();
        struck.push((*fault, master.clone(), ledger.now_us().await?));
        match fault {
            Fault::Kill => local.kill(&master).await?,
            Fault::Freeze => local.freeze(&master).await?,
            Fault::CutOff => cut_off(local, &master).await?,
        }
        struck_us.push(ledger.now_us().await?);
    }
    let changed = all_change(local, ledger, &before, faults, &mut struck_us).await;
    for (_, master, _) in struck.iter().filter(|(fault, ..)| *fault == Fault::Freeze) {
        local.thaw(master).await?;
    }
    changed?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let fixed_us = ledger.now_us().await?;
    let after = scenario::settled(local, SIZE).await?;
    let settled_us = ledger.now_us().await?;
    let mut losses = Vec::new();
    for (shard, ((fault, old, at_us), struck_us)) in struck.into_iter().zip(struck_us).enumerate() {
        let refused_ms = ledger.longest_ms(shard, at_us).await?;
        let new = after.master(shard).unwrap_or_default().to_owned();
        let settled_ms = settled_us.saturating_sub(at_us) as f64 / 1000.0;
        losses.push((fault, Loss { old, new, at_us, struck_us, fixed_us, refused_ms, settled_ms }));
    }
    Ok(losses)
}

/// Waits until every shard has a new epoch. On a busy host, a partition may heal before the election, so the
/// master legitimately keeps its role. It is then partitioned again.
async fn all_change(
    local: &Local,
    ledger: &mut Ledger,
    before: &View,
    faults: &[Fault],
    struck_us: &mut [u64],
) -> Result<()> {
    let changed = |view: &View, shard: usize| view.epoch(shard) > before.epoch(shard);
    let all = |view: &View| (0..SIZE.shards).all(|shard| changed(view, shard));
    for _ in 0..CUTS {
        if local.wait("a new epoch of each shard", CUT_ANEW_AFTER, all).await.is_ok() {
            return Ok(());
        }
        let view = local.view().await?;
        for (shard, (fault, struck_us)) in faults.iter().zip(&mut *struck_us).enumerate() {
            if *fault == Fault::CutOff && !changed(&view, shard) {
                cut_off(local, before.master(shard).unwrap_or_default()).await?;
                *struck_us = ledger.now_us().await?;
            }
        }
    }
    local.wait("a new epoch of each shard", SETTLE_WITHIN, all).await.map(drop)
}

async fn cut_off(local: &Local, master: &str) -> Result<()> {
    local.run(master, &["KVFAULT", "ISOLATE", &CUT_OFF_MS.to_string()]).await.map(drop)
}

impl Run {
    /// Describes any consistency violation in this run. In Async mode, a failed master's last writes may be
    /// lost.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let verdict = &self.report.verdict;
        let losses: Vec<_> = self.losses.iter().map(|(_, loss)| loss.clone()).collect();
        let clean = match self.mode {
            "Quorum" => verdict.clean(),
            _ => verdict.clean_but_missing() && scenario::lost_beyond_tails(&losses, &self.report).is_empty(),
        };
        (!clean).then(|| self.report.to_string())
    }

    /// The distribution of write outage durations, as table rows.
    #[must_use]
    pub fn rows(&self) -> String {
        let mut times: BTreeMap<Fault, Vec<f64>> = BTreeMap::new();
        self.losses.iter().for_each(|(fault, loss)| times.entry(*fault).or_default().push(loss.refused_ms));
        let mut text = String::new();
        for (fault, mut times) in times {
            times.sort_by(f64::total_cmp);
            let at = |share: usize| times.get((times.len() - 1) * share / 100).copied().unwrap_or_default();
            let what = match fault {
                Fault::Kill => "SIGKILL",
                Fault::Freeze => "SIGSTOP, SIGCONT",
                Fault::CutOff => "cut off from its shard, not from clients",
            };
            // Writing to a `String` cannot fail.
            let _ = writeln!(
                text,
                "| {} | {what} | {} | {:.0} ms | {:.0} ms | {:.0} ms | {:.0} ms | {:.0} ms |",
                self.mode,
                times.len(),
                at(0),
                at(50),
                at(90),
                at(99),
                at(100)
            );
        }
        text
    }
}

/// Runs half of the failovers in Quorum mode and half in Async mode, and returns the results as Markdown.
///
/// # Errors
/// If the cluster does not recover, or a guaranteed write was lost.
pub async fn measure(failovers: usize, seed: u64) -> Result<String> {
    let rounds = failovers.div_ceil(2 * a_round());
    let mut text =
        "| Mode | The master is lost by | Times | Writes refused: least | median | 90 % | 99 % | most |\n\
                    |---|---|---|---|---|---|---|---|\n"
            .to_owned();
    let mut tallies = String::new();
    for mode in ["Quorum", "Async"] {
        let run = run(mode, rounds, seed).await?;
        if let Some(problem) = run.problem() {
            return Err(Error::Unexpected(format!("{mode}, seed {seed}: {problem}")));
        }
        text += &run.rows();
        let (acked, missing) = (run.report.tally().acked, run.report.verdict.missing.count);
        let _ = write!(
            tallies,
            "\n{mode}: {missing} of {acked} acknowledged writes lost, in {} failovers.",
            run.losses.len()
        );
    }
    Ok(text + &tallies + &format!(" Seed {seed}."))
}
