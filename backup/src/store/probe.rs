//! Checks that a store can hold an archive.

use std::time::Duration;

use object_store::{PutMode, PutPayload};

use super::Store;
use crate::error::{Error, Result};

/// The age from which no other process can still be using a probe object.
const ABANDONED_MS: u64 = 60 * 60 * 1000;

/// How long the caller waits for the deletion of probe objects.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Store {
    /// Checks that `folder` is writable, and that the store refuses to create an object that already exists.
    /// Returns the store's current time.
    ///
    /// Each call writes a new object in `folder/probes`, because a write-once bucket refuses to replace one.
    pub(crate) async fn probe(&self, folder: &str) -> Result<u64> {
        let (probes, own) = (format!("{folder}/probes"), format!("{:032x}", fastrand::u128(..)));
        let (name, content) = (format!("{probes}/{own}"), PutPayload::from_static(b"kv-backup\n"));
        self.create(&name, content.clone()).await?;
        let outcome = match self.put(&name, content, PutMode::Create).await {
            Ok(()) => Err(Error::IgnoresConditions(self.url(folder))),
            // A write-once bucket may check its retention policy before the condition.
            Err(Error::Taken(_) | Error::Denied { .. }) => self.written_ms(&name).await,
            Err(error) => Err(error),
        };
        let cleanup = self.delete_probes(&probes, own, *outcome.as_ref().unwrap_or(&0));
        // Whatever a bucket does not allow to be deleted yet is deleted by a later call.
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, cleanup).await;
        outcome
    }

    async fn delete_probes(&self, probes: &str, own: String, now_ms: u64) -> Result<()> {
        let found = self.list_all(probes, None).await?.into_iter();
        let abandoned = found.filter(|probe| probe.written_ms.saturating_add(ABANDONED_MS) < now_ms);
        let names: Vec<_> = abandoned.map(|probe| probe.name).chain([own]).collect();
        self.delete(probes, &names).await
    }
}
