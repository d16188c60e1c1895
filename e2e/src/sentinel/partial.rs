//! Measures the outage, the lost writes and the time until a partial failure is reported.

use std::fmt;
use std::num::NonZeroUsize;
use std::path::Path;
use std::thread::{Builder, ScopedJoinHandle};
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::time::{sleep, timeout};

use super::load::Load;
use super::ours::Ours;
use super::outage::Outage;
use super::rows::{Extra, ROWS, Row, Target};
use super::valkey::Valkey;
use super::writer::{Workload, Writer};
use super::{Options, Topology, World};
use crate::cluster::local::signal;
use crate::cluster::{Error, Result};
use crate::sandbox::{Host, Injected, Sandbox};

/// Writes of each client before the fault.
const WARM_UP: usize = 30;
/// How often exited servers are looked for.
const SUPERVISION: Duration = Duration::from_millis(500);
/// How long no problem may be reported before the fault.
const QUIET: Duration = Duration::from_millis(300);
/// How long a fault is in effect before the master gets a signal.
const BEFORE_SIGNAL: Duration = Duration::from_secs(5);
/// The default timeout of glibc's resolver.
const DNS_TIMEOUT_SECONDS: u8 = 5;
/// The table cells of a run that could not be completed.
const FAILED: &str = "failed | - | -";

/// The results of one system in one row.
struct Outcome {
    /// The outage of the client that was affected most.
    outage: Outage,
    lost: usize,
    /// When the fault was first reported, and how.
    reported: Option<(Duration, String)>,
    duration: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} | {} | ", self.outage, self.lost)?;
        match &self.reported {
            Some((after, _)) => write!(out, "{:.1} s", after.as_secs_f64()),
            None => write!(out, "> {} s", self.duration.as_secs()),
        }
    }
}

/// Runs the selected rows, each against both systems at the same time.
pub(super) fn compare(peer: &Path, version: &str, options: &Options) -> Result<String> {
    let duration = Duration::from_secs(options.seconds);
    let jobs =
        options.jobs.map_or(std::thread::available_parallelism()?.get().div_ceil(2), NonZeroUsize::get);
    let rows: Vec<&Row> = ROWS.iter().filter(|row| options.selects(row.name)).collect();
    let mut page = format!(
        "Each fault lasts {} s. Lost writes are acknowledged writes that the final master is missing.\n\n\
         | Fault | kv-node: outage | Lost writes | Reported after | {version}: outage | Lost writes | Reported after |\n\
         |---|---|---|---|---|---|---|\n",
        options.seconds
    );
    let independent = rows.chunk_by(|one, next| one.extra != Extra::Load && next.extra != Extra::Load);
    for batch in independent.flat_map(|rows| rows.chunks(jobs)) {
        page += &std::thread::scope(|scope| {
            let mut running = Vec::new();
            for &row in batch {
                let start = |system: &str, peer| {
                    let thread = Builder::new().name(format!("{} on {system}", row.name));
                    thread.spawn_scoped(scope, move || run(row, peer, duration))
                };
                running.push((row, start("kv-node", None)?, start(version, Some(peer))?));
            }
            let line = |(row, ours, theirs): (&Row, _, _)| {
                format!("| {} | {} | {} |\n", row.text, cells(ours), cells(theirs))
            };
            Ok::<String, Error>(running.into_iter().map(line).collect())
        })?;
    }
    if page.contains(FAILED) {
        return Err(Error::Unexpected(format!("some rows could not be measured\n\n{page}")));
    }
    Ok(page)
}

/// Waits for a run, logs its details, and returns its table cells.
fn cells(run: ScopedJoinHandle<'_, Result<Outcome>>) -> String {
    let name = run.thread().name().unwrap_or_default().to_owned();
    match run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
        Ok(outcome) => {
            eprintln!(
                "{name}: {outcome} | {}",
                outcome.reported.as_ref().map_or("not reported", |(_, how)| how)
            );
            outcome.to_string()
        }
        Err(error) => {
            eprintln!("{name}: {error}");
            FAILED.to_owned()
        }
    }
}

/// Runs a row in a new sandbox, against Valkey if `peer` is set.
fn run(row: &Row, peer: Option<&Path>, duration: Duration) -> Result<Outcome> {
    Sandbox::run(async |sandbox| {
        if row.extra == Extra::Volumes {
            sandbox.enable_volumes()?;
        }
        if row.needs_dns() {
            sandbox.enable_dns(DNS_TIMEOUT_SECONDS).await?;
        }
        if let Some(peer) = peer {
            return measure(sandbox, &mut Valkey::start(sandbox, peer, row.topology())?, row, duration).await;
        }
        let topology = if row.topology() == Topology::Chain { "Chain" } else { "Star" };
        let spec = json!({"proxy": {"replicas": 0}, "replication": {"topology": {"type": topology}}});
        measure(sandbox, &mut Ours::start(sandbox, 2, &spec).await?, row, duration).await
    })
}

async fn measure(
    sandbox: &Sandbox,
    world: &mut impl World,
    row: &Row,
    duration: Duration,
) -> Result<Outcome> {
    let hosts = world.settled().await?;
    let sentinels = world.sentinels();
    let load = if row.extra == Extra::Load { Some(Load::start(&sentinels).await?) } else { None };
    let [pooled, reconnecting] =
        [Workload::POOLED, Workload::RECONNECTING].map(|it| Writer::start(&sentinels, it));
    tokio::try_join!(pooled.wait_for_more(WARM_UP), reconnecting.wait_for_more(WARM_UP))?;
    let [master, replica, ..] = hosts.as_slice() else {
        return Err(Error::Unexpected("there is no replica".into()));
    };
    if let Ok(complaint) = timeout(QUIET, world.complaint(master)).await {
        return Err(Error::Unexpected(format!("a problem was reported before the fault: {complaint}")));
    }

    let faults = inject(sandbox, row.target, master, replica)?;
    if let Some(which) = row.signal() {
        sleep(BEFORE_SIGNAL).await;
        signal(master.pid, which)?;
    }
    let (began, mut reported) = (Instant::now(), None);
    while let Some(left) = duration.checked_sub(began.elapsed()) {
        let slice = left.min(SUPERVISION);
        match reported {
            None => {
                reported =
                    timeout(slice, world.complaint(master)).await.ok().map(|how| (began.elapsed(), how))
            }
            Some(_) => sleep(slice).await,
        }
        // In other rows, a master that returns just as it is being replaced would make Valkey lose writes.
        if row.extra == Extra::Crash {
            world.restart_exited()?;
        }
    }
    let outage = pooled.stop(began).max(reconnecting.stop(began));
    drop((load, faults));
    Ok(Outcome { outage, lost: pooled.lost().await? + reconnecting.lost().await?, reported, duration })
}

fn inject<'a>(
    sandbox: &'a Sandbox,
    target: Target,
    master: &Host,
    replica: &Host,
) -> Result<Vec<Injected<'a>>> {
    match target {
        Target::Master(fault) => Ok(vec![sandbox.inject(master, fault)?]),
        Target::MiddleOfChain(faults) => faults.iter().map(|fault| sandbox.inject(replica, *fault)).collect(),
        Target::DnsOutage => Ok(vec![sandbox.drop_dns_queries()?]),
        Target::StaleDns => Ok(vec![sandbox.make_dns_record_stale(master, replica)?]),
    }
}
