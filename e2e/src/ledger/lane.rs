//! A writer (or "lane") that targets one shard over a plain connection. It follows MOVED itself and never
//! retries a write, so each outcome is exact, and measured outages reflect the server rather than a client
//! library.

use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use redis::RedisError;
use redis::aio::MultiplexedConnection;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::book::{Attempt, Book, Clock, Outcome};
use super::route::{Access, CONNECT, Routes};

/// Reply timeout for a write. Longer than the maximum write pause during a switchover.
const ANSWER: Duration = Duration::from_secs(1);

/// Reply timeout for patient writers, long enough even for a busy host. Also how long any writer tolerates
/// connection timeouts.
pub const PATIENT_ANSWER: Duration = Duration::from_secs(10);

/// Timeout for the PING sent on a new connection. This limits the precision of outage measurements.
const GREETING: Duration = Duration::from_millis(100);

/// State shared by all writers in a session.
#[derive(Clone)]
pub struct Shared {
    /// How to reach the cluster.
    pub access: Access,
    /// The run's clock.
    pub clock: Clock,
    /// The cluster topology, refreshed in the background.
    pub routes: Arc<RwLock<Routes>>,
    /// Set to true to stop the writers.
    pub stop: watch::Receiver<bool>,
    /// Interval between the starts of a writer's consecutive writes.
    pub pace: Duration,
    /// Whether writers use long reply timeouts.
    pub patient: bool,
}

impl Shared {
    /// A pacing timer that does not catch up on missed ticks.
    pub fn ticks(&self) -> Interval {
        let mut ticks = interval(self.pace);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    }

    /// A copy of the routes.
    pub fn routes(&self) -> Routes {
        self.routes.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Records the outcome of a write in a writer's log.
pub fn enter(book: &Mutex<Book>, attempt: Attempt, error: Option<String>) {
    book.lock().unwrap_or_else(PoisonError::into_inner).enter(attempt, error);
}

/// Writes until told to stop.
pub async fn run(book: Arc<Mutex<Book>>, shared: Shared) {
    let mut ticks = shared.ticks();
    let mut target = Target::default();
    let shard = book.lock().unwrap_or_else(PoisonError::into_inner).shard.unwrap_or_default();
    let mut seq = 0;
    while !*shared.stop.borrow() {
        ticks.tick().await;
        let (key, value) = {
            let book = book.lock().unwrap_or_else(PoisonError::into_inner);
            (book.key(seq), book.value(seq))
        };
        let began_us = shared.clock.now_us();
        let (outcome, error) = target.write(&shared, shard, &key, &value).await;
        let attempt = Attempt { began_us, ended_us: shared.clock.now_us(), outcome };
        enter(&book, attempt, error);
        seq += 1;
    }
}

/// The node that a writer currently targets.
#[derive(Default)]
struct Target {
    address: Option<String>,
    connection: Option<MultiplexedConnection>,
    next: usize,
    /// When connection attempts started failing.
    unconnected: Option<Instant>,
}

impl Target {
    async fn write(
        &mut self,
        shared: &Shared,
        shard: usize,
        key: &str,
        value: &str,
    ) -> (Outcome, Option<String>) {
        let address = match &self.address {
            Some(address) => address.clone(),
            None => self.turn(shared, shard),
        };
        let connection = match &mut self.connection {
            Some(connection) => connection,
            empty => match greet(shared, &address).await {
                Ok(connection) => {
                    self.unconnected = None;
                    empty.insert(connection)
                }
                Err(error) => {
                    // A slow master is still the master: a replica would refuse the next write.
                    if shared.patient && error.is_timeout() {
                        self.next = 0;
                    }
                    self.turn(shared, shard);
                    let since = self.unconnected.get_or_insert_with(Instant::now);
                    return if error.is_timeout() && since.elapsed() < PATIENT_ANSWER {
                        (Outcome::NotSent, None)
                    } else {
                        (Outcome::Refused, Some(format!("connect: {}", code(&error))))
                    };
                }
            },
        };
        let reply = redis::cmd("RPUSH").arg(key).arg(value).query_async::<redis::Value>(connection).await;
        match reply {
            Ok(_) => (Outcome::Acked, None),
            // This error means that the write's outcome is unknown.
            Err(error) if error.code() == Some(UNCERTAIN) => (Outcome::Unknown, Some(UNCERTAIN.to_owned())),
            Err(error) if error.code().is_some() => {
                match error.redirect_node() {
                    Some((node, _)) if node != address => self.go(node.to_owned()),
                    _ => {
                        self.turn(shared, shard);
                    }
                }
                (Outcome::Refused, Some(code(&error)))
            }
            Err(error) => {
                self.turn(shared, shard);
                (Outcome::Unknown, Some(code(&error)))
            }
        }
    }

    fn go(&mut self, address: String) {
        self.address = Some(address);
        self.connection = None;
    }

    /// Switches to the next candidate node: the shard's master, then its replicas, then any seed, which will
    /// redirect.
    fn turn(&mut self, shared: &Shared, shard: usize) -> String {
        let routes = shared.routes();
        let of_shard = routes.shards.get(shard).into_iter();
        let own = of_shard.flat_map(|shard| std::iter::once(&shard.master).chain(&shard.replicas));
        let candidates: Vec<&String> = own.chain(&shared.access.seeds).collect();
        let at = self.next.checked_rem(candidates.len()).unwrap_or(0);
        self.next = self.next.wrapping_add(1);
        let address = candidates.get(at).map_or_else(String::new, |address| (*address).clone());
        self.go(address.clone());
        address
    }
}

/// The error code for a write that too few replicas have confirmed.
const UNCERTAIN: &str = "UNCERTAIN";

/// Connects and checks that the node responds. A frozen process still accepts connections, and would stall
/// the write.
async fn greet(shared: &Shared, address: &str) -> Result<MultiplexedConnection, RedisError> {
    let (greeting, answer) =
        if shared.patient { (PATIENT_ANSWER, PATIENT_ANSWER) } else { (GREETING, ANSWER) };
    let mut connection = shared.access.connect_within(address, CONNECT, answer).await?;
    let ping = redis::cmd("PING");
    let pong = tokio::time::timeout(greeting, ping.query_async::<redis::Value>(&mut connection)).await;
    match pong {
        Ok(pong) => pong.map(|_| connection),
        Err(_) => Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()),
    }
}

/// The server's error code, or the category of a client-side failure.
pub fn code(error: &RedisError) -> String {
    match error.code() {
        Some(code) => code.to_owned(),
        None if error.is_timeout() => "timeout".to_owned(),
        None if error.is_connection_refusal() => "connection refused".to_owned(),
        None if error.is_connection_dropped() => "disconnected".to_owned(),
        None => error.category().to_owned(),
    }
}
