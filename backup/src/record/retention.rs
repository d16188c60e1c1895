//! Deletes what no promised time needs. Manifests go first, so each backup that is listed stays whole.

use std::time::{Duration, Instant};

use kv_core::backup::catalog::{Manifest, expired, first_needed};
use kv_core::backup::orders::Contents;
use tokio::time::sleep;

use super::Recording;
use crate::error::Result;
use crate::time::now_ms;

/// The pause after a failure.
const RETRY: Duration = Duration::from_secs(30);

/// The time as it would be if the clock had not jumped ahead since this process began.
pub(super) struct Clock(u64, Instant);

impl Clock {
    pub(super) fn new() -> Self {
        Self(now_ms(), Instant::now())
    }

    fn now_ms(&self) -> u64 {
        now_ms().min(self.0.saturating_add(u64::try_from(self.1.elapsed().as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Deletes for ever, whenever a backup has expired.
pub(super) async fn keep(recording: &Recording, clock: &Clock) {
    // An earlier process may have ended after it had deleted only manifests.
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

/// Returns false if backups are left that have expired by this machine's clock, but not by the store's.
async fn delete(recording: &Recording, clock: &Clock) -> Result<bool> {
    let archive = &recording.archive;
    let (backups, unreadable) = archive.manifests().await?;
    // Nobody can tell what that backup needs.
    unreadable.map_or(Ok(()), Err)?;
    let count = |now_ms| count_expired(recording, &backups, now_ms);
    let own = count(clock.now_ms());
    // Stores tell their time in whole seconds.
    let agreed = if own > 0 { own.min(count(archive.probe().await? + 1000)) } else { 0 };
    let (old, kept) = backups.split_at(agreed);
    for backup in old {
        archive.delete_manifest(&backup.name).await?;
        recording.publish(|contents| contents.backups.retain(|other| other.name != backup.name));
        tracing::info!("backup {} has expired, and is deleted", backup.name);
    }
    archive.delete_before(first_needed(kept)).await?;
    Ok(agreed == own)
}
