//! Directives converted for fast access on the data thread. They are recomputed whenever a directive changes.

use std::num::NonZeroU64;
use std::time::Duration;

use kv_protocol::control::STOP_GRACE;
use kv_types::directive::{OutputLimit, Settings, Value};

use super::Timing;
use crate::command::events::Events;
use crate::keyspace::{LazyFree, Policy, Tracking, Tuning};
use crate::persist::rdb::Dialect;
use crate::resp::Limits;
use crate::server::{EndpointType, Patience};
use crate::value;

/// How long it takes Kubernetes Services to stop routing clients to a terminating pod.
const LINGER: Duration = Duration::from_millis(2500);

/// Settings for the large request log or the large reply log.
#[derive(Clone, Copy, Debug)]
pub struct LargeLog {
    /// Commands with more bytes than this are logged.
    pub above: usize,
    /// How many entries the log keeps.
    pub entries: usize,
}

impl LargeLog {
    fn new(settings: &Settings, above: &str, entries: &str) -> Self {
        let number = |name| match settings.get(name) {
            Some(Value::Integer(number)) => usize::try_from(*number).unwrap_or(usize::MAX), // -1 disables the log
            _ => usize::MAX,
        };
        Self { above: number(above), entries: number(entries) }
    }
}

/// Directives converted for fast access on the data thread.
#[derive(Clone, Debug)]
pub struct Tunables {
    /// `requirepass`; empty if no password is needed.
    pub requirepass: String,
    /// `maxclients`.
    pub maxclients: usize,
    /// `timeout`, after which idle clients are disconnected; `None` if disabled.
    pub timeout: Option<Duration>,
    /// `tcp-keepalive`.
    pub keepalive: Option<Duration>,
    /// `maxmemory` in bytes; 0 for no limit.
    pub maxmemory: u64,
    /// Request size limits.
    pub limits: Limits,
    /// `client-query-buffer-limit` in bytes.
    pub query_buffer: usize,
    /// `maxmemory-clients` in bytes; 0 for no limit.
    pub maxmemory_clients: u64,
    /// `client-output-buffer-limit` for normal clients.
    pub normal_output: OutputLimit,
    /// `client-output-buffer-limit` for subscribers.
    pub pubsub_output: OutputLimit,
    /// `client-output-buffer-limit` for replicas.
    pub replica_output: OutputLimit,
    /// `repl-backlog-size` in bytes.
    pub backlog: usize,
    /// `repl-ping-replica-period`.
    pub ping_period: Duration,
    /// `repl-timeout`.
    pub repl_timeout: Duration,
    /// `repl-backlog-ttl`; `None` if the backlog never expires.
    pub backlog_ttl: Option<Duration>,
    /// `min-replicas-to-write`, and `min-replicas-max-lag` in seconds; `None` if there is no requirement.
    pub min_replicas: Option<(usize, u64)>,
    /// `replica-read-only`.
    pub replica_read_only: bool,
    /// `replica-serve-stale-data`.
    pub serve_stale: bool,
    /// `replica-max-staleness` in milliseconds; `None` for no limit.
    pub max_staleness: Option<u64>,
    /// `kv-dirty-reads`.
    pub dirty_reads: bool,
    /// `kv-replica-reads`.
    pub replica_reads: bool,
    /// `cluster-enabled`.
    pub cluster_enabled: bool,
    /// `cluster-preferred-endpoint-type`.
    pub endpoint_type: EndpointType,
    /// `cluster-require-full-coverage`.
    pub full_coverage: bool,
    /// `kv-game-days`.
    pub game_days: bool,
    /// `kv-handover-timeout` and `kv-linger`.
    pub patience: Patience,
    /// `kv-resync-wait-timeout`.
    pub resync_wait: Duration,
    /// `kv-move-rate` in bytes per second; `None` for no limit.
    pub move_rate: Option<NonZeroU64>,
    /// `hz`: how often periodic work runs per second.
    pub hz: u64,
    /// `active-expire-effort`, from 1 to 10.
    pub expire_effort: u32,
    /// `save` points: seconds and changes.
    pub save_points: Vec<(u64, u64)>,
    /// `stop-writes-on-bgsave-error`.
    pub stop_writes_on_bgsave_error: bool,
    /// `maxmemory-policy`; `None` for `noeviction`.
    pub eviction_policy: Option<Policy>,
    /// `maxmemory-samples`
    pub eviction_samples: usize,
    /// The key access tracking that the eviction policy requires.
    pub tracking: Tracking,
    /// Which kinds of deletion free memory on a background thread.
    pub lazily: LazyFree,
    /// `busy-reply-threshold`: how long a script runs before other clients get `BUSY` replies; `None` if
    /// disabled.
    pub longest_script: Option<Duration>,
    /// Which commands are timed and logged as slow.
    pub slow: Timing,
    /// `commandlog-request-larger-than` and `commandlog-large-request-max-len`.
    pub large_requests: LargeLog,
    /// `commandlog-reply-larger-than` and `commandlog-large-reply-max-len`.
    pub large_replies: LargeLog,
    /// `notify-keyspace-events`; empty if there are no notifications.
    pub events: Events,
    /// `import-mode`, `hll-sparse-max-bytes` and `bf.*`.
    pub data: Tuning,
    /// `kv-rdb-dialect`.
    pub dialect: Dialect,
    /// `tracking-table-max-keys`; 0 for no limit.
    pub tracked_keys: usize,
    /// Size limits for the compact encodings of collections.
    pub compact: value::Limits,
}

