//! Works around missing and damaged objects. A damaged snapshot is replaced by an older one and more of the log. If
//! that fails, the error names the nearest recovery points that are intact.
//!
//! This reads all objects of each candidate, so it runs only after a restore has failed.

use std::collections::HashMap;

use kv_archive::Problem;
use kv_protocol::backup::catalog::{Cut, Index, Latest, Manifest, Snapshot};

use super::find::Found;
use super::spool::{self, Hole};
use crate::archive::Archive;
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::time::shown;

/// How many consecutive unreadable segments are skipped in search of a readable one.
pub(super) const MAX_SKIPPED: usize = 64;

/// How many recovery points are tried on each side of the requested one.
const MAX_CANDIDATES: usize = 32;

pub(super) struct Salvage<'a> {
    archive: &'a Archive,
    /// What is wrong with each snapshot that was read, by its ID.
    snapshots: HashMap<String, Option<Problem>>,
}

impl<'a> Salvage<'a> {
    pub(super) fn new(archive: &'a Archive) -> Self {
        Self { archive, snapshots: HashMap::new() }
    }

    /// Returns the same recovery point based on intact snapshots. The result is unchanged if no object is damaged.
    pub(super) async fn repair(mut self, found: &Found) -> Result<Found> {
        match self.check(found.clone()).await? {
            Ok(repaired) => Ok(repaired),
            Err(hole) => Err(self.refuse(hole, found.moment.time_ms).await),
        }
    }

    /// The error for a restore to `time_ms` that `hole` prevents.
    pub(super) async fn refuse(mut self, hole: Hole, time_ms: u64) -> Error {
        let Problem { reason, message } = hole.error.problem();
        let advice = match self.nearest(hole.segment, time_ms).await {
            Ok([Some(before), Some(after)]) => {
                format!("the nearest intact recovery points are {} and {}", shown(before), shown(after))
            }
            Ok([Some(only), None] | [None, Some(only)]) => {
                format!("the nearest intact recovery point is {}", shown(only))
            }
            Ok([None, None]) => "no intact recovery point was found".to_owned(),
            Err(error) => format!("the search for an intact recovery point failed: {error}"),
        };
        Error::Described(Problem { reason, message: format!("{message}; {advice}") })
    }

    /// The times of the last intact recovery point before `segment`, and of the first intact backup after `time_ms`.
    async fn nearest(&mut self, mut segment: u64, time_ms: u64) -> Result<[Option<u64>; 2]> {
        let (backups, _) = self.archive.manifests().await?;
        let end = |backup: &Manifest| Latest { time_ms: backup.time_ms, segment: backup.last_segment };
        let (mut before, mut after) = (None, None);
        for _ in 0..MAX_CANDIDATES {
            let in_log = self.first_readable((0..segment).rev()).await?.and_then(|index| index.latest);
            let backup = backups.iter().map(end).rfind(|point| point.segment < segment);
            let Some(point) = in_log.filter(|point| point.segment < segment).or(backup) else { break };
            match self.obstacle(point).await? {
                Some(obstacle) => segment = obstacle.min(point.segment),
                None => {
                    before = Some(point.time_ms);
                    break;
                }
            }
        }
        for point in backups.iter().map(end).filter(|point| point.time_ms > time_ms).take(MAX_CANDIDATES) {
            if self.obstacle(point).await?.is_none() {
                after = Some(point.time_ms);
                break;
            }
        }
        Ok([before, after.filter(|_| after != before)])
    }

    /// The first segment that is affected by whatever prevents a restore of `point`, or `None` if it is intact.
    async fn obstacle(&mut self, point: Latest) -> Result<Option<u64>> {
        match Found::at(self.archive.clone(), point.segment, point.time_ms).await {
            Ok(found) => Ok(self.check(found).await?.err().map(|hole| hole.segment)),
            Err(error) if error.is_damage() => Ok(Some(point.segment)),
            Err(error) => Err(error),
        }
    }

    async fn check(&mut self, mut found: Found) -> Result<std::result::Result<Found, Hole>> {
        for cut in &mut found.moment.cuts {
            let Some(problem) = self.damage(&cut.snapshot).await? else { continue };
            loop {
                let Some(older) = self.predecessor(cut, found.segment).await? else {
                    return Ok(Err(Hole { segment: cut.snapshot.segment, error: Error::Described(problem) }));
                };
                let damaged = std::mem::replace(&mut cut.snapshot, older);
                if self.damage(&cut.snapshot).await?.is_none() {
                    found.warnings.push(format!(
                        "{} is incomplete or damaged, so shard {} is restored from an older snapshot",
                        self.archive.snapshot_url(&damaged),
                        cut.shard
                    ));
                    break;
                }
            }
        }
        let scanned = spool::scan(&found, &found.moment.cuts, Budget::of_container(), |_, _| Ok(())).await?;
        Ok(scanned.map(|_| found))
    }

    async fn damage(&mut self, snapshot: &Snapshot) -> Result<Option<Problem>> {
        if let Some(known) = self.snapshots.get(&snapshot.id) {
            return Ok(known.clone());
        }
        let downloads = Budget::of_container().downloads();
        let problem = match super::parts::fetch(self.archive, snapshot, downloads, None, |_| {}).await {
            Ok(()) => None,
            Err(error) if error.is_damage() => Some(error.problem()),
            Err(error) => return Err(error),
        };
        self.snapshots.insert(snapshot.id.clone(), problem.clone());
        Ok(problem)
    }

    /// The snapshot that preceded that of `cut` in the same replication history. Segment `last` is readable.
    async fn predecessor(&self, cut: &Cut, last: u64) -> Result<Option<Snapshot>> {
        let began = cut.snapshot.segment;
        let position = |index: Option<Index>| index?.positions.remove(&cut.shard);
        let before = position(self.first_readable((0..began).rev()).await?);
        let after = position(self.first_readable(began..=last).await?);
        let Some((before, after)) = before.zip(after) else { return Ok(None) };
        let is_older = |older: &Snapshot| older.segment < began && older.offset <= cut.offset;
        // Timeline numbers start again when an archiver cannot continue the previous segment, so they prove nothing.
        let is_same_history =
            |older: &Snapshot| before.replid == after.replid || after.snapshots.contains(older);
        let older = before.snapshots.iter().rfind(|older| is_older(older) && is_same_history(older));
        Ok(older.filter(|_| before.timeline == cut.timeline).cloned())
    }

    async fn first_readable(&self, segments: impl Iterator<Item = u64>) -> Result<Option<Index>> {
        for number in segments.take(MAX_SKIPPED) {
            if let Some(index) = self.archive.index_if_readable(number).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }
}
