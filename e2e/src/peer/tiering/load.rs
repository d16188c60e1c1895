//! The benchmark datasets and clients.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use redis::{Cmd, Connection, Value};

use crate::cluster::{Error, Result};
use crate::peer::stats::percentile;
use crate::peer::{client, process};

const CLIENTS: usize = 50;
/// Measured runs per server, after one warm-up run.
const TURNS: usize = 3;
const TURN: Duration = Duration::from_secs(3);
/// The Zipf exponent used by YCSB.
const SKEW: f64 = 0.99;
/// Primes larger than any key count. Multiplying key numbers by such a prime, modulo the count, permutes the keys.
const SHUFFLES: [usize; 4] = [1_000_000_007, 2_654_435_761, 1_500_450_271, 3_267_000_013];

/// A running server.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub address: SocketAddr,
    pub pid: u32,
}

impl Target {
    fn connect(self) -> Result<Connection> {
        Ok(redis::Client::open(format!("redis://{}", self.address))?.get_connection()?)
    }

    /// Waits until the server's background work has finished, and returns the elapsed seconds.
    pub(super) fn calm(self) -> Result<f64> {
        const QUIET: Duration = Duration::from_millis(1500);
        let began = Instant::now();
        loop {
            let (before, seconds) = (process::cpu_s(self.pid)?, began.elapsed().as_secs_f64());
            std::thread::sleep(QUIET);
            if process::cpu_s(self.pid)? - before < QUIET.as_secs_f64() / 20.0 {
                return Ok(seconds);
            }
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Data {
    Strings,
    Hash,
    SortedSet,
}

impl Data {
    /// Size of a value or member in bytes.
    fn size(self) -> usize {
        match self {
            Self::Strings | Self::Hash => 1000,
            Self::SortedSet => 250,
        }
    }

    pub(super) fn of(self, bytes: usize) -> Dataset {
        Dataset { kind: self, count: bytes / self.size() }
    }
}

/// `count` strings, or one collection with `count` elements.
#[derive(Clone, Copy)]
pub(super) struct Dataset {
    pub kind: Data,
    pub count: usize,
}

impl Dataset {
    pub(super) fn bytes(self) -> usize {
        self.count * self.kind.size()
    }

    /// Generates a value: random letters, which compress poorly, followed by `number`.
    fn value(self, number: usize) -> Vec<u8> {
        const PLACES: usize = 8 << 20;
        static LETTERS: LazyLock<Vec<u8>> = LazyLock::new(|| {
            let mut random = Rng::with_seed(1);
            (0..PLACES + 1000).map(|_| random.alphanumeric() as u8).collect()
        });
        let (start, end) = (Rng::with_seed(number as u64).usize(..PLACES), client::key(number));
        [LETTERS.get(start..start + self.kind.size() - end.len()).unwrap_or_default(), end.as_bytes()]
            .concat()
    }

    fn write(self, number: usize) -> Cmd {
        match self.kind {
            Data::Strings => Cmd::set(client::key(number), self.value(number)),
            Data::Hash => Cmd::hset("large", client::key(number), self.value(number)),
            Data::SortedSet => Cmd::zadd("large", self.value(number), number),
        }
    }

    /// A read command and its expected reply.
    fn read(self, number: usize) -> (Cmd, Vec<u8>) {
        match self.kind {
            Data::Strings => (Cmd::get(client::key(number)), self.value(number)),
            Data::Hash => (Cmd::hget("large", client::key(number)), self.value(number)),
            Data::SortedSet => (Cmd::zscore("large", self.value(number)), number.to_string().into_bytes()),
        }
    }

    fn shuffled(self, number: usize, round: usize) -> usize {
        number * SHUFFLES.get(round % SHUFFLES.len()).unwrap_or(&1) % self.count
    }
}

/// The key distribution.
#[derive(Clone, Copy)]
pub(super) enum Choice {
    Uniform,
    Zipf,
}

impl Choice {
    fn draw(self, data: Dataset, random: &mut Rng) -> usize {
        match self {
            Self::Uniform => random.usize(..data.count),
            Self::Zipf => {
                let span = (data.count as f64).powf(1.0 - SKEW) - 1.0;
                // Use a different shuffle than the write rounds, so that the hot keys were not written
                // together.
                (random.f64() * span + 1.0).powf(1.0 / (1.0 - SKEW)) as usize * 4_093_082_899 % data.count
            }
        }
    }
}

/// Clients that send at the same time, and then all wait for their replies.
struct Clients(Vec<Connection>);

/// A request and, for reads, the expected reply.
type Request = (Cmd, Option<Vec<u8>>);

impl Clients {
    fn connect(target: Target, count: usize) -> Result<Self> {
        (0..count).map(|_| target.connect()).collect::<Result<_>>().map(Self)
    }

    /// Sends `requests`, divided evenly among the clients.
    fn exchange(&mut self, requests: &[Request]) -> Result<()> {
        let shares = requests.chunks(requests.len().div_ceil(self.0.len()).max(1));
        for (connection, share) in self.0.iter_mut().zip(shares.clone()) {
            let mut bytes = Vec::new();
            share.iter().for_each(|(command, _)| command.write_packed_command(&mut bytes));
            connection.send_packed_command(&bytes)?;
        }
        for (connection, share) in self.0.iter_mut().zip(shares) {
            for (_, expected) in share {
                match (connection.recv_response()?.extract_error()?, expected) {
                    (Value::BulkString(found), Some(expected)) if found == *expected => {}
                    (found, Some(_)) => return Err(Error::Unexpected(format!("a wrong reply: {found:?}"))),
                    (_, None) => {}
                }
            }
        }
        Ok(())
    }
}

fn reading(data: Dataset, number: usize) -> Request {
    let (command, reply) = data.read(number);
    (command, Some(reply))
}

/// Writes the whole dataset once, in an order that depends on `round`. Returns the elapsed seconds.
pub(super) fn fill(target: Target, data: Dataset, round: usize) -> Result<f64> {
    const BATCH: usize = 4 * 64;
    let (mut clients, began) = (Clients::connect(target, 4)?, Instant::now());
    for first in (0..data.count).step_by(BATCH) {
        let numbers = (first..data.count.min(first + BATCH)).map(|number| data.shuffled(number, round));
        clients.exchange(&numbers.map(|number| (data.write(number), None)).collect::<Vec<_>>())?;
    }
    Ok(began.elapsed().as_secs_f64())
}

pub(super) fn read_one(target: Target, data: Dataset) -> Result<()> {
    Clients::connect(target, 1)?.exchange(&[reading(data, data.count / 2)])
}

/// A server's totals over its measured runs.
#[derive(Clone, Copy, Default)]
pub(super) struct Rate {
    requests: usize,
    seconds: f64,
    cpu_seconds: f64,
}

impl Rate {
    pub(super) fn per_second(self) -> f64 {
        self.requests as f64 / self.seconds
    }

    pub(super) fn per_cpu_second(self) -> f64 {
        self.requests as f64 / self.cpu_seconds
    }
}

/// Alternates the load between two servers. `writes` is a percentage. Each server's CPU time includes its
/// background work during the other's runs.
pub(super) fn in_turns(
    targets: [Target; 2],
    data: Dataset,
    choice: Choice,
    pipeline: usize,
    writes: u8,
) -> Result<[Rate; 2]> {
    let (mut rates, mut random) = ([Rate::default(); 2], Rng::new());
    for turn in 0..=TURNS {
        for (target, rate) in targets.iter().zip(&mut rates) {
            let mut clients = Clients::connect(*target, CLIENTS)?;
            let (began, mut requests) = (Instant::now(), 0);
            while began.elapsed() < TURN {
                let request = |_| match (choice.draw(data, &mut random), random.u8(..100) < writes) {
                    (number, true) => (data.write(number), None),
                    (number, false) => reading(data, number),
                };
                clients.exchange(&(0..CLIENTS * pipeline).map(request).collect::<Vec<_>>())?;
                requests += CLIENTS * pipeline;
            }
            if turn == 0 {
                rate.cpu_seconds -= process::cpu_s(target.pid)?;
            } else {
                rate.requests += requests;
                rate.seconds += began.elapsed().as_secs_f64();
            }
        }
    }
    for (target, rate) in targets.iter().zip(&mut rates) {
        rate.cpu_seconds += process::cpu_s(target.pid)?;
    }
    Ok(rates)
}

/// Measures, alternating between two servers, the p99 latency of a client that reads 100 hot keys while four
/// other clients each read a random key every millisecond.
pub(super) fn hot_p99_ms(servers: [(Target, Dataset); 2]) -> Result<[f64; 2]> {
    let mut times = [Vec::new(), Vec::new()];
    servers.iter().try_for_each(|(target, _)| target.calm().map(drop))?;
    for _ in 0..TURNS {
        for ((target, data), times) in servers.into_iter().zip(&mut times) {
            let ended = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let others = scope.spawn(|| read_any(target, data, &ended));
                let probed = read_hot(target, data, times);
                ended.store(true, Ordering::Relaxed);
                probed.and(others.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            })?;
        }
    }
    Ok(times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        percentile(&times, 99.0)
    }))
}

fn read_any(target: Target, data: Dataset, ended: &AtomicBool) -> Result<()> {
    let (mut clients, mut due) = (Clients::connect(target, 4)?, Instant::now());
    while !ended.load(Ordering::Relaxed) {
        clients.exchange(&[(); 4].map(|()| reading(data, fastrand::usize(..data.count))))?;
        due += Duration::from_millis(1);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

fn read_hot(target: Target, data: Dataset, times: &mut Vec<f64>) -> Result<()> {
    let mut client = Clients::connect(target, 1)?;
    let requests: Vec<_> = (0..100).map(|number| reading(data, number)).collect();
    client.exchange(&requests)?;
    let began = Instant::now();
    for request in requests.chunks(1).cycle().take_while(|_| began.elapsed() < TURN) {
        let sent = Instant::now();
        client.exchange(request)?;
        times.push(sent.elapsed().as_secs_f64() * 1000.0);
        std::thread::sleep(Duration::from_micros(200));
    }
    Ok(())
}
