//! Compares failover with Valkey and Sentinel, using local processes, the same faults and the same clients.
//!
//! `signals` measures crashes, hangs and switchovers, and `partial` measures partial failures. Both need root.

pub mod load;
pub mod ours;
mod outage;
mod partial;
mod rows;
mod signals;
mod valkey;
pub mod writer;

use std::num::NonZeroUsize;
use std::path::Path;

use clap::builder::PossibleValuesParser;

use crate::cluster::Result;
use crate::peer::servers::Program;
use crate::sandbox::Host;
use rows::ROWS;

/// The name in `--rows` that selects the table of crashes, hangs and switchovers.
const SIGNALS: &str = "signals";

/// What to compare.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// The partial failures to run, separated by commas. `signals` selects crashes, hangs and switchovers
    /// [default: all]
    #[arg(long, value_delimiter = ',', value_parser = row_names())]
    rows: Vec<String>,
    /// Runs of each crash, hang and switchover.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each partial failure.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(10..=600))]
    seconds: u64,
    /// Number of partial failures to run in parallel, each against both systems [default: half of the cores]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
}

fn row_names() -> PossibleValuesParser {
    PossibleValuesParser::new(ROWS.iter().map(|row| row.name).chain([SIGNALS]))
}

impl Options {
    fn selects(&self, name: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|row| row == name)
    }
}

/// How the two replicas are connected to the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Topology {
    Star,
    Chain,
}

/// Calls `check` until it returns a value.
async fn poll<T>(check: impl AsyncFn() -> Option<T>) -> T {
    loop {
        if let Some(found) = check().await {
            return found;
        }
        tokio::time::sleep(crate::cluster::POLL).await;
    }
}

/// A master and its replicas with automatic failover.
trait World {
    /// The Sentinel addresses.
    fn sentinels(&self) -> Vec<String>;

    /// Waits until all servers are running and in sync. Returns them with the master first, and a direct replica
    /// second.
    async fn settled(&mut self) -> Result<Vec<Host>>;

    /// Restarts the servers that exited a second ago. Call this repeatedly.
    fn restart_exited(&mut self) -> Result<()>;

    /// Waits until the system reports a problem, and describes it. A master other than `master` counts too.
    async fn complaint(&self, master: &Host) -> String;
}

/// Runs the selected faults against both systems, and returns the results as Markdown. `peer` is the Valkey server
/// binary, which also runs the Sentinels.
///
/// # Errors
/// If a binary is missing, or either system does not start.
pub fn compare(peer: &Path, options: &Options) -> Result<String> {
    let version = Program::new(peer.to_owned())?.version;
    let mut tables = Vec::new();
    if options.selects(SIGNALS) {
        tables.push(signals::compare(peer, &version, options.rounds)?);
    }
    if ROWS.iter().any(|row| options.selects(row.name)) {
        tables.push(partial::compare(peer, &version, options)?);
    }
    Ok(tables.join("\n"))
}
