//! Scans the slots that `sampling` chooses, with `CLUSTERSCAN`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::LazyLock;

use kv_types::slot::{SLOT_COUNT, key_slot};

use super::findings::Findings;
use super::{BATCH, check};
use crate::Failure;
use crate::client::{Link, Reply};
use crate::dashboard::keys::{SlotStats, command, databases, query_in, unsigned};
use crate::dashboard::sampling::{Sample, Visit, plan};

/// The position of the scan in one slot of one database.
struct Cursor {
    visit: Visit,
    position: String,
    /// Number of keys that may still be measured.
    quota: usize,
    /// How many keys of the slot each measured key represents.
    weight: f64,
}

pub(super) struct SlotScan {
    databases: Vec<u32>,
    planned: VecDeque<Visit>,
    /// The slots that are being scanned, by database.
    open: Vec<(u32, Vec<Cursor>)>,
    /// The keys measured so far in each open slot.
    samples: BTreeMap<u64, Sample>,
}

impl SlotScan {
    /// Plans a scan. Returns `None` if the node lacks a required command, or the user may not run that command.
    pub async fn begin(
        link: &mut Link,
        budget: Option<u64>,
        findings: &mut Findings,
    ) -> Result<Option<Self>, Failure> {
        // If the connection failed, the caller's next command reports that.
        let Ok(mut slots) = SlotStats::read(link).await else { return Ok(None) };
        slots.retain(|stats| stats.keys > 0);
        let probes = slots
            .iter()
            .take(1)
            .flat_map(|it| [count_keys(it.slot), list_keys(it.slot, &first_position(it.slot))]);
        if query_in(link, 0, probes).await?.iter().any(Reply::has_error) {
            return Ok(None);
        }
        let planned = plan(&slots, budget);
        let complete: BTreeSet<_> =
            planned.iter().filter(|visit| visit.share.is_none()).map(|visit| visit.stats.slot).collect();
        let skipped = slots.iter().find(|stats| !complete.contains(&stats.slot));
        (findings.is_sample, findings.largest_skipped_slot) =
            (skipped.is_some(), skipped.and_then(|stats| stats.bytes));
        let databases = databases(link).await?;
        Ok(Some(Self { databases, planned: planned.into(), open: Vec::new(), samples: BTreeMap::new() }))
    }

    pub fn is_done(&self) -> bool {
        self.planned.is_empty() && self.open.is_empty()
    }

    /// Runs the next batch of commands.
    pub async fn advance(&mut self, link: &mut Link, findings: &mut Findings) -> Result<(), Failure> {
        match self.open.pop() {
            Some((db, cursors)) => self.measure(link, db, cursors, findings).await?,
            None => self.open_slots(link).await?,
        }
        if self.open.is_empty() {
            std::mem::take(&mut self.samples)
                .into_values()
                .for_each(|sample| sample.add_to(&mut findings.prefixes));
        }
        Ok(())
    }

    /// Opens cursors for the next slots, in each database in which they have keys.
    async fn open_slots(&mut self, link: &mut Link) -> Result<(), Failure> {
        let (mut visits, mut keys) = (Vec::new(), 0);
        while let Some(visit) = self.planned.pop_front_if(|_| keys < BATCH) {
            keys += visit.stats.keys;
            visits.push(visit);
        }
        for db in &self.databases {
            let count = |visit: &Visit| count_keys(visit.stats.slot);
            let mut cursors = Vec::new();
            for (visit, reply) in visits.iter().zip(query_in(link, *db, visits.iter().map(count)).await?) {
                check(&reply)?;
                let Some(keys) = unsigned(&reply).filter(|keys| *keys > 0) else { continue };
                let quota = visit.share.map(|share| (keys as f64 * share).ceil());
                cursors.push(Cursor {
                    visit: *visit,
                    position: first_position(visit.stats.slot),
                    quota: quota.map_or(usize::MAX, |quota| quota as usize),
                    weight: quota.map_or(1.0, |quota| keys as f64 / quota),
                });
            }
            self.open.extend((!cursors.is_empty()).then_some((*db, cursors)));
        }
        Ok(())
    }

    /// Measures the next keys of each cursor.
    async fn measure(
        &mut self,
        link: &mut Link,
        db: u32,
        mut cursors: Vec<Cursor>,
        findings: &mut Findings,
    ) -> Result<(), Failure> {
        let next = |cursor: &Cursor| list_keys(cursor.visit.stats.slot, &cursor.position);
        let pages = query_in(link, db, cursors.iter().map(next)).await?;
        let mut keys = Vec::new();
        for (cursor, page) in cursors.iter_mut().zip(&pages) {
            check(page)?;
            let found = page.at(1).items().iter().take(cursor.quota);
            (cursor.quota, cursor.position) = (cursor.quota - found.len(), page.at(0).text().into_owned());
            keys.extend(found.map(|key| (key.bytes(), cursor.visit, cursor.weight)));
        }
        cursors.retain(|cursor| cursor.quota > 0 && cursor.position != "0");
        self.open.extend((!cursors.is_empty()).then_some((db, cursors)));

        let names: Vec<_> = keys.iter().map(|(key, ..)| *key).collect();
        for ((key, visit, weight), bytes) in keys.into_iter().zip(findings.measure(link, db, &names).await?) {
            if let Some(bytes) = bytes {
                self.samples
                    .entry(visit.stats.slot)
                    .or_insert_with(|| Sample::new(visit))
                    .add(key, bytes, weight);
            }
        }
        Ok(())
    }
}

fn count_keys(slot: u64) -> Vec<Vec<u8>> {
    command("CLUSTER COUNTKEYSINSLOT", slot.to_string())
}

fn list_keys(slot: u64, position: &str) -> Vec<Vec<u8>> {
    ["CLUSTERSCAN", position, "COUNT", &BATCH.to_string(), "SLOT", &slot.to_string()].map(Vec::from).to_vec()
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
