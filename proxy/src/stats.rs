//! Per-worker statistics, aggregated on demand.

use std::collections::VecDeque;

use foldhash::HashMap;

use crate::freshness::Micros;
use crate::traffic::Traffic;

/// Number of latency histogram bounds. They start at 64 µs and double each time.
pub const BOUNDS: usize = 19;

/// How many slow requests are kept.
const MAX_SLOW: usize = 128;

/// Maximum number of hot key candidates tracked.
const MAX_KEYS: usize = 128;

/// One in this many requests is sampled for hot key detection.
pub const SAMPLED: u32 = 64;

/// A key is reported as hot only above this many recent samples. Fewer samples can be a coincidence.
const FEW_SAMPLES: u64 = 4;

/// Reported keys and client names are truncated to this length.
const LONGEST_KEY: usize = 128;

/// Why a client got an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A node returned the error.
    Node,
    /// The proxy rejected the request.
    Refused,
    /// No node could run the request within `maxWait`, or in the required order.
    Unavailable,
    /// The outcome of a write is unknown.
    Uncertain,
}

impl Failure {
    pub const NAMES: [&str; 4] = ["node", "refused", "unavailable", "uncertain"];
}

/// A slow log entry.
#[derive(Clone, Debug)]
pub struct Slow {
    pub ended: Micros,
    pub took: Micros,
    pub command: u16,
    /// The first key. Values and passwords are never kept.
    pub key: Option<Vec<u8>>,
    pub client: u64,
    pub address: String,
    pub name: Vec<u8>,
}

/// Statistics for one worker, or the total for all.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Request counts, indexed by command ID.
    pub requests: Vec<u64>,
    /// Errors in the order of [`Failure::NAMES`].
    pub errors: [u64; 4],
    /// Number of retried requests.
    pub retries: u64,
    /// Traffic since the proxy started. The request count is filled in when statistics are collected.
    pub traffic: Traffic,
    /// Traffic in the last minute.
    pub recent: Traffic,
    pub latency_sum: Micros,
    pub slow: VecDeque<Slow>,
    /// Estimated request counts for the hottest keys, by hash because the names are truncated.
    pub keys: HashMap<u64, (Vec<u8>, u64)>,
    /// Clients that were closed because they held too much memory.
    pub evicted_clients: u64,
    /// Current client memory usage, in bytes.
    pub memory: usize,
    /// Current number of node connections.
    pub links: usize,
    /// Current number of clients waiting for a node.
    pub waiting_clients: usize,
}

/// The upper bound of a bucket in [`Traffic::latencies`].
pub fn bound(place: usize) -> Micros {
    64 << place
}

impl Stats {
    #[inline]
    pub fn count_request(&mut self, command: u16) {
        match self.requests.get_mut(usize::from(command)) {
            Some(count) => *count += 1,
            None => {
                self.requests.resize(usize::from(command), 0);
                self.requests.push(1);
            }
        }
    }

    pub fn count_error(&mut self, failure: Failure, code: &str) {
        self.traffic.count_code(code);
        // These codes determine the cause, even if they come from one part of a split request.
        let failure = match code {
            "CROSSSLOT" => Failure::Refused,
            "CLUSTERDOWN" => Failure::Unavailable,
            "UNCERTAIN" => Failure::Uncertain,
            _ => failure,
        };
        if let Some(count) = self.errors.get_mut(failure as usize) {
            *count += 1;
        }
    }

    #[inline]
    pub fn count_latency(&mut self, took: Micros) {
        let place = (u64::BITS - (took / bound(0)).leading_zeros()) as usize;
        if let Some(count) = self.traffic.latencies.get_mut(place.min(BOUNDS)) {
            *count += 1;
        }
        self.latency_sum += took;
    }

    pub fn note_slow(&mut self, mut slow: Slow) {
        slow.key = slow.key.map(|key| shortened(&key).to_vec());
        slow.name = shortened(&slow.name).to_vec();
        self.slow.truncate(MAX_SLOW - 1);
        self.slow.push_front(slow);
    }

    /// Counts a sampled request using the Misra-Gries algorithm: when the table is full, every count is
    /// decremented, so only frequent keys remain.
    pub fn count_key(&mut self, hash: u64, key: &[u8]) {
        let (key, weight) = (shortened(key), u64::from(SAMPLED));
        if let Some((_, count)) = self.keys.get_mut(&hash) {
            *count += weight;
        } else if self.keys.len() < MAX_KEYS {
            self.keys.insert(hash, (key.to_vec(), weight));
        } else {
            self.reduce_keys(|count| count.saturating_sub(weight));
        }
    }

    /// Applies `reduce` to every key's count, and drops the keys that reach zero.
    pub fn reduce_keys(&mut self, reduce: impl Fn(u64) -> u64) {
        self.keys.retain(|_, (_, count)| {
            *count = reduce(*count);
            *count > 0
        });
    }

    /// The hot keys with their estimated request counts, hottest first.
    pub fn hot_keys(self) -> Vec<(Vec<u8>, u64)> {
        let mut keys: Vec<_> =
            self.keys.into_values().filter(|(_, count)| *count > FEW_SAMPLES * u64::from(SAMPLED)).collect();
        keys.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        keys
    }

    /// Sums the statistics of all workers.
    pub fn total(all: Vec<Self>) -> Self {
        let mut total = Self::default();
        let add = |sums: &mut [u64], counts: &[u64]| {
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count)
        };
        for one in all {
            total.requests.resize(total.requests.len().max(one.requests.len()), 0);
            add(&mut total.requests, &one.requests);
            add(&mut total.errors, &one.errors);
            total.traffic.add(one.traffic);
            total.recent.add(one.recent);
            total.retries += one.retries;
            total.latency_sum += one.latency_sum;
            total.evicted_clients += one.evicted_clients;
            total.memory += one.memory;
            total.links += one.links;
            total.waiting_clients += one.waiting_clients;
            total.slow.extend(one.slow);
            one.keys
                .into_iter()
                .for_each(|(hash, (key, count))| total.keys.entry(hash).or_insert((key, 0)).1 += count);
        }
        total.slow.make_contiguous().sort_by_key(|slow| std::cmp::Reverse(slow.ended));
        total
    }
}

fn shortened(key: &[u8]) -> &[u8] {
    key.get(..LONGEST_KEY).unwrap_or(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_key_stays_among_many_cold_ones() {
        let mut stats = Stats::default();
        for n in 0..10_000 {
            let (hash, key) = if n % 20 == 0 { (0, "hot") } else { (n, "truncated") };
            stats.count_key(hash, key.as_bytes());
        }
        assert!(stats.keys.len() <= MAX_KEYS);
        assert_eq!(stats.hot_keys().into_iter().map(|(key, _)| key).collect::<Vec<_>>(), [b"hot"]);
    }

    #[test]
    fn a_latency_counts_below_its_bound() {
        let mut stats = Stats::default();
        [0, 63, 64, 127, 128, u64::MAX / 2].into_iter().for_each(|took| stats.count_latency(took));
        assert_eq!((&stats.traffic.latencies[..3], stats.traffic.latencies[BOUNDS]), (&[2, 2, 1][..], 1));
    }
}
