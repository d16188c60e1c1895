//! Finds out which backups and recovery points of an archive can be restored, with a few requests.
//!
//! A listing shows which objects are missing. Objects are never rewritten, so one that the store dates after its
//! successors has been modified; such objects are read and checked. Corruption that leaves the store's metadata
//! unchanged is found by drills.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use futures::{StreamExt, TryStreamExt, stream};
use kv_archive::{Damage, Defect, Inventory, Point, Problem, Ranges};
use kv_protocol::backup::catalog::{Latest, Manifest, Snapshot};

use super::log::{LogObject, segment_name};
use super::{Archive, READERS, part_name};
use crate::error::{Error, Result};
use crate::store::Listed;

/// Limits the modified objects that one inspection reads. In a copied bucket, most objects look modified.
const MAX_READ_BYTES: u64 = 32 << 20;
const MAX_READS: usize = 64;

/// The result of an inspection.
#[derive(Default)]
pub(crate) struct Findings {
    pub damage: Damage,
    /// The backups whose manifests no longer exist.
    pub deleted: Vec<String>,
    /// Why the latest recovery point or the newest backup cannot be restored.
    pub problem: Option<Problem>,
    /// The number of objects that were listed.
    pub objects: usize,
}

/// Remembers what earlier inspections have read. Use a new inspector when the encryption keys change.
#[derive(Default)]
pub(crate) struct Inspector {
    /// The objects that were read, by name, as they were listed then, and what was wrong with them.
    checked: HashMap<String, (Listed, Option<Problem>)>,
    /// The snapshots of the recovery points at these segments and times.
    snapshots: BTreeMap<(u64, u64), Vec<Snapshot>>,
    /// When the last part was written of each complete snapshot that no backup includes, by snapshot ID.
    completed_ms: HashMap<String, u64>,
    /// What the current inspection has read so far.
    read_bytes: u64,
    reads: usize,
}

/// The segment and ID of the snapshot, and the part number.
fn parse_part(name: &str) -> Option<(u64, String, u64)> {
    let (folder, part) = name.strip_prefix("snapshots/")?.split_once('/')?;
    let (segment, id) = folder.split_once('-')?;
    Some((segment.parse().ok()?, id.to_owned(), part.parse().ok()?))
}

impl Inspector {
    /// Records that a segment is unreadable.
    pub(crate) fn note_damage(&mut self, segment: Listed, problem: Problem) {
        self.checked.insert(segment.name.clone(), (segment, Some(problem)));
    }

    /// Drops what is remembered about objects before this segment.
    pub(crate) fn forget_before(&mut self, segment: u64) {
        let number = |name: &str| name.split(['/', '-']).find(|part| part.len() == 12)?.parse::<u64>().ok();
        self.checked.retain(|name, _| number(name).is_none_or(|number| number >= segment));
        self.snapshots.retain(|(number, _), _| *number >= segment);
    }

    /// Inspects `backups`, which must be in order, and the log from the first of them to `latest`.
    pub(crate) async fn inspect(
        &mut self,
        archive: &Archive,
        backups: &[Manifest],
        latest: Option<Latest>,
    ) -> Result<Findings> {
        (self.read_bytes, self.reads) = (0, 0);
        let (mut points, mut causes) = (Vec::new(), BTreeMap::new());
        let ends =
            backups.iter().map(|backup| Latest { time_ms: backup.time_ms, segment: backup.last_segment });
        let latest =
            latest.filter(|latest| backups.last().is_none_or(|last| last.last_segment <= latest.segment));
        for (index, end) in ends.chain(latest).enumerate() {
            let snapshots = match self.snapshots_at(archive, end, index < backups.len()).await {
                Ok(snapshots) => Some(snapshots),
                Err(error) if error.is_damage() => {
                    causes.insert(end.segment, error.problem());
                    None
                }
                Err(error) => return Err(error),
            };
            let first =
                snapshots.iter().flatten().map(|snapshot| snapshot.segment).min().unwrap_or(end.segment);
            points.push(Point { time_ms: end.time_ms, segments: first..=end.segment, snapshots });
        }
        let start = points.iter().map(|point| *point.segments.start()).min();
        let Some((start, end)) = start.zip(points.iter().map(|point| *point.segments.end()).max()) else {
            return Ok(Findings::default());
        };

        let mut findings = Findings::default();
        let manifests: HashMap<_, _> =
            archive.list("backups", None).await?.into_iter().map(|one| (one.name.clone(), one)).collect();
        let manifest = |backup: &Manifest| manifests.get(&format!("backups/{}.json", backup.name));
        let finished: Vec<_> = backups
            .iter()
            .filter_map(|backup| Some((backup.last_segment, manifest(backup)?.written_ms)))
            .collect();
        let inventory = Inventory {
            parts: self.parts(archive, &points, &finished, &mut findings.objects).await?,
            segments: self.segments(archive, start..=end, &mut findings.objects).await?,
        };

        for (index, point) in points.iter().enumerate() {
            let mut problem = inventory.defect(point).map(|defect| self.explain(archive, &defect, &causes));
            if let Some(backup) = backups.get(index) {
                let of_manifest = match manifest(backup) {
                    Some(listed) => self.check_manifest(archive, backup, listed).await?,
                    None => {
                        findings.deleted.push(backup.name.clone());
                        let url = archive.object_url(&format!("backups/{}.json", backup.name));
                        Some(Error::Missing(url).problem())
                    }
                };
                problem = problem.or(of_manifest);
                findings.damage.backups.extend(problem.clone().map(|problem| (backup.name.clone(), problem)));
            }
            if index + 1 >= backups.len() {
                findings.problem = findings.problem.or(problem);
            }
        }
        for interruption in inventory.breaks(&points) {
            let last = archive.index_if_readable(interruption.segment.saturating_sub(1)).await?;
            let last_ms = last.and_then(|index| index.latest).map_or(0, |latest| latest.time_ms);
            let from = last_ms.max(interruption.after_ms);
            match interruption.resumes_ms {
                Some(until) => findings.damage.gaps.push((from, until)),
                None => findings.damage.until_ms = Some(from),
            }
        }
        Ok(findings)
    }

