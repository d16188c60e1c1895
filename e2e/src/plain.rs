//! Non-cluster-aware clients that generate load for a proxy. Each reads and writes its own counters, and
//! checks every reply against earlier acknowledged writes.
//!
//! If the connection closes with a request in flight, the client reconnects, as libraries do, and assumes
//! that the request did not run. Later replies reveal whether that was wrong.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use redis::{Cmd, Connection, RedisResult, Value, cmd};
use serde::{Deserialize, Serialize};

use crate::scenario::SETTLE_WITHIN;

const CLIENTS: usize = 4;

/// Counters per client: enough to cover all shards.
const KEYS: usize = 48;

/// The pause between a client's batches, which leaves CPU time for the cluster.
const PACE: Duration = Duration::from_millis(3);

/// How many more batches of each client [`Load::more`] waits for.
const BATCHES: u64 = 100;

/// Maximum number of failure messages kept per client.
const KEPT: usize = 10;

/// The results observed by the clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Requests that got the right reply.
    pub answered: u64,
    /// Writes that got the error `UNCERTAIN`, by key.
    pub uncertain: BTreeMap<String, u64>,
    /// Connections that were closed by the other side.
    pub closed: u64,
    /// Number of other errors, wrong replies and failed connection attempts.
    pub failed: u64,
    /// Number of the failures that were wrong replies, rather than errors.
    pub wrong: u64,
    /// Number of the wrong replies that showed a value from before an acknowledged write.
    pub lost: u64,
    /// The messages of the first few failures counted in `failed`.
    pub failures: Vec<String>,
}

/// A running client's shared progress counters.
#[derive(Default)]
struct Progress {
    batches: AtomicU64,
    longest_us: AtomicU64,
    ends: AtomicBool,
}

/// Clients that run until they are finished or dropped.
pub struct Load {
    clients: Vec<(Arc<Progress>, JoinHandle<Report>)>,
}

impl Load {
    /// Starts the clients.
    #[must_use]
    pub fn start(address: &str, password: Option<&str>) -> Self {
        Self::with_timeout(address, password, SETTLE_WITHIN)
    }

    /// Starts clients that reconnect if they get no reply within `timeout`.
    #[must_use]
    pub fn with_timeout(address: &str, password: Option<&str>, timeout: Duration) -> Self {
        // Later clients on the same cluster need their own counters.
        let run = fastrand::u16(..);
        let start = |number: usize| {
            let progress = Arc::new(Progress::default());
            let client = Client {
                address: address.to_owned(),
                password: password.map(str::to_owned),
                timeout,
                counters: (0..KEYS)
                    .map(|key| Counter { key: format!("plain:{number}:{key}:{run}"), min: 0, max: 0 })
                    .collect(),
                progress: Arc::clone(&progress),
                report: Report::default(),
            };
            (progress, std::thread::spawn(move || client.run()))
        };
        Self { clients: (0..CLIENTS).map(start).collect() }
    }

