//! The errors and latency that the proxies' clients experienced in the last minute, with remedies. The
//! `ClientErrors` condition and the dashboard both show them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kv_wire::info_field;

/// Type of the condition that reports the proxies' traffic.
pub const CLIENT_ERRORS: &str = "ClientErrors";

/// Fewer errors than this in a minute are not a problem. Some libraries provoke an error at startup to detect
/// the kind of server.
const FEW_ERRORS: u64 = 5;

/// A 99th percentile above this many microseconds is reported with a remedy.
const SLOW_MICROS: u64 = 300_000;

/// Maximum number of error codes in the condition's message.
const SHOWN_CODES: usize = 3;

/// How an error code affects the condition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Severity {
    /// Client libraries expect and handle the error.
    Expected,
    /// The request was wrong. This is a problem if it affects at least 1% of requests.
    Application,
    /// The cluster could not serve a valid request.
    Cluster,
}

/// Error codes, with their severity and remedy.
const CODES: [(&[&str], Severity, &str); 13] = [
    (
        &["CROSSSLOT"],
        Severity::Cluster,
        "a request used keys from several slots, so add the key group or setting that the application's error message names",
    ),
    (
        &["CLUSTERDOWN", "NOREPLICAS", "TRYAGAIN"],
        Severity::Cluster,
        "no node could run the request in time, so check the shards and their network connection to the proxies",
    ),
    (
        &["UNCERTAIN", "DISCONNECTED"],
        Severity::Cluster,
        "a node failed or timed out during the request, so check for failovers and retry only idempotent writes",
    ),
    (
        &["OOM"],
        Severity::Cluster,
        "add memory to the nodes or proxies, add shards, or set an eviction policy",
    ),
    (
        &["MAXCLIENTS"],
        Severity::Cluster,
        "a proxy rejected connections at its client limit, so look for connection leaks or add proxies",
    ),
    (
        &[EVICTED],
        Severity::Cluster,
        "a proxy disconnected clients to free memory, so look for slow readers or give the proxies more memory",
    ),
    (&["MISCONF"], Severity::Cluster, "a master cannot write to its volume, so check its log and free space"),
    (
        &["BUSY"],
        Severity::Cluster,
        "a script is blocking a master, so stop it with `SCRIPT KILL` or `FUNCTION KILL`",
    ),
    (
        &["READONLY"],
        Severity::Cluster,
        "send writes to the primary site, or finish the migration from spec.source",
    ),
    (
        &["NOAUTH", "WRONGPASS", "NOPERM"],
        Severity::Application,
        "check `ACL LOG`, the application's password and its permissions in spec.users",
    ),
    (&["ERR", "WRONGTYPE", "EXECABORT"], Severity::Application, FIND_CLIENT),
    (&["NOSCRIPT", "BUSYGROUP"], Severity::Expected, "client libraries normally handle this error"),
    (
        &["PROBE"],
        Severity::Expected,
        "no action is needed, because client libraries provoke these errors to detect features",
    ),
];

/// A single eviction needs attention, because the client loses all of its pending replies and messages.
const EVICTED: &str = "EVICTED";

const FIND_CLIENT: &str =
    "find the application by its error count in the dashboard or `CLIENT LIST`, and check its log";

fn lookup(code: &str) -> Option<(Severity, &'static str)> {
    CODES.iter().find(|(codes, ..)| codes.contains(&code)).map(|(_, severity, remedy)| (*severity, *remedy))
}

fn severity(code: &str) -> Severity {
    lookup(code).map_or(Severity::Application, |(severity, _)| severity)
}

/// What to do about an error code.
pub fn remedy(code: &str) -> &'static str {
    lookup(code).map_or(FIND_CLIENT, |(_, remedy)| remedy)
}

/// The error counts in the `PROXY INFO` lines that start with `prefix`.
pub fn error_counts<'a>(info: &'a str, prefix: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
    info.lines().filter_map(move |line| {
        let (code, count) = line.strip_prefix(prefix)?.split_once(":count=")?;
        Some((code, count.parse().ok()?))
    })
}

/// The last minute of traffic at one or several proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    requests: u64,
    /// Unexpected errors by code. Unknown codes share one entry, because scripts can put data in them.
    errors: BTreeMap<String, u64>,
    /// The highest 99th percentile latency of any proxy.
    p99_micros: u64,
}