    async fn snapshots_at(
        &mut self,
        archive: &Archive,
        point: Latest,
        is_backup: bool,
    ) -> Result<Vec<Snapshot>> {
        let key = (point.segment, point.time_ms);
        if let Some(snapshots) = self.snapshots.get(&key) {
            return Ok(snapshots.clone());
        }
        // This segment has the same encryption key as the backup's snapshots, but its pack may have a newer one.
        if is_backup
            && let Err(error @ (Error::NoKey(_) | Error::WrongKey(_) | Error::Unencrypted(_))) =
                archive.read(segment_name(point.segment)).await
        {
            return Err(error);
        }
        let cuts = archive.moment(point).await?.cuts;
        let snapshots: Vec<_> = cuts.into_iter().map(|cut| cut.snapshot).collect();
        self.snapshots.extend(is_backup.then(|| (key, snapshots.clone())));
        Ok(snapshots)
    }

    /// The intact parts of the snapshots that `points` need. `finished` has the last segment of each backup, and when
    /// its manifest was written.
    async fn parts(
        &mut self,
        archive: &Archive,
        points: &[Point],
        finished: &[(u64, u64)],
        objects: &mut usize,
    ) -> Result<BTreeMap<String, Ranges>> {
        let snapshots = || points.iter().flat_map(|point| point.snapshots.iter().flatten());
        let Some(start) = snapshots().map(|snapshot| snapshot.segment).min() else {
            return Ok(BTreeMap::new());
        };
        let mut parts: BTreeMap<_, Vec<u64>> = snapshots().map(|one| (one.id.clone(), Vec::new())).collect();
        let (mut completed_ms, mut suspects) = (HashMap::<String, u64>::new(), BTreeMap::new());
        let visit = |mut listed: Listed| {
            *objects += 1;
            listed.name.insert_str(0, "snapshots/");
            let Some((segment, id, part)) = parse_part(&listed.name) else { return };
            let Some(intact) = parts.get_mut(&id) else { return };
            let written_by_ms = match finished.get(finished.partition_point(|(last, _)| *last < segment)) {
                Some((_, manifest_ms)) => *manifest_ms,
                None => {
                    let known = self.completed_ms.get(&id).copied();
                    let latest = completed_ms.entry(id.clone()).or_default();
                    *latest = known.unwrap_or(listed.written_ms.max(*latest));
                    *latest
                }
            };
            match self.known(&listed) {
                Some(problem) => intact.extend(problem.is_none().then_some(part)),
                None => {
                    intact.push(part);
                    if listed.written_ms > written_by_ms {
                        suspects.insert(listed.name.clone(), (listed, id, part));
                    }
                }
            }
            if suspects.len() > MAX_READS {
                suspects.pop_first();
            }
        };
        archive.store.list_each(&archive.name("snapshots"), Some(&format!("{start:012}")), visit).await?;
        self.completed_ms = completed_ms;
        for (listed, id, part) in suspects.into_values().rev() {
            if !self.is_intact(archive, &listed, true).await? {
                parts.entry(id).or_default().retain(|other| *other != part);
            }
        }
        let ranges = |numbers: Vec<u64>| numbers.into_iter().map(|number| number..=number).collect();
        Ok(parts.into_iter().map(|(id, numbers)| (id, ranges(numbers))).collect())
    }

