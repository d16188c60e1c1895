//! Measures latency at half of the maximum load, using an open loop. Requests follow a fixed schedule, and
//! latency is measured from the scheduled time to avoid coordinated omission.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use super::contention::Contention;
use super::link::encode;
use super::servers::{Program, Server};
use super::stats::percentile;
use super::steal::Steal;
use super::table::{Goal, Row, Unit};
use super::throughput::{CONNECTIONS, Load};
use super::{Bench, Scenario, client};
use crate::cluster::{Error, Result};

/// Value size in bytes.
const VALUE: usize = 1024;
/// Timeout for outstanding replies after the last request was due.
const WITHIN: Duration = Duration::from_secs(10);
/// The first 1/`WARM_UP` of the requests are not measured.
const WARM_UP: usize = 10;
/// How often a schedule runs at most on a busy host.
const ATTEMPTS: usize = 4;

/// Alternating SETs and GETs at half of the peer's maximum rate.
#[derive(Default)]
pub(super) struct Latency {
    per_s: OnceCell<f64>,
}

impl Latency {
    fn rate(&self, bench: &Bench) -> Result<f64> {
        if let Some(rate) = self.per_s.get() {
            return Ok(*rate);
        }
        let server = Server::start(&bench.peer)?;
        client::set(&mut server.connect()?, bench.scale.served_keys, VALUE)?;
        let mut full = 0.0;
        for command in ["SET", "GET"] {
            let load = Load { bytes: VALUE, ..Load::strings(command, 1, bench.scale) };
            full += bench.generator.run(&server, &load)?.per_s / 2.0;
        }
        Ok(*self.per_s.get_or_init(|| full / 2.0))
    }
}

impl Scenario for Latency {
    fn rows(&self) -> Vec<Row> {
        let row = |what: &str, goal| {
            Row::new(
                format!("{what} of SET and GET at half of the peer's full load, 1 kB values"),
                Unit::Millis,
                goal,
            )
        };
        vec![row("p50", Goal::None), row("p99", Goal::None), row("p99.9", Goal::Ratio(1.0))]
    }

    fn has_all_peers(&self) -> bool {
        false
    }

    fn rounds(&self, rounds: usize) -> usize {
        rounds // one pause of the host decides the p99.9 of a single run
    }

    fn run(&self, bench: &Bench, program: &Program) -> Result<Vec<f64>> {
        let rate = self.rate(bench)?;
        let server = Server::start(program)?;
        let keys = bench.scale.served_keys;
        client::set(&mut server.connect()?, keys, VALUE)?;
        let count = (rate * bench.scale.latency.as_secs_f64()) as usize;
        let mut times =
            Schedule::of(server.address, (keys, VALUE), Duration::from_secs_f64(1.0 / rate), count)?
                .warmed_up()
                .run_until(&AtomicBool::new(false))?;
        times.sort_by(f64::total_cmp);
        Ok([50.0, 99.0, 99.9].map(|percent| percentile(&times, percent)).to_vec())
    }
}

/// A request that is not answered yet.
struct Waiting {
    key: usize,
    /// `None` if the request is not measured.
    due: Option<Instant>,
    /// Bytes of the reply that are still to come.
    left: usize,
    /// The expected first byte of the reply, or `None` once it has arrived.
    begins_with: Option<u8>,
    /// Whether the next byte of the reply shows whether the key was missing.
    awaits_length: bool,
    is_miss: bool,
}

/// What the requests of a [`Schedule`] do.
#[derive(Clone, Copy)]
pub(super) enum Traffic {
    /// Alternating `GET` and `SET` of existing keys.
    Mixed,
    /// `SET` of new keys, from the number `first` upwards.
    Inserts { first: usize, options: &'static [&'static str] },
    /// `GET` of [skewed] keys. Each miss is followed by a `SET`, which is not measured.
    CacheAside,
}

/// Draws one of `keys` key numbers. The lowest quarter gets 63% of the requests.
pub(super) fn skewed(random: &mut Rng, keys: usize) -> usize {
    (random.f64().powi(3) * keys as f64) as usize
}

/// A connection.
struct Client {
    stream: TcpStream,
    unsent: Vec<u8>,
    waiting: VecDeque<Waiting>,
}

/// A schedule of `count` requests, sent at a fixed `interval`. It can run repeatedly.
pub(super) struct Schedule {
    clients: Vec<Client>,
    epoll: Epoll,
    /// Number of distinct keys.
    keys: usize,
    interval: Duration,
    count: usize,
    /// Number of initial requests that are not measured.
    warm_up: usize,
    value: String,
    traffic: Traffic,
    random: Rng,
    /// The scheduled time and latency of each completed request.
    answered: Vec<(Instant, Duration)>,
    contention: Option<Contention>,
}

