//! Resolves a recovery target to a recovery point.

use kv_archive::{Contents, Damage, Origin, is_name};
use kv_protocol::backup::catalog::{GAP_MS, Index, Latest, Manifest, Moment};

use super::salvage::{MAX_SKIPPED, Salvage};
use super::spool::Hole;
use crate::archive::Archive;
use crate::archive::inspect::Inspector;
use crate::error::{Error, Result};
use crate::time::shown;

/// The usual interval between recovery points.
const INTERVAL_MS: u64 = 1000;

/// The recovery target.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    Latest,
    Backup(String),
    /// The last recovery point at or before this time.
    Time(u64),
}

impl Target {
    pub(crate) fn new(backup: Option<String>, time_ms: Option<u64>) -> Self {
        backup.map(Self::Backup).or(time_ms.map(Self::Time)).unwrap_or(Self::Latest)
    }
}

#[derive(Clone)]
pub(crate) struct Found {
    pub archive: Archive,
    pub segment: u64,
    pub moment: Moment,
    /// What the user should know about this choice, such as damage that forced an earlier recovery point.
    pub warnings: Vec<String>,
}

impl Found {
    pub(crate) fn origin(&self) -> Origin {
        let (cluster, groups) = (self.archive.cluster.clone(), self.moment.groups.after_migration());
        Origin { cluster, time_ms: self.moment.time_ms, segment: self.segment, groups, rdb_versions: None }
    }

    /// Loads the recovery point at `time_ms` from the given segment.
    pub(crate) async fn at(archive: Archive, segment: u64, time_ms: u64) -> Result<Self> {
        let moment = archive.moment(Latest { time_ms, segment }).await?;
        Ok(Self { archive, segment, moment, warnings: Vec::new() })
    }
}

/// Returns what the manifests and the end of the log list, without checking for damage. If the end of the log is
/// unreadable, the recovery window ends at the newest backup.
pub(crate) async fn contents(archive: &Archive, backups: Vec<Manifest>) -> Result<Contents> {
    let Index { latest, gaps, .. } = last_index(archive).await?;
    Ok(Contents::new(&backups, latest.map(|latest| latest.time_ms), &gaps, &Damage::default()))
}

/// Like [`contents`], but leaves out what depends on missing objects, and describes that damage.
pub(crate) async fn inspected_contents(
    archive: &Archive,
    backups: Vec<Manifest>,
) -> Result<(Contents, Damage)> {
    let Index { latest, gaps, .. } = last_index(archive).await?;
    let damage = Inspector::default().inspect(archive, &backups, latest).await?.damage;
    let contents = Contents::new(&backups, latest.map(|latest| latest.time_ms), &gaps, &damage);
    Ok((Contents { kept: archive.kept().await?, ..contents }, damage))
}

/// The index of the newest readable segment, or an empty one.
pub(crate) async fn last_index(archive: &Archive) -> Result<Index> {
    for number in
        archive.last_segment().await?.into_iter().flat_map(|last| (0..=last).rev()).take(MAX_SKIPPED)
    {
        if let Some(index) = archive.index_if_readable(number).await? {
            return Ok(index);
        }
    }
    Ok(Index::default())
}

/// Finds the recovery point for `target` in an archive with these backups.
pub(crate) async fn in_archive(archive: Archive, backups: Vec<Manifest>, target: &Target) -> Result<Found> {
    match target {
        Target::Backup(name) if !is_name(name) => {
            Err(Error::Settings(format!("{name:?} is not a valid backup name")))
        }
        Target::Backup(name) => match archive.manifest(name).await {
            Err(Error::Missing(_)) => {
                let names: Vec<_> = backups.into_iter().rev().map(|backup| backup.name).collect();
                Err(Error::NotRestorable(format!(
                    "{} has no backup {name}; available backups: {}",
                    archive.url(),
                    some(&names)
                )))
            }
            Err(error) => Err(error),
            Ok(backup) => {
                load(archive, Latest { time_ms: backup.time_ms, segment: backup.last_segment }).await
            }
        },
        Target::Time(time_ms) => at_time(archive, &backups, *time_ms).await,
        Target::Latest => latest(archive, &backups).await,
    }
}

/// Lists the first few names.
pub(super) fn some(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let more =
        if names.len() > SHOWN { format!(", and {} more", names.len() - SHOWN) } else { String::new() };
    names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ") + &more
}

/// The newest segment that exists, or that a backup shows to have existed.
pub(crate) async fn last_segment(archive: &Archive, backups: &[Manifest]) -> Result<Option<u64>> {
    Ok(archive.last_segment().await?.max(backups.last().map(|backup| backup.last_segment)))
}

/// Turns the damage of `segment` into an error that names the recovery points nearest to `time_ms`.
async fn explain(archive: &Archive, segment: u64, time_ms: u64, error: Error) -> Error {
    match error.is_damage() {
        true => Salvage::new(archive).refuse(Hole { segment, error }, time_ms).await,
        false => error,
    }
}

