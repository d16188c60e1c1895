//! Chooses the recovery point of a partial restore in the cluster's own archive.

use kv_archive::{Contents, PartialTime};
use kv_protocol::backup::catalog::Manifest;

use super::Task;
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::record::own_archive;
use crate::restore::find::{Found, Target, in_archive, inspected_contents};

pub(super) async fn find(task: &Task<'_>) -> Result<Found> {
    let archive = own_archive(task.state, task.settings).await?;
    if let Some(origin) = &task.order.origin {
        return Found::at(archive, origin.segment, origin.time_ms).await;
    }
    let (backups, unreadable) = archive.manifests().await?;
    if backups.is_empty() {
        let none = || Error::NotRestorable(format!("{} has no backup yet", archive.url()));
        return Err(unreadable.unwrap_or_else(none));
    }
    match task.order.time {
        PartialTime::Latest => in_archive(archive, backups, &Target::Latest).await,
        PartialTime::At(time_ms) => in_archive(archive, backups, &Target::Time(time_ms)).await,
        PartialTime::BeforeLoss(shard) => before_loss(archive, backups, shard).await,
    }
}

/// Finds the last recovery point at which an empty shard had keys. A loss starts a new timeline without keys, and
/// timelines only increase, which allows a binary search.
async fn before_loss(archive: Archive, backups: Vec<Manifest>, shard: u16) -> Result<Found> {
    let (window, _) = inspected_contents(&archive, backups.clone()).await?;
    let at = |time_ms| {
        let (archive, backups, target) =
            (archive.clone(), backups.clone(), Target::Time(covered(&window, time_ms)));
        async move { in_archive(archive, backups, &target).await }
    };
    let timeline_and_keys = |found: &Found| {
        let cut = found.moment.cuts.iter().find(|cut| cut.shard == shard);
        cut.map_or((0, 0), |cut| (cut.timeline, cut.keys))
    };
    let unknown = || {
        Error::NotRestorable(format!(
            "shard {shard} is empty, but the archive does not show when it lost its data; pass --time with a time \
             before the loss"
        ))
    };
    let (start, end) = window.span.ok_or_else(unknown)?;
    let mut found = at(end).await?;
    while let (timeline, 0) = timeline_and_keys(&found) {
        let (mut low, mut earlier, mut first) = (start, at(start).await?, found);
        if timeline_and_keys(&earlier).0 >= timeline {
            return Err(unknown());
        }
        while low + 1 < first.moment.time_ms {
            let middle = low.midpoint(first.moment.time_ms);
            match at(middle).await? {
                probe if timeline_and_keys(&probe).0 >= timeline => first = probe,
                probe => (low, earlier) = (middle, probe),
            }
        }
        // A timeline that starts with keys follows a gap in the archive, and clients have deleted the keys since.
        if timeline_and_keys(&first).1 > 0 {
            return Err(unknown());
        }
        found = earlier;
    }
    Ok(found)
}

/// `time_ms`, or the start of the gap that contains it.
fn covered(window: &Contents, time_ms: u64) -> u64 {
    let gap = window.gaps.iter().find(|(from, until)| (*from..*until).contains(&time_ms));
    gap.map_or(time_ms, |(from, _)| *from)
}