impl Schedule {
    /// Creates a schedule over `keys` keys with values of `bytes` bytes.
    pub(super) fn of(
        address: SocketAddr,
        (keys, bytes): (usize, usize),
        interval: Duration,
        count: usize,
    ) -> Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).map_err(std::io::Error::from)?;
        let mut clients = Vec::new();
        for number in 0..CONNECTIONS {
            let stream = TcpStream::connect(address)?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let event = EpollEvent::new(EpollFlags::EPOLLIN, number as u64);
            epoll.add(&stream, event).map_err(std::io::Error::from)?;
            clients.push(Client { stream, unsent: Vec::new(), waiting: VecDeque::new() });
        }
        let (warm_up, value) = (0, client::value(bytes));
        Ok(Self {
            clients,
            epoll,
            keys,
            interval,
            count,
            warm_up,
            value,
            traffic: Traffic::Mixed,
            random: Rng::new(),
            answered: Vec::new(),
            contention: None,
        })
    }

    pub(super) fn with(self, traffic: Traffic) -> Self {
        Self { traffic, ..self }
    }

    /// Excludes the warm-up requests from the results.
    pub(super) fn warmed_up(self) -> Self {
        Self { warm_up: self.count / WARM_UP, ..self }
    }

    /// Stops when all replies have arrived or `ended` is set. Returns the latencies in milliseconds.
    pub(super) fn run_until(&mut self, ended: &AtomicBool) -> Result<Vec<f64>> {
        Ok(self.measure(ended)?.times(&self.answered))
    }

    /// Like [`Self::run_until`], without the requests for which another process delayed the client or the server `pid`.
    /// The schedule is repeated if that applies to most requests.
    pub(super) fn run_uncontended(&mut self, pid: u32) -> Result<Vec<f64>> {
        let mut attempts = 0;
        loop {
            self.contention = Some(Contention::around(pid)?);
            let mut steal = self.measure(&AtomicBool::new(false))?;
            steal.exclude(self.contention.take().map(Contention::into_intervals).unwrap_or_default());
            attempts += 1;
            if attempts == ATTEMPTS || steal.without(&self.answered).is_ok() {
                return Ok(steal.times(&self.answered));
            }
        }
    }

    /// Sends requests and reads replies in a busy loop, since this thread has its own core.
    fn measure(&mut self, ended: &AtomicBool) -> Result<Steal> {
        self.answered.clear();
        let mut steal = Steal::new(Instant::now());
        let began = Instant::now();
        let interval = self.interval;
        let due = |number: usize| began + interval.mul_f64(number as f64);
        let deadline = due(self.count) + WITHIN;
        let counted = self.count - self.warm_up;
        let mut next = 0;
        while self.answered.len() < counted && !ended.load(Ordering::Relaxed) {
            let now = Instant::now();
            steal.sample(now);
            while next < self.count && due(next) <= now {
                self.send(next, due(next))?;
                self.note_progress()?;
                next += 1;
            }
            self.receive()?;
            if now > deadline {
                let last = format!("{} of {counted} replies", self.answered.len());
                return Err(Error::TooLate { what: "all replies".into(), waited_s: WITHIN.as_secs(), last });
            }
        }
        steal.sample(Instant::now());
        if let Traffic::Inserts { first, .. } = &mut self.traffic {
            *first += self.count;
        }
        Ok(steal)
    }

    fn note_progress(&mut self) -> Result<()> {
        Ok(self.contention.as_mut().map_or(Ok(()), Contention::note_progress)?)
    }

    fn send(&mut self, number: usize, due: Instant) -> Result<()> {
        let due = (number >= self.warm_up).then_some(due);
        let Some(client) = self.clients.get_mut(number % CONNECTIONS) else { return Ok(()) };
        // Scatter the keys so that they are not accessed in memory order. The multiplier is odd and does not
        // divide the key count.
        let scattered = number.wrapping_mul(7919) % self.keys;
        match self.traffic {
            // Alternate GET and SET on each connection too.
            Traffic::Mixed if (number / CONNECTIONS).is_multiple_of(2) => {
                client.get(scattered, &self.value, due)
            }
            Traffic::Mixed => client.set(scattered, &self.value, &[], due),
            Traffic::Inserts { first, options } => client.set(first + number, &self.value, options, due),
            Traffic::CacheAside => client.get(skewed(&mut self.random, self.keys), &self.value, due),
        }
        client.flush()
    }

    fn receive(&mut self) -> Result<()> {
        let mut events = [EpollEvent::empty(); CONNECTIONS];
        let ready = self.epoll.wait(&mut events, EpollTimeout::ZERO).map_err(std::io::Error::from)?;
        self.note_progress()?;
        for event in events.iter().take(ready) {
            let Some(client) = self.clients.get_mut(event.data() as usize) else { continue };
            let mut misses = Vec::new();
            client.receive(|waiting, now| {
                self.answered.extend(waiting.due.map(|due| (due, now.duration_since(due))));
                misses.extend(waiting.is_miss.then_some(waiting.key));
            })?;
            if !misses.is_empty() && !matches!(self.traffic, Traffic::CacheAside) {
                return Err(Error::Unexpected("a key is missing".into()));
            }
            misses.into_iter().for_each(|key| client.set(key, &self.value, &[], None));
            self.note_progress()?;
        }
        for client in self.clients.iter_mut().filter(|client| !client.unsent.is_empty()) {
            client.flush()?;
            self.contention.as_mut().map_or(Ok(()), Contention::note_progress)?;
        }
        Ok(())
    }
}

