//! Merges `INFO` from all shards into the output of a standalone server without replicas.

use std::borrow::Cow;

use foldhash::HashMap;

use crate::traffic::Traffic;

/// Fields that the proxy supplies itself, because nodes see its backend connections rather than its clients.
#[derive(Clone, Debug, Default)]
pub struct Front {
    /// The port that the client connected to.
    pub port: u16,
    /// On the read-only port, the address that the proxy reports as its master.
    pub master: Option<std::net::SocketAddr>,
    /// Whether the mode is reported as the nodes report it, instead of as standalone.
    pub reports_cluster: bool,
    pub clients: usize,
    pub connections: u64,
    pub rejected_connections: u64,
    /// Number of slots in shards that were skipped because they have no master.
    pub slots_left_out: usize,
    /// What the proxy's clients experienced since the last `CONFIG RESETSTAT`.
    pub traffic: Box<Traffic>,
}

/// The sections whose fields are aggregated. Other sections are taken from the first master.
const JOINED: [&str; 12] = [
    "Clients",
    "Memory",
    "Persistence",
    "Stats",
    "Replication",
    "CPU",
    "Commandstats",
    "Errorstats",
    "Latencystats",
    "Scripting Engines",
    "Keyspace",
    "Debug",
];

/// Fields aggregated by maximum instead of sum: flags, durations, and counts that every master duplicates.
const GREATEST: [&str; 21] = [
    "loading",
    "async_loading",
    "loading_eta_seconds",
    "maxclients",
    "kv_timeout",
    "kv_busy_after_ms",
    kv_maintenance::INFO_FIELD,
    kv_audit::INFO_FIELD,
    "pubsub_clients",
    "pubsub_channels",
    "pubsub_patterns",
    "tracking_clients",
    "tracking_total_prefixes",
    "watching_clients",
    "total_system_memory",
    "latest_fork_usec",
    "instantaneous_eventloop_duration_usec",
    "current_eviction_exceeded_time",
    "current_cow_size_age",
    "repl_backlog_active",
    "engines_count",
];
const GREATEST_PARTS: [&str; 10] = [
    "paused_",
    "_in_progress",
    "_scheduled",
    "_enabled",
    "_running",
    "_exhausted",
    "_pending_rewrite",
    "_time_sec",
    "_max",
    "number_of_",
];

/// Fields that are the ratio of two others.
const QUOTIENTS: [(&str, &str, &str); 4] = [
    ("used_memory_peak_perc", "used_memory", "used_memory_peak"),
    ("used_memory_dataset_perc", "used_memory_dataset", "used_memory"),
    ("mem_fragmentation_ratio", "used_memory_rss", "used_memory"),
    ("loading_loaded_perc", "loading_loaded_bytes", "loading_total_bytes"),
];

/// Each field's values across masters, with the names in first-seen order.
#[derive(Default)]
struct Fields<'a> {
    names: Vec<&'a str>,
    values: HashMap<&'a str, Vec<&'a str>>,
}

impl<'a> Fields<'a> {
    fn add(&mut self, name: &'a str, value: &'a str) {
        let values = self.values.entry(name).or_default();
        if values.is_empty() {
            self.names.push(name);
        }
        values.push(value);
    }

    fn of(&self, name: &str) -> &[&'a str] {
        self.values.get(name).map_or(&[], Vec::as_slice)
    }

    fn sum(&self, name: &str) -> f64 {
        numbers(self.of(name)).sum()
    }
}

