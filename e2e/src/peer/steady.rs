//! Measures steady states, in which every write eventually removes a key: a full cache, and continuous expiration.

use std::io::{BufRead, BufReader};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use fastrand::Rng;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::container::Container;
use super::figures::Side;
use super::latency::{Schedule, Traffic, skewed};
use super::link::{Link, encode};
use super::process::{self, Clock};
use super::report::Report;
use super::servers::{Program, Server, move_to, until};
use super::stats::percentile;
use super::table::{Goal, Group, Row, Unit};
use super::throughput::CONNECTIONS;
use super::{Bench, CLIENT_CORE, Scale, client};
use crate::cluster::{Error, Result, info_number};

const PIPELINE: usize = 16;

/// The request rate at which latency is measured.
pub(super) const RATE: f64 = 30_000.0;

/// The new keys of the latency windows are numbered from here, beyond those of the pipelines.
const FIRST_TIMED_KEY: usize = 100_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// `SET` of new keys.
    Inserts,
    /// `SET` of new keys with a TTL of one second, without a memory limit.
    Expiring,
    /// `GET` of skewed keys that need four times the memory, and `SET` after each miss.
    CacheAside,
}

#[derive(Clone, Copy)]
struct State {
    workload: Workload,
    policy: &'static str,
    megabytes: usize,
    /// The value size.
    bytes: usize,
    /// Whether the server has a replica and an AOF.
    is_deployed: bool,
}

fn states(scale: Scale) -> Vec<State> {
    let full = |policy, bytes| State {
        workload: Workload::Inserts,
        policy,
        megabytes: 100,
        bytes,
        is_deployed: false,
    };
    let lru = full("allkeys-lru", 500);
    let (expiring, aside) = (
        State { workload: Workload::Expiring, megabytes: 0, ..full("noeviction", 100) },
        State { workload: Workload::CacheAside, ..lru },
    );
    let caches = [
        full("allkeys-lru", 100),
        lru,
        full("allkeys-lru", 4000),
        full("allkeys-lfu", 500),
        full("allkeys-random", 100),
        full("volatile-ttl", 100),
        aside,
    ];
    let deployed = |state: State| State { megabytes: 4 * state.megabytes, is_deployed: true, ..state };
    let mut all = caches.to_vec();
    all.push(expiring);
    all.extend([lru, expiring, aside].map(deployed));
    if scale.requests >= Scale::FULL.requests {
        all.extend(caches.map(|state| State { megabytes: 2000, ..state }));
    }
    all
}

impl State {
    fn rows(self) -> [Row; 4] {
        let Self { policy, megabytes, bytes, .. } = self;
        let name = match self.workload {
            Workload::Inserts => format!("{policy} at {megabytes} MiB, new keys of {bytes} bytes"),
            Workload::Expiring => format!("continuous expiration, {bytes} bytes"),
            Workload::CacheAside => format!("cache-aside at {megabytes} MiB, {bytes} bytes"),
        };
        let name = if self.is_deployed { format!("{name}, replica and AOF") } else { name };
        let resident =
            if megabytes == 0 { Goal::None } else { Goal::Value(1.15 * (megabytes << 20) as f64 / 1e6) };
        [
            Row::new(&name, Unit::PerSecond, Goal::Ratio(1.5)),
            Row::new(format!("{name}: p99"), Unit::Millis, Goal::Ratio(1.0)),
            Row::new(format!("{name}: p99.9"), Unit::Millis, Goal::Ratio(1.0)),
            Row::new(format!("{name}: resident memory"), Unit::Megabytes, resident),
        ]
        .map(|row| row.among(Group::Steady))
    }

    /// The arguments of `SET` that follow the value.
    fn options(self) -> &'static [&'static str] {
        match self.workload {
            Workload::Expiring => &["PX", "1000"],
            _ if self.policy.starts_with("volatile") => &["EX", "3600"],
            _ => &[],
        }
    }

    /// Whether the server is stopped between its turns, so that it can neither use idle time for background work nor
    /// delay the other servers. TTLs, replicas and AOF rewrites would not wait for it.
    fn is_isolated(self) -> bool {
        self.workload != Workload::Expiring && !self.is_deployed
    }

    /// The number of latency windows in a run, and the number of requests in each. The servers alternate after each
    /// window, because the speed of a virtual machine changes within seconds.
    fn windows(self, scale: Scale) -> (usize, usize) {
        let (windows, divisor) = if self.is_isolated() { (4, 25.0) } else { (1, 3.0) };
        (windows, (RATE * scale.latency.as_secs_f64() / divisor) as usize)
    }

    /// The approximate number of keys that fit in memory.
    fn capacity(self) -> usize {
        (self.megabytes << 20) / (self.bytes + 30)
    }
}