    /// The segments of `range` that have an intact copy. Only a few directory listings are in memory at a time.
    async fn segments(
        &mut self,
        archive: &Archive,
        range: RangeInclusive<u64>,
        objects: &mut usize,
    ) -> Result<Ranges> {
        let packs = archive.packs(range.clone()).await?;
        *objects += packs.len();
        // The newest pack has no successor that could reveal a modification, so it is always read.
        if let Some(newest) = packs.last() {
            self.is_intact(archive, &newest.listed, true).await?;
        }
        let mut successor_ms = u64::MAX;
        let mut intact = self.intact(archive, packs, &mut successor_ms).await?;

        let packed: Ranges = intact.iter().cloned().collect();
        let folders = archive.unpacked_folders(range.clone(), &packed).await?.into_iter().rev();
        let mut listings = stream::iter(folders).map(|folder| archive.segments_in(folder)).buffered(READERS);
        successor_ms = u64::MAX;
        while let Some(mut segments) = listings.try_next().await? {
            *objects += segments.len();
            segments.retain(|segment| segment.is_needed(&range, &packed));
            intact.extend(self.intact(archive, segments, &mut successor_ms).await?);
        }
        Ok(intact.into_iter().collect())
    }

    /// The segments in the intact ones of `objects`, which were written in this order and before `successor_ms`.
    async fn intact(
        &mut self,
        archive: &Archive,
        objects: Vec<LogObject>,
        successor_ms: &mut u64,
    ) -> Result<Vec<RangeInclusive<u64>>> {
        let mut intact: Vec<RangeInclusive<u64>> = Vec::new();
        for object in objects.into_iter().rev() {
            let is_modified = object.listed.written_ms > *successor_ms;
            *successor_ms = object.listed.written_ms.min(*successor_ms);
            if self.is_intact(archive, &object.listed, is_modified).await? {
                let next = intact.pop_if(|next| object.last.checked_add(1) == Some(*next.start()));
                intact.push(object.first..=next.map_or(object.last, |next| *next.end()));
            }
        }
        Ok(intact)
    }

    fn known(&self, listed: &Listed) -> Option<&Option<Problem>> {
        self.checked.get(&listed.name).filter(|(before, _)| before == listed).map(|(_, problem)| problem)
    }

    fn remember(&mut self, listed: &Listed, outcome: Result<()>) -> Result<Option<Problem>> {
        let problem = match outcome {
            Ok(()) => None,
            Err(error) if error.is_damage() => Some(error.problem()),
            Err(error) => return Err(error),
        };
        self.checked.insert(listed.name.clone(), (listed.clone(), problem.clone()));
        Ok(problem)
    }

    async fn is_intact(&mut self, archive: &Archive, listed: &Listed, needs_reading: bool) -> Result<bool> {
        if let Some(problem) = self.known(listed) {
            return Ok(problem.is_none());
        }
        if !needs_reading || self.reads >= MAX_READS || self.read_bytes >= MAX_READ_BYTES {
            return Ok(true);
        }
        (self.reads, self.read_bytes) = (self.reads + 1, self.read_bytes + listed.bytes);
        let outcome = archive.read(listed.name.clone()).await.map(drop);
        Ok(self.remember(listed, outcome)?.is_none())
    }

    async fn check_manifest(
        &mut self,
        archive: &Archive,
        backup: &Manifest,
        listed: &Listed,
    ) -> Result<Option<Problem>> {
        if let Some(problem) = self.known(listed) {
            return Ok(problem.clone());
        }
        let outcome = archive.manifest(&backup.name).await.map(drop);
        self.remember(listed, outcome)
    }

    /// `causes` has the problems of the segments that contain the inspected recovery points.
    fn explain(&self, archive: &Archive, defect: &Defect, causes: &BTreeMap<u64, Problem>) -> Problem {
        let (name, cause) = match defect {
            Defect::Segment(number) => (segment_name(*number), causes.get(number)),
            Defect::Part(snapshot, part) => (part_name(snapshot, *part), None),
        };
        let cause = cause.or_else(|| self.checked.get(&name)?.1.as_ref());
        cause.cloned().unwrap_or_else(|| Error::Missing(archive.object_url(&name)).problem())
    }
}
