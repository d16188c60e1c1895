//! Benchmarks our node against Valkey and Redis (the "peers") on one host: throughput, memory, snapshots,
//! latency and connections. The servers are measured in alternating runs ("turns"). The server has one core,
//! and the load generator another.
//!
//! [`Report`] schedules the runs. [`stats`], [`table`], `figures` and `page` compute and format the results.
//! [`servers`] starts servers, and `floor` is a no-op server used as a baseline. [`process`] reads kernel
//! statistics. `client`, `fill`, `link` and `tls` are the clients. Most other modules implement one benchmark
//! each. Failover is measured by [`crate::measure`].

use std::path::PathBuf;

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

use crate::cluster::{Error, Programs, Result};

pub mod active;
pub mod backup;
mod cache;
mod client;
mod commands;
mod connections;
mod container;
mod contention;
mod deployed;
mod figures;
mod fill;
mod floor;
mod latency;
mod link;
mod loading;
mod memory;
mod moves;
mod page;
pub mod process;
mod report;
mod scale;
pub mod servers;
mod snapshot;
pub mod stats;
mod steady;
mod steal;
mod sync;
pub mod table;
mod threads;
pub mod throughput;
pub mod tiering;
mod tls;

use figures::{Figures, Side};
use page::Columns;
pub use report::Report;
pub use scale::Scale;
use servers::Program;
use table::{Measured, Row};
use throughput::Generator;

/// The core that runs the server.
pub const SERVER_CORE: usize = 0;
/// The core that runs the clients.
pub const CLIENT_CORE: usize = 1;
/// Both cores.
const ALL_CORES: [usize; 2] = [SERVER_CORE, CLIENT_CORE];

/// The servers to compare, and the workload size.
pub struct Bench {
    ours: Program,
    peer: Program,
    second_peer: Option<Program>,
    generator: Generator,
    scale: Scale,
}

/// Each [`Scenario`] runs once per this many runs of the other rows.
const LONG: usize = 5;

/// A long-running benchmark that needs a fresh server.
trait Scenario {
    /// The table rows that this scenario measures.
    fn rows(&self) -> Vec<Row>;

    /// Whether the second peer takes part.
    fn has_all_peers(&self) -> bool {
        true
    }

    /// The number of runs, if the short benchmarks get `rounds`.
    fn rounds(&self, rounds: usize) -> usize {
        rounds.div_ceil(LONG)
    }

    /// Runs against a fresh instance of `program`, and returns one value per row.
    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>>;
}

fn scenarios(scale: Scale) -> Vec<Box<dyn Scenario>> {
    let mut all: Vec<Box<dyn Scenario>> = Vec::new();
    all.extend(threads::all().into_iter().map(|one| Box::new(one) as Box<dyn Scenario>));
    all.extend(memory::keys().into_iter().map(|one| Box::new(one) as Box<dyn Scenario>));
    all.extend(memory::collections(scale).into_iter().map(|one| Box::new(one) as Box<dyn Scenario>));
    all.push(Box::new(snapshot::Snapshot::of(scale)));
    all.push(Box::new(sync::FullSync::of(scale)));
    all.extend(moves::all(scale).map(|one| Box::new(one) as Box<dyn Scenario>));
    all.push(Box::new(latency::Latency::default()));
    all.push(Box::new(connections::Connections::of(scale)));
    all
}

impl Bench {
    /// Compares our node with the server in `KV_PEER` and, if set, `KV_PEER_REDIS`.
    ///
    /// # Errors
    /// If a binary is missing.
    pub fn find(scale: Scale) -> Result<Self> {
        let second = std::env::var_os("KV_PEER_REDIS").filter(|path| !path.is_empty());
        let second_peer = second.map(|path| Program::new(path.into())).transpose()?;
        Ok(Self { second_peer, ..Self::against(program()?, scale)? })
    }

