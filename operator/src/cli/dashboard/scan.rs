//! Scans a master incrementally for its largest keys, without reading values or marking keys as accessed.

use std::cmp::Reverse;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::questions::{ask, field, shown};
use crate::cli::Failure;
use crate::cli::client::Link;

/// Number of keys sampled per master, unless a full scan is requested.
const SAMPLE: u64 = 10_000;

/// Number of largest keys to keep.
const KEPT: usize = 20;

/// Duration of a scan step. After each step, the page is updated and the scan pauses.
const STEP: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Large {
    key: String,
    db: u32,
    bytes: i64,
    #[serde(rename = "type")]
    kind: String,
}

/// The progress of a scan.
#[derive(Default)]
pub(super) struct Scan {
    /// Remaining databases, with the current one last. `None` before the first step.
    databases: Option<Vec<u32>>,
    cursor: Option<String>,
    scanned: u64,
    total: u64,
    largest: Vec<Large>,
    is_done: bool,
}

impl Scan {
    pub const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Runs one scan step and returns the results so far.
    pub async fn go_on(&mut self, link: &mut Link, is_whole: bool) -> Result<Value, Failure> {
        let mut left = match self.databases.take() {
            Some(left) => left,
            None => self.begin(link).await?,
        };
        let began = Instant::now();
        while !self.is_done && began.elapsed() < STEP {
            if let Some(db) = left.last().copied() {
                self.read(link, db).await?;
                left.pop_if(|_| self.cursor.is_none());
            }
            self.is_done = left.is_empty() || (!is_whole && self.scanned >= SAMPLE);
        }
        let is_complete = left.is_empty();
        self.databases = Some(left);
        Ok(json!({
            "largest": self.largest, "scanned": self.scanned, "total": self.total, "isDone": self.is_done, "isComplete": is_complete,
        }))
    }

    async fn begin(&mut self, link: &mut Link) -> Result<Vec<u32>, Failure> {
        let database = |line: &str| {
            let (db, fields) = line.strip_prefix("db")?.split_once(':')?;
            Some((db.parse::<u32>().ok()?, field(fields, ',', "keys")?.parse::<u64>().ok()?))
        };
        let all: Vec<_> =
            ask(link, &["INFO", "keyspace"]).await?.text().lines().filter_map(database).collect();
        self.total = all.iter().map(|(_, keys)| keys).sum();
        Ok(all.into_iter().rev().map(|(db, _)| db).collect())
    }

    /// Measures the next batch of keys in a database.
    async fn read(&mut self, link: &mut Link, db: u32) -> Result<(), Failure> {
        // Databases are scanned in ascending order, and a new connection starts in database 0.
        if self.cursor.is_none() && db != 0 {
            ask(link, &["SELECT", &db.to_string()]).await?;
        }
        let page = ask(link, &["SCAN", self.cursor.as_deref().unwrap_or("0"), "COUNT", "200"]).await?;
        self.cursor = Some(page.at(0).text().into_owned()).filter(|cursor| cursor != "0");
        let keys = page.at(1).items();
        let questions: Vec<_> = keys
            .iter()
            .map(|key| vec![b"MEMORY".to_vec(), b"USAGE".to_vec(), key.bytes().to_vec()])
            .collect();
        let mut sizes = Vec::new();
        for (key, size) in keys.iter().zip(link.ask_all(&questions).await?) {
            if let Some(why) = size.error().filter(|why| why.starts_with("NOPERM")) {
                return Err(why.into());
            }
            self.scanned += 1;
            // The key may have been deleted or migrated since the SCAN.
            sizes.extend(size.integer().map(|bytes| (bytes, key.bytes())));
        }
        sizes.retain(|(bytes, _)| self.largest.get(KEPT - 1).is_none_or(|last| *bytes > last.bytes));
        sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
        sizes.truncate(KEPT);
        let questions: Vec<_> = sizes.iter().map(|(_, key)| vec![b"TYPE".to_vec(), key.to_vec()]).collect();
        for ((bytes, key), kind) in sizes.into_iter().zip(link.ask_all(&questions).await?) {
            self.keep(Large { key: shown(key), db, bytes, kind: kind.text().into_owned() });
        }
        Ok(())
    }

    fn keep(&mut self, large: Large) {
        // SCAN may return a key twice.
        self.largest.retain(|other| (&other.key, other.db) != (&large.key, large.db));
        self.largest.push(large);
        self.largest.sort_by_key(|large| Reverse(large.bytes));
        self.largest.truncate(KEPT);
    }
}
