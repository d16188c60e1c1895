//! The text of `INFO` for all shards together, as a single server would give it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::wire::field;

/// The fields that are added up. All others are those of the first master.
const ADDED: [&str; 17] = [
    "connected_clients",
    "blocked_clients",
    "used_memory",
    "used_memory_rss",
    "used_memory_peak",
    "used_memory_dataset",
    "maxmemory",
    "rdb_changes_since_last_save",
    "total_commands_processed",
    "instantaneous_ops_per_sec",
    "total_net_input_bytes",
    "total_net_output_bytes",
    "expired_keys",
    "evicted_keys",
    "keyspace_hits",
    "keyspace_misses",
    "total_error_replies",
];

/// One text for the texts of all masters.
pub(super) fn merge(texts: &[Cow<'_, str>]) -> String {
    let sum = |name: &str| {
        let numbers = texts.iter().filter_map(|text| field(text, name)?.parse::<u64>().ok());
        numbers.fold(0, u64::saturating_add)
    };
    let are_several = texts.len() > 1;
    let mut merged = String::new();
    for line in texts.first().into_iter().flat_map(|text| text.lines()) {
        let name = line.split_once(':').map_or("", |(name, _)| name);
        let in_bytes = name.strip_suffix("_human").filter(|name| ADDED.contains(name));
        let _ = match (name, in_bytes) {
            ("redis_mode" | "server_mode", _) => write!(merged, "{name}:standalone\r\n"),
            ("cluster_enabled", _) => write!(merged, "{name}:0\r\n"),
            _ if !are_several => write!(merged, "{line}\r\n"),
            _ if ADDED.contains(&name) => write!(merged, "{name}:{}\r\n", sum(name)),
            (_, Some(bytes)) => write!(merged, "{name}:{:.2}M\r\n", sum(bytes) as f64 / f64::from(1 << 20)),
            _ if database(name).is_some() => Ok(()),
            _ if line == "# Keyspace" => write!(merged, "{line}\r\n{}", keyspace(texts)),
            _ => write!(merged, "{line}\r\n"),
        };
    }
    merged
}

fn database(name: &str) -> Option<u32> {
    name.strip_prefix("db")?.parse().ok()
}

fn keyspace(texts: &[Cow<'_, str>]) -> String {
    let mut databases = BTreeMap::<u32, [u128; 3]>::new();
    for (name, counts) in texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(':')) {
        let Some(number) = database(name) else { continue };
        let count = |name: &str| {
            let found = counts.split(',').find_map(|pair| pair.strip_prefix(name)?.parse::<u64>().ok());
            u128::from(found.unwrap_or(0))
        };
        let [keys, expires, lifetimes] = databases.entry(number).or_default();
        *keys += count("keys=");
        *expires += count("expires=");
        *lifetimes = lifetimes.saturating_add(count("avg_ttl=") * count("expires="));
    }
    let line = |(number, [keys, expires, lifetimes]): (u32, [u128; 3])| {
        format!("db{number}:keys={keys},expires={expires},avg_ttl={}\r\n", lifetimes / expires.max(1))
    };
    databases.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_those_of_all_shards_and_no_cluster_shows() {
        let shard = |memory: u64, keys: &str| {
            let text = format!(
                "redis_mode:cluster\nused_memory:{memory}\nused_memory_human:1M\n\n# Keyspace\n{keys}"
            );
            Cow::from(text.replace('\n', "\r\n"))
        };
        let texts = [
            shard(1 << 20, ""),
            shard(1 << 20, "db0:keys=2,expires=1,avg_ttl=10\n"),
            shard(1 << 19, "db0:keys=5,expires=3,avg_ttl=30\n"),
        ];
        assert_eq!(
            merge(&texts).replace("\r\n", "|"),
            "redis_mode:standalone|used_memory:2621440|used_memory_human:2.50M||# Keyspace|db0:keys=7,expires=4,avg_ttl=25|"
        );
    }
}
