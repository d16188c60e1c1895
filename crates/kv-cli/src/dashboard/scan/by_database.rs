//! Scans the first keys of each database with `SCAN`. This is the fallback for older nodes and restricted users.

use kv_wire::info_field;

use super::findings::Findings;
use super::{BATCH, check};
use crate::Failure;
use crate::client::{Link, Reply};
use crate::dashboard::keys::{command, key_counts, query_in};
use crate::dashboard::sampling::Prefixes;

/// Older nodes load a cold value to measure it, which displaces the working set. Their scan stops after this many
/// keys, or after 1/`MEMORY_DIVISOR` of their memory usage.
const MAX_LOADED_KEYS: u64 = 5000;
const MEMORY_DIVISOR: u64 = 50;

pub(super) struct DatabaseScan {
    /// The remaining databases and their key counts. The last database is being scanned.
    databases: Vec<(u32, u64)>,
    /// The limits per database.
    max_keys: Option<u64>,
    max_bytes: Option<u64>,
    current: Position,
}

/// The progress in one database.
#[derive(Default)]
struct Position {
    cursor: Option<String>,
    /// Keys that were listed but not yet measured.
    listed: Vec<Reply>,
    keys: u64,
    bytes: u64,
    prefixes: Prefixes,
}

impl DatabaseScan {
    /// Plans a scan from the keyspace, memory and tiering sections of `INFO`.
    pub fn new(info: &str, budget: Option<u64>) -> Self {
        let number = |name| info_field(info, name)?.parse::<u64>().ok();
        let loads_values =
            number("tiering_cold_keys") > Some(0) && number("tiering_memory_usage_loads_values") != Some(0);
        let databases = key_counts(info);
        let per_database = |limit: u64| limit / databases.len().max(1) as u64;
        Self {
            max_keys: loads_values.then_some(MAX_LOADED_KEYS).or(budget).map(per_database),
            max_bytes: loads_values
                .then(|| per_database(number("used_memory").unwrap_or(0) / MEMORY_DIVISOR)),
            databases,
            current: Position::default(),
        }
    }

    /// Number of keys in the remaining databases.
    pub fn keys(&self) -> u64 {
        self.databases.iter().map(|(_, keys)| keys).sum()
    }

    pub const fn loads_values(&self) -> bool {
        self.max_bytes.is_some()
    }

    pub const fn is_done(&self) -> bool {
        self.databases.is_empty()
    }

    /// Measures the next batch of keys.
    pub async fn advance(&mut self, link: &mut Link, findings: &mut Findings) -> Result<(), Failure> {
        let Some(&(db, total)) = self.databases.last() else { return Ok(()) };
        // Any value may exceed the byte limit, so values are loaded one at a time.
        let batch = if self.loads_values() { 1 } else { usize::MAX };
        let at = &mut self.current;
        if at.listed.is_empty() {
            let scan =
                command(&format!("SCAN {} COUNT", at.cursor.as_deref().unwrap_or("0")), BATCH.to_string());
            let page = query_in(link, db, [scan]).await?.pop().ok_or("the reply to SCAN is missing")?;
            check(&page)?;
            (at.cursor, at.listed) = (Some(page.at(0).text().into_owned()), page.at(1).items().to_vec());
        }
        let keys = at.listed.split_off(at.listed.len().saturating_sub(batch));
        let keys: Vec<_> = keys.iter().map(Reply::bytes).collect();
        for (key, bytes) in keys.iter().zip(findings.measure(link, db, &keys).await?) {
            let Some(bytes) = bytes else { continue };
            at.prefixes.add(key, bytes, 1.0);
            (at.keys, at.bytes) = (at.keys + 1, at.bytes + bytes);
        }
        let is_complete = at.listed.is_empty() && at.cursor.as_deref() == Some("0");
        let is_at_limit = self.max_keys.is_some_and(|max| at.keys > max)
            || self.max_bytes.is_some_and(|max| at.bytes > max);
        if is_complete || is_at_limit {
            let weight = if is_complete { 1.0 } else { total as f64 / at.keys as f64 };
            findings.prefixes.merge(std::mem::take(at).prefixes, weight, weight);
            findings.is_sample |= !is_complete;
            self.databases.pop();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_older_node_with_cold_values_has_a_byte_limit() {
        let limit = |tiering: &str| {
            DatabaseScan::new(&format!("used_memory:100000\r\ndb0:keys=5\r\ndb3:keys=1\r\n{tiering}"), None)
                .max_bytes
        };
        assert_eq!(limit("tiering_cold_keys:4\r\n"), Some(1000));
        assert_eq!(limit("tiering_cold_keys:4\r\ntiering_memory_usage_loads_values:0\r\n"), None);
        assert_eq!([limit("tiering_cold_keys:0\r\n"), limit("")], [None; 2]);
    }
}
