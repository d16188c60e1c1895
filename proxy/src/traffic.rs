//! The requests, errors and latency that clients experienced during a period.

use std::collections::{BTreeMap, VecDeque};

use crate::freshness::Micros;
use crate::stats::{BOUNDS, bound};

/// Limits on distinct error codes per worker, because a script can return any code.
const MAX_CODES: usize = 128;
const LONGEST_CODE: usize = 32;

/// The code that is counted when the proxy reports a failure by closing the connection.
pub const DISCONNECTED: &str = "DISCONNECTED";

/// The code that is counted for all codes beyond the limit.
const OTHER: &str = "OTHER";

/// The codes that are counted for a connection rejected at `maxClients`, and for a client disconnected to free memory.
pub const MAXCLIENTS: &str = "MAXCLIENTS";
pub const EVICTED: &str = "EVICTED";

/// The code that is counted for an error that a client library provokes to detect the server's features.
pub const PROBE: &str = "PROBE";

/// Codes that alerts depend on. The limit never applies to them.
pub const WATCHED_CODES: [&str; 10] = [
    "CROSSSLOT",
    "CLUSTERDOWN",
    "UNCERTAIN",
    DISCONNECTED,
    MAXCLIENTS,
    EVICTED,
    "OOM",
    "NOSCRIPT",
    "BUSYGROUP",
    PROBE,
];

/// The other codes that nodes and proxies return. The limit does not apply to them either.
const SERVER_CODES: &[&str] = &[
    "BUSY",
    "BUSYKEY",
    "DENIED",
    "ERR",
    "EXECABORT",
    "INVALIDOBJ",
    "IOERR",
    "LOADING",
    "MASTERDOWN",
    "MISCONF",
    "NOAUTH",
    "NOGROUP",
    "NOPERM",
    "NOPROTO",
    "NOREPLICAS",
    "NOTBUSY",
    "READONLY",
    "TRYAGAIN",
    "UNBLOCKED",
    "UNKILLABLE",
    "WRONGPASS",
    "WRONGTYPE",
];

/// The length of the period that `PROXY INFO` reports as recent, and the step by which it advances.
const RECENT: Micros = 60_000_000;
const STEP: Micros = 5_000_000;

/// The code of an error reply, such as `WRONGTYPE`. A message without a code counts as `ERR`.
pub fn code(reply: &[u8]) -> &str {
    let text = reply.get(1..reply.len().min(LONGEST_CODE + 2)).unwrap_or_default();
    let length = text.iter().take_while(|byte| byte.is_ascii_uppercase() || **byte == b'_').count();
    let word = text.get(..length).filter(|_| length > 0 && matches!(text.get(length), Some(b' ' | b'\r')));
    word.and_then(|word| std::str::from_utf8(word).ok()).unwrap_or("ERR")
}

/// Whether an error only tells a client library that an optional part of connection setup is unsupported or not
/// permitted. Authentication failures and outages never qualify.
pub fn is_probe(command: &str, code: &str) -> bool {
    let is_optional = matches!(
        command.split_once('|').unwrap_or((command, "")),
        // An unknown subcommand has the name of its container.
        ("client", "" | "setinfo" | "setname" | "id" | "capa" | "maint_notifications")
            | ("cluster", "" | "info" | "nodes" | "slots" | "shards")
            | ("config", "get")
            | ("module", "list")
            | ("command" | "info" | "readonly" | "sentinel", _)
    );
    (is_optional && matches!(code, "ERR" | "NOPERM")) || (command, code) == ("hello", "NOPROTO")
}

/// Counters for one worker, or the total for all.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    /// Requests other than connection setup and monitoring.
    pub requests: u64,
    /// Error counts by code.
    pub codes: BTreeMap<String, u64>,
    /// Latency histogram buckets. The last bucket is for overflow.
    pub latencies: [u64; BOUNDS + 1],
}

impl Traffic {
    pub fn count_code(&mut self, code: &str) {
        if let Some(count) = self.codes.get_mut(code) {
            *count += 1;
        } else {
            let fits =
                self.codes.len() < MAX_CODES || WATCHED_CODES.contains(&code) || SERVER_CODES.contains(&code);
            *self.codes.entry(if fits { code } else { OTHER }.to_owned()).or_default() += 1;
        }
    }

