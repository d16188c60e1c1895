//! Provides the RDB files of a restore to the masters, without needing disk space for all of them.
//!
//! The first pass over the archive verifies and measures all data, and keeps as many files as fit. Once the masters
//! have fetched those files, they are replaced by the next ones, for which the archive is read again.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::sync::{RwLock, RwLockReadGuard};

use super::files::Layout;
use super::scratch::Scratch;
use super::{Input, Written};
use crate::error::{Error, Result};
use crate::state::lock;

/// How long a file waits for its master while other masters are waiting for disk space.
const UNCLAIMED: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(50);

/// The delay after a failure to read the archive.
const RETRY: Duration = Duration::from_secs(5);

pub(crate) struct Staging {
    input: Input,
    layout: Layout,
    scratch: Scratch,
    file_bytes: Vec<u64>,
    /// Locked for reading while a file is being sent.
    staged: RwLock<Staged>,
    /// The shards whose masters have received their file, or have started to.
    claimed: Mutex<BTreeSet<usize>>,
    _dir: TempDir,
}

/// The files that are on disk.
pub(crate) struct Staged {
    shards: BTreeSet<usize>,
    /// Set when the first master asks for a file that is not among them.
    blocking_since: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Staged {
    fn new(shards: BTreeSet<usize>) -> Self {
        Self { shards, blocking_since: None, failed_at: None }
    }
}

impl Staging {
    /// Takes over the files of the first pass, which are in `dir`.
    pub(super) fn new(
        input: Input,
        layout: Layout,
        written: Written,
        scratch: Scratch,
        dir: TempDir,
    ) -> Self {
        let kept = written.shares.iter().enumerate().filter(|(_, share)| !share.is_deleted);
        Self {
            input,
            scratch,
            file_bytes: written.shares.iter().map(|share| share.file_bytes).collect(),
            staged: RwLock::new(Staged::new(kept.map(|(shard, _)| shard).collect())),
            layout: Layout { libraries: written.libraries, max_bytes: None, ..layout },
            claimed: Mutex::default(),
            _dir: dir,
        }
    }

    /// Notes that the shard's file need not be kept for its master.
    pub(super) fn claim(&self, shard: usize) {
        lock(&self.claimed).insert(shard);
    }

    /// Opens a shard's file, after generating it if necessary. No files are generated until the guard is dropped.
    pub(super) async fn open(&self, shard: usize) -> Result<(File, RwLockReadGuard<'_, Staged>)> {
        let unknown = || Error::Settings(format!("shard {shard} is not part of the restore"));
        let (path, _) = self.layout.shares.get(shard).ok_or_else(unknown)?;
        lock(&self.claimed).remove(&shard);
        // Poll, because a queued writer would block the readers whose files are ready.
        let staged = loop {
            if let Some(staged) = self.staged.try_read().ok().filter(|staged| staged.shards.contains(&shard))
            {
                break staged;
            }
            if let Ok(mut staged) = self.staged.try_write()
                && self.may_replace(&mut staged)
            {
                *staged = Staged::new(BTreeSet::new());
                let generated = self.generate(shard).await;
                staged.failed_at = generated.is_err().then(Instant::now);
                staged.shards = generated?;
                break staged.downgrade();
            }
            tokio::time::sleep(POLL).await;
        };
        self.claim(shard);
        Ok((File::open(path).map_err(Error::file(path))?, staged))
    }

    fn may_replace(&self, staged: &mut Staged) -> bool {
        let is_overdue = staged.blocking_since.get_or_insert_with(Instant::now).elapsed() >= UNCLAIMED;
        (is_overdue || staged.shards.is_subset(&lock(&self.claimed)))
            && staged.failed_at.is_none_or(|time| time.elapsed() >= RETRY)
    }

    /// Replaces all files by those of `first` and of other unclaimed shards. Returns the shards.
    async fn generate(&self, first: usize) -> Result<BTreeSet<usize>> {
        for (path, _) in self.layout.shares.iter().filter(|(path, _)| path.exists()) {
            std::fs::remove_file(path).map_err(Error::file(path))?;
        }
        let (mut shards, mut total) = (BTreeSet::new(), 0);
        for (shard, bytes) in
            self.file_bytes.iter().enumerate().cycle().skip(first).take(self.file_bytes.len())
        {
            let fits = total + bytes <= self.scratch.staging_bytes;
            if shard == first || (fits && !lock(&self.claimed).contains(&shard)) {
                shards.insert(shard);
                total += bytes;
            }
        }
        tracing::info!("reading the archive again for shards {shards:?}");
        let shares = shards.iter().filter_map(|shard| self.layout.shares.get(*shard).cloned()).collect();
        self.input.write(Layout { shares, ..self.layout.clone() }, &self.scratch, |_| {}).await?;
        Ok(shards)
    }
}
