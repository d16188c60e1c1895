//! Interprets the reply to `INFO` of Redis and of servers that imitate it.

use std::collections::BTreeSet;

use kv_protocol::continuity::SourceState;

/// Servers that speak the Redis protocol but have their own replication protocol, by the field with their version.
const OTHER_PRODUCTS: [(&str, &str); 4] = [
    ("kvrocks_version", "Kvrocks"),
    ("pika_version", "Pika"),
    ("dragonfly_version", "Dragonfly"),
    ("garnet_version", "Garnet"),
];

#[derive(Clone, Debug, Default)]
pub struct Info(String);

/// Looks up a number in a list such as `keys=1,expires=0`.
fn attribute(list: &str, name: &str) -> Option<u64> {
    list.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

impl Info {
    pub fn new(text: &[u8]) -> Self {
        Self(String::from_utf8_lossy(text).into_owned())
    }

    pub(crate) fn extend(&mut self, text: &[u8]) {
        self.0.extend(["\n", &String::from_utf8_lossy(text)]);
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        kv_wire::info_field(&self.0, name)
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// The product's name and version.
    pub fn product(&self) -> String {
        let compatible =
            [("kv_version", "kvcluster"), ("valkey_version", "Valkey"), ("redis_version", "Redis")];
        let mut all = OTHER_PRODUCTS.into_iter().chain(compatible);
        all.find_map(|(field, name)| Some(format!("{name} {}", self.text(field)?)))
            .unwrap_or_else(|| "unknown server".to_owned())
    }

    /// Whether the server has the replication protocol, `DUMP` format and exact key counts of Redis.
    pub fn is_redis(&self) -> bool {
        OTHER_PRODUCTS.iter().all(|(field, _)| self.text(field).is_none())
    }

    pub fn is_kvcluster(&self) -> bool {
        self.text("kv_version").is_some()
    }

    pub fn major_version(&self) -> u64 {
        self.text("redis_version").and_then(|version| version.split('.').next()?.parse().ok()).unwrap_or(0)
    }

    /// Identifies the process. Empty if the server does not report that.
    pub fn run_id(&self) -> &str {
        self.text("run_id").unwrap_or_default()
    }

    /// What identifies the server's data. Needs the default sections.
    pub fn source_state(&self) -> SourceState {
        let state = SourceState::parse(&self.0);
        if self.is_redis() { state } else { SourceState { keys: Some(self.keys()), ..state } }
    }

    /// The master's address, if the server is a replica.
    pub fn master(&self) -> Option<String> {
        let [host, port] = ["master_host", "master_port"].map(|name| self.text(name).unwrap_or("?"));
        matches!(self.text("role"), Some("slave" | "replica")).then(|| format!("{host}:{port}"))
    }

    /// Pika separates the number of a database from its statistics with a space.
    fn keyspace(&self) -> impl Iterator<Item = (u64, &str)> {
        self.0.lines().filter_map(|line| {
            let (db, statistics) = line.strip_prefix("db")?.split_once([':', ' '])?;
            Some((db.parse().ok()?, statistics))
        })
    }

    /// The databases that may have keys. Always includes database 0.
    pub fn databases(&self) -> BTreeSet<u64> {
        self.keyspace().map(|(db, _)| db).chain([0]).collect()
    }

    fn total(&self, name: &str) -> u64 {
        self.keyspace().filter_map(|(_, statistics)| attribute(statistics, name)).fold(0, u64::saturating_add)
    }

    /// The number of keys. Only an estimate unless [`Self::is_redis`].
    pub fn keys(&self) -> u64 {
        self.number("estimate_keys[metadata]").unwrap_or_else(|| self.total("keys"))
    }

    /// The exact number of keys without a TTL, if the server reports it.
    pub fn persistent_keys(&self) -> Option<u64> {
        (self.is_redis() && self.0.contains("# Keyspace"))
            .then(|| self.keys().saturating_sub(self.total("expires")))
    }

    /// The number of hashes that have fields with a TTL.
    pub fn expiring_hashes(&self) -> u64 {
        self.total("subexpiry").max(self.total("keys_with_volatile_items"))
    }

    /// The size of the data in memory or, for a disk-based server, on disk.
    pub fn bytes(&self) -> u64 {
        ["used_db_size", "db_size", "used_memory"].into_iter().find_map(|name| self.number(name)).unwrap_or(0)
    }

    /// Each command that has run, in lowercase and without its subcommand, and its number of calls.
    pub fn calls(&self) -> impl Iterator<Item = (String, u64)> {
        self.0.lines().filter_map(|line| {
            let (name, statistics) = line.strip_prefix("cmdstat_")?.split_once(':')?;
            let calls = attribute(statistics, "calls").filter(|calls| *calls > 0)?;
            Some((name.split('|').next()?.to_ascii_lowercase(), calls))
        })
    }

    /// The total number of calls of the selected commands, or `None` without command statistics.
    pub fn calls_of(&self, is_selected: impl Fn(&str) -> bool) -> Option<u64> {
        self.calls()
            .map(|(name, calls)| if is_selected(&name) { calls } else { 0 })
            .reduce(u64::saturating_add)
    }

    /// The name and version of each loaded module.
    pub fn modules(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.lines().filter_map(|line| {
            let (name, rest) = line.strip_prefix("module:name=")?.split_once(',')?;
            Some((name, attribute(rest, "ver")?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_counts_of_redis_are_exact() {
        let redis = Info::new(b"# Keyspace\r\ndb0:keys=5,expires=1,subexpiry=3\r\ndb12:keys=2,expires=2\r\n");
        assert_eq!((redis.databases(), redis.persistent_keys()), ([0, 12].into(), Some(4)));
        let pika =
            Info::new(b"pika_version:3.5.4\r\ndb_size:9\r\n# Keyspace\r\ndb1 Strings_keys=0, expires=0\r\n");
        assert_eq!((pika.databases(), pika.persistent_keys(), pika.bytes()), ([0, 1].into(), None, 9));
    }

    #[test]
    fn subcommands_count_as_their_command() {
        let info =
            Info::new(b"cmdstat_xgroup|create:calls=2,failed_calls=1\r\ncmdstat_XGROUP|setid:calls=3\r\n");
        assert_eq!(info.calls_of(|name| name == "xgroup"), Some(5));
        assert_eq!((info.calls_of(|_| false), Info::default().calls_of(|_| true)), (Some(0), None));
    }
}