impl Waiting {
    fn new(key: usize, due: Option<Instant>, (first_byte, len): (u8, usize)) -> Self {
        Self { key, due, left: len, begins_with: Some(first_byte), awaits_length: false, is_miss: false }
    }
}

impl Client {
    /// Queues a `GET` of a key that has `value` unless it is missing.
    fn get(&mut self, key: usize, value: &str, due: Option<Instant>) {
        encode(&[b"GET", client::key(key).as_bytes()], &mut self.unsent);
        let len = format!("${}\r\n", value.len()).len() + value.len() + 2;
        self.waiting.push_back(Waiting::new(key, due, (b'$', len)));
    }

    fn set(&mut self, key: usize, value: &str, options: &[&str], due: Option<Instant>) {
        let name = client::key(key);
        let words = ["SET", &name, value].into_iter().chain(options.iter().copied());
        encode(&Vec::from_iter(words.map(str::as_bytes)), &mut self.unsent);
        self.waiting.push_back(Waiting::new(key, due, (b'+', "+OK\r\n".len())));
    }

    /// Writes as much as the socket accepts.
    fn flush(&mut self) -> Result<()> {
        match self.stream.write(&self.unsent) {
            Ok(sent) => drop(self.unsent.drain(..sent)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Reads the available data, and calls `answered` for each completed request.
    fn receive(&mut self, mut answered: impl FnMut(&Waiting, Instant)) -> Result<()> {
        let mut buffer = [0; 16 * 1024];
        let count = match self.stream.read(&mut buffer) {
            Ok(0) => return Err(Error::Unexpected("the server closed the connection".into())),
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let now = Instant::now();
        take(&mut self.waiting, buffer.get(..count).unwrap_or_default(), |waiting| answered(waiting, now))
    }
}

/// Matches `bytes` against the pending replies, in order.
fn take(waiting: &mut VecDeque<Waiting>, mut bytes: &[u8], mut answered: impl FnMut(&Waiting)) -> Result<()> {
    while let Some(first) = bytes.first().copied() {
        let reply = waiting.front_mut().filter(|reply| reply.begins_with.is_none_or(|byte| byte == first));
        let Some(reply) = reply else {
            return Err(Error::Unexpected(format!("unexpected reply: {}", String::from_utf8_lossy(bytes))));
        };
        if reply.awaits_length && first == b'-' {
            (reply.left, reply.is_miss) = ("-1\r\n".len(), true);
        }
        reply.awaits_length = reply.begins_with.take() == Some(b'$');
        let taken = if reply.awaits_length { 1 } else { reply.left.min(bytes.len()) };
        reply.left -= taken;
        bytes = bytes.get(taken..).unwrap_or_default();
        if reply.left == 0 {
            answered(reply);
            waiting.pop_front();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(replies: &[&str]) -> VecDeque<Waiting> {
        let of = |(key, reply): (usize, &&str)| Waiting::new(key, None, (reply.as_bytes()[0], reply.len()));
        replies.iter().enumerate().map(of).collect()
    }

    #[test]
    fn replies_are_counted_however_they_are_cut() {
        let replies = ["+OK\r\n", "$3\r\n$-$\r\n", "$3\r\nnil\r\n", "+OK\r\n"];
        let all = replies.concat().replace("$3\r\nnil", "$-1");
        for size in 1..=all.len() {
            let (mut left, mut answered) = (waiting(&replies), Vec::new());
            for bytes in all.as_bytes().chunks(size) {
                take(&mut left, bytes, |reply| answered.push(reply.is_miss)).unwrap();
            }
            assert_eq!(
                (left.len(), answered),
                (0, vec![false, false, true, false]),
                "cut every {size} bytes"
            );
        }
    }

    #[test]
    fn an_error_or_a_reply_too_many_is_no_answer() {
        assert!(take(&mut waiting(&["+OK\r\n"]), b"-ERR", |_| ()).is_err());
        assert!(take(&mut waiting(&["+OK\r\n"]), b"+OK\r\n+OK\r\n", |_| ()).is_err());
    }
}
