//! Our node beside Valkey and Redis: throughput, memory, snapshots, latency and connections, measured in turns on one machine.
//! The server has one core, what loads it another.
//!
//! [`stats`], [`table`], `figures` and `page` are pure, and a [`Report`] deals out the turns. [`servers`] starts servers, and `floor`
//! is one that does nothing. [`process`] reads what the kernel tells of them; `client`, `fill`, `link` and `tls` talk to them. Most
//! other modules measure one kind of rows. Clusters and faults are measured by [`crate::measure`].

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

/// The core of the server.
pub const SERVER_CORE: usize = 0;
/// The core of all that loads it.
pub const CLIENT_CORE: usize = 1;
/// Those of both.
const ALL_CORES: [usize; 2] = [SERVER_CORE, CLIENT_CORE];

/// The programs that take part, and how much they have to do.
pub struct Bench {
    ours: Program,
    peer: Program,
    second_peer: Option<Program>,
    generator: Generator,
    scale: Scale,
}

/// A [`Scenario`] gets one turn for so many of the other rows.
const LONG: usize = 5;

/// Something long that is done to a new server, and what it tells.
trait Scenario {
    /// The rows of the table that it fills.
    fn rows(&self) -> Vec<Row>;

    /// Whether the second peer takes part.
    fn has_all_peers(&self) -> bool {
        true
    }

    /// Does it to a new server of `program`; one value for each row.
    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>>;
}

fn scenarios(scale: Scale) -> Vec<Box<dyn Scenario>> {
    let mut all: Vec<Box<dyn Scenario>> = Vec::new();
    all.extend(threads::all().into_iter().map(|one| Box::new(one) as Box<dyn Scenario>));
    all.extend(memory::keys().into_iter().map(|one| Box::new(one) as Box<dyn Scenario>));
    all.extend(memory::collections(scale).into_iter().map(|one| Box::new(one) as Box<dyn Scenario>));
    all.push(Box::new(snapshot::Snapshot::of(scale)));
    all.push(Box::new(sync::FullSync::of(scale)));
    all.extend([false, true].map(|files| Box::new(moves::Moves::of(scale, files)) as Box<dyn Scenario>));
    all.push(Box::new(latency::Latency::default()));
    all.push(Box::new(connections::Connections::of(scale)));
    all
}

impl Bench {
    /// Our node beside the server that KV_PEER names, and that of KV_PEER_REDIS if that is set.
    ///
    /// # Errors
    /// If one of them is missing.
    pub fn find(scale: Scale) -> Result<Self> {
        let second = std::env::var_os("KV_PEER_REDIS").filter(|path| !path.is_empty());
        let second_peer = second.map(|path| Program::new(path.into())).transpose()?;
        Ok(Self { second_peer, ..Self::against(program()?, scale)? })
    }

    /// Our node beside a server program; the load generator is the one beside that.
    ///
    /// # Errors
    /// If one of them is missing.
    pub fn against(peer: PathBuf, scale: Scale) -> Result<Self> {
        let generator = Generator::beside(&peer);
        let ours = Program::new(Programs::find()?.path("kv-node"))?;
        Ok(Self { ours, peer: Program::new(peer)?, second_peer: None, generator, scale })
    }

    /// Measures the rows whose name contains `pattern`, in any case, by so many turns; the table `others` gets a fifth as many. The
    /// patterns `bare`, `commands`, `deployed`, `waiting`, `loading` and `others` stand for whole tables. It blocks for minutes, and
    /// keeps this thread on the core of the clients. A row that fails does not end it: see [`Report::complete`].
    ///
    /// # Errors
    /// If there are no two cores, or no row is so called.
    pub fn report(&self, pattern: &str, rounds: usize) -> Result<Report> {
        pin_to(&[CLIENT_CORE])?;
        let peers = self.peers().map(|(_, peer)| peer.version.clone()).collect();
        let mut report = Report::new(Columns { ours: self.ours.version.clone(), peers }, pattern);
        let rounds = rounds.max(1);
        for measure in [throughput::measure, commands::measure, deployed::measure, loading::measure] {
            measure(self, rounds, &mut report);
        }
        for scenario in scenarios(self.scale) {
            let mut sides = Vec::from_iter(
                self.programs().filter(|(side, _)| *side <= Side::Peer(0) || scenario.has_all_peers()),
            );
            report.turns(&scenario.rows(), rounds.div_ceil(LONG), &mut sides, |program| {
                scenario.run(self, program)
            });
        }
        if report.is_empty() {
            return Err(Error::Unexpected(format!("no row is called like {pattern:?}")));
        }
        Ok(report)
    }

    /// As [`Bench::report`], for the values of our node and of the first peer.
    ///
    /// # Errors
    /// If a program fails, or no row is so called.
    pub fn run(&self, pattern: &str, rounds: usize) -> Result<Vec<Measured>> {
        let report = self.report(pattern, rounds)?;
        report.complete()?;
        Ok(report.figures.into_iter().map(Figures::into_pair).collect())
    }

    /// The section of docs/performance.md.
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

    /// What `start` makes of each program.
    fn each<S>(&self, start: impl Fn(&Program) -> Result<S>) -> Result<Vec<(Side, S)>> {
        self.programs().map(|(side, program)| Ok((side, start(program)?))).collect()
    }
}

/// The server program that KV_PEER names.
///
/// # Errors
/// If it names none.
pub fn program() -> Result<PathBuf> {
    std::env::var_os("KV_PEER").map(PathBuf::from).ok_or_else(|| {
        let text =
            "no peer to compare with: set KV_PEER to the path of a valkey-server (scripts/peer makes one)";
        Error::Unexpected(text.into())
    })
}

/// Keeps this thread, and all that it starts, on these cores.
pub(crate) fn pin_to(cores: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    let all = cores.iter().try_for_each(|core| set.set(*core));
    all.and_then(|()| sched_setaffinity(Pid::from_raw(0), &set)).map_err(|error| {
        Error::Unexpected(format!("cannot keep the clients on cores {cores:?} (two are needed): {error}"))
    })
}
