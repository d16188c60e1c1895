//! Deletes objects that the retention period no longer requires. Manifests are deleted first, so every listed
//! backup remains complete.

use std::time::{Duration, Instant};

use kv_archive::Contents;
use kv_core::backup::catalog::{Manifest, expired, first_needed};
use tokio::time::sleep;

use super::Recording;
use crate::error::Result;
use crate::time::now_ms;

/// Retry delay after a failure.
const RETRY: Duration = Duration::from_secs(30);

/// A wall clock that ignores forward jumps since the process started.
pub(super) struct Clock(u64, Instant);

impl Clock {
    pub(super) fn new() -> Self {
        Self(now_ms(), Instant::now())
    }

    fn now_ms(&self) -> u64 {
        now_ms().min(self.0.saturating_add(u64::try_from(self.1.elapsed().as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Deletes backups as they expire. Never returns.
pub(super) async fn keep(recording: &Recording, clock: &Clock) {
    // A previous process may have exited after deleting only the manifests.
    let mut is_due = true;
    loop {
        if is_due && recording.state.note("retention", delete(recording, clock).await) != Some(true) {
            sleep(RETRY).await;
            continue;
        }
        sleep(Duration::from_secs(1)).await;
        let count = |all: &Contents| count_expired(recording, &all.backups, clock.now_ms());
        is_due = recording.state.facts().report.archive.as_ref().map_or(0, count) > 0;
    }
}

fn count_expired(Recording { settings, .. }: &Recording, backups: &[Manifest], now_ms: u64) -> usize {
    expired(backups, now_ms, settings.retention_ms, settings.has_stream)
}

/// Returns false if some backups remain because they have expired by the local clock but not by the store's
/// clock.
async fn delete(recording: &Recording, clock: &Clock) -> Result<bool> {
    let archive = &recording.archive;
    let (backups, unreadable) = archive.manifests().await?;
    // Delete nothing if a manifest is unreadable, since its backup's dependencies are unknown.
    unreadable.map_or(Ok(()), Err)?;
    let count = |now_ms| count_expired(recording, &backups, now_ms);
    let own = count(clock.now_ms());
    // Store timestamps have a resolution of one second.
    let agreed = if own > 0 { own.min(count(archive.probe().await? + 1000)) } else { 0 };
    let (old, kept) = backups.split_at(agreed);
    for backup in old {
        archive.delete_manifest(&backup.name).await?;
        recording.publish(|contents| contents.backups.retain(|other| other.name != backup.name));
        tracing::info!("deleted expired backup {}", backup.name);
    }
    archive.delete_before(first_needed(kept)).await?;
    Ok(agreed == own)
}