    /// Compares our node with the `peer` binary, using the load generator from the same directory.
    ///
    /// # Errors
    /// If a binary is missing.
    pub fn against(peer: PathBuf, scale: Scale) -> Result<Self> {
        let generator = Generator::beside(&peer);
        let ours = Program::new(Programs::find()?.path("kv-node"))?;
        Ok(Self { ours, peer: Program::new(peer)?, second_peer: None, generator, scale })
    }

    /// Measures the rows whose name contains `pattern` (case-insensitive) `rounds` times. Most `others` rows
    /// get a fifth as many runs. The patterns `bare`, `commands`, `deployed`, `waiting`, `steady`, `loading` and
    /// `others` select whole tables.
    ///
    /// Blocks for minutes, and pins this thread to the client core. A failed row does not abort the
    /// benchmark; see [`Report::complete`].
    ///
    /// # Errors
    /// If there are fewer than two cores, or no row matches.
    pub fn report(&self, pattern: &str, rounds: usize) -> Result<Report> {
        pin_to(&[CLIENT_CORE])?;
        let peers = self.peers().map(|(_, peer)| peer.version.clone()).collect();
        let mut report = Report::new(Columns { ours: self.ours.version.clone(), peers }, pattern);
        let rounds = rounds.max(1);
        for measure in
            [throughput::measure, commands::measure, deployed::measure, steady::measure, loading::measure]
        {
            measure(self, rounds, &mut report);
        }
        for scenario in scenarios(self.scale) {
            let mut sides = Vec::from_iter(
                self.programs().filter(|(side, _)| *side <= Side::Peer(0) || scenario.has_all_peers()),
            );
            report.turns(&scenario.rows(), scenario.rounds(rounds), &mut sides, |program| {
                scenario.run(self, program)
            });
        }
        if report.is_empty() {
            return Err(Error::Unexpected(format!("no row matches {pattern:?}")));
        }
        Ok(report)
    }

    /// Like [`Bench::report`], but returns only the values for our node and the first peer.
    ///
    /// # Errors
    /// If a server fails, or no row matches.
    pub fn run(&self, pattern: &str, rounds: usize) -> Result<Vec<Measured>> {
        let report = self.report(pattern, rounds)?;
        report.complete()?;
        Ok(report.figures.into_iter().map(Figures::into_pair).collect())
    }

    /// Renders the generated section of docs/reference/benchmarks.md.
    #[must_use]
    pub fn section(&self, measured: &[Measured]) -> String {
        table::section(&table::machine(), &self.ours.version, &self.peer.version, measured)
    }

    fn peers(&self) -> impl Iterator<Item = (Side, &Program)> {
        (0..).map(Side::Peer).zip(std::iter::once(&self.peer).chain(&self.second_peer))
    }

    fn programs(&self) -> impl Iterator<Item = (Side, &Program)> {
        std::iter::once((Side::Ours, &self.ours)).chain(self.peers())
    }

    /// Calls `start` for each server binary.
    fn each<S>(&self, start: impl Fn(&Program) -> Result<S>) -> Result<Vec<(Side, S)>> {
        self.programs().map(|(side, program)| Ok((side, start(program)?))).collect()
    }
}

/// The server binary in `KV_PEER`.
///
/// # Errors
/// If the variable is not set.
pub fn program() -> Result<PathBuf> {
    std::env::var_os("KV_PEER").map(PathBuf::from).ok_or_else(|| {
        let text =
            "no peer to compare with: set KV_PEER to the path of a valkey-server (scripts/install/peer makes one)";
        Error::Unexpected(text.into())
    })
}

/// Pins this thread and its future children to these cores.
pub(crate) fn pin_to(cores: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    let all = cores.iter().try_for_each(|core| set.set(*core));
    all.and_then(|()| sched_setaffinity(Pid::from_raw(0), &set)).map_err(|error| {
        Error::Unexpected(format!("cannot keep the clients on cores {cores:?} (two are needed): {error}"))
    })
}
