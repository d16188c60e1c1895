//! Records client operations on a local cluster in Quorum mode under faults, and checks that the history is
//! linearizable.

pub mod checker;
mod client;
mod faults;
mod operation;

use std::fs::File;
use std::io::{BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use fastrand::Rng;
use tokio::task::JoinSet;

use crate::cluster::local::Local;
use crate::cluster::{Error, Result};
use crate::sandbox::Sandbox;
use crate::scenario;
use client::{Client, Kind, Shared};
use faults::Faults;
use operation::Operation;

/// How many clients there are of each kind.
const CLIENTS: usize = 6;

/// The length and seed of a history.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Minimum number of completed operations.
    pub operations: u64,
    /// Minimum number of faults.
    pub faults: usize,
    /// How long a client waits between two requests.
    pub pause: Duration,
    /// The seed of requests and faults.
    pub seed: u64,
    /// If set, each round of faults adds or removes a key group with the history's keys and this many others.
    pub group_size: Option<u64>,
    /// Whether to inject partial failures too, which requires root.
    pub partial_failures: bool,
}

/// Records and checks a history. Returns the verdict and a summary of the faults.
///
/// # Errors
/// If the cluster does not recover, or the history is not linearizable. In the latter case, the history file
/// is kept.
pub async fn run(options: Options) -> Result<String> {
    if !checker::is_available() {
        return Err(Error::Unexpected("the linearizability checker requires Go 1.24: install it".into()));
    }
    let began = Instant::now();
    let (history, faults) = if options.partial_failures {
        let sandboxed = move || Sandbox::run(async |sandbox| record(options, Some(sandbox)).await);
        tokio::task::spawn_blocking(sandboxed).await.map_err(std::io::Error::from)??
    } else {
        record(options, None).await?
    };
    let seconds = began.elapsed().as_secs();
    let mut folder = tempfile::Builder::new().prefix("kv-history-").tempdir()?;
    let path = folder.path().join("history");
    let mut file = BufWriter::new(File::create(&path)?);
    history.iter().try_for_each(|operation| writeln!(file, "{operation}"))?;
    file.flush()?;
    let verdict = checker::check(&path).await.inspect_err(|_| folder.disable_cleanup(true))?;
    let unknown = history.iter().filter(|operation| operation.returned.is_none()).count();
    let (total, reshards, counts, seed) = (faults.total(), faults.reshards, faults.counts, options.seed);
    Ok(format!(
        "{verdict}, {unknown} of unknown outcome\n\
         {total} faults in {seconds} s: {counts:?}, and {reshards} changes of shards; seed {seed}"
    ))
}

async fn record(options: Options, sandbox: Option<&Sandbox>) -> Result<(Vec<Operation>, Faults)> {
    let mut random = Rng::with_seed(options.seed);
    let mut faults = Faults::new(random.fork(), options.group_size.is_some());
    let manifest = faults::cluster(faults::FIRST.shards, false);
    let mut local = match sandbox {
        Some(sandbox) => Local::up_sandboxed(&manifest, sandbox)?,
        None => Local::up(&manifest).await?,
    };
    scenario::settled(&local, faults::FIRST).await?;
    let shared = Arc::new(Shared::new(local.access().await?, local.proxy().await?));
    let idle_keys = options.group_size.unwrap_or(0);
    shared.increment_idle_keys(idle_keys, 1).await?;
    let kinds = [Kind::Proxied, Kind::Direct, Kind::Sticky].repeat(CLIENTS);
    let mut last = Client::new(kinds.len(), Kind::Direct, shared.clone(), random.fork());
    let mut clients = JoinSet::new();
    for (id, kind) in kinds.into_iter().enumerate() {
        clients.spawn(Client::new(id, kind, shared.clone(), random.fork()).run(options.pause));
    }
    let per_fault = options.operations.div_ceil(options.faults.max(1) as u64);
    while faults.total() < options.faults.max(1) {
        faults.round(&mut local, sandbox).await?;
        let completed = shared.complete(per_fault.saturating_mul(faults.total() as u64)).await?;
        eprintln!("{} faults, {completed} operations", faults.total());
    }
    shared.ends.store(true, Relaxed);
    let mut history = clients.join_all().await.concat();
    last.read_all().await?;
    shared.increment_idle_keys(idle_keys, 2).await?;
    history.append(&mut last.history);
    Ok((history, faults))
}
