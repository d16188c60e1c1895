//! Scans a master incrementally for its largest keys and prefixes, without fetching values or marking keys as
//! accessed. `sampling` chooses the slots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::LazyLock;
use std::time::Duration;

use kv_core::slot::{SLOT_COUNT, key_slot};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::keys::{SlotStats, ask_in, command, databases, unsigned};
use super::questions::shown;
use super::sampling::{Prefixes, Visit, plan};
use crate::cli::Failure;
use crate::cli::client::{Link, Reply};

/// Number of largest keys to keep.
const KEPT: usize = 20;

/// Duration of a scan step. After each step, the page is updated and the scan pauses.
const STEP: Duration = Duration::from_millis(250);

/// Approximate number of keys per pipeline.
const BATCH: u64 = 200;

#[derive(Serialize)]
struct Large {
    #[serde(skip)]
    name: Vec<u8>,
    key: String,
    db: u32,
    bytes: u64,
    #[serde(rename = "type")]
    kind: Option<String>,
}

/// The position of the scan in one slot of one database.
struct Cursor {
    visit: Visit,
    position: String,
    /// Number of keys that may still be measured.
    quota: usize,
    /// How many keys each measured key represents.
    weight: f64,
}

/// The progress of a scan.
#[derive(Default)]
pub(super) struct Scan {
    /// The non-empty databases, or `None` before the first step.
    databases: Option<Vec<u32>>,
    planned: VecDeque<Visit>,
    /// The slots that are being scanned, by database.
    open: Vec<(u32, Vec<Cursor>)>,
    /// The sizes of the slots that this scan does not cover completely.
    skipped: BTreeMap<u64, Option<u64>>,
    scanned: u64,
    total: u64,
    largest: Vec<Large>,
    prefixes: Prefixes,
}

impl Scan {
    pub fn is_done(&self) -> bool {
        self.databases.is_some() && self.planned.is_empty() && self.open.is_empty()
    }

    /// Runs one scan step and returns the results so far. Without a budget, all keys are scanned.
    pub async fn step(&mut self, link: &mut Link, budget: Option<u64>) -> Result<Value, Failure> {
        if self.databases.is_none() {
            self.begin(link, budget).await?;
        }
        let began = Instant::now();
        while !self.is_done() && began.elapsed() < STEP {
            match self.open.pop() {
                Some((db, cursors)) => self.advance(link, db, cursors).await?,
                None => self.open_slots(link).await?,
            }
        }
        self.read_types(link).await?;
        Ok(json!({
            "largest": self.largest, "prefixes": self.prefixes.largest(), "usage": self.prefixes.total,
            "scanned": self.scanned, "total": self.total, "largestSkippedSlot": self.skipped.values().max(),
            "isDone": self.is_done(), "isComplete": self.is_done() && self.skipped.is_empty(),
        }))
    }

    async fn begin(&mut self, link: &mut Link, budget: Option<u64>) -> Result<(), Failure> {
        let mut slots = SlotStats::read(link).await?;
        slots.retain(|stats| stats.keys > 0);
        self.total = slots.iter().map(|stats| stats.keys).sum();
        self.planned = plan(&slots, budget).into();
        self.skipped = slots.iter().map(|stats| (stats.slot, stats.bytes)).collect();
        for visit in self.planned.iter().filter(|visit| visit.share.is_none()) {
            self.skipped.remove(&visit.stats.slot);
        }
        self.databases = Some(databases(link).await?);
        Ok(())
    }

    /// Opens cursors for the next slots, in each database in which they have keys.
    async fn open_slots(&mut self, link: &mut Link) -> Result<(), Failure> {
        let (mut visits, mut keys) = (Vec::new(), 0);
        while let Some(visit) = self.planned.pop_front_if(|_| keys < BATCH) {
            keys += visit.stats.keys;
            visits.push(visit);
        }
        for db in self.databases.iter().flatten() {
            let count = |visit: &Visit| command("CLUSTER COUNTKEYSINSLOT", visit.stats.slot.to_string());
            let mut cursors = Vec::new();
            for (visit, reply) in visits.iter().zip(ask_in(link, *db, visits.iter().map(count)).await?) {
                check(&reply)?;
                let Some(keys) = unsigned(&reply).filter(|keys| *keys > 0) else { continue };
                let quota = visit.share.map(|share| (keys as f64 * share).ceil());
                cursors.push(Cursor {
                    visit: *visit,
                    position: first_position(visit.stats.slot),
                    quota: quota.map_or(usize::MAX, |quota| quota as usize),
                    weight: visit.weight * quota.map_or(1.0, |quota| keys as f64 / quota),
                });
            }
            self.open.extend((!cursors.is_empty()).then_some((*db, cursors)));
        }
        Ok(())
    }

