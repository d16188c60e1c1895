//! Probes the other nodes in the shard as a new client would, using one thread per peer. See
//! [`kv_protocol::health`].

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use kv_protocol::health::{Outcome, PAYLOAD, Probe};
use kv_types::id::NodeId;
use kv_wire::blocking::resolve_fallback;
use rustix::time::{ClockId, clock_gettime};

use super::{Heartbeats, Thread};
use crate::outside::{Address, OutsideError, connect};
use crate::peers::{Target, clock_ms};

/// How long the thread spins to measure its CPU share. This is longer than the period of a cgroup's CPU quota.
const SPIN: Duration = Duration::from_millis(150);

/// Minimum interval between such measurements, which use CPU time that replication may need.
const SPIN_INTERVAL: Duration = Duration::from_secs(3);

impl Heartbeats {
    pub(super) fn probe_loop(&self, id: NodeId) {
        let mut hosts = Hosts::default();
        let mut cpu_sample: Option<(Instant, u8)> = None;
        while let Some(target) = self.target(Thread::Probe, id) {
            let started = Instant::now();
            if let Some(host) = hosts.current(&target.address) {
                let (timeout, sent) = (self.with(|state| state.probe_timeout()), clock_ms());
                let (outcome, _) = probe(id, &target, host, timeout);
                let mut probe = Probe { sent, ended: clock_ms(), outcome, own_cpu_percent: 0 };
                cpu_sample.take_if(|(at, _)| at.elapsed() >= SPIN_INTERVAL);
                if cpu_sample.is_none() && self.with(|state| state.needs_cpu_sample(id, &probe)) {
                    cpu_sample = Some((Instant::now(), own_cpu_percent()));
                }
                probe.own_cpu_percent = cpu_sample.map_or(0, |(_, percent)| percent);
                let mut known = self.known();
                if known.targets.contains_key(&id) {
                    known.state.on_probe(id, &probe);
                }
                drop(known);
                if matches!(outcome, Outcome::Disconnected | Outcome::ConnectTimeout) {
                    hosts.relocate(|other| self::probe(id, &target, other, timeout).1);
                }
            }
            self.wait_for_next_probe(id, &target.address, started);
        }
    }

    /// Returns early if the peer's address changes.
    fn wait_for_next_probe(&self, id: NodeId, address: &Address, last_started: Instant) {
        let mut known = self.known();
        while known.targets.get(&id).is_some_and(|target| target.address == *address)
            && let Some(left) = known.state.probe_interval(id).checked_sub(last_started.elapsed())
        {
            (known, _) = self.changed.wait_timeout(known, left).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Chooses among a peer's addresses. A probe uses one IP address, so that neither a stale address nor slow DNS
/// counts as the peer's latency.
#[derive(Default)]
struct Hosts {
    all: Vec<(String, u16)>,
    current: Option<(String, u16)>,
}

impl Hosts {
    fn current(&mut self, address: &Address) -> Option<(String, u16)> {
        if self.all != address.hosts {
            self.all.clone_from(&address.hosts);
            self.current = self.all.first().cloned();
        }
        self.current.clone()
    }

    /// Looks for the peer at its other addresses, since it may have restarted with another IP address. A stale name
    /// may resolve to another node or to none, so an address is used only after `is_peer` has confirmed it.
    fn relocate(&mut self, is_peer: impl Fn((String, u16)) -> bool) {
        let resolved = self.all.iter().flat_map(|(host, port)| resolve_fallback(host, *port));
        let mut hosts = resolved.map(|address| (address.ip().to_string(), address.port()));
        if let Some(other) = hosts.find(|host| Some(host) != self.current.as_ref() && is_peer(host.clone())) {
            self.current = Some(other);
        }
    }
}

/// Returns the outcome, and whether the payload came back.
fn probe(id: NodeId, target: &Target, host: (String, u16), timeout: Duration) -> (Outcome, bool) {
    let address = Address { hosts: vec![host], ..target.address.clone() };
    let (shard, id) = (target.shard.to_string(), id.to_string());
    let request = [b"KV", &b"PROBE"[..], target.uid.0.as_bytes(), shard.as_bytes(), id.as_bytes(), PAYLOAD];
    let outcome = match connect(&address, timeout).and_then(|mut connection| connection.call(&request)) {
        Ok(_) => return (Outcome::Served, true),
        Err(OutsideError::Refused(reply)) => Outcome::of_error(&reply),
        Err(error @ OutsideError::Unreachable(_)) if error.is_late() => Outcome::ConnectTimeout,
        Err(error) if error.is_late() => Outcome::ReplyTimeout,
        Err(_) => Outcome::Disconnected,
    };
    (outcome, false)
}

/// The share of a CPU that a busy thread of this process gets, given its cgroup's limit and the host's other work.
/// An idle node's scheduling statistics cannot show this.
fn own_cpu_percent() -> u8 {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let (started, before) = (Instant::now(), cpu_time());
    while started.elapsed() < SPIN {
        std::hint::spin_loop();
    }
    let percent = cpu_time().saturating_sub(before).as_micros() * 100 / started.elapsed().as_micros();
    u8::try_from(percent).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_address_is_used_only_if_the_peer_answers_there() {
        let [first, second] = ["127.0.0.1", "127.0.0.2"].map(|ip| (ip.to_owned(), 7));
        let address = Address { hosts: vec![first.clone(), second.clone()], ..Address::default() };
        let mut hosts = Hosts::default();
        assert_eq!(hosts.current(&address).as_ref(), Some(&first));
        for (is_peer, expected) in [(false, &first), (true, &second), (false, &second), (true, &first)] {
            hosts.relocate(|_| is_peer);
            assert_eq!(hosts.current(&address).as_ref(), Some(expected));
        }
    }
}
