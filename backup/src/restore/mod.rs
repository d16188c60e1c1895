//! Turns a recovery point into RDB files. Used by cluster restores, drills and `kv-backup export`.

pub(crate) mod cluster;
pub(crate) mod files;
pub(crate) mod find;
mod libraries;
mod replay;
mod room;
pub(crate) mod source;
mod spool;
#[cfg(test)]
mod tests;

use std::io::{self, BufRead, Read};
use std::path::Path;

use futures::{StreamExt, stream};
use kv_core::backup::catalog::Snapshot;
use kv_core::backup::orders::Progress;
use kv_core::users::Table;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use self::files::{Files, Layout, Share};
use self::find::Found;
use self::replay::Shard;
use crate::archive::Archive;
use crate::error::Result;

/// How many parts of a snapshot are fetched at a time.
const DOWNLOADS: usize = 4;

/// A summary of each file, in layout order, and the cluster's ACL users at the recovery point.
pub(crate) struct Written {
    pub shares: Vec<Share>,
    pub users: Table,
}

impl Written {
    /// The number of keys in all files.
    pub(crate) fn keys(&self) -> u64 {
        self.shares.iter().map(|share| share.tally.keys).sum()
    }
}

/// Writes the files described by `layout`, processing one archived shard at a time. Streams are spooled to
/// `scratch`. On failure, the caller must delete the files.
pub(crate) async fn write(
    found: &Found,
    layout: Layout,
    scratch: &Path,
    tell: impl Fn(Progress),
) -> Result<Written> {
    let Found { archive, moment, .. } = found;
    let mut progress = Progress {
        done_bytes: 0,
        total_bytes: moment.cuts.iter().map(|cut| cut.snapshot.bytes).fold(0, u64::saturating_add),
    };
    tell(progress);
    let (spools, users) = spool::fetch(found, scratch).await?;
    let mut files = Files::create(layout, moment)?;
    for (cut, spool) in moment.cuts.iter().zip(spools) {
        let (url, groups) = (archive.snapshot_url(&cut.snapshot), moment.groups.clone());
        let shard = Shard { cut: cut.clone(), time_ms: moment.time_ms, groups, url, spool };
        let (sender, parts) = mpsc::channel(1);
        let snapshot = SnapshotReader { parts, part: io::Cursor::default() };
        let work = spawn_blocking(move || shard.write(snapshot, &mut files).map(|()| files));
        let fetched = fetch_parts(archive, &cut.snapshot, sender, |bytes| {
            progress.done_bytes += bytes;
            tell(progress);
        });
        let (fetched, written) = (fetched.await, work.await?);
        fetched?;
        files = written?;
    }
    Ok(Written { shares: spawn_blocking(move || files.finish()).await??, users })
}

/// Downloads the parts of a snapshot and sends them in order. Stops if the receiver is dropped.
async fn fetch_parts(
    archive: &Archive,
    snapshot: &Snapshot,
    sender: mpsc::Sender<Vec<u8>>,
    mut count: impl FnMut(u64),
) -> Result<()> {
    // Spawn each request so that it makes progress while the receiver is busy, which can last longer than the
    // request timeout.
    let fetch = |part| {
        let (archive, snapshot) = (archive.clone(), snapshot.clone());
        tokio::spawn(async move { archive.part(&snapshot, part).await })
    };
    let mut parts = stream::iter(0..snapshot.parts).map(fetch).buffered(DOWNLOADS);
    while let Some(part) = parts.next().await.transpose()?.transpose()? {
        count(part.len() as u64);
        if sender.send(part).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// A blocking reader over the parts of a snapshot.
struct SnapshotReader {
    parts: mpsc::Receiver<Vec<u8>>,
    part: io::Cursor<Vec<u8>>,
}

impl BufRead for SnapshotReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.part.fill_buf()?.is_empty() {
            let Some(next) = self.parts.blocking_recv() else { break };
            self.part = io::Cursor::new(next);
        }
        self.part.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.part.consume(amount);
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.part.read(room)
    }
}