/// Merges the `INFO` output of all masters.
pub(super) fn merge(texts: &[Cow<'_, str>], front: &Front) -> String {
    let all: Vec<_> = texts.iter().map(|text| sections(text)).collect();
    let mut merged = Vec::new();
    for (title, own) in all.first().into_iter().flatten() {
        let mut lines: Vec<(&str, Cow<'_, str>)> = Vec::new();
        if all.len() > 1 && JOINED.contains(title) {
            let mut fields = Fields::default();
            let same = all.iter().flatten().filter(|(other, _)| other == title);
            same.flat_map(|(_, lines)| lines).for_each(|(name, value)| fields.add(name, value));
            if *title == "Keyspace" {
                fields.names.sort_by_key(|name| (name.len(), *name));
            }
            lines.extend(fields.names.iter().map(|name| (*name, Cow::from(join(name, &fields)))));
        } else {
            lines.extend(own.iter().map(|(name, value)| (*name, Cow::from(*value))));
        }
        let line = |(name, value)| Some(format!("{name}:{}\r\n", shown(title, name, value, front)?));
        let of_nodes: String = lines.into_iter().filter_map(line).collect();
        merged.push(format!("# {title}\r\n{of_nodes}{}", added(title, front)));
    }
    if front.slots_left_out > 0 {
        merged.push(format!("# Outage\r\nkv_slots_left_out:{}\r\n", front.slots_left_out));
    }
    merged.join("\r\n")
}

/// The lines that the proxy adds to a section.
fn added(title: &str, Front { traffic, master, .. }: &Front) -> String {
    match title {
        "Replication" if let Some(master) = master => {
            format!(
                "master_host:{}\r\nmaster_port:{}\r\nmaster_link_status:up\r\n",
                master.ip(),
                master.port()
            )
        }
        "Errorstats" => traffic.errorstats(""),
        "Latencystats" if traffic.latencies.iter().any(|count| *count > 0) => {
            format!("latency_percentiles_usec_kv_proxy:{}\r\n", traffic.percentiles())
        }
        _ => String::new(),
    }
}

/// Parses `INFO` output into section titles and their name/value pairs.
fn sections(text: &str) -> Vec<(&str, Vec<(&str, &str)>)> {
    let mut sections: Vec<(&str, Vec<_>)> = Vec::new();
    for line in text.lines() {
        match (line.strip_prefix("# "), sections.last_mut()) {
            (Some(title), _) => sections.push((title, Vec::new())),
            (None, Some((_, lines))) => lines.extend(line.split_once(':')),
            (None, None) => {}
        }
    }
    sections
}

/// The value to show to proxy clients, or `None` if a standalone server without replicas would not have the
/// field.
fn shown<'a>(title: &str, name: &str, value: Cow<'a, str>, front: &Front) -> Option<Cow<'a, str>> {
    Some(match (title, name) {
        (_, "redis_mode" | "server_mode") if front.reports_cluster => "cluster".into(),
        (_, "cluster_enabled") if front.reports_cluster => "1".into(),
        (_, "redis_mode" | "server_mode") => "standalone".into(),
        (_, "cluster_enabled" | "cluster_connections" | "connected_slaves" | "min_slaves_good_slaves") => {
            "0".into()
        }
        (_, "role") => if front.master.is_some() { "slave" } else { "master" }.into(),
        (_, "master_failover_state") => "no-failover".into(),
        (_, "tcp_port") => front.port.to_string().into(),
        (_, "connected_clients") => front.clients.to_string().into(),
        (_, "total_connections_received") => front.connections.to_string().into(),
        (_, "rejected_connections") => front.rejected_connections.to_string().into(),
        (_, "total_error_replies") => front.traffic.codes.values().sum::<u64>().to_string().into(),
        ("Replication", _) if name.starts_with("master_repl") || name.contains("repl_backlog") => value,
        (_, "second_repl_offset" | "kv_cluster_uid" | "kv_key_groups" | "kv_key_placement") => value,
        ("Replication" | "Cluster" | "Cluster Info" | "Errorstats", _) => return None,
        ("Server", _) if name.starts_with("listener") => return None,
        _ => value,
    })
}

fn number(value: &str) -> Option<f64> {
    value.trim_end_matches('%').parse().ok().filter(|number: &f64| number.is_finite())
}

fn numbers(values: &[&str]) -> impl Iterator<Item = f64> {
    values.iter().filter_map(|value| number(value))
}

/// Aggregates a field across all masters.
fn join(name: &str, fields: &Fields<'_>) -> String {
    let values = fields.of(name);
    let first = values.first().copied().unwrap_or_default();
    let (least, greatest) =
        (numbers(values).fold(f64::INFINITY, f64::min), numbers(values).fold(f64::NEG_INFINITY, f64::max));
    if let Some(bytes) = name.strip_suffix("_human").filter(|bytes| !fields.of(bytes).is_empty()) {
        return human(number(&join(bytes, fields)).unwrap_or_default());
    }
    if first.contains('=') {
        return join_pairs(name, values);
    }
    if number(first).is_none() || name.contains("replid") || name == "second_repl_offset" {
        // Surface a problem reported by any master.
        return values.iter().find(|value| !matches!(**value, "ok" | "none")).unwrap_or(&first).to_string();
    }
    let quotient = QUOTIENTS.iter().find(|(known, ..)| *known == name);
    let joined = match (name, quotient) {
        (_, Some((_, part, whole))) => {
            fields.sum(part) / fields.sum(whole).max(1.0) * if name.ends_with("_perc") { 100.0 } else { 1.0 }
        }
        ("rdb_last_save_time" | "loading_start_time", _) => least,
        // If any master is unlimited, so is the total.
        ("maxmemory" | "kv_memory_limit", _) if least == 0.0 => least,
        ("kv_container_free", _) if least < 0.0 => least,
        _ if name.ends_with("_perc") || name.ends_with("_ratio") => fields.sum(name) / values.len() as f64,
        _ if GREATEST.contains(&name) || GREATEST_PARTS.iter().any(|part| name.contains(part)) => greatest,
        _ => fields.sum(name),
    };
    in_form_of(first, joined)
}

