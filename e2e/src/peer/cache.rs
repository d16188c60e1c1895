//! Compares our node with Valkey as a full cache whose value sizes and types change. Each has a replica, and
//! both get the same load at the same time. Our nodes run in cgroups limited to 1.25 × `maxmemory`, which
//! requires root. Valkey would not survive that limit.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::container::Container;
use super::servers::{Program, Server};
use super::{Bench, client, process, stats};
use crate::cluster::{Error, Result};

const MAXMEMORY: usize = 400 << 20;
const CONTAINER: usize = 500 << 20;
const POLICIES: [&str; 3] = ["allkeys-lru", "allkeys-lfu", "noeviction"];

/// The command that writes a value, and the value's mean size. Every eviction policy is tested with all phases, in
/// order.
const PHASES: [(&str, usize); 10] = [
    ("SET", 500),
    ("SET", 20_000),
    ("HSET", 2000),
    ("SET", 130_000),
    ("SET", 130),
    ("ZADD", 20_000),
    ("SET", 3000),
    ("RPUSH", 60_000),
    ("SADD", 8000),
    ("XADD", 5000),
];

/// The load per second, in value bytes. The request rate is capped at `REQUESTS`.
const BYTES: usize = 24 << 20;
const REQUESTS: usize = 25_000;
/// Batches per second.
const BATCHES: usize = 50;
/// Size of a collection element in bytes.
const ELEMENT: usize = 200;

/// A cache-aside client: it looks up keys, and writes the ones that miss.
struct Application {
    connection: BufReader<TcpStream>,
    random: fastrand::Rng,
    filler: Vec<u8>,
    requests: Vec<u8>,
    lookups: usize,
    hits: usize,
    refused: usize,
}

impl Application {
    fn request(requests: &mut Vec<u8>, words: &[&[u8]]) {
        let _ = write!(requests, "*{}\r\n", words.len());
        for word in words {
            let _ = write!(requests, "${}\r\n", word.len());
            requests.extend_from_slice(word);
            requests.extend_from_slice(b"\r\n");
        }
    }

    /// Sends the requests, and returns the first line of each reply.
    fn exchange(&mut self, count: usize) -> Result<Vec<String>> {
        self.connection.get_mut().write_all(&self.requests)?;
        self.requests.clear();
        let mut lines = (&mut self.connection).lines();
        let mut line = || lines.next().unwrap_or_else(|| Err(std::io::ErrorKind::UnexpectedEof.into()));
        let reply = |_| match line()? {
            first if first.starts_with('$') => Ok(line().map(|_| first)?),
            first if first.starts_with('-') && !first.starts_with("-OOM") => Err(Error::Unexpected(first)),
            first => Ok(first),
        };
        (0..count).map(reply).collect()
    }

    /// Runs one batch. A tenth of the requests go to the previous phase's hot keys, which keeps them cached.
    fn batch(&mut self, phase: usize, expires: bool) -> Result<()> {
        let kind = |phase: usize| PHASES.get(phase % PHASES.len()).copied().unwrap_or_default();
        let count = (BYTES / kind(phase).1).min(REQUESTS).div_ceil(BATCHES);
        let draw = |_| {
            let is_old = phase > 0 && self.random.u8(..10) == 0 && kind(phase - 1).1 < 10 * kind(phase).1;
            let (phase, keys) = if is_old { (phase - 1, MAXMEMORY / 10) } else { (phase, 4 * MAXMEMORY) };
            let number = self.random.f64().powi(3) * (keys / kind(phase).1) as f64;
            (phase, format!("{phase}:{}", number as usize))
        };
        let keys: Vec<_> = (0..count).map(draw).collect();
        keys.iter().for_each(|(_, key)| Self::request(&mut self.requests, &[b"TOUCH", key.as_bytes()]));
        let replies = self.exchange(count)?;
        let missing: Vec<_> = keys.iter().zip(replies).filter(|(_, reply)| reply == ":0").collect();
        (self.lookups, self.hits) = (self.lookups + count, self.hits + count - missing.len());
        for ((phase, key), _) in &missing {
            let (command, mean) = kind(*phase);
            // Seed from the key, so that both servers get the same values regardless of which keys miss.
            let mut random = fastrand::Rng::with_seed(
                key.bytes().fold(0, |seed, byte| u64::wrapping_mul(seed, 31) ^ u64::from(byte)),
            );
            let bytes = random.usize(mean * 3 / 4..mean * 3 / 2);
            let mut words = vec![command.as_bytes(), key.as_bytes()];
            let elements = self.filler.chunks(ELEMENT).take(bytes / ELEMENT);
            match command {
                "SET" => words.extend(self.filler.get(..bytes)),
                "RPUSH" | "SADD" => words.extend(elements),
                "ZADD" => words.extend(elements.flat_map(|element| [b"1", element])),
                _ => {
                    words.extend((command == "XADD").then_some(&b"*"[..]));
                    words.extend(elements.flat_map(|element| [element, b"1"]));
                }
            }
            Self::request(&mut self.requests, &words);
            if expires {
                let seconds = random.u32(5..90).to_string();
                Self::request(&mut self.requests, &[b"EXPIRE", key.as_bytes(), seconds.as_bytes()]);
            }
        }
        let replies = self.exchange(missing.len() * (1 + usize::from(expires)))?;
        self.refused += replies.iter().filter(|reply| reply.starts_with("-OOM")).count();
        Ok(())
    }
}

