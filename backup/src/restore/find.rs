//! Resolves a recovery target to a recovery point.

use kv_archive::{Contents, Origin, is_name};
use kv_core::backup::catalog::{GAP_MS, Manifest, Moment};

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::time::shown;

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

pub(crate) struct Found {
    pub archive: Archive,
    pub segment: u64,
    pub moment: Moment,
    /// What the user should know about this choice, such as damage that forced an earlier recovery point.
    #[allow(dead_code)]
    pub warnings: Vec<String>,
}

impl Found {
    pub(crate) fn origin(&self) -> Origin {
        let (cluster, groups) = (self.archive.cluster.clone(), self.moment.groups.clone());
        Origin { cluster, time_ms: self.moment.time_ms, segment: self.segment, groups }
    }

    /// Loads the recovery point at `time_ms` from the given segment.
    pub(crate) async fn at(archive: Archive, segment: u64, time_ms: u64) -> Result<Self> {
        let moments = archive.segment(segment).await?.index.moments;
        let moment = moments.into_iter().rfind(|moment| moment.time_ms == time_ms);
        let lacks = || {
            Error::damaged(
                &archive.url(),
                format!("segment {segment} does not contain the recovery point {}", shown(time_ms)),
            )
        };
        let moment = moment.ok_or_else(lacks)?;
        Ok(Self { archive, segment, moment, warnings: Vec::new() })
    }
}

/// Returns what can be restored from an archive. If the newest segment is unreadable, the recovery window
/// ends at the newest backup.
pub(crate) async fn contents(archive: &Archive, backups: Vec<Manifest>) -> Result<Contents> {
    let (mut until, mut gaps) = (backups.last().map(|backup| backup.time_ms), Vec::new());
    let from = backups.iter().map(|backup| backup.time_ms).min();
    if let Some(number) = archive.last_segment().await? {
        match archive.segment(number).await {
            Ok(last) => {
                (until, gaps) = (last.index.latest.map(|latest| latest.time_ms).or(until), last.index.gaps)
            }
            Err(error) if error.is_unreadable() => {}
            Err(error) => return Err(error),
        }
    }
    gaps.retain(|(_, end)| from.is_some_and(|from| *end > from));
    Ok(Contents { backups, span: from.zip(until), gaps })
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
            Ok(backup) => Found::at(archive, backup.last_segment, backup.time_ms).await,
        },
        Target::Time(time_ms) => at_time(archive, &backups, *time_ms).await,
        Target::Latest => latest(archive).await,
    }
}

/// Lists the first few names.
pub(super) fn some(names: &[String]) -> String {
    const SHOWN: usize = 5;
    let more =
        if names.len() > SHOWN { format!(", and {} more", names.len() - SHOWN) } else { String::new() };
    names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ") + &more
}

async fn last_segment(archive: &Archive) -> Result<u64> {
    archive.last_segment().await?.ok_or_else(|| Error::Missing(format!("{}/stream", archive.url())))
}

pub(crate) async fn latest(archive: Archive) -> Result<Found> {
    let latest = archive.segment(last_segment(&archive).await?).await?.index.latest;
    let latest = latest.ok_or_else(|| {
        Error::NotRestorable(format!(
            "{} has no recovery point since archiving was restarted; specify a backup or a time",
            archive.url()
        ))
    })?;
    Found::at(archive, latest.segment, latest.time_ms).await
}

/// Finds the last recovery point at or before `time_ms`. Timestamps increase between two backups even if a
/// clock was set back, which allows a binary search over those segments.
async fn at_time(archive: Archive, backups: &[Manifest], time_ms: u64) -> Result<Found> {
    let refuse = |why: String| {
        Error::NotRestorable(format!("{} cannot restore {}: {why}", archive.url(), shown(time_ms)))
    };
    let at = backups.iter().rposition(|backup| backup.time_ms <= time_ms);
    let Some((backup, next)) = at.and_then(|at| Some((backups.get(at)?, backups.get(at + 1)))) else {
        let first = backups.iter().map(|backup| backup.time_ms).min().unwrap_or(0);
        return Err(refuse(format!("its first recovery point is {}", shown(first))));
    };
    let end = match next {
        Some(next) => next.last_segment,
        None => last_segment(&archive).await?,
    };
    let (mut low, mut high) = (backup.last_segment, end);
    let mut before = (backup.last_segment, backup.time_ms);
    while low < high {
        let middle = low + (high - low) / 2;
        match archive.segment(middle).await?.index.latest {
            Some(latest) if latest.time_ms > time_ms => high = middle,
            latest => {
                low = middle + 1;
                before = latest.map_or(before, |latest| (latest.segment, latest.time_ms));
            }
        }
    }
    let moments = archive.segment(low).await?.index.moments;
    let times = || moments.iter().map(|moment| moment.time_ms);
    let (segment, found_ms) = times().rfind(|time| *time <= time_ms).map_or(before, |time| (low, time));
    match times().find(|time| *time > time_ms) {
        None if found_ms < time_ms => Err(refuse(format!("its last recovery point is {}", shown(found_ms)))),
        Some(after) if time_ms - found_ms > GAP_MS => Err(refuse(format!(
            "there is no recovery point between {} and {}; choose one of these times",
            shown(found_ms),
            shown(after)
        ))),
        _ => Found::at(archive, segment, found_ms).await,
    }
}