impl Traffic {
    /// Parses the reply to `PROXY INFO`. Proxies of older releases report no traffic.
    pub fn read(info: &str) -> Self {
        let mut errors = BTreeMap::<String, u64>::new();
        for (code, count) in error_counts(info, "recent_errorstat_") {
            if severity(code) != Severity::Expected {
                *errors.entry(lookup(code).map_or("other", |_| code).to_owned()).or_default() += count;
            }
        }
        let number = |text: Option<&str>| text.and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let percentiles = info_field(info, "recent_latency_percentiles_usec").unwrap_or_default();
        Self {
            requests: number(info_field(info, "recent_application_requests")),
            errors,
            p99_micros: number(percentiles.split(',').find_map(|pair| pair.strip_prefix("p99="))),
        }
    }

    /// Adds the traffic of another proxy.
    pub fn merge(mut self, other: Self) -> Self {
        self.requests += other.requests;
        self.p99_micros = self.p99_micros.max(other.p99_micros);
        other.errors.into_iter().for_each(|(code, count)| *self.errors.entry(code).or_default() += count);
        self
    }

    /// Whether the errors need attention, or `None` if there is no traffic to report.
    pub fn is_failing(&self) -> Option<bool> {
        let of_cluster = self.errors.iter().filter(|(code, _)| severity(code) == Severity::Cluster);
        let is_failing = of_cluster.map(|(_, count)| count).sum::<u64>() >= FEW_ERRORS
            || self.errors.contains_key(EVICTED)
            || self.errors.values().sum::<u64>() >= FEW_ERRORS.max(self.requests / 100);
        (is_failing || self.requests > 0).then_some(is_failing)
    }

    /// The status, reason and message of the `ClientErrors` condition.
    pub fn condition(&self) -> Option<(bool, &'static str, String)> {
        let is_failing = self.is_failing()?;
        let count = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let (requests, errors) =
            (count(self.requests, "request"), count(self.errors.values().sum(), "error"));
        let latency = match self.p99_micros.div_ceil(1000) {
            0 => String::new(),
            ms => format!(", p99 latency under {ms} ms"),
        };
        let mut parts = vec![format!("{requests} and {errors} in the last minute{latency}")];
        let mut codes: Vec<_> = self.errors.iter().filter(|_| is_failing).collect();
        codes.sort_by_key(|(code, count)| Reverse((severity(code) == Severity::Cluster, **count)));
        parts.extend(
            codes.iter().take(SHOWN_CODES).map(|(code, count)| format!("{count} {code}: {}", remedy(code))),
        );
        if self.p99_micros > SLOW_MICROS {
            parts.push(
                "latency is high, so check `PROXY SLOWLOG` and the CPU limits of nodes and proxies".into(),
            );
        }
        Some((
            is_failing,
            if is_failing { "RequestsFailing" } else { "RequestsSucceeding" },
            parts.join("; "),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(requests: u64, code: &str, errors: u64) -> Traffic {
        Traffic::read(&format!(
            "errorstat_OOM:count=99\r\nrecent_application_requests:{requests}\r\n\
             recent_latency_percentiles_usec:p50=64,p99=2048,p99.9=4096\r\nrecent_errorstat_{code}:count={errors}\r\n"
        ))
    }

    #[test]
    fn repeated_refusals_need_attention_but_probes_and_rare_mistakes_do_not() {
        for (requests, code, errors, expected) in [
            (1_000_000, "CROSSSLOT", 6, Some(true)),
            (10, "CROSSSLOT", 1, Some(false)),
            (1_000_000, "WRONGTYPE", 500, Some(false)),
            (1000, "WRONGTYPE", 500, Some(true)),
            (1000, "NOSCRIPT", 500, Some(false)),
            (1000, "PROBE", 500, Some(false)),
            (1_000_000, "MAXCLIENTS", 6, Some(true)),
            (1_000_000, "EVICTED", 1, Some(true)),
            (0, "WRONGPASS", 50, Some(true)),
            (0, "WRONGPASS", 1, None),
        ] {
            assert_eq!(traffic(requests, code, errors).is_failing(), expected, "{errors} {code}");
        }
        assert_eq!(Traffic::read("ready:1\r\n").condition(), None);
    }

    #[test]
    fn the_message_covers_all_proxies_and_quotes_no_unknown_code() {
        let (.., message) = traffic(100, "PLANTED", 9).merge(traffic(50, "OOM", 7)).condition().unwrap();
        let start =
            "150 requests and 16 errors in the last minute, p99 latency under 3 ms; 7 OOM: add memory";
        assert!(message.starts_with(start) && message.contains("; 9 other: "), "{message}");
    }
}
