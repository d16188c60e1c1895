//! Measures throughput and server CPU time per request, using the Valkey or Redis load generator.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::figures::Side;
use super::floor::Floor;
use super::process::Clock;
use super::report::Report;
use super::servers::{Process, Server, on_cores};
use super::table::{Goal, Group, Row, Unit};
use super::{Bench, CLIENT_CORE, Scale, fill};
use crate::cluster::{Error, Result};

/// Number of client connections.
pub const CONNECTIONS: usize = 50;
/// String size in bytes.
const STRING: usize = 64;
/// Element size in bytes.
const ELEMENT: usize = 8;

/// A load generator.
#[derive(Clone, Debug)]
pub struct Generator(PathBuf);

/// The server under load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub address: SocketAddr,
    pub clock: Clock,
}

impl Target {
    pub(super) fn process(address: SocketAddr, pid: u32) -> Self {
        Self { address, clock: Clock::Process(pid) }
    }

    pub(super) fn all(servers: &[(Side, Server)], floor: &Floor) -> Vec<(Side, Self)> {
        let servers =
            servers.iter().map(|(side, server)| (*side, Self::process(server.address, server.pid())));
        servers.chain([(Side::Floor, floor.target)]).collect()
    }
}

/// A workload for the load generator.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// One of the generator's tests.
    pub command: &'static str,
    /// Total number of requests.
    pub requests: usize,
    /// Pipeline depth.
    pub pipeline: usize,
    /// Value size in bytes.
    pub bytes: usize,
    /// Number of distinct keys or elements to choose from at random.
    pub keys: usize,
}

impl Load {
    /// The standard SET or GET workload.
    #[must_use]
    pub fn strings(command: &'static str, pipeline: usize, scale: Scale) -> Self {
        let requests = scale.requests * if pipeline == 1 { 1 } else { Scale::PIPELINED };
        Self { command, requests, pipeline, bytes: STRING, keys: scale.served_keys }
    }

    /// Like [`Load::strings`], but sized to take a few hundred milliseconds.
    pub(super) fn turn(command: &'static str, pipeline: usize, scale: Scale) -> Self {
        let requests = if pipeline == 1 { scale.requests / 10 } else { scale.requests };
        Self { requests, ..Self::strings(command, pipeline, scale) }
    }

    /// The actual request count, since the generator sends only whole pipelines.
    fn requests(&self) -> usize {
        self.requests.next_multiple_of(CONNECTIONS * self.pipeline)
    }

    fn arguments(&self, address: SocketAddr) -> Vec<String> {
        let numbers = [
            ("-p", usize::from(address.port())),
            ("-c", CONNECTIONS),
            ("-n", self.requests()),
            ("-P", self.pipeline),
            ("-d", self.bytes),
            ("-r", self.keys),
        ];
        let mut all = vec!["-h".into(), address.ip().to_string()];
        all.extend(numbers.into_iter().flat_map(|(name, number)| [name.to_owned(), number.to_string()]));
        all.push("--csv".into());
        all
    }

    /// The arguments that choose the generator's test.
    fn test(&self) -> [String; 2] {
        ["-t".into(), self.command.to_lowercase()]
    }
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
pub struct Ran {
    /// Requests per second.
    pub per_s: f64,
    /// Server CPU time per request, in microseconds.
    pub cpu_us: f64,
    /// Main thread CPU time per request, in microseconds.
    pub main_us: f64,
}

impl Generator {
    /// Uses the load generator in the server's directory, or else `redis-benchmark` from `PATH`.
    #[must_use]
    pub fn beside(server: &Path) -> Self {
        let beside = ["valkey-benchmark", "redis-benchmark"].map(|name| server.with_file_name(name));
        Self(beside.into_iter().find(|path| path.is_file()).unwrap_or_else(|| "redis-benchmark".into()))
    }

    /// Runs a workload to completion.
    ///
    /// # Errors
    /// If the generator fails, or its output cannot be parsed.
    pub fn run(&self, server: &Server, load: &Load) -> Result<Ran> {
        self.send(server, load, &load.test())
    }

    /// Like [`Generator::run`], with this request in place of the load's test.
    ///
    /// # Errors If the generator fails, or the server replies with an error.
    pub fn send(&self, server: &Server, load: &Load, request: &[String]) -> Result<Ran> {
        self.send_to(Target::process(server.address, server.pid()), load, request)
    }

    /// Like [`Generator::run`], against a server that was started elsewhere.
    pub(super) fn run_at(&self, address: SocketAddr, pid: u32, load: &Load) -> Result<Ran> {
        self.send_to(Target::process(address, pid), load, &load.test())
    }

