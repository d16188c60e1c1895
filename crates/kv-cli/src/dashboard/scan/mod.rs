//! Scans a master incrementally for its largest keys and prefixes, without fetching values or marking keys as
//! accessed.

mod by_database;
mod by_slot;
mod findings;

use std::time::Duration;

use kv_types::slot::SlotSet;
use kv_wire::info_field;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::by_database::DatabaseScan;
use self::by_slot::SlotScan;
use self::findings::Findings;
use super::Seen;
use super::questions::query;
use crate::Failure;
use crate::annotated::shards;
use crate::client::{Link, Reply};

/// Duration of a scan step. After each step, the page is updated and the scan pauses.
const STEP: Duration = Duration::from_millis(250);

/// Approximate number of keys per pipeline.
const BATCH: u64 = 200;

/// The state that determines which keys a master has.
#[derive(Default, PartialEq)]
struct Ownership {
    slots: Option<SlotSet>,
    placement: Option<String>,
}

impl Ownership {
    async fn read(link: &mut Link, seen: &Seen) -> Result<Self, Failure> {
        let info = query(link, &["INFO", "cluster"]).await?.text().into_owned();
        let nodes = link.query(&["CLUSTER", "NODES"]).await?.text().into_owned();
        let slots = if let Some(line) = nodes.lines().find(|line| line.contains(" myself,")) {
            let ranges = line.split_whitespace().skip(8).filter(|range| !range.starts_with('['));
            Some(ranges.map(str::to_owned).collect::<Vec<_>>())
        } else {
            // The status lags behind the node, but requires no ACL permission.
            let index = info_field(&info, "kv_shard").and_then(|index| index.parse().ok());
            shards(&seen.cluster).find(|shard| Some(shard.index) == index).map(|shard| shard.slots.clone())
        };
        let placement = info_field(&info, "kv_key_placement").or(info_field(&info, "kv_key_groups"));
        Ok(Self {
            slots: slots.and_then(|slots| slots.try_into().ok()),
            placement: placement.map(str::to_owned),
        })
    }
}

#[derive(Default)]
enum Phase {
    #[default]
    NotStarted,
    BySlot(SlotScan),
    ByDatabase(DatabaseScan),
    Done,
}

/// The progress of a scan.
#[derive(Default)]
pub(super) struct Scan {
    phase: Phase,
    ownership: Ownership,
    findings: Findings,
}

impl Scan {
    pub const fn is_done(&self) -> bool {
        matches!(self.phase, Phase::Done)
    }

    /// Runs one scan step and returns the results so far. Without a budget, all keys are scanned.
    pub async fn step(
        &mut self,
        link: &mut Link,
        seen: &Seen,
        budget: Option<u64>,
    ) -> Result<Value, Failure> {
        if matches!(self.phase, Phase::NotStarted) {
            self.ownership = Ownership::read(link, seen).await?;
        }
        let outcome = self.advance(link, budget).await;
        let has_restarted =
            (outcome.is_err() || self.is_done()) && self.restart_if_migrated(link, seen).await?;
        if !has_restarted {
            outcome?;
        }
        let found = &self.findings;
        Ok(json!({
            "largest": found.largest, "prefixes": found.prefixes.largest(), "usage": found.prefixes.total,
            "scanned": found.scanned, "total": found.total, "largestSkippedSlot": found.largest_skipped_slot,
            "slotCount": self.ownership.slots.as_ref().map(SlotSet::len), "loadsValues": found.loads_values,
            "isDone": self.is_done(), "isComplete": self.is_done() && !found.is_sample,
        }))
    }

    /// Discards the results if the master's slots or key groups changed since the scan began. Returns whether they did.
    pub async fn restart_if_migrated(&mut self, link: &mut Link, seen: &Seen) -> Result<bool, Failure> {
        let has_changed = Ownership::read(link, seen).await? != self.ownership;
        if has_changed {
            *self = Self::default();
        }
        Ok(has_changed)
    }

    async fn advance(&mut self, link: &mut Link, budget: Option<u64>) -> Result<(), Failure> {
        let (began, findings) = (Instant::now(), &mut self.findings);
        while began.elapsed() < STEP {
            match &mut self.phase {
                Phase::NotStarted => self.phase = begin(link, budget, findings).await?,
                Phase::BySlot(scan) if !scan.is_done() => scan.advance(link, findings).await?,
                Phase::ByDatabase(scan) if !scan.is_done() => scan.advance(link, findings).await?,
                _ => {
                    self.phase = Phase::Done;
                    break;
                }
            }
        }
        findings.read_types(link).await
    }
}

/// Chooses the best kind of scan that the node supports and the user may run.
async fn begin(link: &mut Link, budget: Option<u64>, findings: &mut Findings) -> Result<Phase, Failure> {
    let info = query(link, &["INFO", "keyspace", "memory", "tiering"]).await?;
    let fallback = DatabaseScan::new(&info.text(), budget);
    (findings.total, findings.loads_values) = (fallback.keys(), fallback.loads_values());
    let by_slot = if findings.loads_values { None } else { SlotScan::begin(link, budget, findings).await? };
    Ok(by_slot.map_or(Phase::ByDatabase(fallback), Phase::BySlot))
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