impl Tunables {
    /// Computes the tunables from the directives.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        let seconds = |name| Duration::from_secs(settings.number(name));
        let some = |duration: Duration| Some(duration).filter(|duration| !duration.is_zero());
        let count = |name| usize::try_from(settings.number(name)).unwrap_or(usize::MAX);
        Self {
            requirepass: settings.text("requirepass").to_owned(),
            maxclients: count("maxclients"),
            timeout: some(seconds("timeout")),
            keepalive: some(seconds("tcp-keepalive")),
            maxmemory: settings.number("maxmemory"),
            limits: Limits::trusted(count("proto-max-bulk-len")),
            query_buffer: count("client-query-buffer-limit"),
            maxmemory_clients: settings.share("maxmemory-clients", settings.number("maxmemory")),
            normal_output: settings.output_limit("normal"),
            pubsub_output: settings.output_limit("pubsub"),
            replica_output: settings.output_limit("slave"),
            backlog: count("repl-backlog-size"),
            ping_period: seconds("repl-ping-replica-period"),
            repl_timeout: seconds("repl-timeout"),
            backlog_ttl: some(seconds("repl-backlog-ttl")),
            min_replicas: Some((count("min-replicas-to-write"), settings.number("min-replicas-max-lag")))
                .filter(|(replicas, lag)| *replicas > 0 && *lag > 0),
            replica_read_only: settings.bool("replica-read-only"),
            serve_stale: settings.bool("replica-serve-stale-data"),
            max_staleness: Some(settings.number("replica-max-staleness")).filter(|max| *max > 0),
            dirty_reads: settings.bool("kv-dirty-reads"),
            replica_reads: settings.bool("kv-replica-reads"),
            cluster_enabled: settings.bool("cluster-enabled"),
            endpoint_type: match settings.text("cluster-preferred-endpoint-type") {
                "hostname" => EndpointType::Hostname,
                "unknown-endpoint" => EndpointType::Unknown,
                _ if settings.bool("kv-same-machine") => EndpointType::Arrival,
                _ => EndpointType::Ip,
            },
            full_coverage: settings.bool("cluster-require-full-coverage"),
            game_days: settings.bool("kv-game-days"),
            patience: shutdown_timeouts(settings, grace()),
            resync_wait: Duration::from_millis(settings.number("kv-resync-wait-timeout")),
            move_rate: NonZeroU64::new(settings.number("kv-move-rate")),
            expire_effort: u32::try_from(settings.number("active-expire-effort")).unwrap_or(1).clamp(1, 10),
            hz: settings.number("hz").clamp(1, 500),
            save_points: match settings.get("save") {
                Some(Value::SavePoints(points)) => points.iter().map(|p| (p.seconds, p.changes)).collect(),
                _ => Vec::new(),
            },
            stop_writes_on_bgsave_error: settings.bool("stop-writes-on-bgsave-error"),
            eviction_policy: Policy::named(settings.text("maxmemory-policy")),
            eviction_samples: count("maxmemory-samples").clamp(1, 64),
            tracking: tracking(settings),
            lazily: LazyFree {
                eviction: settings.bool("lazyfree-lazy-eviction"),
                expire: settings.bool("lazyfree-lazy-expire"),
                server_del: settings.bool("lazyfree-lazy-server-del"),
                user_del: settings.bool("lazyfree-lazy-user-del"),
                user_flush: settings.bool("lazyfree-lazy-user-flush"),
                replica_flush: settings.bool("replica-lazy-flush"),
            },
            longest_script: some(Duration::from_millis(settings.number("busy-reply-threshold"))),
            slow: Timing::new(settings),
            large_requests: LargeLog::new(
                settings,
                "commandlog-request-larger-than",
                "commandlog-large-request-max-len",
            ),
            large_replies: LargeLog::new(
                settings,
                "commandlog-reply-larger-than",
                "commandlog-large-reply-max-len",
            ),
            events: events(settings.text("notify-keyspace-events")),
            tracked_keys: count("tracking-table-max-keys"),
            data: data_tuning(settings),
            dialect: if settings.text("kv-rdb-dialect") == "valkey" {
                Dialect::Valkey
            } else {
                Dialect::Redis
            },
            compact: compact_limits(settings),
        }
    }
}