async fn load(archive: Archive, Latest { time_ms, segment }: Latest) -> Result<Found> {
    match Found::at(archive.clone(), segment, time_ms).await {
        Err(error) => Err(explain(&archive, segment, time_ms, error).await),
        found => found,
    }
}

async fn latest(archive: Archive, backups: &[Manifest]) -> Result<Found> {
    let last = last_segment(&archive, backups).await?;
    let last = last.ok_or_else(|| Error::Missing(format!("{}/stream", archive.url())))?;
    let latest = match archive.index(last).await {
        Ok(index) => index.latest,
        Err(error) => return Err(explain(&archive, last, u64::MAX, error).await),
    };
    let latest = latest.ok_or_else(|| {
        Error::NotRestorable(format!(
            "{} has no recovery point since archiving was restarted; specify a backup or a time",
            archive.url()
        ))
    })?;
    load(archive, latest).await
}

/// Finds the last recovery point at or before `time_ms`. Timestamps increase between two backups even if a
/// clock was set back, which allows a binary search over the readable segments between them.
async fn at_time(archive: Archive, backups: &[Manifest], time_ms: u64) -> Result<Found> {
    let refuse = |why: String| {
        Error::NotRestorable(format!("{} cannot restore {}: {why}", archive.url(), shown(time_ms)))
    };
    let at = backups.iter().rposition(|backup| backup.time_ms <= time_ms);
    let backup = at.and_then(|at| backups.get(at));
    let end = match backups.get(at.map_or(0, |at| at + 1)) {
        Some(next) => next.last_segment,
        None => last_segment(&archive, backups).await?.unwrap_or(0),
    };
    let start = backup.map_or(0, |backup| backup.last_segment);
    let Bracket { lower, upper } = bisect(&archive, start, end, time_ms).await?;

    let times = || upper.iter().flat_map(|index| &index.moments).map(|moment| moment.time_ms);
    let in_upper = times().rfind(|time| *time <= time_ms).zip(upper.as_ref());
    let in_upper = in_upper.map(|(time_ms, index)| Latest { time_ms, segment: index.number });
    let of_backup = backup.map(|backup| Latest { time_ms: backup.time_ms, segment: backup.last_segment });
    let Some(found) = in_upper.or(lower.as_ref().and_then(|index| index.latest)).or(of_backup) else {
        let first = backups.iter().map(|backup| backup.time_ms).min().or(times().next());
        return Err(refuse(first.map_or_else(
            || "it has no recovery point".to_owned(),
            |first| format!("its first recovery point is {}", shown(first)),
        )));
    };
    // An unreadable segment between the two may have a later recovery point.
    let next = lower.as_ref().map_or(start, |index| index.number.saturating_add(1));
    let is_followed_by_hole =
        in_upper.is_none() && upper.as_ref().map_or(next <= end, |index| next < index.number);
    if is_followed_by_hole {
        return match archive.index(next).await {
            Err(error) if time_ms - found.time_ms >= INTERVAL_MS => {
                Err(explain(&archive, next, time_ms, error).await)
            }
            _ => load(archive, found).await,
        };
    }
    match times().find(|time| *time > time_ms) {
        None if found.time_ms < time_ms => {
            Err(refuse(format!("its last recovery point is {}", shown(found.time_ms))))
        }
        Some(after) if time_ms - found.time_ms > GAP_MS => Err(refuse(format!(
            "there is no recovery point between {} and {}; choose one of these times",
            shown(found.time_ms),
            shown(after)
        ))),
        _ => load(archive, found).await,
    }
}

/// The readable segments on either side of a time.
#[derive(Default)]
struct Bracket {
    /// The last one without a later recovery point.
    lower: Option<Index>,
    /// The first one with a later recovery point.
    upper: Option<Index>,
}

async fn bisect(archive: &Archive, start: u64, end: u64, time_ms: u64) -> Result<Bracket> {
    let objects = archive.log_objects(start..=end).await?;
    let mut numbers: Vec<u64> = objects.iter().flat_map(|object| object.numbers()).collect();
    numbers.retain(|number| (start..=end).contains(number));
    numbers.sort_unstable();
    numbers.dedup();
    let (mut bracket, mut skipped) = (Bracket::default(), 0);
    while let Some(&number) = numbers.get(numbers.len() / 2) {
        let middle = numbers.len() / 2;
        match archive.index(number).await {
            Ok(index) if index.latest.is_some_and(|latest| latest.time_ms > time_ms) => {
                numbers.truncate(middle);
                bracket.upper = Some(Index { number, ..index });
            }
            Ok(index) => {
                numbers.drain(..=middle);
                bracket.lower = Some(Index { number, ..index });
            }
            Err(error) if error.is_damage() && skipped < MAX_SKIPPED => {
                numbers.remove(middle);
                skipped += 1;
            }
            Err(error) => return Err(explain(archive, number, time_ms, error).await),
        }
    }
    Ok(bracket)
}
