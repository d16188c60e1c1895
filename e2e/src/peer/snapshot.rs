//! Measures a snapshot under full write load: its memory use, duration and effect on latency.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::servers::{Program, Server};
use super::steal::Steal;
use super::table::{Goal, Row, Unit};
use super::throughput::Load;
use super::{Bench, Scale, Scenario, client, fill, process};
use crate::cluster::{Error, Result, info_number};

/// Value size in bytes.
const VALUE: usize = 64;
/// Upper bound on per-key memory in either server. Only used for the row label.
const KEY: usize = 113;
/// How long a snapshot may take.
const WITHIN: Duration = Duration::from_secs(300);
/// Polling interval for the server's state.
const LOOK: Duration = Duration::from_millis(20);
/// Interval between probe requests.
const PROBE: Duration = Duration::from_micros(500);
/// Memory sampling interval. This is longer, because counting pages shared with child processes costs CPU
/// time.
const COUNT: Duration = Duration::from_millis(200);

/// A snapshot of `keys` keys that are continuously overwritten at random.
pub(super) struct Snapshot {
    keys: usize,
}

impl Snapshot {
    pub(super) fn of(scale: Scale) -> Self {
        Self { keys: scale.snapshot_keys }
    }
}

impl Scenario for Snapshot {
    fn rows(&self) -> Vec<Row> {
        let size = format!("{:.1} GB", (self.keys * KEY) as f64 / 1e9);
        let row =
            |what: &str, unit, goal| Row::new(format!("snapshot of {size} under SETs: {what}"), unit, goal);
        vec![
            row("extra memory", Unit::Megabytes, Goal::Value(150.0)),
            row("duration", Unit::Seconds, Goal::Ratio(1.0)),
            row("SETs meanwhile", Unit::PerSecond, Goal::None),
            row("longest pause", Unit::Millis, Goal::Value(5.0)),
            row("longest pause just before it", Unit::Millis, Goal::None),
        ]
    }

    fn has_all_peers(&self) -> bool {
        false
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        let server = Server::start(program)?;
        fill::strings(&server, self.keys, VALUE)?;
        server.settled_rss()?;
        // Effectively unlimited: the generator is killed before it finishes.
        let load =
            Load { command: "SET", requests: 2_000_000_000, pipeline: 16, bytes: VALUE, keys: self.keys };
        let mut generator = bench.generator.start(&server, &load)?;
        let prober = Prober::start(server.address)?;
        std::thread::sleep(bench.scale.before_snapshot);
        let saved = save(&server)?;
        generator.runs()?; // the load must have lasted for the whole snapshot
        drop(generator);
        let (probes, steal) = prober.stop()?;
        // Skip the generator's startup, which would look like a server pause.
        let before = during(&probes, saved.began - bench.scale.before_snapshot / 2, saved.began - PROBE);
        let meanwhile = during(&probes, saved.began, saved.ended);
        let longest = |probes: &[Probe]| steal.times(probes).into_iter().fold(0.0, f64::max);
        let duration_s = (saved.ended - saved.began).as_secs_f64();
        let sets = (saved.commands - meanwhile.len() as f64) / duration_s;
        Ok(vec![saved.extra_mb, duration_s, sets, longest(&meanwhile), longest(&before)])
    }
}

/// The measurements of one snapshot.
struct Saved {
    began: Instant,
    ended: Instant,
    extra_mb: f64,
    /// Commands processed during the snapshot.
    commands: f64,
}

fn save(server: &Server) -> Result<Saved> {
    let mut connection = server.connect()?;
    let commands = |connection: &mut redis::Connection| -> Result<f64> {
        let stats = client::info(connection, "stats")?;
        Ok(info_number(&stats, "total_commands_processed").unwrap_or(0) as f64)
    };
    let memory_before = process::family_memory(server.pid())?;
    let commands_before = commands(&mut connection)?;
    let began = Instant::now();
    redis::cmd("BGSAVE").query::<String>(&mut connection)?;
    let (mut peak, mut counted) = (memory_before, began);
    let state = loop {
        std::thread::sleep(LOOK);
        let now = Instant::now();
        if now - counted >= COUNT {
            peak = peak.max(process::family_memory(server.pid())?);
            counted = Instant::now();
        }
        let state = client::info(&mut connection, "persistence")?;
        if info_number(&state, "rdb_bgsave_in_progress") == Some(0) {
            break state;
        }
        if now - began > WITHIN {
            return Err(Error::TooLate {
                what: "a snapshot".into(),
                waited_s: WITHIN.as_secs(),
                last: state,
            });
        }
    };
    let ended = Instant::now();
    let commands = commands(&mut connection)? - commands_before;
    if !state.lines().any(|line| line.trim_end() == "rdb_last_bgsave_status:ok") {
        return Err(Error::Unexpected(format!("the snapshot failed: {state}")));
    }
    peak = peak.max(process::family_memory(server.pid())?);
    Ok(Saved { began, ended, extra_mb: (peak - memory_before) / 1e6, commands })
}

/// The send time and latency of a completed request.
type Probe = (Instant, Duration);

/// The probes that were in flight between `from` and `to`.
fn during(probes: &[Probe], from: Instant, to: Instant) -> Vec<Probe> {
    probes.iter().filter(|(sent, took)| *sent + *took >= from && *sent <= to).copied().collect()
}

/// A client that repeatedly queries one key.
struct Prober {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<std::io::Result<(Vec<Probe>, Steal)>>,
}

impl Prober {
    fn start(address: SocketAddr) -> Result<Self> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(WITHIN))?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            // Raise the priority above the load generator's, so that the prober measures server pauses rather
            // than its own scheduling delays. Requires root.
            let _ = rustix::process::setpriority_process(None, -20);
            let (mut probes, mut steal) = (Vec::new(), Steal::new(Instant::now()));
            let request = format!("EXISTS {}\r\n", client::key(0));
            let mut reply = [0; 4]; // ":1\r\n"
            while !stopped.load(Ordering::Relaxed) {
                let sent = Instant::now();
                stream.write_all(request.as_bytes())?;
                stream.read_exact(&mut reply)?;
                probes.push((sent, sent.elapsed()));
                steal.sample(Instant::now());
                std::thread::sleep(PROBE);
            }
            Ok((probes, steal))
        });
        Ok(Self { stop, thread })
    }

    fn stop(self) -> Result<(Vec<Probe>, Steal)> {
        self.stop.store(true, Ordering::Relaxed);
        Ok(self.thread.join().map_err(|_| Error::Unexpected("the prober panicked".into()))??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_where_it_reaches_into_the_time() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let probe = |ms, took| (at(ms), Duration::from_millis(took));
        let probes = [probe(0, 40), probe(50, 10), probe(70, 20), probe(100, 90)];
        assert_eq!(during(&probes, at(45), at(95)), probes[1..3]);
        assert_eq!(during(&probes, at(30), at(95)), probes[..3]);
        assert_eq!(during(&probes, at(45), at(100)), probes[1..]);
        assert_eq!(during(&probes, at(200), at(300)), []);
    }
}