    /// Measures the next keys of each cursor.
    async fn advance(&mut self, link: &mut Link, db: u32, mut cursors: Vec<Cursor>) -> Result<(), Failure> {
        let next = |cursor: &Cursor| {
            let slot = cursor.visit.stats.slot.to_string();
            ["CLUSTERSCAN", &cursor.position, "COUNT", &BATCH.to_string(), "SLOT", &slot]
                .map(Vec::from)
                .to_vec()
        };
        let pages = ask_in(link, db, cursors.iter().map(next)).await?;
        let mut keys = Vec::new();
        for (cursor, page) in cursors.iter_mut().zip(&pages) {
            check(page)?;
            let found = page.at(1).items().iter().take(cursor.quota);
            (cursor.quota, cursor.position) = (cursor.quota - found.len(), page.at(0).text().into_owned());
            keys.extend(found.map(|key| (key.bytes(), cursor.visit, cursor.weight)));
        }
        cursors.retain(|cursor| cursor.quota > 0 && cursor.position != "0");
        self.open.extend((!cursors.is_empty()).then_some((db, cursors)));

        let replies = ask_in(link, db, keys.iter().map(|(key, ..)| command("MEMORY USAGE", key))).await?;
        let mut sizes = Vec::new();
        for ((key, visit, weight), reply) in keys.into_iter().zip(replies) {
            check(&reply)?;
            // The key may have been deleted since it was listed.
            let Some(bytes) = unsigned(&reply) else { continue };
            // An exceptionally large key does not represent the other keys of its slot.
            let is_outlier =
                visit.stats.bytes.is_some_and(|slot| bytes as f64 * weight > slot as f64 * visit.weight);
            self.prefixes.add(key, bytes, if is_outlier { visit.weight } else { weight });
            self.scanned += 1;
            sizes.push((bytes, key));
        }
        self.keep_largest(db, sizes);
        Ok(())
    }

    fn keep_largest(&mut self, db: u32, mut sizes: Vec<(u64, &[u8])>) {
        sizes.retain(|(bytes, _)| self.largest.get(KEPT - 1).is_none_or(|last| *bytes > last.bytes));
        sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
        sizes.truncate(KEPT);
        for (bytes, key) in sizes {
            // A scan may return a key twice.
            self.largest.retain(|other| other.name != key || other.db != db);
            self.largest.push(Large { name: key.to_vec(), key: shown(key), db, bytes, kind: None });
        }
        self.largest.sort_by_key(|large| Reverse(large.bytes));
        self.largest.truncate(KEPT);
    }

    /// Reads the types of the keys that became the largest in this step.
    async fn read_types(&mut self, link: &mut Link) -> Result<(), Failure> {
        for db in self.databases.iter().flatten() {
            let new: Vec<_> =
                self.largest.iter_mut().filter(|it| it.db == *db && it.kind.is_none()).collect();
            let kinds = ask_in(link, *db, new.iter().map(|large| command("TYPE", &large.name))).await?;
            for (large, kind) in new.into_iter().zip(kinds) {
                large.kind = Some(kind.text().into_owned());
            }
        }
        Ok(())
    }
}

/// The `CLUSTERSCAN` cursor at the start of a slot. Cursors are routed by their hash tag, so only one master
/// would accept the usual initial cursor, `0`.
fn first_position(slot: u64) -> String {
    static TAGS: LazyLock<BTreeMap<u64, u32>> = LazyLock::new(|| {
        let (mut tags, mut tag) = (BTreeMap::new(), 0_u32);
        while tags.len() < usize::from(SLOT_COUNT) {
            tags.insert(u64::from(key_slot(tag.to_string().as_bytes())), tag);
            tag += 1;
        }
        tags
    });
    format!("0-{{{}}}-0", TAGS.get(&slot).unwrap_or(&0))
}

/// Fails on an error reply. The caller then restarts the scan, because its totals would be wrong.
fn check(reply: &Reply) -> Result<(), Failure> {
    match reply.error() {
        Some(why) if why.starts_with("MOVED ") => {
            Err("slots migrated during the scan, so it will restart".into())
        }
        Some(why) => Err(why.into()),
        None => Ok(()),
    }
}
