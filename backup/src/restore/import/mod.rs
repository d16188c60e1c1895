//! Reads the files in `spec.restore.rdbFiles`, as the input of a restore.
//!
//! The [`Origin`] of such a restore is a digest of the files' versions. Every read verifies the version, and the
//! operator restarts the restore after [`Error::RdbFileChanged`], so all shards get their keys from the same versions.

mod duplicates;
mod pass;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use kv_archive::{Exclude, Origin, Progress, RestoreSettings};
use kv_types::digest::digest;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::pass::Pass;
use super::files::Layout;
use super::find::some;
use super::scratch::Scratch;
use super::{Written, parts};
use crate::budget::take_refusal;
use crate::error::{Error, Result};
use crate::store::{Store, Version};
use crate::time::now_ms;

/// The number of concurrent requests for file versions.
const LOOKUPS: usize = 16;

/// How long the files must stay unchanged before a restore starts. Otherwise, a file that is being copied to a volume
/// would restart the restore continuously.
const QUIET: Duration = Duration::from_secs(1);

/// Fixed versions of the RDB files of a restore.
#[derive(Clone)]
pub(super) struct Import {
    store: Arc<Store>,
    files: Vec<Version>,
    exclude: Exclude,
    /// Keys that expired by this Unix time in milliseconds are skipped.
    time_ms: u64,
}

impl Import {
    /// Identifies the current versions of the files. Fails if a file is missing or is being written.
    pub(super) async fn find(store: &Store, settings: &RestoreSettings) -> Result<Origin> {
        let files = versions(store, settings.rdb_files.clone()).await?;
        let missing = settings.rdb_files.iter().zip(&files).filter(|(_, version)| version.is_none());
        let missing: Vec<_> = missing.map(|(name, _)| store.url(name)).collect();
        if !missing.is_empty() {
            return Err(Error::RdbFilesMissing(some(&missing)));
        }
        let files: Vec<_> = files.into_iter().flatten().collect();
        sleep(QUIET).await;
        check_unchanged(store, &files).await?;
        Ok(Origin::of_rdb_files(digest_of(&files), now_ms()))
    }

    /// Fails if the files have changed since [`Self::find`] returned `origin`.
    pub(super) async fn at(store: &Arc<Store>, settings: &RestoreSettings, origin: &Origin) -> Result<Self> {
        let files: Vec<_> =
            versions(store, settings.rdb_files.clone()).await?.into_iter().flatten().collect();
        if origin.rdb_versions != Some(digest_of(&files)) {
            return Err(Error::RdbFileChanged(format!("an RDB file in {}", store.url(""))));
        }
        Ok(Self {
            store: Arc::clone(store),
            files,
            exclude: settings.exclude.clone().unwrap_or_default(),
            time_ms: origin.time_ms,
        })
    }

    /// Fails if a file has been replaced or deleted.
    pub(super) async fn check_unchanged(&self) -> Result<()> {
        check_unchanged(&self.store, &self.files).await
    }

    /// Writes the files described by `layout`. On failure, the caller must delete them.
    pub(super) async fn write(
        &self,
        layout: Layout,
        scratch: &Scratch,
        notify: impl Fn(Progress),
    ) -> Result<Written> {
        let total_bytes = self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add);
        let mut progress = Progress { done_bytes: 0, total_bytes };
        notify(progress);
        let owner = Arc::new(());
        let mut pass = Pass::new(self.clone(), layout, scratch.owned_by(&owner))?;
        for (index, file) in (0..).zip(&self.files) {
            let count = |bytes| {
                progress.done_bytes += bytes;
                notify(progress);
            };
            let (sender, reader) = parts::channel();
            let work = spawn_blocking(move || pass.add_file(index, reader).map(|()| pass));
            let outcome = self.fetch(file, scratch, sender, count).await.and(work.await?);
            // A file on a volume can be overwritten during a read, which may also be the cause of an error.
            check_unchanged(&self.store, std::slice::from_ref(file)).await?;
            pass = outcome?;
        }
        spawn_blocking(move || pass.finish()).await?
    }

    async fn fetch(
        &self,
        file: &Version,
        scratch: &Scratch,
        sender: parts::Sender,
        count: impl FnMut(u64),
    ) -> Result<()> {
        let (budget, size) = (scratch.budget, scratch.budget.part());
        let download = |start: u64, buffer| {
            let (store, file) = (Arc::clone(&self.store), file.clone());
            async move {
                // A corrupt length can make the reader take the rest of the file for the name of a key.
                let _ = budget.check_allocation(size);
                take_refusal().map_err(|_| Error::RdbItemTooLarge(store.url(&file.name)))?;
                store.get_range(&file, start..file.bytes.min(start + size as u64), buffer).await
            }
        };
        parts::fetch_each((0..file.bytes).step_by(size), download, budget.downloads(), Some(sender), count)
            .await
    }

    /// The path of a file in the store, for messages.
    fn name(&self, index: u32) -> &str {
        self.files.get(index as usize).map_or("", |file| &file.name)
    }
}

async fn versions(store: &Store, names: Vec<String>) -> Result<Vec<Option<Version>>> {
    let look_up = |name: String| async move { store.version(&name).await };
    stream::iter(names).map(look_up).buffered(LOOKUPS).try_collect().await
}

async fn check_unchanged(store: &Store, files: &[Version]) -> Result<()> {
    let names = files.iter().map(|file| file.name.clone()).collect();
    let current = versions(store, names).await?;
    let changed = files.iter().zip(current).find(|(file, current)| current.as_ref() != Some(*file));
    changed.map_or(Ok(()), |(file, _)| Err(Error::RdbFileChanged(store.url(&file.name))))
}

fn digest_of(files: &[Version]) -> String {
    let versions: Vec<_> = files.iter().map(|file| (&file.name, file.bytes, &file.tag)).collect();
    digest(&serde_json::to_vec(&versions).unwrap_or_default())
}