    pub(super) fn send_to(
        &self,
        Target { address, clock }: Target,
        load: &Load,
        request: &[String],
    ) -> Result<Ran> {
        let (before, before_main) = (clock.seconds()?, clock.main_thread_seconds()?);
        let output =
            on_cores(&[CLIENT_CORE], &self.0).args(load.arguments(address)).args(request).output()?;
        let cpu_s = clock.seconds()? - before;
        let main_s = clock.main_thread_seconds()? - before_main;
        let text = String::from_utf8_lossy(&output.stdout);
        let per_s = per_second(&text).filter(|_| output.status.success()).ok_or_else(|| Error::Command {
            command: self.0.display().to_string(),
            output: format!("{text}{}", String::from_utf8_lossy(&output.stderr)),
        })?;
        let each_us = |seconds: f64| seconds * 1e6 / load.requests() as f64;
        Ok(Ran { per_s, cpu_us: each_us(cpu_s), main_us: each_us(main_s) })
    }

    /// Runs a workload at low priority until the returned process is dropped.
    ///
    /// # Errors
    /// If the generator cannot be started.
    pub fn start(&self, server: &Server, load: &Load) -> Result<Process> {
        Process::on_cores(&[CLIENT_CORE], Path::new("nice"), |command| {
            command.args(["-n", "19"]).arg(&self.0).args(load.arguments(server.address)).args(load.test());
            command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        })
    }
}

/// The column `rps` of the last line of the generator's CSV.
fn per_second(csv: &str) -> Option<f64> {
    let cells = |line: &str| -> Vec<String> {
        line.trim_end().trim_matches('"').split("\",\"").map(str::to_owned).collect()
    };
    let lines: Vec<&str> = csv.lines().filter(|line| line.starts_with('"')).collect();
    let column = cells(lines.first()?).iter().position(|name| name == "rps")?;
    cells(lines.last()?).get(column)?.parse().ok()
}

/// A command, without or with pipelining.
struct Throughput {
    command: &'static str,
    pipeline: usize,
    /// Target speedup over the peer.
    goal: f64,
}

/// All benchmarked configurations.
fn all() -> Vec<Throughput> {
    let strings = [(1, 1.1), (16, 1.3), (64, 1.3)]
        .into_iter()
        .flat_map(|(pipeline, goal)| ["SET", "GET"].map(|command| Throughput { command, pipeline, goal }));
    let elements =
        ["HSET", "ZADD", "LPUSH", "SADD"].map(|command| Throughput { command, pipeline: 16, goal: 1.2 });
    strings.chain(elements).collect()
}

impl Throughput {
    fn is_string(&self) -> bool {
        matches!(self.command, "SET" | "GET")
    }

    fn rows(&self) -> [Row; 2] {
        let name = format!("{}, {}", self.command, pipelining(self.pipeline));
        let cpu = Row::new(format!("{name}: server's CPU time"), Unit::Micros, Goal::Ratio(1.0 / self.goal));
        let cpu = if self.is_string() { cpu.with_floor() } else { cpu };
        [Row::new(name, Unit::PerSecond, Goal::Ratio(self.goal)), cpu].map(|row| row.among(Group::Bare))
    }

    fn run(&self, bench: &Bench, rounds: usize, report: &mut Report) -> Result<()> {
        let (servers, floor) = (bench.each(Server::start)?, Floor::start(STRING, None)?);
        let mut load = Load::turn(self.command, self.pipeline, bench.scale);
        if self.is_string() {
            servers.iter().try_for_each(|(_, server)| fill::strings(server, load.keys, load.bytes))?;
        } else {
            load = Load { bytes: ELEMENT, requests: load.requests / 2, ..load };
        }
        report.turns(&self.rows(), rounds, &mut Target::all(&servers, &floor), |target| {
            let ran = bench.generator.send_to(*target, &load, &load.test())?;
            Ok(vec![ran.per_s, ran.cpu_us])
        });
        Ok(())
    }
}

pub(super) fn measure(bench: &Bench, rounds: usize, report: &mut Report) {
    for one in all() {
        report.attempt(&one.rows(), |report| one.run(bench, rounds, report));
    }
}

/// Formats a pipeline depth for a row label.
pub(super) fn pipelining(pipeline: usize) -> String {
    if pipeline == 1 { "no pipelining".into() } else { format!("pipeline {pipeline}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_taken_from_its_column() {
        let csv = "\"test\",\"rps\",\"avg_latency_ms\"\n\"SET\",\"63011.97\",\"0.412\"\n";
        assert_eq!(per_second(csv), Some(63011.97));
        let warned = format!("WARNING: no CONFIG\n{csv}");
        assert_eq!(per_second(&warned), Some(63011.97));
        let script =
            "\"test\",\"rps\",\"avg\"\n\"EVAL return redis.call('GET', KEYS[1]) 1 key\",\"5.50\",\"1\"\n";
        assert_eq!(per_second(script), Some(5.5));
        assert_eq!(per_second("\"test\",\"rps\"\n"), None);
        assert_eq!(per_second("Could not connect\n"), None);
    }
}