/// Aggregates a compound field such as `db0:keys=1,expires=0,avg_ttl=0`.
fn join_pairs(name: &str, values: &[&str]) -> String {
    let mut pairs = Fields::default();
    for (key, value) in
        values.iter().flat_map(|value| value.split(',')).filter_map(|pair| pair.split_once('='))
    {
        pairs.add(key, value);
    }
    let join = |key: &&str| {
        let first = pairs.of(key).first().copied().unwrap_or_default();
        let joined = match *key {
            _ if number(first).is_none() => return format!("{key}={first}"),
            "usec_per_call" => pairs.sum("usec") / pairs.sum("calls").max(1.0),
            "avg_ttl" => {
                let lifetimes =
                    numbers(pairs.of(key)).zip(numbers(pairs.of("expires"))).map(|(ttl, keys)| ttl * keys);
                lifetimes.sum::<f64>() / pairs.sum("expires").max(1.0)
            }
            _ if name.starts_with("latency_percentiles") => numbers(pairs.of(key)).fold(0.0, f64::max),
            _ => pairs.sum(key),
        };
        format!("{key}={}", in_form_of(first, joined))
    };
    pairs.names.iter().map(join).collect::<Vec<_>>().join(",")
}

/// Formats `number` with the same precision and percent sign as `model`.
fn in_form_of(model: &str, number: f64) -> String {
    let digits = model.trim_end_matches('%');
    let decimals = digits.split_once('.').map_or(0, |(_, decimals)| decimals.len());
    format!("{number:.decimals$}{}", if digits.len() < model.len() { "%" } else { "" })
}

fn human(bytes: f64) -> String {
    let units = [("T", 4), ("G", 3), ("M", 2), ("K", 1)].map(|(unit, power)| (unit, 1024_f64.powi(power)));
    let fit = units.into_iter().find(|(_, size)| bytes >= *size);
    fit.map_or_else(|| format!("{bytes}B"), |(unit, size)| format!("{:.2}{unit}", bytes / size))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(texts: &[&str]) -> String {
        let texts: Vec<_> = texts.iter().map(|text| Cow::from(text.replace('|', "\r\n"))).collect();
        merge(&texts, &Front { port: 6380, clients: 7, ..Front::default() }).replace("\r\n", "|")
    }

    #[test]
    fn counts_are_those_of_all_shards_and_no_cluster_shows() {
        let shard = |memory: u64, keys: &str| {
            format!(
                "# Server|redis_mode:cluster||# Memory|used_memory:{memory}|used_memory_human:1M||# Keyspace|{keys}"
            )
        };
        let texts = [
            shard(1 << 20, ""),
            shard(1 << 20, "db10:keys=1,expires=0,avg_ttl=0|db2:keys=2,expires=1,avg_ttl=10|"),
            shard(1 << 19, "db2:keys=5,expires=3,avg_ttl=30|"),
        ];
        assert_eq!(
            merged(&texts.each_ref().map(String::as_str)),
            "# Server|redis_mode:standalone||# Memory|used_memory:2621440|used_memory_human:2.50M||\
             # Keyspace|db2:keys=7,expires=4,avg_ttl=25|db10:keys=1,expires=0,avg_ttl=0|"
        );
    }

    #[test]
    fn each_kind_of_field_has_its_rule() {
        for (one, other, both) in [
            ("rdb_last_bgsave_status:ok", "rdb_last_bgsave_status:err", "rdb_last_bgsave_status:err"),
            ("rdb_bgsave_in_progress:1", "rdb_bgsave_in_progress:1", "rdb_bgsave_in_progress:1"),
            ("rdb_last_save_time:20", "rdb_last_save_time:10", "rdb_last_save_time:10"),
            ("maxmemory:100", "maxmemory:0", "maxmemory:0"),
            ("used_cpu_sys:0.250", "used_cpu_sys:1.500", "used_cpu_sys:1.750"),
            ("expired_stale_perc:1.00%", "expired_stale_perc:2.00%", "expired_stale_perc:1.50%"),
            ("connected_clients:1", "connected_clients:2", "connected_clients:7"),
            ("total_error_replies:1", "total_error_replies:2", "total_error_replies:0"),
            (
                "cmdstat_get:calls=1,usec=10,usec_per_call=10.00",
                "cmdstat_get:calls=3,usec=12,usec_per_call=4.00",
                "cmdstat_get:calls=4,usec=22,usec_per_call=5.50",
            ),
        ] {
            let text = |line: &str| format!("# Stats|{line}|");
            assert_eq!(merged(&[&text(one), &text(other)]), text(both));
        }
    }

    #[test]
    fn no_replica_shows() {
        let text = "# Replication|role:master|connected_slaves:1|slave0:ip=10.0.0.1,port=1|master_repl_offset:5|kv_degraded:0|";
        assert_eq!(merged(&[text]), "# Replication|role:master|connected_slaves:0|master_repl_offset:5|");
    }
}