/// The p99 latency, in milliseconds, of a client that reads a key every 2 ms until `ended` is set.
fn p99(server: &Server, ended: &AtomicBool) -> Result<f64> {
    let (mut connection, mut times) = (server.connect()?, Vec::new());
    while !ended.load(Ordering::Relaxed) {
        let began = Instant::now();
        redis::cmd("GET").arg("probe").exec(&mut connection)?;
        times.push(began.elapsed().as_secs_f64() * 1000.0);
        std::thread::sleep(Duration::from_millis(2));
    }
    times.sort_by(f64::total_cmp);
    Ok(stats::percentile(&times, 99.0))
}

/// Forces a full resync of the replica.
fn synchronise(master: &Server, replica: &Server) -> Result<()> {
    let mut connection = replica.connect()?;
    redis::cmd("REPLICAOF").arg(&["NO", "ONE"]).exec(&mut connection)?;
    // A local write makes the replica diverge, which rules out a partial resync.
    redis::cmd("FUNCTION").arg("FLUSH").exec(&mut connection)?;
    Ok(redis::cmd("REPLICAOF").arg("127.0.0.1").arg(master.address.port()).exec(&mut connection)?)
}

/// Runs the cache workload, and returns one table row per eviction policy.
fn live(program: &Program, is_ours: bool, seconds: usize) -> Result<Vec<String>> {
    // Declared first, so that the cgroups are removed after their processes.
    let mut containers = Vec::new();
    let maxmemory = MAXMEMORY.to_string();
    let start = || {
        Server::start_with(
            &program.everywhere(),
            &["--maxmemory", &maxmemory, "--repl-diskless-sync-delay", "0"],
        )
    };
    let (master, replica) = (start()?, start()?);
    let mut name = program.version.clone();
    for server in [&master, &replica] {
        if is_ours {
            containers.push(Container::around(server.pid(), CONTAINER)?);
        } else if redis::cmd("CONFIG")
            .arg(&["SET", "activedefrag", "yes"])
            .exec(&mut server.connect()?)
            .is_ok()
        {
            name = format!("{} with `activedefrag`", program.version);
        }
    }
    synchronise(&master, &replica)?;
    let mut random = fastrand::Rng::with_seed(1);
    let filler = (0..200_000).map(|_| random.alphanumeric() as u8).collect();
    let connection = BufReader::new(TcpStream::connect(master.address)?);
    let mut application =
        Application { connection, random, filler, requests: Vec::new(), lookups: 0, hits: 0, refused: 0 };
    let batches = seconds * BATCHES / POLICIES.len() / PHASES.len();
    let mut rows = Vec::new();
    for (turn, policy) in POLICIES.into_iter().enumerate() {
        let mut connection = master.connect()?;
        redis::cmd("CONFIG").arg(&["SET", "maxmemory-policy", policy]).exec(&mut connection)?;
        let expires = policy == "noeviction";
        if expires {
            // Without eviction, the old keys would never be removed.
            redis::cmd("FLUSHALL").arg("ASYNC").exec(&mut connection)?;
        }
        (application.lookups, application.hits, application.refused) = (0, 0, 0);
        let (ended, began) = (AtomicBool::new(false), Instant::now());
        let mut load = || {
            for batch in 0..batches * PHASES.len() {
                if turn == 1 && batch == batches * PHASES.len() / 2 {
                    synchronise(&master, &replica)?;
                }
                application.batch(turn * PHASES.len() + batch / batches, expires)?;
                let due = Duration::from_secs(1) / BATCHES as u32 * batch as u32;
                std::thread::sleep(due.saturating_sub(began.elapsed()));
            }
            Ok::<_, Error>(())
        };
        let p99 = std::thread::scope(|scope| {
            let probe = scope.spawn(|| p99(&master, &ended));
            let loaded = load();
            ended.store(true, Ordering::Relaxed);
            loaded.and(joined(probe))
        })?;
        let peaks = [process::take_peak_rss(master.pid())?, process::take_peak_rss(replica.pid())?];
        let [of_master, of_replica] = peaks.map(|peak| peak / MAXMEMORY as f64);
        let hits = application.hits as f64 * 100.0 / application.lookups as f64;
        let refused = application.refused;
        rows.push(format!("| `{policy}` | {name} | {of_master:.2} | {of_replica:.2} | {hits:.1} % | {refused} | {p99:.1} ms |"));
    }
    if !client::info(&mut replica.connect()?, "replication")?.contains("master_link_status:up") {
        return Err(Error::Unexpected(format!(
            "the replica of {name} does not follow its master in the end"
        )));
    }
    Ok(rows)
}

fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Bench {
    /// Runs the load against both caches for `seconds`, and returns the table.
    ///
    /// # Errors
    /// If a server exits, or its memory cannot be limited.
    pub fn cache(&self, seconds: usize) -> Result<String> {
        let (ours, peers) = std::thread::scope(|scope| {
            let peers = scope.spawn(|| live(&self.peer, false, seconds));
            (live(&self.ours, true, seconds), joined(peers))
        });
        let mut table = "| policy | server | master | replica | hit rate | refused writes | p99 |\n|---|---|---|---|---|---|---|\n".to_owned();
        for (ours, peers) in ours?.iter().zip(peers?) {
            let _ = writeln!(table, "{ours}\n{peers}");
        }
        Ok(table)
    }
}
