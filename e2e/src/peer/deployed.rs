//! Compares an operator-managed shard with equivalently configured peers. The master has one core, and
//! everything else shares the other.

mod alike;
mod clients;
mod operated;
mod shard;

use super::figures::Side;
use super::floor::Floor;
use super::link::Link;
use super::process::Clock;
use super::report::Report;
use super::table::{Goal, Group, Row, Unit};
use super::throughput::{Load, pipelining};
use super::tls::Tls;
use super::{Bench, Scale};
use crate::cluster::Result;
use alike::Alike;
use clients::Script;
use operated::Operated;
use shard::{Nodes, Shard};

#[derive(Clone, Copy, Debug)]
enum Mode {
    Async,
    Quorum,
}

/// A row of the table.
struct Case {
    load: Load,
    through_proxy: bool,
    goal: Goal,
}

fn writes(scale: Scale) -> Load {
    Load { requests: scale.requests / 2, ..Load::strings("SET", 16, scale) }
}

impl Mode {
    fn replicas(self) -> usize {
        match self {
            Self::Async => 1,
            Self::Quorum => 2,
        }
    }

    fn cases(self, scale: Scale) -> Vec<Case> {
        let both = |load, goal| [false, true].map(|through_proxy| Case { load, through_proxy, goal });
        let reads = |pipeline, requests| Load { requests, ..Load::strings("GET", pipeline, scale) };
        let small = both(writes(scale), Goal::Ratio(1.3));
        // Each run writes three times the dataset size, so it always includes an AOF rewrite.
        let large = Load { requests: 3 * scale.served_keys, bytes: 1000, ..writes(scale) };
        match self {
            Self::Quorum => small.into(),
            Self::Async => both(reads(1, scale.requests / 12), Goal::None)
                .into_iter()
                .chain(both(reads(16, scale.requests), Goal::Ratio(1.3)))
                .chain(small)
                .chain([Case { load: large, through_proxy: false, goal: Goal::Ratio(2.0) }])
                .collect(),
        }
    }
}

impl Case {
    fn row(&self, mode: Mode, has_tls: bool) -> Row {
        let Load { command, bytes, pipeline, .. } = self.load;
        let tls = if has_tls { ", TLS" } else { "" };
        let proxy = if self.through_proxy { ", proxy" } else { "" };
        let name = format!("{mode:?}{tls}{proxy}: {command} of {bytes} bytes, {}", pipelining(pipeline));
        let row = Row::new(name, Unit::PerSecond, self.goal).among(Group::Deployed);
        // Omit the baseline ("floor") server for proxied runs. A proxy batches requests from many clients, so the
        // master makes fewer read calls than the baseline does.
        if self.through_proxy { row } else { row.with_floor() }
    }
}

/// A shard with its data and its clients.
struct Loaded {
    clients: Vec<Link>,
    clock: Clock,
    /// The nodes to wait for after a run. `None` if runs cause no background work.
    nodes: Option<Nodes>,
    /// The CPU clock at the end of the last run with writes.
    counted_s: Option<f64>,
}

impl Loaded {
    fn new(shard: &Shard, load: &Load, through_proxy: bool) -> Result<Self> {
        let nodes = shard.fill(load)?;
        let (clients, nodes) = (shard.clients(through_proxy)?, (load.command == "SET").then_some(nodes));
        Ok(Self { clients, clock: shard.master.clock, nodes, counted_s: None })
    }

    fn floor(floor: &Floor, tls: Option<Tls>) -> Result<Self> {
        let shard = Shard { master: floor.target, replicas: Vec::new(), proxy: floor.target.address, tls };
        Ok(Self { clients: shard.clients(false)?, clock: floor.target.clock, nodes: None, counted_s: None })
    }

    /// Requests per second.
    fn rate(&mut self, script: &Script) -> Result<f64> {
        let per_s = script.run(&mut self.clients)?;
        self.nodes.as_mut().map_or(Ok(()), Nodes::rest)?;
        Ok(per_s)
    }

