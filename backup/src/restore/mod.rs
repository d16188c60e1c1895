//! Turns a recovery point into RDB files. Used by cluster restores, drills and `kv-backup export`.

pub(crate) mod catalog;
pub(crate) mod choose;
pub(crate) mod cluster;
pub(crate) mod commands;
#[cfg(test)]
mod damage_tests;
pub(crate) mod dataset;
pub(crate) mod files;
pub(crate) mod find;
mod footprint;
mod import;
pub(crate) mod libraries;
mod links;
pub(crate) mod partial;
mod partition;
mod parts;
mod preload;
mod replay;
#[cfg(test)]
mod replay_tests;
mod room;
mod salvage;
pub(crate) mod scratch;
pub(crate) mod source;
mod spool;
mod staging;
mod survey;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::VecDeque;
use std::sync::Arc;

use kv_archive::{KeyCounts, Progress};
use kv_protocol::backup::catalog::Cut;
use kv_protocol::users::Table;
use kv_types::slot::SlotSet;
use tokio::task::spawn_blocking;

use self::commands::Commands;
use self::files::{Files, Layout, Share};
use self::find::Found;
use self::import::Import;
use self::libraries::Libraries;
use self::replay::Shard;
use self::salvage::Salvage;
use self::scratch::Scratch;
use self::spool::Summary;
use crate::error::{Error, Result};

/// The maximum number of streams that one pass over the segments downloads. Each stream needs a write buffer.
const MAX_STREAMS: usize = 32;

/// A summary of each file, in layout order, and the cluster's ACL users and functions at the recovery point.
pub(crate) struct Written {
    pub shares: Vec<Share>,
    pub users: Table,
    /// Damage that the restore worked around, in addition to [`Found::warnings`].
    pub warnings: Vec<String>,
    libraries: Libraries,
    /// Keys that are not counted in any of the `shares`.
    skipped: KeyCounts,
}

impl Written {
    /// The number of keys in all files.
    pub(crate) fn keys(&self) -> u64 {
        self.shares.iter().map(|share| share.keys).sum()
    }

    pub(crate) fn counts(&self) -> KeyCounts {
        let mut counts = Share::counts(&self.shares);
        counts.filtered += self.skipped.filtered;
        counts.expired += self.skipped.expired;
        counts
    }
}

/// The data that a new cluster is restored from.
enum Input {
    Archive(Found),
    RdbFiles(Import),
}

impl Input {
    /// Writes the files described by `layout`. On failure, the caller must delete the files.
    async fn write(&self, layout: Layout, scratch: &Scratch, notify: impl Fn(Progress)) -> Result<Written> {
        match self {
            Self::Archive(found) => write(found, layout, scratch, notify).await,
            Self::RdbFiles(import) => import.write(layout, scratch, notify).await,
        }
    }
}

/// Writes the files described by `layout`, from older snapshots if necessary. On failure, the caller must delete the
/// files.
pub(crate) async fn write(
    found: &Found,
    mut layout: Layout,
    scratch: &Scratch,
    notify: impl Fn(Progress),
) -> Result<Written> {
    let error = match write_once(found, layout.clone(), scratch, &notify).await {
        Err(error) if error.is_damage() => error,
        outcome => return outcome,
    };
    layout.extents.drain(..).for_each(|extent| _ = extent.send_replace(None));
    for (path, _) in layout.shares.iter().filter(|(path, _)| path.exists()) {
        std::fs::remove_file(path).map_err(Error::file(path))?;
    }
    let mut needed = Found { warnings: Vec::new(), ..found.clone() };
    needed.moment.cuts = needed_cuts(found, &layout);
    let repaired = Salvage::new(&found.archive).repair(&needed).await?;
    if repaired.moment == needed.moment {
        return Err(error);
    }
    let mut written = write_once(&repaired, layout, scratch, notify).await?;
    written.warnings.extend(repaired.warnings);
    Ok(written)
}