    pub fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.latencies.iter_mut().zip(other.latencies).for_each(|(sum, count)| *sum += count);
        other.codes.into_iter().for_each(|(code, count)| *self.codes.entry(code).or_default() += count);
    }

    /// What was counted after the snapshot `earlier`.
    pub fn since(mut self, earlier: &Self) -> Self {
        self.requests = self.requests.saturating_sub(earlier.requests);
        self.latencies.iter_mut().zip(earlier.latencies).for_each(|(count, before)| *count -= before);
        self.codes.retain(|code, count| {
            *count -= earlier.codes.get(code).unwrap_or(&0);
            *count > 0
        });
        self
    }

    /// The upper bound of the bucket that contains this quantile, or 0 if there were no requests.
    fn quantile(&self, per_mille: u64) -> Micros {
        let wanted = self.latencies.iter().sum::<u64>().saturating_mul(per_mille).div_ceil(1000);
        let mut seen = 0;
        let place = self.latencies.iter().position(|count| {
            seen += count;
            seen >= wanted.max(1)
        });
        place.map_or(0, bound)
    }

    /// Latency percentiles in the format of `INFO latencystats`.
    pub fn percentiles(&self) -> String {
        format!("p50={},p99={},p99.9={}", self.quantile(500), self.quantile(990), self.quantile(999))
    }

    /// The lines of `INFO errorstats`, each with `prefix`.
    pub fn errorstats(&self, prefix: &str) -> String {
        let line = |(code, count)| format!("{prefix}errorstat_{code}:count={count}\r\n");
        self.codes.iter().map(line).collect()
    }
}

/// Earlier snapshots of a worker's counters, which themselves never decrease.
#[derive(Debug, Default)]
pub struct History {
    /// The counters at the last `CONFIG RESETSTAT`.
    pub at_reset: Traffic,
    before_recent: Traffic,
    snapshots: VecDeque<(Micros, Traffic)>,
}

impl History {
    /// Advances the recent period. Call this about once a second.
    pub fn record(&mut self, now: Micros, current: Traffic) {
        if self.snapshots.back().is_none_or(|(time, _)| now >= time + STEP) {
            self.snapshots.push_back((now, current));
        }
        while let Some((_, old)) = self.snapshots.pop_front_if(|(time, _)| now >= *time + RECENT) {
            self.before_recent = old;
        }
    }

    /// The part of `current` that was counted in about the last minute.
    pub fn recent(&self, current: Traffic) -> Traffic {
        current.since(&self.before_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_uppercase_word_is_a_code() {
        assert_eq!([code(b"-OOM no memory\r\n"), code(b"-SOLD_OUT\r\n")], ["OOM", "SOLD_OUT"]);
        for reply in ["", "-\r\n", "-Bad input\r\n", "-A:b c\r\n", &format!("-{} x\r\n", "A".repeat(33))] {
            assert_eq!(code(reply.as_bytes()), "ERR", "{reply}");
        }
    }

    #[test]
    fn many_distinct_codes_do_not_hide_the_watched_ones() {
        let mut traffic = Traffic::default();
        (0..1000).for_each(|n| traffic.count_code(&n.to_string()));
        traffic.count_code("CROSSSLOT");
        assert_eq!((traffic.codes.len(), traffic.codes["CROSSSLOT"]), (MAX_CODES + 2, 1));
        assert_eq!(traffic.codes.values().sum::<u64>(), 1001);
        for code in ["ERR", "WRONGPASS", "MISCONF"] {
            traffic.count_code(code);
            assert_eq!(traffic.codes[code], 1);
        }
    }

    #[test]
    fn errors_and_latencies_are_recent_for_a_minute() {
        let (mut history, mut traffic) = (History::default(), Traffic::default());
        traffic.count_code("OOM");
        (traffic.latencies[0], traffic.latencies[4]) = (98, 2);
        let mut recent_at = |second: u64| {
            history.record(second * 1_000_000, traffic.clone());
            let recent = history.recent(traffic.clone());
            recent.errorstats("") + &recent.percentiles()
        };
        for second in 0..60 {
            assert_eq!(recent_at(second), "errorstat_OOM:count=1\r\np50=64,p99=1024,p99.9=1024");
        }
        assert_eq!(recent_at(60), "p50=0,p99=0,p99.9=0");
    }
}
