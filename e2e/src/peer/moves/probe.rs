//! A client that reads and writes keys during migration, following redirects.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::super::steal::Steal;
use crate::cluster::{Error, Result};

/// Interval between requests.
const PACE: Duration = Duration::from_micros(200);
/// Delay before retrying a request.
const AGAIN: Duration = Duration::from_micros(500);

/// A request's send time and its total latency, including redirects.
type Request = (Instant, Duration);

/// The client.
pub(super) struct Prober {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Requests>>,
}

/// The recorded requests.
pub(super) struct Requests {
    all: Vec<Request>,
    steal: Steal,
}

impl Prober {
    /// Starts reading and writing these keys, which are initially all on the first master.
    pub(super) fn start(masters: [redis::Connection; 2], keys: Vec<String>, value: String) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let client = Client { masters, at: vec![0; keys.len()], keys, value };
        let stopped = Arc::clone(&stop);
        let thread = std::thread::Builder::new().name("prober".into()).spawn(move || {
            // Raise the priority, so that the prober measures server pauses rather than its own scheduling
            // delays. Requires root.
            let _ = rustix::process::setpriority_process(None, -20);
            client.run(&stopped)
        })?;
        Ok(Self { stop, thread })
    }

    pub(super) fn stop(self) -> Result<Requests> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| Error::Unexpected("the prober panicked".into()))?
    }
}

impl Requests {
    /// Sorted latencies in milliseconds, for requests completed before `from` and for those in flight between
    /// `from` and `to`.
    pub(super) fn split(&self, from: Instant, to: Instant) -> (Vec<f64>, Vec<f64>) {
        let some = |wanted: &dyn Fn(&Request) -> bool| {
            let requests: Vec<_> = self.all.iter().filter(|one| wanted(one)).copied().collect();
            let mut times = self.steal.times(&requests);
            times.sort_by(f64::total_cmp);
            times
        };
        let before = some(&|(sent, took)| *sent + *took < from);
        let meanwhile = some(&|(sent, took)| *sent + *took >= from && *sent <= to);
        (before, meanwhile)
    }
}

struct Client {
    masters: [redis::Connection; 2],
    keys: Vec<String>,
    /// The index of the master that has each key.
    at: Vec<usize>,
    value: String,
}

impl Client {
    fn run(mut self, stop: &AtomicBool) -> Result<Requests> {
        let (mut all, mut steal) = (Vec::new(), Steal::new(Instant::now()));
        for number in 0_usize.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let sent = Instant::now();
            // Scatter the keys so that they are not accessed in insertion order.
            self.request(number.wrapping_mul(7919) % self.keys.len(), number.is_multiple_of(2))?;
            all.push((sent, sent.elapsed()));
            steal.sample(Instant::now());
            std::thread::sleep(PACE);
        }
        Ok(Requests { all, steal })
    }

    fn request(&mut self, which: usize, write: bool) -> Result<()> {
        let (Some(key), Some(at)) = (self.keys.get(which), self.at.get_mut(which)) else { return Ok(()) };
        let mut command = redis::cmd(if write { "SET" } else { "GET" });
        command.arg(key);
        if write {
            command.arg(&self.value);
        }
        let mut redirect = None;
        loop {
            let Some(master) = self.masters.get_mut(redirect.take().unwrap_or(*at)) else { return Ok(()) };
            let outcome = command.query::<redis::Value>(master);
            match outcome.as_ref().map_err(redis::RedisError::code) {
                Ok(_) => return Ok(()),
                Err(Some("MOVED")) => *at = 1 - *at,
                Err(Some("ASK")) => {
                    let other = 1 - *at;
                    if let Some(master) = self.masters.get_mut(other) {
                        redis::cmd("ASKING").query::<()>(master)?;
                    }
                    redirect = Some(other);
                }
                Err(Some("TRYAGAIN" | "CLUSTERDOWN")) => std::thread::sleep(AGAIN),
                Err(_) => return outcome.map(drop).map_err(Error::from),
            }
        }
    }
}