    /// Blocks until each client has made more requests. Returns the longest batch latency since the last
    /// call.
    ///
    /// # Errors
    /// If a client stalls.
    pub fn more(&self) -> io::Result<Duration> {
        let deadline = Instant::now() + SETTLE_WITHIN;
        let all = || self.clients.iter().map(|(progress, _)| progress);
        let goals: Vec<_> =
            all().map(|progress| progress.batches.load(Ordering::Relaxed) + BATCHES).collect();
        while all().zip(&goals).any(|(progress, goal)| progress.batches.load(Ordering::Relaxed) < *goal) {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("a client got too few replies in {SETTLE_WITHIN:?}")));
            }
            std::thread::sleep(PACE);
        }
        let longest = all().map(|progress| progress.longest_us.swap(0, Ordering::Relaxed)).max();
        Ok(Duration::from_micros(longest.unwrap_or_default()))
    }

    /// Stops the clients after a final check of all their counters.
    #[must_use]
    pub fn finish(mut self) -> Report {
        self.end();
        let mut all = Report::default();
        for (_, thread) in self.clients.drain(..) {
            let panicked =
                |_| Report { failures: vec!["a client has panicked".to_owned()], ..Report::default() };
            let one = thread.join().unwrap_or_else(panicked);
            all.answered += one.answered;
            all.closed += one.closed;
            all.failed += one.failed;
            all.wrong += one.wrong;
            all.lost += one.lost;
            all.uncertain.extend(one.uncertain);
            all.failures.extend(one.failures);
        }
        all
    }

    fn end(&self) {
        self.clients.iter().for_each(|(progress, _)| progress.ends.store(true, Ordering::Relaxed));
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs clients until EOF on standard input, then prints their [`Report`] as JSON. For each input line,
/// prints the result of [`Load::more`] in milliseconds.
///
/// # Errors
/// If the input cannot be read, or a client stalls.
pub fn serve(address: &str, password: Option<&str>, timeout: Duration) -> io::Result<()> {
    let load = Load::with_timeout(address, password, timeout);
    for line in io::stdin().lines() {
        line?;
        println!("{}", load.more()?.as_millis());
    }
    println!("{}", serde_json::to_string(&load.finish())?);
    Ok(())
}

/// A key and its range of possible values. The range widens after a write with an unknown outcome.
struct Counter {
    key: String,
    min: i64,
    max: i64,
}

impl Counter {
    fn may_be(&self, reply: &Value) -> bool {
        let value = redis::from_redis_value_ref::<Option<i64>>(reply);
        value.is_ok_and(|value| (self.min..=self.max).contains(&value.unwrap_or_default()))
    }
}

/// A request, with the indexes of its counters.
#[derive(Debug)]
enum Request {
    Set(usize),
    Increment(usize),
    Get(usize),
    GetMany(std::ops::Range<usize>),
}

struct Client {
    address: String,
    password: Option<String>,
    timeout: Duration,
    counters: Vec<Counter>,
    progress: Arc<Progress>,
    report: Report,
}

impl Client {
    fn run(mut self) -> Report {
        // Increments always go to a master, so they reveal lost writes and writes that ran without a reply.
        let audit: Vec<_> = (0..KEYS).map(Request::Increment).collect();
        let mut connection = None;
        for turn in 0.. {
            let (began, ends) = (Instant::now(), self.progress.ends.load(Ordering::Relaxed));
            let (key, usual);
            let batch = if connection.is_none() || ends {
                &audit
            } else {
                key = fastrand::usize(..KEYS - 8);
                usual = match turn % 4 {
                    0 => vec![Request::Set(key)],
                    1 => vec![Request::Get(key)],
                    2 => vec![Request::GetMany(key..key + 8)],
                    _ => {
                        (key..key + 8).flat_map(|key| [Request::Increment(key), Request::Get(key)]).collect()
                    }
                };
                &usual
            };
            connection =
                connection.take().or_else(|| self.connect()).and_then(|open| self.exchange(open, batch));
            let waited = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.progress.longest_us.fetch_max(waited, Ordering::Relaxed);
            self.progress.batches.fetch_add(1, Ordering::Relaxed);
            if ends {
                break;
            }
            std::thread::sleep(PACE);
        }
        self.report
    }

    fn connect(&mut self) -> Option<Connection> {
        let connect = || -> RedisResult<Connection> {
            let client = redis::Client::open(format!("redis://{}", self.address))?;
            let mut connection = client.get_connection_with_timeout(self.timeout)?;
            connection.set_read_timeout(Some(self.timeout))?;
            if let Some(password) = &self.password {
                cmd("AUTH").arg(password).exec(&mut connection)?;
            }
            Ok(connection)
        };
        connect().map_err(|error| self.fail(format!("no connection: {error}"))).ok()
    }

    /// Sends a batch as a pipeline, and checks the replies. Returns the connection unless it was closed.
    fn exchange(&mut self, mut connection: Connection, batch: &[Request]) -> Option<Connection> {
        let bytes: Vec<u8> =
            batch.iter().flat_map(|request| self.command(request).get_packed_command()).collect();
        let outcome = connection.send_packed_command(&bytes).and_then(|()| {
            batch
                .iter()
                .try_for_each(|request| connection.recv_response().map(|reply| self.check(request, &reply)))
        });
        match outcome {
            Ok(()) => return Some(connection),
            Err(error) if error.is_connection_dropped() => self.report.closed += 1,
            Err(error) => self.fail(format!("no reply: {error}")),
        }
        None
    }

    fn command(&self, request: &Request) -> Cmd {
        let (name, range) = match request {
            Request::Set(key) => ("SET", *key..key + 1),
            Request::Increment(key) => ("INCR", *key..key + 1),
            Request::Get(key) => ("GET", *key..key + 1),
            Request::GetMany(range) => ("MGET", range.clone()),
        };
        let mut command = cmd(name);
        for counter in self.counters.get(range).unwrap_or_default() {
            command.arg(&counter.key).arg(matches!(request, Request::Set(_)).then_some(counter.max + 1));
        }
        command
    }

    fn check(&mut self, request: &Request, reply: &Value) {
        let first = match request {
            Request::Set(key) | Request::Increment(key) | Request::Get(key) => *key,
            Request::GetMany(range) => range.start,
        };
        let Some([counter, others @ ..]) = self.counters.get_mut(first..) else { return };
        let (min, max) = (counter.min, counter.max);
        let is_right = match (request, reply) {
            (Request::Set(_) | Request::Increment(_), Value::ServerError(error))
                if error.code() == "UNCERTAIN" =>
            {
                counter.max += 1;
                *self.report.uncertain.entry(counter.key.clone()).or_default() += 1;
                return;
            }
            // Third-party proxies do not report whether a failed write ran, so later reads must accept either outcome.
            (Request::Set(_) | Request::Increment(_), Value::ServerError(_)) => {
                counter.max += 1;
                false
            }
            (Request::Set(_), Value::Okay) => {
                (counter.min, counter.max) = (max + 1, max + 1);
                true
            }
            (Request::Increment(_), Value::Int(value)) => {
                (counter.min, counter.max) = (*value, *value);
                (min + 1..=max + 1).contains(value)
            }
            (Request::Get(_), reply) => counter.may_be(reply),
            (Request::GetMany(range), Value::Array(values)) => {
                let counters = std::iter::once(&*counter).chain(&*others);
                values.len() == range.len()
                    && counters.zip(values).all(|(counter, value)| counter.may_be(value))
            }
            _ => false,
        };
        if is_right {
            self.report.answered += 1;
        } else {
            let text = format!("{request:?} of {}, which was {min} to {max}: {reply:?}", counter.key);
            let value = redis::from_redis_value_ref::<Option<i64>>(reply).map(Option::unwrap_or_default);
            self.report.lost += u64::from(match request {
                Request::Increment(_) => value.is_ok_and(|value| value <= min),
                Request::Get(_) => value.is_ok_and(|value| value < min),
                Request::Set(_) | Request::GetMany(_) => false,
            });
            self.report.wrong += u64::from(!matches!(reply, Value::ServerError(_)));
            self.fail(text);
        }
    }

    fn fail(&mut self, text: String) {
        self.report.failed += 1;
        if self.report.failures.len() < KEPT {
            self.report.failures.push(text);
        }
    }
}