/// A server in a steady state, and its clients.
struct Loaded {
    state: State,
    links: Vec<BufReader<Link>>,
    schedule: Schedule,
    random: Rng,
    value: String,
    /// The number of the next new key.
    next_key: usize,
    server: Server,
    _replica: Option<Server>,
    _container: Option<Container>,
}

impl Loaded {
    /// Starts a server and fills it. A deployed server is limited to 1.25 times `maxmemory` if `is_limited`.
    fn new(program: &Program, state: State, scale: Scale, is_limited: bool) -> Result<Self> {
        let (maxmemory, aof) =
            (format!("{}mb", state.megabytes), if state.is_deployed { "yes" } else { "no" });
        let settings = [
            "--maxmemory",
            &maxmemory,
            "--maxmemory-policy",
            state.policy,
            "--appendonly",
            aof,
            "--repl-diskless-sync-delay",
            "0",
        ];
        let server = Server::start_with(program, &settings)?;
        let has_limit = is_limited && state.is_deployed && state.megabytes > 0;
        let container = has_limit
            .then(|| Container::around(server.pid(), (state.megabytes << 20) / 4 * 5))
            .transpose()?;
        let replica = state.is_deployed.then(|| Server::start_with(program, &settings)).transpose()?;
        if let Some(replica) = &replica {
            move_to(CLIENT_CORE, replica.pid())?;
            replica.link()?.query::<()>(&format!(
                "REPLICAOF {} {}",
                server.address.ip(),
                server.address.port()
            ))?;
            until(&mut server.link()?, "INFO replication", |info| info.contains("state=online"))?;
        }
        let links = (0..CONNECTIONS).map(|_| server.link().map(BufReader::new)).collect::<Result<_>>()?;
        let (random, value, next_key) = (Rng::with_seed(1), client::value(state.bytes), 4 * state.capacity());
        let (keys, interval) = (4 * state.capacity().max(1), Duration::from_secs_f64(1.0 / RATE));
        let schedule = Schedule::of(server.address, (keys, state.bytes), interval, state.windows(scale).1)?;
        let schedule = schedule.with(match state.workload {
            Workload::CacheAside => Traffic::CacheAside,
            _ => Traffic::Inserts { first: FIRST_TIMED_KEY, options: state.options() },
        });
        // A stopped server runs its overdue timers when it continues, and a warm-up would hide them.
        let schedule = if state.is_isolated() { schedule } else { schedule.warmed_up() };
        let mut loaded = Self {
            state,
            links,
            schedule,
            random,
            value,
            next_key,
            server,
            _replica: replica,
            _container: container,
        };
        loaded.run(Workload::Inserts, state.capacity() * 3 / 2)?;
        if state.workload == Workload::CacheAside {
            loaded.run(state.workload, state.capacity())?;
        }
        let evicted = info_number(&loaded.server.link()?.query::<String>("INFO stats")?, "evicted_keys");
        if state.megabytes > 0 && evicted == Some(0) {
            return Err(Error::Unexpected("the cache is not full".into()));
        }
        loaded.signal(Signal::SIGSTOP)?;
        Ok(loaded)
    }

    /// Sends at least `count` requests, and returns their number.
    fn run(&mut self, workload: Workload, count: usize) -> Result<usize> {
        let mut sent = 0;
        while sent < count {
            let mut draw = || match workload {
                Workload::CacheAside => skewed(&mut self.random, 4 * self.state.capacity()),
                _ => {
                    self.next_key += 1;
                    self.next_key - 1
                }
            };
            let mut keys: Vec<Vec<_>> =
                (0..CONNECTIONS).map(|_| (0..PIPELINE).map(|_| client::key(draw())).collect()).collect();
            if workload == Workload::CacheAside {
                sent += self.exchange("GET", &mut keys)?;
            }
            sent += self.exchange("SET", &mut keys)?;
        }
        Ok(sent)
    }

