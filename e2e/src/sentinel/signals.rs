//! Measures the outage when the master crashes, hangs, is stopped or is switched over.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::ours::Ours;
use super::valkey::Valkey;
use super::writer::{MASTER, Workload, Writer};
use super::{Topology, World};
use crate::cluster::local::signal;
use crate::cluster::{Error, Result};
use crate::sandbox::{Host, Sandbox};
use crate::scenario::{SETTLE_WITHIN, median};

/// Delay before retrying `SENTINEL FAILOVER`.
const AGAIN: Duration = Duration::from_millis(100);

/// Number of writes to wait for before and after a fault.
const WRITES: usize = 200;

/// A fault to inject into the master.
#[derive(Clone, Copy)]
enum Fault {
    Signal(Signal),
    /// Freeze the master until it is replaced.
    Freeze,
    /// `SENTINEL FAILOVER`.
    Switchover,
}

const FAULTS: [(&str, Fault); 4] = [
    ("`kill -9`", Fault::Signal(Signal::SIGKILL)),
    ("SIGSTOP, and SIGCONT after the failover", Fault::Freeze),
    ("SIGTERM", Fault::Signal(Signal::SIGTERM)),
    ("`SENTINEL FAILOVER`", Fault::Switchover),
];

/// The results for one kind of fault.
struct Series {
    refused: Vec<f64>,
    acknowledged: usize,
    missing: usize,
}

impl Series {
    fn cell(&self) -> String {
        let worst = self.refused.iter().copied().fold(0.0, f64::max);
        let refused = median(&self.refused);
        format!("{refused:.0} ms, {worst:.0} ms; {} of {}", self.missing, self.acknowledged)
    }
}

/// Runs each fault `rounds` times against both systems.
pub(super) fn compare(peer: &Path, version: &str, rounds: usize) -> Result<String> {
    let ours = |name: &str, spec: Value| {
        Sandbox::run(async |sandbox| all(&mut Ours::start(sandbox, 2, &spec).await?, name, rounds).await)
    };
    let asynchronous = ours("Async", json!({}))?;
    let quorum = ours("Quorum", json!({"replication": {"acknowledge": {"mode": "Quorum", "copies": 2}}}))?;
    let theirs = Sandbox::run(async |sandbox| {
        all(&mut Valkey::start(sandbox, peer, Topology::Star)?, version, rounds).await
    })?;
    let mut page = format!(
        "Writes refused, median and worst of {rounds}; acknowledged writes that are missing in the end.\n\n\
         | of a master | kv-node, Async | kv-node, Quorum | {version}, 3 sentinels |\n|---|---|---|---|\n"
    );
    let rows = FAULTS.iter().zip(asynchronous).zip(quorum).zip(theirs);
    for ((((fault, _), asynchronous), quorum), theirs) in rows {
        let (asynchronous, quorum, theirs) = (asynchronous.cell(), quorum.cell(), theirs.cell());
        page += &format!("| {fault} | {asynchronous} | {quorum} | {theirs} |\n");
    }
    Ok(page)
}

async fn all(world: &mut impl World, name: &str, rounds: usize) -> Result<Vec<Series>> {
    let mut all = Vec::new();
    for (text, fault) in FAULTS {
        let series = series(world, fault, rounds).await?;
        eprintln!("{name}: {text}: {}", series.cell());
        all.push(series);
    }
    Ok(all)
}

async fn series(world: &mut impl World, fault: Fault, rounds: usize) -> Result<Series> {
    world.settled().await?;
    let writer = Writer::start(&world.sentinels(), Workload::RAPID);
    let mut refused = Vec::new();
    for _ in 0..rounds {
        let master = settled_master(world).await?;
        writer.wait_for_more(WRITES).await?;
        let began = Instant::now();
        match fault {
            Fault::Signal(which) => signal(master.pid, which)?,
            Fault::Freeze => signal(master.pid, Signal::SIGSTOP)?,
            Fault::Switchover => switch_over(&world.sentinels()).await?,
        }
        writer.wait_for_more(WRITES).await?;
        if matches!(fault, Fault::Freeze) {
            signal(master.pid, Signal::SIGCONT)?;
        }
        let after = settled_master(world).await?;
        writer.wait_for_more(WRITES).await?;
        if after.port == master.port {
            return Err(Error::Unexpected(format!("{} is still the master", master.address())));
        }
        refused.push(writer.longest_ms(began));
    }
    let missing = writer.lost().await?;
    Ok(Series { refused, acknowledged: writer.acknowledged(), missing })
}

async fn settled_master(world: &mut impl World) -> Result<Host> {
    world.settled().await?.into_iter().next().ok_or_else(|| Error::Unexpected("there is no master".into()))
}

async fn switch_over(sentinels: &[String]) -> Result<()> {
    let first = sentinels.first().ok_or_else(|| Error::Unexpected("there is no sentinel".into()))?;
    let access = crate::ledger::route::Access::default();
    let mut sentinel = access.connect(first, Duration::from_secs(5)).await?;
    let began = Instant::now();
    loop {
        let answer = redis::cmd("SENTINEL").arg("FAILOVER").arg(MASTER).query_async(&mut sentinel).await;
        match answer {
            // Both systems reject a failover shortly after the previous one.
            Err(error) if error.code() == Some("INPROG") && began.elapsed() < SETTLE_WITHIN => {
                tokio::time::sleep(AGAIN).await;
            }
            answer => return Ok(answer?),
        }
    }
}
