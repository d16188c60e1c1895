//! Resolves the fallback name of a server whose known address has failed.
//!
//! That usually means that the server is down, and the caller must act on it without delay. A lookup cannot be
//! canceled and takes 10 seconds or more during a DNS outage, so it runs on its own thread.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// How long after the start of a lookup callers wait for it.
const WAIT: Duration = Duration::from_millis(100);

/// How long a result is kept for later callers.
const RETENTION: Duration = Duration::from_secs(60);

/// Returns the addresses of a host name or IP address. If DNS is slow, returns the result of the previous lookup,
/// which is empty if that lookup failed or there was none.
#[doc(hidden)]
#[must_use]
pub fn resolve_fallback(host: &str, port: u16) -> Vec<SocketAddr> {
    static RESOLVER: Resolver = Resolver::new();
    if let Ok(ip) = host.parse::<IpAddr>() {
        return vec![SocketAddr::new(ip, port)];
    }
    let look_up = |name: &str| (name, 0).to_socket_addrs().unwrap_or_default().collect();
    let mut found = RESOLVER.resolve(host, look_up);
    found.iter_mut().for_each(|address| address.set_port(port));
    found
}

/// The latest lookup of a name.
struct Lookup {
    started: Instant,
    is_running: bool,
    /// The result of the last finished lookup.
    found: Vec<SocketAddr>,
}

/// Runs at most one lookup per name at a time.
struct Resolver {
    lookups: Mutex<BTreeMap<String, Lookup>>,
    finished: Condvar,
}

impl Resolver {
    const fn new() -> Self {
        Self { lookups: Mutex::new(BTreeMap::new()), finished: Condvar::new() }
    }

    fn lookups(&self) -> MutexGuard<'_, BTreeMap<String, Lookup>> {
        self.lookups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn resolve(
        &'static self,
        name: &str,
        look_up: impl FnOnce(&str) -> Vec<SocketAddr> + Send + 'static,
    ) -> Vec<SocketAddr> {
        let (mut lookups, now) = (self.lookups(), Instant::now());
        lookups.retain(|_, lookup| lookup.is_running || now - lookup.started < RETENTION);
        let first = Lookup { started: now, is_running: false, found: Vec::new() };
        let lookup = lookups.entry(name.to_owned()).or_insert(first);
        if !lookup.is_running {
            let name = name.to_owned();
            let run = move || self.finish(&name, look_up(&name));
            lookup.is_running = thread::Builder::new().name("kv-resolve".into()).spawn(run).is_ok();
            lookup.started = now;
        }
        let wait = WAIT.saturating_sub(now - lookup.started);
        let waited = self
            .finished
            .wait_timeout_while(lookups, wait, |lookups| lookups.get(name).is_some_and(|it| it.is_running));
        let (lookups, _) = waited.unwrap_or_else(PoisonError::into_inner);
        lookups.get(name).map(|lookup| lookup.found.clone()).unwrap_or_default()
    }

    fn finish(&self, name: &str, found: Vec<SocketAddr>) {
        if let Some(lookup) = self.lookups().get_mut(name) {
            (lookup.is_running, lookup.found) = (false, found);
        }
        self.finished.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_slow_lookup_blocks_no_caller_and_its_result_is_used_later() {
        static RESOLVER: Resolver = Resolver::new();
        let resolve_slowly = || {
            let (answer, answers) = mpsc::channel();
            (answer, RESOLVER.resolve("a", move |_| answers.recv().unwrap_or_default()))
        };
        let finish = |answer: mpsc::Sender<_>, found: &[SocketAddr]| {
            answer.send(found.to_vec()).unwrap();
            drop(RESOLVER.finished.wait_while(RESOLVER.lookups(), |lookups| lookups["a"].is_running));
        };
        let address = [SocketAddr::from(([127, 0, 0, 2], 0))];

        let (first, found) = resolve_slowly();
        assert_eq!(found, []);
        assert!(resolve_slowly().0.send(Vec::new()).is_err(), "no second lookup has started");
        finish(first, &address);

        let (second, found) = resolve_slowly();
        assert_eq!(found, address);
        finish(second, &[]);
        assert_eq!(resolve_slowly().1, [], "a failed lookup discards the address");
    }
}