/// The pod's termination grace period, or `None` outside Kubernetes. Kubernetes is detected by the API server
/// address in the environment. A non-default grace period is also passed in the environment.
fn grace() -> Option<Duration> {
    std::env::var_os("KUBERNETES_SERVICE_HOST")?;
    let given = std::env::var("KV_STOP_GRACE_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    Some(given.map_or(STOP_GRACE, Duration::from_secs))
}

/// The shutdown timeouts for a node that will be killed after `grace`.
fn shutdown_timeouts(settings: &Settings, grace: Option<Duration>) -> Patience {
    /// Time reserved for closing files.
    const CLOSING: Duration = Duration::from_secs(5);
    let handover = Duration::from_millis(settings.number("kv-handover-timeout"));
    let on_kubernetes = grace.is_some();
    let grace = grace.unwrap_or(STOP_GRACE).saturating_sub(CLOSING);
    let linger = match settings.get("kv-linger") {
        Some(Value::Integer(millis)) if *millis >= 0 => Duration::from_millis(millis.unsigned_abs()),
        _ if on_kubernetes => LINGER,
        _ => Duration::ZERO,
    };
    Patience { handover, grace, linger }
}

/// Parses the `notify-keyspace-events` flags. Without `K` or `E`, notifications are disabled.
fn events(letters: &str) -> Events {
    let events = Events::of(letters);
    if events.intersects(Events::KEYSPACE.union(Events::KEYEVENT)) { events } else { Events::empty() }
}

fn tracking(settings: &Settings) -> Tracking {
    let number = |name| u32::try_from(settings.number(name)).unwrap_or(u32::MAX);
    match settings.text("maxmemory-policy").split_once('-') {
        Some((_, "lru")) => Tracking::Recency,
        Some((_, "lfu")) => Tracking::Frequency {
            log_factor: number("lfu-log-factor"),
            decay_minutes: number("lfu-decay-time"),
        },
        _ if settings.bool("kv-tiering") => Tracking::Recency,
        _ => Tracking::Off,
    }
}

fn data_tuning(settings: &Settings) -> Tuning {
    let count = |name| usize::try_from(settings.number(name)).unwrap_or(usize::MAX);
    let usual = kv_data::types::bloom::Plan::default();
    Tuning {
        imports: settings.bool("import-mode"),
        sparse_bytes: count("hll-sparse-max-bytes"),
        bloom: kv_data::types::bloom::Plan {
            capacity: settings.number("bf.bloom-capacity"),
            error_rate: settings.text("bf.bloom-fp-rate").parse().unwrap_or(usual.error_rate),
            expansion: u32::try_from(settings.number("bf.bloom-expansion")).unwrap_or(u32::MAX),
            tightening: settings.text("bf.bloom-tightening-ratio").parse().unwrap_or(usual.tightening),
            ..usual
        },
        random_seeds: settings.bool("bf.bloom-use-random-seed"),
        bloom_bytes: count("bf.bloom-memory-usage-limit"),
    }
}

fn compact_limits(settings: &Settings) -> value::Limits {
    let count = |name| usize::try_from(settings.number(name)).unwrap_or(usize::MAX);
    value::Limits {
        hash_entries: count("hash-max-listpack-entries"),
        hash_value: count("hash-max-listpack-value"),
        list_size: match settings.get("list-max-listpack-size") {
            Some(Value::Integer(size)) => *size,
            _ => value::Limits::default().list_size,
        },
        set_integers: count("set-max-intset-entries"),
        set_entries: count("set-max-listpack-entries"),
        set_value: count("set-max-listpack-value"),
        zset_entries: count("zset-max-listpack-entries"),
        zset_value: count("zset-max-listpack-value"),
        stream_bytes: count("stream-node-max-bytes"),
        stream_entries: count("stream-node-max-entries"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_set_the_limits_of_compact_forms() {
        let mut settings = Settings::default();
        assert_eq!(Tunables::new(&settings).compact, value::Limits::default());
        let text = "list-max-listpack-size -1\nset-max-intset-entries 7\nhash-max-ziplist-value 1kb\n";
        settings.load(&kv_types::directive::parse_file(text, "kv.conf").unwrap());
        let compact = Tunables::new(&settings).compact;
        assert_eq!((compact.list_size, compact.set_integers, compact.hash_value), (-1, 7, 1024));
    }

    #[test]
    fn a_node_knows_for_how_long_to_go_on_where_it_runs() {
        let mut settings = Settings::default();
        let times = |settings: &Settings, on_kubernetes: bool| {
            let Patience { handover, grace, linger } =
                shutdown_timeouts(settings, on_kubernetes.then_some(STOP_GRACE));
            [handover, grace, linger].map(|time| time.as_millis())
        };
        assert_eq!(times(&settings, false), [10_000, 25_000, 0]);
        assert_eq!(times(&settings, true), [10_000, 25_000, 2500]);
        settings.load(&kv_types::directive::parse_file("kv-linger 700", "kv.conf").unwrap());
        assert_eq!(times(&settings, false), [10_000, 25_000, 700]);
        settings.load(&kv_types::directive::parse_file("kv-linger 0", "kv.conf").unwrap());
        assert_eq!(times(&settings, true), [10_000, 25_000, 0]);
        assert_eq!(
            shutdown_timeouts(&settings, Some(Duration::from_secs(600))).grace,
            Duration::from_secs(595)
        );
    }

    #[test]
    fn an_eviction_never_looks_at_more_keys_than_it_has_time_for() {
        let mut settings = Settings::default();
        settings.load(&kv_types::directive::parse_file("maxmemory-samples 2000000000", "kv.conf").unwrap());
        assert_eq!(Tunables::new(&settings).eviction_samples, 64);
    }
}