    /// Requests per master CPU-second. An fsync may happen after the run that caused it, so for writes, CPU
    /// time between runs is charged to the next run.
    fn rate_by_processor(&mut self, script: &Script) -> Result<f64> {
        let before_s = self.counted_s.map_or_else(|| self.clock.seconds(), Ok)?;
        self.rate(script)?;
        let after_s = self.clock.seconds()?;
        self.counted_s = self.nodes.is_some().then_some(after_s);
        Ok(script.requests as f64 / (after_s - before_s))
    }
}

pub(super) fn measure(bench: &Bench, rounds: usize, report: &mut Report) {
    for mode in [Mode::Async, Mode::Quorum] {
        for has_tls in [false, true] {
            costs(bench, mode, has_tls, rounds, report);
        }
    }
    waiting(bench, rounds, report);
}

/// Measures the master's CPU cost per request for one shard configuration.
fn costs(bench: &Bench, mode: Mode, has_tls: bool, rounds: usize, report: &mut Report) {
    let cases = mode.cases(bench.scale);
    let rows: Vec<Row> = cases.iter().map(|case| case.row(mode, has_tls)).collect();
    report.attempt(&rows, |report| {
        let (tls, mut ours, mut peers) =
            (has_tls.then(Tls::new).transpose()?, Operated::new()?, Alike::default());
        let mut shards = Vec::new();
        for (side, program) in bench.programs() {
            let shard = match program.installation() {
                Some(programs) => ours.start(programs, mode, mode.replicas(), tls.as_ref())?,
                None => peers.start(program, mode.replicas(), tls.as_ref())?,
            };
            shards.push((side, shard));
        }
        for (Case { load, through_proxy, .. }, row) in cases.iter().zip(rows.chunks(1)) {
            report.attempt(row, |report| {
                let (floor, script) = (Floor::start(load.bytes, tls.clone())?, Script::new(load, false));
                let mut sides = Vec::new();
                for (side, shard) in &shards {
                    sides.push((*side, Loaded::new(shard, load, *through_proxy)?));
                }
                sides.push((Side::Floor, Loaded::floor(&floor, tls.clone())?));
                report.turns(row, rounds, &mut sides, |one| Ok(vec![one.rate_by_processor(&script)?]));
                Ok(())
            });
        }
        Ok(())
    });
}

/// Measures the throughput cost of waiting for a replica.
fn waiting(bench: &Bench, rounds: usize, report: &mut Report) {
    let rows = [
        Row::new("Async with two replicas", Unit::PerSecond, Goal::None),
        Row::new("Quorum, or `WAIT`", Unit::PerSecond, Goal::Ratio(1.0)),
        Row::new("Quorum, or `WAIT`, as a share of Async", Unit::Percent, Goal::Value(80.0)),
    ]
    .map(|row| row.among(Group::Waiting));
    report.attempt(&rows, |report| {
        let (load, mut ours, mut peers) = (writes(bench.scale), Operated::new()?, Alike::default());
        let [plain, with_wait] = [false, true].map(|waits| Script::new(&load, waits));
        let loaded = |shard: &Shard| Loaded::new(shard, &load, false);
        let mut sides = Vec::new();
        for (side, program) in bench.programs() {
            if let Some(programs) = program.installation() {
                let quick = ours.start(programs.clone(), Mode::Async, 2, None)?;
                let safe = ours.start(programs, Mode::Quorum, 2, None)?;
                sides.push((side, (loaded(&quick)?, loaded(&safe)?, &plain)));
            } else {
                let shard = peers.start(program, 2, None)?;
                sides.push((side, (loaded(&shard)?, loaded(&shard)?, &with_wait)));
            }
        }
        report.turns(&rows, rounds, &mut sides, |(quick, safe, script)| {
            let (quick, safe) = (quick.rate(&plain)?, safe.rate(script)?);
            Ok(vec![quick, safe, safe / quick * 100.0])
        });
        Ok(())
    });
}