    /// Sends a pipeline on each connection, and keeps the keys that were not found. Returns the number of requests.
    fn exchange(&mut self, command: &str, keys: &mut [Vec<String>]) -> Result<usize> {
        let (count, mut bytes) = (keys.iter().map(Vec::len).sum(), Vec::new());
        let mut words = vec![command.as_bytes(), b""];
        if command == "SET" {
            words.push(self.value.as_bytes());
            words.extend(self.state.options().iter().map(|word| word.as_bytes()));
        }
        for (link, keys) in self.links.iter_mut().zip(&*keys) {
            bytes.clear();
            for key in keys {
                words.get_mut(1).into_iter().for_each(|word| *word = key.as_bytes());
                encode(&words, &mut bytes);
            }
            link.get_mut().send(&bytes)?;
        }
        for (link, keys) in self.links.iter_mut().zip(keys) {
            for key in std::mem::take(keys) {
                bytes.clear();
                link.read_until(b'\n', &mut bytes)?;
                match bytes.as_slice() {
                    b"+OK\r\n" => {}
                    b"$-1\r\n" => keys.push(key),
                    [b'$', ..] => _ = link.skip_until(b'\n')?,
                    other => {
                        return Err(Error::Unexpected(format!("unexpected reply: {}", other.escape_ascii())));
                    }
                }
            }
        }
        Ok(count)
    }

    /// Waits until the server has finished the work that the requests have caused.
    fn rest(&self) -> Result<()> {
        let mut link = self.server.link()?;
        if self.state.workload == Workload::Expiring {
            until(&mut link, "INFO keyspace", |info| !info.contains("keys="))?;
        }
        until(&mut link, "INFO persistence", |info| info.contains("aof_rewrite_in_progress:0"))
    }

    /// Runs `work` while the server is running. An isolated server is stopped afterwards.
    fn during_turn<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.signal(Signal::SIGCONT)?;
        let result = work(self)?;
        self.signal(Signal::SIGSTOP)?;
        Ok(result)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        if self.state.is_isolated() {
            kill(Pid::from_raw(self.server.pid().cast_signed()), signal).map_err(std::io::Error::from)?;
        }
        Ok(())
    }

    /// Returns the requests per CPU-second, and the resident memory in megabytes.
    fn throughput(&mut self, scale: Scale) -> Result<(f64, f64)> {
        let clock = Clock::Process(self.server.pid());
        let before_s = clock.seconds()?;
        let requests = self.run(self.state.workload, scale.requests)?;
        let resident = process::rss(self.server.pid())?;
        self.rest()?;
        Ok((requests as f64 / (clock.seconds()? - before_s), resident / 1e6))
    }

    /// Returns the latencies of one window, in milliseconds.
    fn window(&mut self) -> Result<Vec<f64>> {
        let times = match self.state.is_isolated() {
            true => self.schedule.run_uncontended(self.server.pid())?,
            false => self.schedule.run_until(&AtomicBool::new(false))?,
        };
        self.rest()?;
        Ok(times)
    }
}

/// Returns a value for each of the state's rows, for each server. The percentiles are those of all windows together,
/// so that a pause counts even if most windows have none.
fn round(sides: &mut [(Side, Loaded)], state: State, scale: Scale) -> Result<Vec<Vec<f64>>> {
    let mut results = Vec::new();
    for (_, loaded) in &mut *sides {
        // The first window follows directly, and sees any work that the pipelines have left.
        results.push(loaded.during_turn(|it| Ok((it.throughput(scale)?, it.window()?)))?);
    }
    for _ in 1..state.windows(scale).0 {
        for ((_, loaded), (_, times)) in sides.iter_mut().zip(&mut results) {
            times.extend(loaded.during_turn(Loaded::window)?);
        }
    }
    let values = |((per_cpu_s, resident), mut times): (_, Vec<f64>)| {
        times.sort_by(f64::total_cmp);
        vec![per_cpu_s, percentile(&times, 99.0), percentile(&times, 99.9), resident]
    };
    Ok(results.into_iter().map(values).collect())
}

pub(super) fn measure(bench: &Bench, rounds: usize, report: &mut Report) {
    for state in states(bench.scale) {
        report.attempt(&state.rows(), |report| {
            // The peers fork to rewrite their AOF, and would not survive the limit.
            let is_limited = |program: &Program| program.installation().is_some();
            let mut sides =
                bench.each(|program| Loaded::new(program, state, bench.scale, is_limited(program)))?;
            let mut runs = Vec::from_iter(sides.iter().map(|(side, _)| (*side, Vec::new())));
            for _ in 0..rounds {
                for ((_, runs), values) in runs.iter_mut().zip(round(&mut sides, state, bench.scale)?) {
                    runs.push(values);
                }
            }
            report.turns(&state.rows(), rounds, &mut runs, |runs| Ok(runs.pop().unwrap_or_default()));
            Ok(())
        });
    }
}