/// The archived shards that can have keys for `layout`.
fn needed_cuts(found: &Found, layout: &Layout) -> Vec<Cut> {
    let wanted = layout.shares.iter().map(|(_, slots)| slots).fold(SlotSet::default(), SlotSet::union);
    let is_needed = |cut: &&Cut| layout.groups != found.moment.groups || !cut.slots.is_disjoint(&wanted);
    found.moment.cuts.iter().filter(is_needed).cloned().collect()
}

async fn write_once(
    found: &Found,
    layout: Layout,
    scratch: &Scratch,
    notify: impl Fn(Progress),
) -> Result<Written> {
    let cuts = needed_cuts(found, &layout);
    let sizes = cuts.iter().flat_map(|cut| [cut.snapshot.bytes, stream_bytes(cut)]);
    let mut progress = Progress { done_bytes: 0, total_bytes: sizes.fold(0, u64::saturating_add) };
    notify(progress);
    let (mut shards, mut files) = (Shards::new(found, &cuts, scratch), Files::create(layout, &found.moment)?);
    for _ in &cuts {
        let count = |bytes| {
            progress.done_bytes = progress.done_bytes.saturating_add(bytes);
            notify(progress);
        };
        files = shards.write_next(files, count).await?;
    }
    let libraries = files.libraries.clone();
    let Summary { users, warning } = shards.summary;
    let shares = spawn_blocking(move || files.finish()).await??;
    Ok(Written { shares, users, warnings: Vec::from_iter(warning), libraries, skipped: KeyCounts::default() })
}

fn stream_bytes(cut: &Cut) -> u64 {
    cut.offset.saturating_sub(cut.snapshot.offset)
}

/// Restores archived shards one at a time. Dropping it cancels the work in progress.
pub(crate) struct Shards<'a> {
    found: &'a Found,
    /// The remaining shards, and the streams that have been downloaded for the first of them.
    cuts: &'a [Cut],
    streams: VecDeque<Commands>,
    summary: Summary,
    scratch: Scratch,
    _owner: Arc<()>,
}

impl<'a> Shards<'a> {
    pub(crate) fn new(found: &'a Found, cuts: &'a [Cut], scratch: &Scratch) -> Self {
        let owner = Arc::new(());
        let scratch = scratch.owned_by(&owner);
        Self { found, cuts, streams: VecDeque::new(), summary: Summary::default(), scratch, _owner: owner }
    }

    /// Adds the next shard to `files`, and reports the processed bytes to `count`.
    pub(crate) async fn write_next(&mut self, mut files: Files, mut count: impl FnMut(u64)) -> Result<Files> {
        if self.streams.is_empty() {
            self.fetch_streams(&mut count).await?;
        }
        let Some((cut, commands)) = self.cuts.split_off_first().zip(self.streams.pop_front()) else {
            return Ok(files);
        };
        let Found { archive, moment, .. } = self.found;
        let (url, groups) = (archive.snapshot_url(&cut.snapshot), moment.groups.clone());
        let shard =
            Shard { cut: cut.clone(), time_ms: moment.time_ms, groups, url, scratch: self.scratch.clone() };
        let (sender, snapshot) = parts::channel();
        let work = spawn_blocking(move || shard.write(snapshot, commands, &mut files).map(|()| files));
        let fetched =
            parts::fetch(archive, &cut.snapshot, self.scratch.budget.downloads(), Some(sender), count).await;
        fetched.and(work.await?)
    }

    /// Downloads the streams of as many shards as fit, since every segment contains parts of all streams.
    async fn fetch_streams(&mut self, progress: impl FnMut(u64)) -> Result<()> {
        let mut bytes = 0;
        let fits = |cut: &&Cut| {
            bytes = stream_bytes(cut).saturating_add(bytes);
            bytes <= self.scratch.staging_bytes
        };
        let count = self.cuts.iter().take_while(fits).count().clamp(1, MAX_STREAMS);
        let (streams, summary) =
            spool::fetch(self.found, self.cuts.get(..count).unwrap_or_default(), &self.scratch, progress)
                .await?;
        (self.streams, self.summary) = (streams.into(), summary);
        Ok(())
    }
}
